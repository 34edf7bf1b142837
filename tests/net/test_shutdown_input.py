"""A stopping listener stores the input of publishers that get no confirmation."""

from __future__ import annotations

import asyncio
import select
import socket
import ssl
import threading
from contextlib import ExitStack, closing, suppress

import pytest

from embedq import Broker
from embedq.net import TLS, NetLimits, shutdown, sockets
from embedq.net.puts import PutBatcher
from embedq.net.stream import Stream
from embedq_transports.phpmq import wire as phpmq
from embedq_transports.sspq import wire as sspq
from tests.conformance.transport_suite import dial, pending_puts, reset
from tests.net.client import context
from tests.net.consuming import consume
from tests.platforms import needs_reset
from tests.polling import async_wait_until, wait_until
from tests.transports.phpmq.dialect import PhpmqDialect
from tests.transports.sspq.dialect import SspqDialect
from tests.transports.tmq.dialect import TmqWithoutIds

HOUR = 3_600
#: More than a few reads, and less than the socket buffers.
BODIES = [b"%0200d" % number for number in range(100)]
LIMITS = NetLimits(pending_puts=4, frame_s=0, login_s=0)
UNREAD, UNSTORED = "read all input", "had stored"
detects_eof = pytest.mark.skipif(not hasattr(select, "POLLRDHUP"), reason="only on Linux")


@pytest.fixture(params=[SspqDialect, PhpmqDialect])
def dialect(request):
    return request.param()


@pytest.fixture(autouse=True)
def set_delay(monkeypatch):
    """Remove the time limits, so that no result depends on the speed of the machine."""
    monkeypatch.setattr(shutdown, "_MAX_DELAY_S", HOUR)
    monkeypatch.setattr(shutdown, "_PUT_TIMEOUT_S", HOUR)
    monkeypatch.setattr(shutdown, "_QUIET_S", 0)
    return lambda seconds: monkeypatch.setattr(shutdown, "_MAX_DELAY_S", seconds)


@pytest.fixture
def warnings(caplog):
    """Return the listeners' log messages, with the two expected ones abbreviated."""

    def abbreviate(text):
        return next((each for each in (UNREAD, UNSTORED) if each in text), text)

    return lambda: [abbreviate(x.getMessage()) for x in caplog.records if x.name == "embedq.net"]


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


def send_at_stop(listener, send):
    """Call `send` on the listener thread, so that its input is unread when the stop begins."""
    site = listener.inner._site
    drain = site.drain

    async def send_and_drain(grace_s):
        send()
        return await drain(grace_s)

    site.drain = send_and_drain


def begin_stop(listener, send=lambda: None, grace=HOUR):
    site = listener.inner._site
    send_at_stop(listener, send)
    listener.inner.begin_drain(grace)
    wait_until(lambda: site.is_draining)


def stop(listener, send=lambda: None, grace=HOUR):
    begin_stop(listener, send, grace)
    listener.close()


def send_and_close(client, data):
    with client:
        client.sendall(data)


def stored(broker):
    return [each.body for each in broker.queue("q", bytes).peek(len(BODIES) + 1)]


@pytest.mark.slow
@pytest.mark.parametrize("role", ["client", "host"])
def test_unread_input_is_stored(location, dialect, connect, warnings, role):
    with Broker(location) as host, Broker(location) as other:
        listener = (host if role == "host" else other).listen(dialect.url, limits=LIMITS)
        client = connect(listener)
        stop(listener, lambda: client.sendall(encode(dialect, BODIES)))
        assert stored(host) == BODIES
    assert warnings() == []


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


@pytest.mark.parametrize("delay", [HOUR, pytest.param(0, marks=detects_eof)])
@pytest.mark.parametrize("is_tls", [True, False])
def test_input_of_a_closed_client_is_stored(
    broker, dialect, connect, warnings, set_delay, certs, *, delay, is_tls
):
    set_delay(delay)
    tls = TLS(certs / "pair-1.pem") if is_tls else None
    listener = broker.listen(dialect.url, limits=LIMITS, tls=tls)
    client = connect(listener, context(certs) if is_tls else None)
    stop(listener, lambda: send_and_close(client, encode(dialect, BODIES)))
    assert stored(broker) == BODIES
    assert warnings() == []


