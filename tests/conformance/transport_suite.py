"""Conformance tests that every transport must pass.

Describe the protocol's client with a `Dialect` and a `Caller`, then subclass `TransportSuite` and
provide the `dialect` fixture:

    class TestConformance(TransportSuite):
        @pytest.fixture
        def dialect(self):
            return MyDialect()

`DeploymentSuite` runs the same tests on both stores, and adds tests with a second process and an
outage. It needs the fixtures of `tests/conftest.py`.
"""

from __future__ import annotations

import json
import socket
import struct
import weakref
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar, Protocol

import pytest

from embedq import Broker, InvalidOption, JobStatus, NoHost, RetryPolicy
from embedq.app.listeners import BrokerListener
from embedq.net import Connection, NetLimits, Session, Site
from tests.interop.host import hosting
from tests.platforms import needs, needs_reset
from tests.polling import wait_until
from tests.postgres_tools import outage
from tests.processes import TIMEOUT_S
from tests.transports.wire_checks import no_collector

_SHORT, _HUGE = 1_000, 8_000_000  # bytes; the latter exceeds any socket buffer


class Caller(Protocol):
    """A connected client. Calls wait up to TIMEOUT_S for a response."""

    socket: socket.socket

    def put(self, body: bytes) -> None:
        """Put a message, and wait for the confirmation if the protocol has one."""
        ...

    def get(self) -> bytes:
        """Receive one message, leaving it unacknowledged if the protocol allows."""
        ...

    def settle(self) -> None:
        """Ack the last message from `get`, if the protocol has acks."""
        ...

    def ask(self) -> None:
        """Request one message without waiting for it."""
        ...

    def close(self) -> None:
        """Close the connection gracefully."""
        ...


class Dialect:
    """Describes a protocol to the suite."""

    #: The listener URL, with port 0.
    url: str
    #: Additional arguments for `listen`, such as a transport that has no entry point.
    options: ClassVar[dict[str, object]] = {}
    #: The broker's name for the queue that the caller uses.
    queue = "q"
    #: False if only on protocols with explicit acks.
    acks = True
    #: Whether the server confirms puts.
    confirms = True
    #: Bytes that cannot start a valid frame.
    garbage: bytes | None = b"\x00\xff\x00\xff" * 64
    #: An incomplete frame.
    fragment: bytes | None = None
    #: Whether EOF can turn part of `fragment` into a valid, shorter frame.
    end_completes = False
    #: Bodies that the protocol must carry unchanged.
    bodies: tuple[bytes, ...] = (b"", b"x", b"\x00\xff\r\n|:", "Grüße".encode(), b"b" * 100_000)

    def connect(self, listener: BrokerListener) -> Caller:
        """Connect a client and complete its handshake."""
        raise NotImplementedError


def dial(listener: BrokerListener) -> socket.socket:
    """Open a plain socket to a listener."""
    address = listener.address
    if isinstance(address, str):
        sock = socket.socket(socket.AF_UNIX)
        sock.settimeout(TIMEOUT_S)
        sock.connect(address)
        return sock
    return socket.create_connection(address, TIMEOUT_S)


def reset(caller: Caller) -> None:
    """Close a connection so that the other end sees a reset."""
    linger = struct.pack("ii", 1, 0)
    caller.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
    socket.close(caller.socket.detach())


def send_bytewise(sock: socket.socket, data: bytes) -> None:
    """Replacement for `sendall` that sends each byte separately."""
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    for byte in data:
        sock.send(bytes((byte,)))


def is_disconnected(sock: socket.socket) -> bool:
    """Discard incoming data until the server closes the connection."""
    sock.settimeout(TIMEOUT_S)
    try:
        while sock.recv(65536):
            pass
    except ConnectionError:
        pass
    except TimeoutError:
        raise AssertionError("the server did not close the connection") from None
    return True


