"""When a stopping listener reads, waits and warns. See also test_shutdown_protocols.py."""

from __future__ import annotations

import io
import socket
import ssl
import threading
from contextlib import ExitStack, closing, suppress

import pytest

from embedq import Broker
from embedq.errors import StoreBusy
from embedq.net import TLS, NetLimits, sockets
from embedq.net.puts import PutBatcher
from embedq.net.stream import Stream
from embedq_transports.phpmq import wire as phpmq
from embedq_transports.sspq import wire as sspq
from tests.conformance.transport_suite import dial, pending_puts, reset
from tests.net.client import context
from tests.net.consuming import consume
from tests.net.stopping import (
    HOUR,
    UNREAD,
    UNSTORED,
    begin_stop,
    keeps_waiting,
    send_at_stop,
    stop,
)
from tests.platforms import needs_reset
from tests.polling import async_wait_until, wait_until
from tests.transports.phpmq.dialect import PhpmqDialect
from tests.transports.sspq.dialect import SspqDialect
from tests.transports.tmq.dialect import TmqWithoutIds

pytestmark = pytest.mark.usefixtures("set_quiet")

#: More than a few reads, and less than the socket buffers.
BODIES = [b"%0200d" % number for number in range(100)]
LIMITS = NetLimits(pending_puts=4, frame_s=0, login_s=0)


@pytest.fixture(params=[SspqDialect, PhpmqDialect])
def dialect(request):
    return request.param()


@pytest.fixture
def connect():
    """Return a socket that the listener has accepted."""

    def connect(listener, tls=None):
        accepted = listener.stats.accepted
        client = dial(listener)
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if tls is not None:
            client = tls.wrap_socket(client, server_hostname="localhost")
        wait_until(lambda: listener.stats.accepted > accepted)
        return stack.enter_context(client)

    with ExitStack() as stack:
        yield connect


def encode(dialect, bodies):
    if isinstance(dialect, SspqDialect):
        return b"".join(sspq.encode(sspq.Send(each, 3)) for each in bodies)
    return b"".join(phpmq.encode(phpmq.Publish(b"q", each), phpmq.Form()) for each in bodies)


def send_and_close(client, data):
    with client:
        client.sendall(data)


def stored(broker):
    return [each.body for each in broker.queue("q", bytes).peek(len(BODIES) + 1)]


def test_clients_in_the_backlog_are_accepted(broker, dialect, warnings):
    listener = broker.listen(dialect.url)

    def publish():
        for body in BODIES[:30]:
            send_and_close(dial(listener), encode(dialect, [body]))

    stop(listener, publish)
    assert sorted(stored(broker)) == BODIES[:30]
    assert warnings() == []


def test_stopping_memory_broker_accepts_no_clients(dialect):
    with Broker(":memory:") as broker:
        listener = broker.listen(dialect.url)
        inner = listener.inner
        send_at_stop(listener, lambda: send_and_close(dial(listener), encode(dialect, [b"x"])))
    assert inner.stats.accepted == 0


def test_stopping_memory_broker_does_not_keep_reading(dialect, connect, monkeypatch):
    puts, add = [], PutBatcher.add
    monkeypatch.setattr(PutBatcher, "add", lambda *args: puts.append(add(*args)))
    with Broker(":memory:") as broker:
        listener = broker.listen(dialect.url, limits=LIMITS)
        client = connect(listener)
        send_at_stop(listener, lambda: client.sendall(encode(dialect, BODIES)))
    assert len(puts) < len(BODIES)


def test_stopping_broker_with_a_file_stores_the_backlog(path, dialect):
    with Broker(path) as broker:
        listener = broker.listen(dialect.url)
        send_at_stop(listener, lambda: send_and_close(dial(listener), encode(dialect, [b"x"])))
    with Broker(path) as broker:
        assert stored(broker) == [b"x"]


def test_running_memory_broker_stores_the_backlog_of_a_closed_listener(dialect):
    with Broker(":memory:") as broker:
        listener = broker.listen(dialect.url)
        stop(listener, lambda: send_and_close(dial(listener), encode(dialect, [b"x"])))
        assert stored(broker) == [b"x"]


