"""Resends that make no progress end in an error, and all others continue."""

import msgspec
import pytest

from embedq.errors import HostGone
from embedq.ipc import protocol
from embedq.ipc.client.resends import MAX_RESENDS
from tests.polling import wait_until

pytestmark = pytest.mark.slow

FRAMES = {
    "put": lambda n, seen: protocol.Put(n, 1, 0, [b"x"], seen),
    "settlement": lambda n, seen: protocol.SettleAndClaim(n, [], seen=seen),
    "call": lambda n, _: protocol.Call(n, "queues", msgspec.Raw(b"\x90")),
    "poll": lambda n, seen: protocol.SettleAndClaim(n, [], 1, 1, None, seen=seen),
}


def send(connection, kind):
    return connection.send(FRAMES[kind], lambda _: None)


def accept(scripted, pending, *, is_same_host=False):
    """Start a host, and return it once it has received a request."""
    host = scripted.host()
    host.welcome(**({"epoch": 1} if is_same_host else {}))
    while host.get(type(pending.frame)).n != pending.n:
        pass
    return host


def drop(host, connection, *responses):
    """End the connection after the client has read some responses."""
    host.send(*responses, protocol.Refused("no_session", "dropped"))
    wait_until(lambda: connection.welcome is None)
    host.end()


@pytest.mark.parametrize("is_same_host", [True, False])
@pytest.mark.parametrize("kind", ["put", "settlement", "call"])
def test_request_fails_after_resends_without_progress(scripted, kind, is_same_host):
    connection = scripted.connection(host_timeout=None)
    pending = send(connection, kind)
    for _ in range(1 + MAX_RESENDS):
        assert pending.error is None
        accept(scripted, pending, is_same_host=is_same_host).end()
    wait_until(lambda: pending.error)
    assert type(pending.error) is HostGone
    assert pending.error.details["outcome"] == "unknown"

    later = send(connection, "put")
    host = accept(scripted, later, is_same_host=is_same_host)
    assert list(host.inbox) == ([protocol.Cancel(pending.n)] if is_same_host else [])


def test_responses_to_the_calls_of_each_handshake_are_no_progress(scripted):
    connection = scripted.connection(
        host_timeout=None, on_welcome=lambda _: send(connection, "call")
    )
    pending = send(connection, "put")
    for _ in range(1 + MAX_RESENDS):
        host = accept(scripted, pending, is_same_host=True)
        drop(host, connection, protocol.Ok(host.get(protocol.Call).n))
    wait_until(lambda: pending.error)


def test_long_poll_survives_any_number_of_failovers(scripted):
    connection = scripted.connection(host_timeout=None)
    pending = send(connection, "poll")
    for _ in range(3 + MAX_RESENDS):
        accept(scripted, pending).end()
    assert pending.error is None


def test_put_survives_any_number_of_orderly_stops(scripted):
    connection = scripted.connection(host_timeout=None)
    pending = send(connection, "put")
    for _ in range(3 + MAX_RESENDS):
        drop(accept(scripted, pending), connection, protocol.Shutdown())
    assert pending.error is None


@pytest.mark.parametrize("kind", ["put", "poll"])
def test_waiting_request_survives_while_the_host_answers_pings(scripted, kind):
    connection = scripted.connection(host_timeout=None)
    pending = send(connection, kind)
    for _ in range(3 + MAX_RESENDS):
        host = accept(scripted, pending, is_same_host=True)
        drop(host, connection, *[protocol.Ok(ping.n) for ping in host.inbox])
    assert pending.error is None


def test_backlog_survives_while_each_connection_completes_a_request(scripted):
    connection = scripted.connection(host_timeout=None)
    puts = [send(connection, "put") for _ in range(3 + MAX_RESENDS)]
    for pending in puts:
        host = accept(scripted, puts[-1], is_same_host=True)
        drop(host, connection, protocol.PutResult(pending.n, 1))
    assert all(pending.response for pending in puts)