class TransportSuite:
    """Each test runs against a new broker with a listener for the dialect."""

    @pytest.fixture
    def dialect(self) -> Dialect:
        raise NotImplementedError

    @pytest.fixture
    def database(self, tmp_path) -> Path | str:
        return tmp_path / "q.db"

    @pytest.fixture
    def broker(self, database) -> Iterator[Broker]:
        with Broker(database, durability="normal") as broker:
            yield broker

    @pytest.fixture
    def listen(self, broker, dialect, monkeypatch):
        monkeypatch.setattr("embedq.net.server._TIMEOUT_CHECK_INTERVAL_S", 0.02)

        def listen(**limits: float) -> BrokerListener:
            options = dict(dialect.options)
            if limits:
                options["limits"] = NetLimits(**limits)  # type: ignore[arg-type]
            return broker.listen(dialect.url, **options)

        broker.queue(dialect.queue)
        return listen

    # ------------------------------------------------------------------- messages

    def test_body_sent_by_a_client_reaches_python_unchanged(self, broker, listen, dialect):
        caller = dialect.connect(listen())
        for body in dialect.bodies:
            caller.put(body)
            with broker.queue(dialect.queue, bytes).get(timeout=TIMEOUT_S) as delivery:
                assert delivery.body == body
        caller.close()

    def test_body_put_in_python_reaches_a_client_unchanged(self, broker, listen, dialect):
        caller = dialect.connect(listen())
        queue = broker.queue(dialect.queue)
        for body in dialect.bodies:
            queue.put(body)
            assert caller.get() == body
            caller.settle()
        wait_until(lambda: queue.stats().stored == 0)
        caller.close()

    def test_waiting_client_receives_a_later_message(self, broker, listen, dialect):
        caller = dialect.connect(listen())
        caller.put(b"first")
        assert caller.get() == b"first"
        caller.settle()
        broker.queue(dialect.queue).put(b"second")
        assert caller.get() == b"second"
        caller.settle()
        caller.close()

    def test_confirmed_put_survives_a_restart(self, database, dialect):
        with Broker(database) as broker:
            broker.queue(dialect.queue)
            caller = dialect.connect(broker.listen(dialect.url, **dialect.options))
            caller.put(b"kept")
            caller.close()
            if not dialect.confirms:
                queue = broker.queue(dialect.queue)
                wait_until(lambda: queue.stats().stored == 1)
        with Broker(database) as broker:
            assert broker.queue(dialect.queue).stats().stored == 1

    def test_requests_may_arrive_byte_by_byte(self, listen, dialect, monkeypatch):
        caller = dialect.connect(listen())
        monkeypatch.setattr(socket.socket, "sendall", send_bytewise)
        for body in dialect.bodies:
            if len(body) < _SHORT:
                caller.put(body)
                assert caller.get() == body
                caller.settle()
        caller.close()

    def test_body_size_limit_is_exact(self, broker, listen, dialect):
        listener = listen(message_bytes=_SHORT)
        first, second = (dialect.connect(listener) for _ in range(2))
        first.put(b"b" * _SHORT)
        with suppress(Exception):  # the form of the rejection depends on the protocol
            second.put(b"b" * (_SHORT + 1))
        first.close()
        second.close()
        queue = broker.queue(dialect.queue, bytes)
        wait_until(lambda: not listener.stats.connections and queue.stats().stored)
        assert [len(message.body) for message in queue.peek(9)] == [_SHORT]

    def test_job_runs_within_its_attempt_limit(self, database, dialect):
        broker, runs, failed = Broker(database, durability="normal"), [], []

        @broker.job(name="divide", queue=dialect.queue, retry=RetryPolicy(2, base=0))
        def divide(divisor: int) -> float:
            runs.append(divisor)
            return 1 / divisor

        @divide.on_failure
        def record(job: JobStatus) -> None:
            failed.append(job.args[0])

        listener = broker.listen(dialect.url, **dialect.options)
        with broker, closing(dialect.connect(listener)) as caller:
            for divisor in (0, 1):
                caller.put(json.dumps({"job": "divide", "args": [divisor]}).encode())
            wait_until(lambda: failed and 1 in runs)
        assert (runs.count(0), runs.count(1), failed) == (2, 1, [0])

    # ------------------------------------------------------------------ connections

    def test_unauthenticated_client_cannot_put(self, broker, dialect, monkeypatch):
        recorded: list[Any] = []
        connect = socket.create_connection

        def recording(*args: Any) -> socket.socket:
            recorded.append(connect(*args))  # closed below, even if the handshake fails
            return recorded[-1]

        monkeypatch.setattr(socket, "create_connection", recording)
        monkeypatch.setattr("embedq.net.server._TIMEOUT_CHECK_INTERVAL_S", 0.02)
        queue = broker.queue(dialect.queue)
        limits = NetLimits(login_s=0.2)
        try:
            listener = broker.listen(
                dialect.url, auth=lambda _: None, limits=limits, **dialect.options
            )
        except InvalidOption:
            pytest.skip("only on protocols with authentication")
        with suppress(Exception):  # the form of the rejection depends on the protocol
            recorded.append(dialect.connect(listener))
            recorded[-1].put(b"x")
        assert queue.stats().stored == 0
        wait_until(lambda: listener.stats.closed and not listener.stats.connections)
        assert queue.stats().stored == 0
        for each in recorded:
            each.close()

    @pytest.mark.parametrize("end", ["close", pytest.param("reset", marks=needs_reset)])
    def test_disconnect_within_a_frame_stores_nothing(self, broker, listen, dialect, end):
        listener = listen()
        healthy = dialect.connect(listener)
        for size in range(len(dialect.fragment or b"")):
            caller = dialect.connect(listener)
            caller.socket.sendall(dialect.fragment[:size])
            if end == "close":
                caller.socket.close()
            else:
                reset(caller)
        wait_until(lambda: listener.stats.connections == 1)
        if end == "reset" or not dialect.end_completes:
            assert broker.queue(dialect.queue).stats().stored == 0
            healthy.put(b"x")
            assert healthy.get() == b"x"
            healthy.settle()
        healthy.close()

    def test_half_close_keeps_earlier_puts(self, broker, listen, dialect):
        listener = listen()
        caller = dialect.connect(listener)
        caller.put(b"x")
        with suppress(OSError):  # already closed if the protocol uses one connection per request
            caller.socket.shutdown(socket.SHUT_WR)
        assert is_disconnected(caller.socket)
        wait_until(lambda: listener.stats.connections == 0)
        assert broker.queue(dialect.queue).stats().stored == 1
        caller.close()

    @pytest.mark.slow
    def test_stalled_reader_is_disconnected_and_its_messages_released(
        self, broker, listen, dialect
    ):
        queue = broker.queue(dialect.queue)
        listener = listen(stall_s=0.2)
        caller = dialect.connect(listener)
        caller.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
        queue.put(b"b" * _HUGE)
        caller.ask()
        wait_until(lambda: listener.stats.counts.get("overdue stalled") == 1)
        wait_until(lambda: not any(group.leased for group in queue.stats().groups))
        assert queue.stats().stored == 1
        caller.close()

    @pytest.mark.parametrize("end", ["close", "reset"])
    def test_held_message_is_redelivered_after_a_disconnect(self, broker, listen, dialect, end):
        if not dialect.acks:
            pytest.skip("only on protocols with explicit acks")
        listener = listen()
        first, second = dialect.connect(listener), dialect.connect(listener)
        first.put(b"mine")
        assert first.get() == b"mine"
        second.ask()
        if end == "close":
            first.close()
        else:
            reset(first)
        assert second.get() == b"mine"
        second.settle()
        second.close()

    @needs_reset
    def test_closed_connection_is_freed_without_the_garbage_collector(
        self, listen, dialect, monkeypatch
    ):
        recorded: list[weakref.ref[object]] = []
        make_session = Site.make_session

        def recording(site: Site, connection: Connection) -> Session:
            session = make_session(site, connection)
            recorded.extend((weakref.ref(connection), weakref.ref(session)))
            return session

        monkeypatch.setattr(Site, "make_session", recording)
        caller = dialect.connect(listen())
        caller.put(b"x")
        assert caller.get() == b"x"
        with no_collector():
            reset(caller)
            wait_until(lambda: recorded and not any(each() for each in recorded))

    def test_garbage_closes_only_its_own_connection(self, listen, dialect):
        listener = listen()
        healthy, hostile = dialect.connect(listener), dialect.connect(listener)
        hostile.socket.sendall(dialect.garbage)
        assert is_disconnected(hostile.socket)
        hostile.socket.close()
        healthy.put(b"still")
        assert healthy.get() == b"still"
        healthy.settle()
        healthy.close()

    def test_incomplete_frame_times_out(self, listen, dialect):
        if dialect.fragment is None:
            pytest.skip("only on dialects that define a fragment")
        listener = listen(frame_s=0.05)
        slow = dialect.connect(listener)
        slow.socket.sendall(dialect.fragment)
        assert is_disconnected(slow.socket)
        slow.socket.close()
        wait_until(lambda: listener.stats.counts.get("overdue frame_timeout") == 1)

    def test_connections_over_the_limit_are_closed(self, listen, dialect):
        listener = listen(connections=1)
        first = dialect.connect(listener)
        # If a graceful close means success, the server resets the connection, possibly before
        # `connect` returns.
        with (
            suppress(ConnectionResetError, ConnectionAbortedError),
            socket.create_connection(listener.address, TIMEOUT_S) as second,
        ):
            assert is_disconnected(second)
        first.put(b"x")
        first.close()
        wait_until(lambda: listener.stats.connections == 0)
        dialect.connect(listener).close()

    def test_stop_with_connected_clients_loses_nothing(self, database, dialect):
        with Broker(database) as broker:
            queue = broker.queue(dialect.queue)
            options = {**dialect.options, "limits": NetLimits(linger_s=0.05)}
            callers = [dialect.connect(broker.listen(dialect.url, **options)) for _ in range(3)]
            callers[0].put(b"x")
            if dialect.acks:
                assert callers[0].get() == b"x"
            callers[1].ask()
            del queue
        for caller in callers:
            assert is_disconnected(caller.socket)
            caller.socket.close()
        with Broker(database) as broker:
            stored = broker.queue(dialect.queue).stats().stored
            assert stored == 1 if dialect.acks else stored in (0, 1)

    @needs("/dev/fd")
    def test_connections_leak_no_descriptors(self, listen, dialect):
        listener = listen()

        def leaks_nothing() -> bool:
            before = len(list(Path("/dev/fd").iterdir()))
            for _ in range(20):
                caller = dialect.connect(listener)
                caller.put(b"x")
                caller.close()
            wait_until(lambda: listener.stats.connections == 0)
            return len(list(Path("/dev/fd").iterdir())) <= before

        # Repeated, because the broker opens some files lazily. A real leak fails every round.
        wait_until(leaks_nothing)


