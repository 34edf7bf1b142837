"""Each failed request has its own error, which says whether it may have taken effect."""

import pytest

from embedq.errors import HostGone, LimitExceeded, NoHost, StoreClosed, StoreFailed, StoreFull
from embedq.ipc import protocol
from embedq.ipc.client.connection import result_of
from embedq.ipc.protocol import ProtocolError
from tests.polling import wait_until

ENDINGS = {
    "close": (StoreClosed, lambda _, connection: connection.close(wait=False)),
    "settlements_only": (StoreClosed, lambda _, connection: connection.accept_only_settlements()),
    "abort": (StoreFailed, lambda _, connection: connection.abort("a thread", KeyError())),
    "no_host": (NoHost, lambda host, _: host.end()),
    "garbage": (ProtocolError, lambda host, _: host.raw(b"garbage")),
}


def build(n, seen):
    return protocol.Put(n, 1, 0, [b"x"], seen)


def put(connection):
    return connection.send(build, lambda _: None)


def error_of(pending):
    wait_until(lambda: pending.error or pending.response)
    with pytest.raises(Exception) as raised:  # noqa: PT011
        result_of(pending)
    return raised.value


def is_unknown(error):
    says_so = "outcome is unknown" in error.message
    assert says_so == (error.details.get("outcome") == "unknown") == (HostGone.hint in error.hint)
    return says_so


@pytest.fixture
def peers(scripted, clock):
    """A scripted host and its client."""
    host = scripted.host()
    connection = scripted.connection(clock=clock)
    host.welcome(max_bytes=1_000)
    wait_until(lambda: connection.welcome is not None)
    yield host, connection
    host.end()


@pytest.mark.parametrize("ending", ENDINGS)
def test_sent_requests_get_separate_errors_with_an_unknown_outcome(peers, clock, ending):
    host, connection = peers
    error_class, end = ENDINGS[ending]
    puts = [put(connection) for _ in range(3)]
    for _ in puts:
        host.get(protocol.Put)
    end(host, connection)
    wait_until(lambda: clock.advance(1) or puts[-1].error)
    errors = list(map(error_of, puts))
    assert {type(error) for error in errors} == {error_class}
    assert all(map(is_unknown, errors))
    assert len(set(map(id, errors))) == len({id(error.details) for error in errors}) == len(puts)


def test_unsent_requests_get_separate_errors_and_had_no_effect(scripted):
    connection = scripted.connection(host_timeout=None)
    puts = [put(connection) for _ in range(2)]
    cause = KeyError()
    connection.abort("a thread", cause)
    errors = list(map(error_of, puts))
    for _ in range(2):
        with pytest.raises(StoreFailed) as raised:
            put(connection)
        errors.append(raised.value)
    assert len(set(map(id, errors))) == len(errors)
    assert all(error.__cause__ is cause for error in errors)
    assert not any(map(is_unknown, errors))


def test_request_that_is_too_large_to_send_had_no_effect(peers):
    _, connection = peers
    pending = connection.send(lambda n, _: protocol.Put(n, 1, 0, [bytes(2_000)]), lambda _: None)
    error = error_of(pending)
    assert isinstance(error, LimitExceeded)
    assert not is_unknown(error)


@pytest.mark.parametrize("error_class", [StoreFailed, StoreClosed, StoreFull])
def test_only_a_store_that_has_stopped_may_have_stored_a_refused_put(peers, error_class):
    host, connection = peers
    pending = put(connection)
    host.send(protocol.error_to_wire(host.get(protocol.Put).n, error_class("refused")))
    error = error_of(pending)
    assert type(error) is error_class
    assert is_unknown(error) == (error_class is not StoreFull)


def test_put_in_the_process_of_a_host_that_stops_has_an_unknown_outcome(scripted):
    connection = scripted.connection(host_timeout=None)

    def stop(_request):
        connection.close()
        raise HostGone("the host stopped")

    with pytest.raises(StoreClosed) as raised:
        connection.run_directly(build, stop)
    assert is_unknown(raised.value)