def test_waiting_handshake_is_completed(broker, dialect, connect, warnings, certs):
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
    client.sendall(outgoing.read())
    listener.close()
    assert stored(broker) == [b"x"]
    assert warnings() == []


def keeps_waiting(listener):
    """Return whether the stop is still in progress after several of its checks."""
    for _ in range(5):
        listener.inner._network.run(asyncio.sleep(shutdown._POLL_S))
    return not listener.inner._draining.done()


@pytest.mark.parametrize("is_tls", [True, False])
def test_idle_connection_does_not_delay_the_stop(
    broker, dialect, connect, warnings, certs, monkeypatch, *, is_tls
):
    monkeypatch.setattr(shutdown, "_QUIET_S", HOUR)
    listener = broker.listen(dialect.url, tls=TLS(certs / "pair-1.pem") if is_tls else None)
    connect(listener)
    stop(listener)
    assert (listener.cut, warnings()) == (0, [])


@pytest.mark.parametrize("eof", ["not sent", "not detected"])
def test_input_without_eof_is_cut_off(
    broker, dialect, connect, warnings, set_delay, monkeypatch, *, eof
):
    set_delay(0)
    listener = broker.listen(dialect.url, limits=LIMITS)
    client, send = connect(listener), socket.socket.sendall
    if eof == "not detected":
        monkeypatch.delattr(select, "POLLRDHUP", raising=False)
        send = send_and_close
    stop(listener, lambda: send(client, encode(dialect, BODIES)))
    assert warnings() == [UNREAD]


def test_input_in_transit_is_awaited(broker, dialect, connect, warnings, set_delay, monkeypatch):
    monkeypatch.setattr(shutdown, "_QUIET_S", HOUR)
    listener = broker.listen(dialect.url)
    client = connect(listener)
    begin_stop(listener, lambda: client.sendall(encode(dialect, [b"first"])))
    wait_until(lambda: stored(broker))
    assert keeps_waiting(listener)
    client.sendall(encode(dialect, [b"second"]))
    wait_until(lambda: stored(broker) == [b"first", b"second"])
    set_delay(0)
    listener.close()
    assert warnings() == []


def test_sspq_request_of_a_half_closed_client_is_refused(broker, connect):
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


def test_ending_the_grace_period_stops_the_reading(broker, dialect, connect, warnings):
    listener = broker.listen(dialect.url)
    client = connect(listener)
    begin_stop(listener, lambda: client.sendall(dialect.fragment))
    assert keeps_waiting(listener)
    listener.inner.end_grace_period()
    listener.close()
    assert warnings() == [UNREAD]


def test_queue_that_fills_ends_the_reading(broker, dialect, connect, warnings, set_delay):
    broker.queue("q", bytes, max_length=2).stats()
    listener = broker.listen(dialect.url, limits=LIMITS)
    client = connect(listener)
    begin_stop(listener, lambda: send_and_close(client, encode(dialect, BODIES)))
    wait_until(lambda: stored(broker) == BODIES[:2])
    set_delay(0)
    listener.close()
    assert warnings() == [UNREAD, UNSTORED]


def test_put_from_before_the_stop_waits_for_capacity(
    broker, dialect, connect, warnings, set_delay
):
    set_delay(0)
    queue = broker.queue("q", bytes, max_length=1)
    queue.put(b"first")
    listener = broker.listen(dialect.url)
    connect(listener).sendall(encode(dialect, [b"second"]))
    wait_until(lambda: pending_puts(listener))
    begin_stop(listener)
    assert keeps_waiting(listener)
    assert consume(queue, 2) == [b"first", b"second"]
    listener.close()
    assert warnings() == []


def test_consumers_can_ack_but_get_no_further_message(broker, dialect, connect, warnings):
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
        listener.close()
        assert b"ready" not in old.socket.recv(1 << 16) + new.socket.recv(1 << 16)
    assert consume(queue, 2) == [b"ready", b"last"]
    assert warnings() == []


def test_phpmq_with_receipts_leaves_waiting_input(broker, connect, warnings):
    listener = broker.listen(PhpmqDialect.url, receipts=True, limits=LIMITS)
    client = connect(listener)
    stop(listener, lambda: client.sendall(encode(PhpmqDialect(), BODIES)))
    assert len(stored(broker)) < len(BODIES)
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