def has_no_host(broker: Broker) -> bool:
    """Return whether calls have begun to fail, because the host has been missing for too long."""
    try:
        broker.backend.admin.queues()
    except NoHost:
        return True
    return False


def pending_puts(listener: BrokerListener) -> int:
    """Return the number of puts that a listener's open connections have in flight."""
    return sum(each.broker.pending_puts for each in list(listener.inner._site.connections))


class DeploymentSuite(TransportSuite):
    """For a transport with an entry point, which another process can load."""

    @pytest.fixture
    def database(self, location) -> Path | str:
        return location

    @pytest.mark.slow
    def test_listeners_in_two_processes_share_a_queue(self, database, broker, listen, dialect):
        queue, local = broker.queue(dialect.queue, bytes), listen()
        with hosting(database, dialect.url) as process:
            other = SimpleNamespace(address=process.addresses[0])
            for source, target in ((other, local), (local, other)):
                with closing(dialect.connect(target)) as consumer:
                    consumer.put(b"subscribed")
                    assert consumer.get() == b"subscribed"
                    consumer.settle()
                    with closing(dialect.connect(source)) as producer:
                        for body in (b"1", b"2", b"3"):
                            producer.put(body)
                    for body in (b"1", b"2", b"3"):
                        assert consumer.get() == body
                        consumer.settle()
                    wait_until(lambda: queue.stats().stored == 0)
                    with suppress(OSError):  # closed if it has one connection per request
                        consumer.socket.shutdown(socket.SHUT_WR)
                    assert is_disconnected(consumer.socket)
            with closing(dialect.connect(other)) as caller:
                caller.put(b"kept")
                wait_until(lambda: queue.stats().stored == 1)
                if dialect.acks:
                    assert caller.get() == b"kept"
                process.kill()
        with closing(dialect.connect(local)) as caller:
            assert caller.get() == b"kept"
            caller.settle()

    def test_put_during_an_outage_is_refused_or_stored_once(
        self, postgres, postgres_url, dialect, monkeypatch
    ):
        monkeypatch.setattr("embedq.node.client._POSTGRES_HOST_TIMEOUT_S", 0.2)
        with Broker(postgres_url) as broker:
            queue = broker.queue(dialect.queue, bytes)
            listener = broker.listen(dialect.url, **dialect.options)
            with closing(dialect.connect(listener)) as caller:
                caller.put(b"before")
                wait_until(lambda: queue.stats().stored == 1)
                with outage(postgres):
                    wait_until(lambda: has_no_host(broker))
                    if dialect.confirms:
                        with pytest.raises(AssertionError):
                            caller.put(b"during")
                    else:
                        caller.put(b"during")
                        caller.close()
                        wait_until(lambda: pending_puts(listener))
                        assert has_no_host(broker)
            wait_until(lambda: not has_no_host(broker) and not pending_puts(listener))
            accepted = [b"before"] if dialect.confirms else [b"before", b"during"]
            with closing(dialect.connect(listener)) as caller:
                caller.put(b"after")
                for body in [*accepted, b"after"]:
                    assert caller.get() == body
                    caller.settle()
                wait_until(lambda: queue.stats().stored == 0)