def test_reply_to_the_last_output_causes_no_warning(broker, connect, warnings, monkeypatch):
    def reply_and_close(stream, error):
        client.sendall(sspq.encode(sspq.Receive()))
        wait_until(lambda: stream.has_unread)
        connection_lost(stream, error)

    connection_lost = Stream.connection_lost
    monkeypatch.setattr(Stream, "connection_lost", reply_and_close)
    listener = broker.listen(SspqDialect.url)
    client = connect(listener)
    stop(listener, lambda: client.sendall(sspq.encode(sspq.Receive())))
    assert warnings() == []


def test_discarded_backlog_is_logged(broker, dialect, warnings):
    listener = broker.listen(dialect.url)
    stop(listener, lambda: send_and_close(dial(listener), encode(dialect, [b"x"])), grace=0)
    assert warnings() == [UNREAD]


def test_backlog_of_a_shared_socket_is_left(broker, dialect, connect, warnings, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as shared:
        monkeypatch.setattr(sockets, "provider", lambda *_: [shared.dup()])
        listener = broker.listen(dialect.url)
        client = connect(listener)

        def publish():
            send_and_close(client, encode(dialect, BODIES))
            send_and_close(dial(listener), encode(dialect, [b"next"]))

        stop(listener, publish)
        assert stored(broker) == BODIES
        broker.listen(dialect.url)
        wait_until(lambda: stored(broker) == [*BODIES, b"next"])
    assert warnings() == []


@pytest.mark.parametrize("is_tls", [True, False])
def test_input_of_a_closed_client_is_stored(broker, dialect, connect, warnings, certs, *, is_tls):
    tls = TLS(certs / "pair-1.pem") if is_tls else None
    listener = broker.listen(dialect.url, limits=LIMITS, tls=tls)
    client = connect(listener, context(certs) if is_tls else None)
    stop(listener, lambda: send_and_close(client, encode(dialect, BODIES)))
    assert stored(broker) == BODIES
    assert warnings() == []


def test_waiting_handshake_is_completed(broker, dialect, connect, warnings, certs, set_quiet):
    set_quiet(HOUR)
    listener = broker.listen(dialect.url, tls=TLS(certs / "pair-1.pem"))
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = context(certs).wrap_bio(incoming, outgoing, server_hostname="localhost")
    with suppress(ssl.SSLWantReadError):
        tls.do_handshake()
    client = connect(listener)
    begin_stop(listener, lambda: client.sendall(outgoing.read()))
    while not tls.version():
        assert incoming.write(client.recv(1 << 16))
        with suppress(ssl.SSLWantReadError):
            tls.do_handshake()
    assert keeps_waiting(listener)
    tls.write(encode(dialect, [b"x"]))
    send_and_close(client, outgoing.read())
    listener.close()
    assert stored(broker) == [b"x"]
    assert warnings() == []


@pytest.mark.parametrize("is_tls", [True, False])
def test_idle_connection_does_not_delay_the_stop(
    broker, dialect, connect, warnings, certs, set_quiet, *, is_tls
):
    set_quiet(HOUR)
    listener = broker.listen(dialect.url, tls=TLS(certs / "pair-1.pem") if is_tls else None)
    connect(listener)
    (connection,) = listener.inner._site.connections
    connection.stream.last_read_at -= 2 * HOUR
    stop(listener)
    assert (listener.cut, warnings()) == (0, [])


def test_frame_that_keeps_arriving_is_read_to_its_end(broker, dialect, connect, monkeypatch):
    def send_next(stream, count):
        client.sendall(parts.read(1_000))
        buffer_updated(stream, count)

    listener, body = broker.listen(dialect.url), b"x" * 300_000
    client, parts = connect(listener), io.BytesIO(encode(dialect, [body]))
    buffer_updated = Stream.buffer_updated
    monkeypatch.setattr(Stream, "buffer_updated", send_next)
    stop(listener, lambda: client.sendall(parts.read(1_000)))
    assert stored(broker) == [body]


def test_input_in_transit_is_awaited(broker, dialect, connect, warnings, set_quiet):
    set_quiet(HOUR)
    listener = broker.listen(dialect.url)
    client = connect(listener)
    begin_stop(listener, lambda: client.sendall(encode(dialect, [b"first"])))
    wait_until(lambda: stored(broker))
    assert keeps_waiting(listener)
    client.sendall(encode(dialect, [b"second"]))
    wait_until(lambda: stored(broker) == [b"first", b"second"])
    set_quiet(0)
    listener.close()
    assert warnings() == []


def test_sspq_request_of_a_half_closed_client_is_refused(broker, connect, set_quiet):
    set_quiet(HOUR)
    listener = broker.listen(SspqDialect.url)
    client, other = connect(listener), connect(listener)
    client.sendall(sspq.encode(sspq.Receive()))
    wait_until(lambda: listener.stats.bytes_in)
    begin_stop(listener, lambda: other.sendall(SspqDialect.fragment))
    broker.queue("q", bytes).put(b"x")
    client.shutdown(socket.SHUT_WR)
    response = client.recv(1 << 16)
    listener.inner.end_grace_period()
    assert response == sspq.encode(sspq.NoReceive())


def test_ending_the_grace_period_stops_the_reading(broker, dialect, connect, warnings, set_quiet):
    set_quiet(HOUR)
    listener = broker.listen(dialect.url)
    client = connect(listener)
    begin_stop(listener, lambda: client.sendall(dialect.fragment))
    assert keeps_waiting(listener)
    listener.inner.end_grace_period()
    listener.close()
    assert warnings() == [UNREAD]


def test_put_from_before_the_stop_does_not_wait_for_room(broker, dialect, connect, warnings):
    listener = broker.listen(dialect.url)
    block_a_put(broker, dialect, listener, connect(listener))
    stop(listener)
    assert (stored(broker), warnings()) == ([b"first"], [UNSTORED])


@needs_reset
def test_active_publisher_is_reset_when_the_grace_period_ends(
    broker, dialect, connect, warnings, set_quiet
):
    set_quiet(HOUR)
    listener = broker.listen(dialect.url)
    client = connect(listener)
    begin_stop(listener, lambda: client.sendall(encode(dialect, [b"x"])))
    wait_until(lambda: stored(broker))
    inner = listener.inner
    inner.end_grace_period()
    listener.close()
    with pytest.raises(ConnectionError):
        client.recv(1)
    assert (warnings(), inner.cut) == ([UNREAD], 1)


def test_quiet_publisher_is_not_reset_without_a_grace_period(broker, dialect, connect, warnings):
    listener = broker.listen(dialect.url)
    client = connect(listener)
    client.sendall(encode(dialect, [b"x"]))
    wait_until(lambda: stored(broker) and not pending_puts(listener))
    stop(listener, grace=0)
    assert (client.recv(1), warnings()) == (b"", [])


def test_stop_waits_for_the_end_of_an_outage(broker, dialect, connect, warnings, monkeypatch):
    commit, is_up = PutBatcher._commit, threading.Event()

    async def refuse(*args):
        return await commit(*args) if is_up.is_set() else StoreBusy("planted")

    monkeypatch.setattr(PutBatcher, "_commit", refuse)
    listener = broker.listen(dialect.url, limits=LIMITS)
    client = connect(listener)
    begin_stop(listener, lambda: send_and_close(client, encode(dialect, BODIES)))
    assert keeps_waiting(listener)
    is_up.set()
    listener.close()
    assert (stored(broker), warnings()) == (BODIES, [])


@pytest.mark.parametrize("limit", ["connections", "connections_per_peer", "sockets"])
def test_backlog_beyond_a_limit_is_accepted(broker, dialect, warnings, limit):
    limits = NetLimits() if limit == "sockets" else NetLimits(**{limit: 2})
    listener = broker.listen(dialect.url, limits=limits)
    if limit == "sockets":
        listener.inner._network.free_sockets = 2

    def publish():
        for body in BODIES[:9]:
            send_and_close(dial(listener), encode(dialect, [body]))

    stop(listener, publish)
    assert (sorted(stored(broker)), warnings()) == (BODIES[:9], [])


def test_consumers_can_ack_but_get_no_further_message(
    broker, dialect, connect, warnings, set_quiet
):
    set_quiet(HOUR)
    queue = broker.queue("q", bytes)
    queue.put(b"held")
    listener = broker.listen(dialect.url)
    publisher, data = connect(listener), encode(dialect, [b"last"])
    with closing(dialect.connect(listener)) as old, closing(dialect.connect(listener)) as new:
        assert old.get() == b"held"
        queue.put(b"ready")
        begin_stop(listener, lambda: publisher.sendall(data[:-1]))
        new.ask()
        old.settle()
        wait_until(lambda: queue.stats().stored == 1)
        assert keeps_waiting(listener)
        publisher.sendall(data[-1:])
        wait_until(lambda: queue.stats().stored == 2)
        set_quiet(0)
        listener.close()
        assert b"ready" not in old.socket.recv(1 << 16) + new.socket.recv(1 << 16)
    assert consume(queue, 2) == [b"ready", b"last"]
    assert warnings() == []


@needs_reset
@pytest.mark.parametrize("grace", [HOUR, 0])
@pytest.mark.parametrize("dialect", [TmqWithoutIds, SspqDialect], indirect=True)
def test_stop_waits_for_the_put_of_a_closed_connection(
    broker, dialect, warnings, monkeypatch, grace
):
    queue = broker.queue(dialect.queue, bytes)
    queue.stats()
    commit, proceed = PutBatcher._commit, threading.Event()

    async def commit_later(*args):
        await async_wait_until(proceed.is_set)
        return await commit(*args)

    listener = broker.listen(dialect.url)
    caller = dialect.connect(listener)
    monkeypatch.setattr(PutBatcher, "_commit", commit_later)
    caller.put(b"x")
    wait_until(lambda: pending_puts(listener))
    reset(caller)
    wait_until(lambda: not listener.stats.connections)
    begin_stop(listener, grace=grace)
    assert keeps_waiting(listener)
    proceed.set()
    listener.close()
    assert consume(queue, 1) == [b"x"]
    assert warnings() == []


def block_a_put(broker, dialect, listener, client):
    """Return a full queue for which a put of `client` waits."""
    queue = broker.queue("q", bytes, max_length=1)
    queue.put(b"first")
    client.sendall(encode(dialect, [b"second"]))
    wait_until(lambda: pending_puts(listener))
    return queue


def test_full_queue_that_is_being_consumed_gets_all_messages(
    broker, dialect, connect, warnings, set_quiet
):
    set_quiet(HOUR)
    listener = broker.listen(dialect.url)
    client = connect(listener)
    queue = block_a_put(broker, dialect, listener, client)
    begin_stop(listener)
    assert keeps_waiting(listener)
    send_and_close(client, encode(dialect, [b"third"]))
    assert consume(queue, 3) == [b"first", b"second", b"third"]
    listener.close()
    assert warnings() == []


@needs_reset
def test_input_of_a_drained_connection_is_reset_and_logged(
    broker, dialect, connect, warnings, monkeypatch
):
    commit, proceed = PutBatcher._commit, threading.Event()

    async def commit_later(*args):
        await async_wait_until(proceed.is_set)
        return await commit(*args)

    listener = broker.listen(dialect.url)
    client = connect(listener)
    monkeypatch.setattr(PutBatcher, "_commit", commit_later)
    client.sendall(encode(dialect, [b"first"]))
    wait_until(lambda: pending_puts(listener))
    (connection,) = listener.inner._site.connections
    begin_stop(listener, grace=0)
    wait_until(lambda: connection.is_closing)
    client.sendall(encode(dialect, [b"second"]))
    wait_until(lambda: connection.stream.has_discarded_input)
    proceed.set()
    listener.close()
    with pytest.raises(ConnectionError):
        client.recv(1)
    assert (stored(broker), warnings()) == ([b"first"], [UNREAD])


def test_client_that_connects_as_the_socket_closes_is_logged(broker, dialect, warnings):
    listener = broker.listen(dialect.url)
    acceptor = listener.inner._site._acceptor
    close_sockets = acceptor.close

    def publish_and_close():
        send_and_close(dial(listener), encode(dialect, [b"x"]))
        wait_until(lambda: acceptor.has_waiting_clients)
        return close_sockets()

    acceptor.close = publish_and_close
    stop(listener)
    assert warnings() == [UNREAD]


sspq_requests = pytest.mark.parametrize(
    ("packet", "dead"),
    [(sspq.Receive(), True), (sspq.DeadReceive(), True), (sspq.DeadReceive(), False)],
)


@sspq_requests
def test_sspq_request_is_refused_after_the_reading(
    broker, connect, warnings, set_quiet, packet, dead
):
    set_quiet(HOUR)
    listener = broker.listen(SspqDialect.url, dead=dead)
    client, data = connect(listener), encode(SspqDialect(), [b"x"])
    begin_stop(listener, lambda: client.sendall(sspq.encode(packet) + data[:-1]))
    wait_until(lambda: listener.stats.bytes_in)
    bytes_out = listener.stats.bytes_out
    client.sendall(data[-1:])
    wait_until(lambda: stored(broker))
    set_quiet(0)
    listener.close()
    assert bytes_out == 0
    assert client.recv(1 << 16) == sspq.encode(sspq.NoReceive())
    assert warnings() == []


@sspq_requests
def test_sspq_requests_of_a_closed_client_discard_no_input(
    broker, connect, warnings, packet, dead
):
    listener = broker.listen(SspqDialect.url, dead=dead, limits=LIMITS)
    client = connect(listener)
    data = b"".join(encode(SspqDialect(), [each]) + sspq.encode(packet) for each in BODIES)
    stop(listener, lambda: send_and_close(client, data))
    assert stored(broker) == BODIES
    assert warnings() == []


def test_waiting_sspq_request_gets_no_dead_letter(broker, connect, set_quiet):
    set_quiet(HOUR)
    queue = broker.queue("q", bytes)
    queue.put(b"x")
    listener, running = broker.listen(SspqDialect.url), broker.listen(SspqDialect.url)
    client, publisher, other = connect(listener), connect(listener), connect(running)
    client.sendall(sspq.encode(sspq.DeadReceive()))
    wait_until(lambda: listener.stats.bytes_in)
    begin_stop(listener, lambda: publisher.sendall(SspqDialect.fragment))
    other.sendall(sspq.encode(sspq.DeadReceive()))
    queue.get().reject("invalid")
    wait_until(lambda: listener.stats.bytes_out or running.stats.bytes_out)
    set_quiet(0)
    assert client.recv(1 << 16) == sspq.encode(sspq.NoReceive())
    assert other.recv(1 << 16) == sspq.encode(sspq.Send(b"x", 0))


@pytest.mark.parametrize(("bodies", "expected"), [([], []), ([b"x"], [UNREAD])])
def test_input_of_a_consumer_is_logged_only_if_it_has_put(
    broker, dialect, warnings, bodies, expected
):
    broker.queue("q", bytes).put(b"held")
    listener = broker.listen(dialect.url)
    with closing(dialect.connect(listener)) as consumer:
        assert consumer.get() == b"held"
        bytes_in, data = listener.stats.bytes_in, encode(dialect, bodies) + dialect.fragment
        consumer.socket.sendall(data)
        wait_until(lambda: listener.stats.bytes_in == bytes_in + len(data))
        stop(listener)
    assert warnings() == expected


def test_input_of_a_dead_letter_consumer_is_not_logged(broker, connect, warnings):
    queue = broker.queue("q", bytes)
    queue.put(b"x")
    queue.get().reject("invalid")
    listener = broker.listen(SspqDialect.url)
    client = connect(listener)
    client.sendall(sspq.encode(sspq.DeadReceive()) + sspq.encode(sspq.Confirm())[:-1])
    assert client.recv(1 << 16) == sspq.encode(sspq.Send(b"x", 0))
    stop(listener)
    assert warnings() == []