def test_reading_continues_while_a_put_is_pending(broker, dialect, connect, warnings):
    listener = broker.listen(dialect.url)
    client = connect(listener)
    queue = block_a_put(broker, dialect, listener, client)
    begin_stop(listener)
    assert keeps_waiting(listener)
    client.sendall(encode(dialect, [b"third"]))
    assert consume(queue, 3) == [b"first", b"second", b"third"]
    listener.close()
    assert warnings() == []


@pytest.mark.parametrize("end", ["stored", "aborted"])
@pytest.mark.parametrize("limit", [1, 4], ids=["paused", "reading"])
def test_input_of_a_drained_connection_is_logged(
    broker, dialect, connect, warnings, set_delay, *, limit, end
):
    set_delay(0)
    listener = broker.listen(dialect.url, limits=NetLimits(pending_puts=limit))
    client = connect(listener)
    queue = block_a_put(broker, dialect, listener, client)
    (connection,) = listener.inner._site.connections
    begin_stop(listener)
    wait_until(lambda: connection.is_closing)
    bytes_in = connection.stream.bytes_in
    client.sendall(encode(dialect, [b"third"]))
    wait_until(lambda: connection.stream.bytes_in > bytes_in or connection.has_unread)
    expected = [UNREAD]
    if end == "stored":
        assert consume(queue, 2) == [b"first", b"second"]
    else:
        listener.inner.end_grace_period()
        expected.append(UNSTORED)
    listener.close()
    assert warnings() == expected


def test_client_that_connects_as_the_socket_closes_is_logged(broker, dialect, warnings):
    listener = broker.listen(dialect.url)
    site = listener.inner._site
    ignore_new_connections = site._ignore_new_connections

    def ignore_and_publish():
        ignore_new_connections()
        send_and_close(dial(listener), encode(dialect, [b"x"]))
        wait_until(lambda: site.has_waiting_clients)

    site._ignore_new_connections = ignore_and_publish
    stop(listener)
    assert warnings() == [UNREAD]


sspq_requests = pytest.mark.parametrize(
    ("packet", "dead"),
    [(sspq.Receive(), True), (sspq.DeadReceive(), True), (sspq.DeadReceive(), False)],
)


@sspq_requests
def test_sspq_request_is_refused_after_the_reading(broker, connect, warnings, packet, dead):
    listener = broker.listen(SspqDialect.url, dead=dead)
    client, data = connect(listener), encode(SspqDialect(), [b"x"])
    begin_stop(listener, lambda: client.sendall(sspq.encode(packet) + data[:-1]))
    wait_until(lambda: listener.stats.bytes_in)
    bytes_out = listener.stats.bytes_out
    client.sendall(data[-1:])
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


def test_waiting_sspq_request_gets_no_dead_letter(broker, connect):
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
    publisher.close()
    assert client.recv(1 << 16) == sspq.encode(sspq.NoReceive())
    assert other.recv(1 << 16) == sspq.encode(sspq.Send(b"x", 0))


@pytest.mark.parametrize(("bodies", "expected"), [([], []), ([b"x"], [UNREAD])])
def test_input_of_a_consumer_is_logged_only_if_it_has_put(
    broker, dialect, warnings, set_delay, bodies, expected
):
    set_delay(0)
    broker.queue("q", bytes).put(b"held")
    listener = broker.listen(dialect.url)
    with closing(dialect.connect(listener)) as consumer:
        assert consumer.get() == b"held"
        bytes_in, data = listener.stats.bytes_in, encode(dialect, bodies) + dialect.fragment
        consumer.socket.sendall(data)
        wait_until(lambda: listener.stats.bytes_in == bytes_in + len(data))
        stop(listener)
    assert warnings() == expected


def test_input_of_a_dead_letter_consumer_is_not_logged(broker, connect, warnings, set_delay):
    set_delay(0)
    queue = broker.queue("q", bytes)
    queue.put(b"x")
    queue.get().reject("invalid")
    listener = broker.listen(SspqDialect.url)
    client = connect(listener)
    client.sendall(sspq.encode(sspq.DeadReceive()) + sspq.encode(sspq.Confirm())[:-1])
    assert client.recv(1 << 16) == sspq.encode(sspq.Send(b"x", 0))
    stop(listener)
    assert warnings() == []
