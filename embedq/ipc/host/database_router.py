"""The host's side of the route through PostgreSQL, with the interface of a ROUTER socket."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from embedq.errors import EmbedqError
from embedq.ipc.database_link import (
    CHECK_S,
    MAX_LATE_CHECKS,
    MAX_SILENT_CHECKS,
    Channel,
    Kind,
    Link,
    Packet,
)
from embedq.ipc.host.monitor import MonitorEvent
from embedq.ipc.protocol import ProtocolError
from embedq.ipc.routes import DATABASE
from embedq.platform.sockets import WRITABLE, new_poller
from embedq.storage.database import ServerError
from embedq.storage.postgres.connection_errors import is_running
from embedq.storage.postgres.driver import NO_RESPONSE, RESPONSE_S
from embedq.storage.postgres.notifications import SEND_TEST, ListeningConnection, new_key
from embedq.support.locks import new_lock

if TYPE_CHECKING:
    from embedq.storage.postgres.connection import PostgresConnection, PostgresCursor
    from embedq.storage.postgres.store import PostgresStore

_log = logging.getLogger("embedq.ipc")

_RETRY_S: Final = 1.0
#: After this many checks without a notification, the host sends one to itself.
_QUIET_CHECKS: Final = 10
_TRUE: Final = b"\1"
#: Time allowed for sending the last packets, and for a connection attempt to end.
_LINGER_S: Final = 0.5


class _Part(NamedTuple):
    """A message and its connection, like a `zmq.Frame`."""

    buffer: bytes
    fd: int


@dataclass(slots=True, eq=False)
class _Client:
    link: Link
    channel: Channel
    address: bytes
    #: Identifies the link in place of a descriptor. It is negative.
    fd: int
    silent_checks: int = 0
    #: The messages that the client cannot have received if its session turns out to have ended.
    undelivered: deque[bytes] = field(default_factory=deque)


class DatabaseRouter:
    """Serves clients through one listening connection, which is reopened whenever it ends.

    A client that sends a message larger than `max_bytes` is disconnected. `on_undelivered` is
    called with the address of a client whose session has ended, and the messages it has missed.
    """

    prefix = DATABASE.prefix

    def __init__(
        self,
        store: PostgresStore,
        max_bytes: int,
        on_undelivered: Callable[[bytes, Sequence[bytes]], object],
    ) -> None:
        self._on_undelivered = on_undelivered
        self._store = store
        self._max_bytes = max_bytes
        self._channel_of = partial(
            Channel, store.client_secret, store.connection.schema, store.epoch
        )
        self._channel = self._channel_of()
        self._loop = asyncio.get_running_loop()
        self._db: ListeningConnection | None = None
        #: Guards `_opened`, a new connection that the event loop has not taken yet.
        self._lock = new_lock()
        self._opened: ListeningConnection | None = None
        self._closed = threading.Event()
        self._opener: threading.Thread | None = None
        self._by_key: dict[int, _Client] = {}
        self._by_address: dict[bytes, _Client] = {}
        self._fds = count(-2, -1)
        self._events: deque[MonitorEvent] = deque()
        self._inbox: deque[tuple[bytes, list[Any]]] = deque()
        #: The clients that may have packets to send.
        self._active: dict[_Client, None] = {}
        #: The packets whose statements have not completed, and whether each ends a message.
        self._sending: deque[tuple[PostgresCursor, _Client, bool]] = deque()
        self._released: PostgresCursor | None = None
        self._late_checks = self._quiet_checks = 0
        self._has_received = threading.Event()
        #: Waiting for the route is useless if this role is forbidden to listen or notify.
        self._is_forbidden = self._has_warned = False
        self._timer: asyncio.TimerHandle | None = None
        self._is_writing = self._flush_scheduled = False

    def open(self, read: Callable[[Any], object], read_monitor: Callable[[Any], object]) -> None:
        """Register the read callbacks, and start to listen in the background."""
        self._read, self._read_monitor = read, read_monitor
        self._store.test_listener = self._test
        self._reopen()

    def _test(self, sender: PostgresConnection) -> bool:
        """Implement `PostgresStore.test_listener`. This blocks, so call it on another thread."""
        self._has_received.clear()
        if self._is_forbidden or self._closed.is_set():
            return True
        sender.execute(SEND_TEST, (self._channel.name,)).fetchone()
        return self._has_received.wait(RESPONSE_S)

    def _report(self, error: Exception) -> None:
        """Log the first failure since the route last worked."""
        self._is_forbidden |= "SQLSTATE 42501" in str(error)
        level = logging.DEBUG if self._has_warned else logging.WARNING
        self._has_warned = True
        _log.log(level, "cannot serve clients through PostgreSQL, retrying: %s", error)

    def _reopen(self) -> None:
        thread = threading.Thread(target=self._connect, name="embedq-listen", daemon=True)
        try:
            thread.start()
        except RuntimeError:  # there are too many threads, or the process is exiting
            self._timer = self._loop.call_later(_RETRY_S, self._reopen)
        else:
            self._opener = thread

    def _connect(self) -> None:
        connect = partial(ListeningConnection, channel=self._channel.name, key=new_key())
        while self._store.stopped is None:
            try:
                db = self._store.connect(connect)
            except (EmbedqError, ServerError, OSError) as error:
                if not isinstance(error, EmbedqError) or is_running(error):
                    self._report(error)
                if self._closed.wait(_RETRY_S):
                    return
            else:
                with self._lock:
                    if self._closed.is_set():
                        db.close()
                    else:
                        self._opened = db
                        self._loop.call_soon_threadsafe(self._start)
                return

    def _start(self) -> None:
        with self._lock:
            db, self._opened = self._opened, None
        if db is not None:
            self._db, self._released, self._is_writing = db, None, False
            self._quiet_checks = 0
            self._loop.add_reader(db.fileno(), self._exchange, ListeningConnection.receive)
            self._timer = self._loop.call_later(CHECK_S, self._check)
            self._exchange(ListeningConnection.receive)

    def _check(self) -> None:
        self._timer = self._loop.call_later(CHECK_S, self._check)
        for client in list(self._by_key.values()):
            client.silent_checks += 1
            if client.silent_checks > MAX_SILENT_CHECKS:
                self._close_link(client)
        self._late_checks = 0 if self._released is None else self._late_checks + 1
        self._quiet_checks += not self._is_forbidden
        if (db := self._db) is None:
            return
        if max(self._late_checks, self._quiet_checks - _QUIET_CHECKS) >= MAX_LATE_CHECKS:
            self._report(db.abandon(NO_RESPONSE))
        with suppress(ServerError):  # `_exchange` raises it again
            if self._quiet_checks == _QUIET_CHECKS:
                db.execute(SEND_TEST, (self._channel.name,))
            if self._released is None:
                self._released = db.released(self._by_key)
        self._exchange(ListeningConnection.flush)

    def _exchange(self, transfer: Callable[[ListeningConnection], list[bytes]]) -> None:
        """Send what is queued, process what has arrived, and then call the server."""
        if (db := self._db) is None:
            return
        payloads: list[bytes] = []
        try:
            self._queue_packets(db)
            payloads = transfer(db)
            for payload in payloads:
                if (packet := self._channel.decrypt(payload)) is not None:
                    self._on_packet(packet)
            self._read_results()
            self._watch_output(db)
        except ServerError as error:
            _log.debug("the connection for clients has ended: %s", error)
            if "SQLSTATE" in str(error):  # the server is running, but has refused a statement
                self._report(error)
            self._disconnect(db)
            self._reopen()
        if payloads:  # an acknowledgement can also allow a blocked response
            self._quiet_checks, self._has_warned, self._is_forbidden = 0, False, False
            self._has_received.set()
            self._read(self)
        if self._events:
            self._read_monitor(self)

    def _queue_packets(self, db: ListeningConnection) -> None:
        active, self._active = self._active, {}
        for client in active:
            for packet in client.link.packets():
                payload = client.channel.encrypt(packet)
                cursor = db.notify_holder(packet.client, client.channel.name, payload)
                self._sending.append((cursor, client, packet.kind == Kind.END))

    def _read_results(self) -> None:
        while self._sending and (result := self._sending[0][0].result) is not None:
            _, client, ends_message = self._sending.popleft()
            if result.get_value(0, 1) == _TRUE:
                self._on_session_end(client.link.client)
            elif ends_message:
                client.undelivered.popleft()
        if self._released is not None and self._released.result is not None:
            keys, self._released = self._released.fetchall(), None
            for (key,) in keys:
                self._on_session_end(key)

    def _on_session_end(self, key: int) -> None:
        if (client := self._by_key.get(key)) is not None:
            self._remove(key)
            self._read_monitor(self)
            self._on_undelivered(client.address, client.undelivered)

    def _watch_output(self, db: ListeningConnection) -> None:
        if self._is_writing != bool(db.events & WRITABLE):
            self._is_writing = not self._is_writing
            if self._is_writing:
                self._loop.add_writer(db.fileno(), self._exchange, ListeningConnection.receive)
            else:
                self._loop.remove_writer(db.fileno())

    def _on_packet(self, packet: Packet) -> None:
        client = self._by_key.get(packet.client)
        if packet.kind == Kind.OPEN:
            if client is None:  # otherwise the client has repeated it
                self._accept(packet.client)
        elif client is None or not client.link.owns(packet):
            self._reply(Packet(Kind.CLOSE, packet.client, packet.nonce))
        else:
            client.silent_checks = 0
            try:
                message = client.link.receive(packet)
            except ProtocolError as error:
                _log.warning("closing the link of a client: %s", error.message)
                self._close_link(client)
                return
            if message is not None:
                self._inbox.append((client.address, [_Part(message, client.fd)]))
            if client.link.has_packets:
                self._flush_later(client)

    def _accept(self, key: int) -> None:
        assert self._db is not None  # noqa: S101
        link = Link(key, new_key(), self._max_bytes)
        address = self.prefix + link.nonce.to_bytes(8)
        client = _Client(link, self._channel_of(key), address, next(self._fds))
        self._by_key[key] = self._by_address[address] = client
        self._events.append(MonitorEvent("accepted", client.fd))
        self._reply(Packet(Kind.ACCEPT, key, link.nonce, self._db.key))

    def _reply(self, packet: Packet) -> None:
        channel = self._channel_of(packet.client)
        if self._db is not None:
            with suppress(ServerError):  # `_exchange` raises it again
                self._db.notify(channel.name, channel.encrypt(packet))
            self._flush_later()

    def _close_link(self, client: _Client) -> None:
        self._reply(client.link.packet(Kind.CLOSE))
        self._remove(client.link.client)

    def _remove(self, key: int) -> None:
        if (client := self._by_key.pop(key, None)) is not None:
            del self._by_address[client.address]
            self._active.pop(client, None)
            self._events.append(MonitorEvent("closed", client.fd))

    def _flush_later(self, client: _Client | None = None) -> None:
        """Send the packets of this loop iteration in one transaction."""
        if client is not None:
            self._active[client] = None
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._flush_scheduled = False
        self._exchange(ListeningConnection.flush)

    def schedule_read(self) -> None:
        """Have the server read the remaining messages."""
        self._loop.call_soon(self._read, self)

    def monitor_events(self) -> Iterator[MonitorEvent]:
        """Yield the links that were opened or closed."""
        while self._events:
            yield self._events.popleft()

    def receive(self) -> tuple[bytes, list[Any]] | None:
        """Return the sender's address and the next message, or None."""
        return self._inbox.popleft() if self._inbox else None

    @staticmethod
    def sender(part: _Part) -> tuple[int, str]:
        """Return the connection on which a message was received, and no key name."""
        return part.fd, ""

    def send(self, address: bytes, data: bytes, *, in_parts: bool = False) -> bool:
        """Send a message without blocking. Return False if the client's queue is full."""
        del in_parts
        if (client := self._by_address.get(address)) is None:
            return True  # the client resends its requests if it reconnects
        if not client.link.can_send:
            return False
        client.link.send(data)
        client.undelivered.append(data)
        self._flush_later(client)
        return True

    def _disconnect(self, db: ListeningConnection) -> None:
        self._db = None
        self._sending.clear()
        if self._timer is not None:
            self._timer.cancel()
        self._loop.remove_reader(db.fileno())
        self._loop.remove_writer(db.fileno())
        db.close()
        for key in list(self._by_key):
            self._remove(key)

    def close(self) -> None:
        """Close the links. Queued messages are still sent for a short time."""
        with self._lock:
            self._closed.set()
            opened, self._opened = self._opened, None
        self._has_received.set()  # ends a test
        if opened is not None:
            opened.close()
        if self._timer is not None:
            self._timer.cancel()
        if (db := self._db) is not None:
            with suppress(ServerError):
                self._send_remaining(db)
            self._disconnect(db)
        if self._opener is not None:
            self._opener.join(_LINGER_S)

    def _send_remaining(self, db: ListeningConnection) -> None:
        self._queue_packets(db)
        for client in list(self._by_key.values()):
            self._close_link(client)
        deadline = self._loop.time() + _LINGER_S
        db.flush()
        while not db.is_idle and (remaining := deadline - self._loop.time()) > 0:
            poller = new_poller()
            poller.register(db.fileno(), db.events)
            poller.poll(remaining * 1000)
            db.receive()
