"""The host's Unix socket, which clients use as a ZeroMQ ROUTER socket.

libzmq aborts the process if it finds no descriptor for a connection to a Unix socket, and it
cannot adopt a connection that has been accepted. The host therefore serves this socket itself.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import socket
from collections import deque
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Final

from embedq.ipc import beacon, unread, zmtp
from embedq.ipc.host.monitor import MonitorEvent
from embedq.ipc.host.unix_connection import Part, UnixConnection
from embedq.ipc.protocol import ProtocolError
from embedq.ipc.routes import SOCKET
from embedq.ipc.runtime_dir import socket_of, unread_path
from embedq.platform.endpoint import NO_SIGPIPE, is_allowed, listen
from embedq.platform.sockets import READABLE, WRITABLE, new_poller
from embedq.storage.disk import descriptors
from embedq.support.fork import on_fork

if TYPE_CHECKING:
    import zmq

_log = logging.getLogger("embedq.ipc")

#: With fewer free descriptors than this, new clients wait, so that the store can open its files.
_RESERVED_DESCRIPTORS: Final = 12
#: Limit on the connections that one iteration of the event loop discards.
_MAX_ACCEPTS: Final = 4_096
_TICK_S: Final = 0.25
_READ_BYTES: Final = 256 << 10
#: Time allowed for sending queued messages when the router is closed.
_LINGER_S: Final = 0.2

_OnReadable = Callable[["UnixRouter"], object]


class UnixRouter:
    """Serves the local processes of the same user, with the interface of `RouterSocket`.

    A client that sends a frame larger than `max_bytes` is disconnected. So is one that is silent
    for longer than its heartbeats allow. After `heartbeat_s` of silence, unless that is 0, the
    router also sends a heartbeat, which the client must answer within `timeout_s`.
    """

    prefix = SOCKET.prefix

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        max_bytes: int,
        heartbeat_s: float,
        timeout_s: float,
    ) -> None:
        self._context = context
        self._max_bytes = max_bytes
        self._heartbeat_s = heartbeat_s
        self._timeout_s = timeout_s
        self._loop = asyncio.get_running_loop()
        self._endpoint = ""
        self._listener: socket.socket | None = None
        self._beacon: beacon.Beacon | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._numbers = itertools.count(1)
        self._by_address: dict[bytes, UnixConnection] = {}
        self._by_fd: dict[int, UnixConnection] = {}
        #: Finds closed connections between two iterations of the event loop.
        self._poller = new_poller()
        self._buffer = memoryview(bytearray(_READ_BYTES))
        self._inbox: deque[tuple[bytes, list[Any]]] = deque()
        self._events: deque[MonitorEvent] = deque()
        self._read: _OnReadable = lambda _: None
        self._read_monitor: _OnReadable = lambda _: None
        self._read_scheduled = False
        #: Whether the latest attempt to accept has failed. The next tick then tries again.
        self._cannot_accept = False

    def open(self, endpoint: str, read: _OnReadable, read_monitor: _OnReadable) -> None:
        """Listen and register the read callbacks. Raises the errors of `Beacon`."""
        self._endpoint = endpoint
        self._read = read
        self._read_monitor = read_monitor
        on_fork(self)
        path = socket_of(endpoint)
        self._beacon = beacon.Beacon(self._context, path.with_name(f"b{path.name}"))
        self.rebind(endpoint)
        self._timer = self._loop.call_later(_TICK_S, self._tick)

    def rebind(self, endpoint: str) -> None:
        """Create the socket file anew. Existing connections remain. Raises OSError."""
        listener = listen(socket_of(endpoint))
        self._stop_listening()
        self._listener = listener
        self._loop.add_reader(listener.fileno(), self._accept, listener)

    def _stop_listening(self) -> None:
        if self._listener is not None:
            self._loop.remove_reader(self._listener.fileno())
            self._listener.close()
            self._listener = None

    def _accept(self, listener: socket.socket) -> None:
        """Accept one client, and handle the connections before it that need no descriptor.

        A suspended host finds many abandoned attempts, behind which its clients must reconnect.
        """
        try:
            descriptors.check(_RESERVED_DESCRIPTORS)
            for _ in range(_MAX_ACCEPTS):
                sock = listener.accept()[0]
                self._cannot_accept = False
                if self._greet(sock):
                    break
                sock.close()
            else:
                return
        except (BlockingIOError, ConnectionAbortedError):
            return
        except OSError as error:
            self._loop.remove_reader(listener.fileno())  # it stays readable
            if not self._cannot_accept:
                self._cannot_accept = True
                _log.warning(
                    "%s is not accepting connections: %s; %s",
                    listener.getsockname(),
                    error.strerror,
                    descriptors.HINT,
                )
            return
        # The form of a routing ID that libzmq generates; see `connected_before`.
        address = self.prefix + b"\0" + (next(self._numbers) % (1 << 32)).to_bytes(4)
        connection = UnixConnection(sock, address, self._max_bytes, self.schedule_read)
        self._by_address[address] = connection
        self._by_fd[connection.fd] = connection
        self._poller.register(connection.fd, READABLE)
        self._loop.add_reader(connection.fd, self._read_from, connection)

    def _greet(self, sock: socket.socket) -> bool:
        """Send the handshake, and return whether the connection must stay open."""
        if not is_allowed(sock):
            return False
        try:
            sock.setblocking(False)
            sock.send(zmtp.HANDSHAKE, NO_SIGPIPE)  # an empty buffer accepts all of it
            if sock.recv(len(beacon.REQUEST), socket.MSG_PEEK) != beacon.REQUEST:
                return True
            sock.recv(len(beacon.REQUEST))  # unread input would reset the connection
        except BlockingIOError:
            return True
        except OSError:  # the client has stopped waiting
            return False
        if self._beacon is not None:
            self._beacon.share(sock)
        return False

    def _read_from(self, connection: UnixConnection) -> bool:
        """Read once, and return whether the connection may have further input."""
        try:
            data = self._buffer[: connection.socket.recv_into(self._buffer)]
        except BlockingIOError:
            return False
        except OSError:
            data = self._buffer[:0]
        if not data:
            self._disconnect(connection)
            self._read_file_of(connection)
            return False
        if not connection.has_input:
            if bytes(data) == beacon.REQUEST and self._beacon is not None:
                self._beacon.share(connection.socket)
                self._disconnect(connection)
                return False
            self._report("accepted", connection)
        try:
            messages = connection.decode(data)
        except ProtocolError as error:
            _log.debug("disconnecting a local client: %s", error)
            self._disconnect(connection)
            return False
        for parts in messages:
            self._inbox.append((connection.address, parts))
            self.schedule_read()
        return True

    def _read_file_of(self, connection: UnixConnection) -> None:
        """Continue a closed connection with the messages that its client has left in a file."""
        path = unread_path(self._endpoint, connection.address)
        for message in unread.take(path, connection.received) if connection.received else ():
            self._inbox.append((connection.address, [Part(message, connection.fd)]))
            self.schedule_read()

    def _disconnect(self, connection: UnixConnection) -> None:
        del self._by_address[connection.address]
        del self._by_fd[connection.fd]
        self._poller.unregister(connection.fd)
        connection.close()
        if connection.has_input:
            self._report("closed", connection)

    def _report(self, kind: str, connection: UnixConnection) -> None:
        self._events.append(MonitorEvent(kind, connection.fd))
        self._loop.call_soon(self._read_monitor, self)

    def _tick(self) -> None:
        """Count silence in ticks, so that a pause of the host does not add to it."""
        self._timer = self._loop.call_later(_TICK_S, self._tick)
        if self._cannot_accept and self._listener is not None:
            self._loop.add_reader(self._listener.fileno(), self._accept, self._listener)
        for connection in list(self._by_fd.values()):
            connection.silent_s += _TICK_S
            overdue_s = connection.silent_s - self._heartbeat_s if self._heartbeat_s else 0
            if 0 < connection.ttl_s < connection.silent_s or overdue_s > self._timeout_s + _TICK_S:
                self._disconnect(connection)
            elif overdue_s > 0:
                connection.send_heartbeat(zmtp.PING)

    def read(self) -> None:
        """Invoke the read callback."""
        self._read_scheduled = False
        self._read(self)

    def schedule_read(self) -> None:
        """Schedule one read for the messages of all connections that are ready now."""
        if not self._read_scheduled:
            self._read_scheduled = True
            self._loop.call_soon(self.read)

    def monitor_events(self) -> Iterator[MonitorEvent]:
        """Yield the pending events, including the closes that the event loop has not seen yet."""
        for fd, _ in self._poller.poll(0):
            while fd in self._by_fd and self._read_from(self._by_fd[fd]):
                pass
        while self._events:
            yield self._events.popleft()

    def receive(self) -> tuple[bytes, list[Any]] | None:
        """Return the sender's address and the parts of the next message, or None."""
        return self._inbox.popleft() if self._inbox else None

    @staticmethod
    def sender(part: Part) -> tuple[int, str]:
        """Return the descriptor on which a message was received, and no key name."""
        return part.fd, ""

    def send(self, address: bytes, data: bytes, *, in_parts: bool = False) -> bool:
        """Send a message without blocking. Return False if the client's queue is full."""
        del in_parts
        connection = self._by_address.get(address)
        # A client that has disconnected resends its requests if it reconnects.
        return connection is None or connection.send(data)

    def forked_in_child(self) -> None:
        """Close the inherited sockets, so that clients notice when the parent exits."""
        if self._listener is not None:
            self._listener.close()
        if self._beacon is not None:
            self._beacon.close_in_child()
        for connection in self._by_fd.values():
            connection.socket.close()

    def close(self) -> None:
        """Close all sockets, after a short wait for the clients to accept queued messages."""
        if self._timer is not None:
            self._timer.cancel()
        self._stop_listening()
        self._linger()
        self._read_monitor = lambda _: None
        for connection in list(self._by_fd.values()):
            self._disconnect(connection)
            unread.discard(unread_path(self._endpoint, connection.address))
        self._events.clear()
        if self._beacon is not None:
            self._beacon.close()

    def _linger(self) -> None:
        deadline = self._loop.time() + _LINGER_S
        while blocked := [each for each in self._by_fd.values() if not each.flush()]:
            if (remaining := deadline - self._loop.time()) <= 0:
                return
            poller = new_poller()
            for connection in blocked:
                poller.register(connection.fd, WRITABLE)
            poller.poll(remaining * 1000)
