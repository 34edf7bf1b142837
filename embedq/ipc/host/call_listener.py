"""The listener that accepts and reads call sockets. See `embedq.ipc.call_format`."""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Callable, Mapping
from contextlib import suppress
from operator import itemgetter
from pathlib import Path
from typing import Final

from embedq.errors import StoreFailed
from embedq.ipc import protocol, runtime_dir
from embedq.ipc.call_format import ACCEPTED, MAX_BYTES, REQUEST_HEADER
from embedq.ipc.host.call_socket import CallSocket
from embedq.ipc.host.session import Session
from embedq.platform.endpoint import NO_SIGPIPE, is_allowed
from embedq.platform.open_files import open_file_limits
from embedq.platform.sockets import READABLE, new_packet_socket, new_poll_set
from embedq.platform.standard_descriptors import reserve_standard_descriptors
from embedq.storage.disk import descriptors
from embedq.support.fork import on_fork

#: Call sockets are optional, so they take at most this share of the limit of open files, and none
#: of the last descriptors.
_DESCRIPTOR_SHARE: Final = 1 / 16
_RESERVED_DESCRIPTORS: Final = 64
_MAX_PACKET_BYTES: Final = REQUEST_HEADER.size + MAX_BYTES


class CallListener:
    """Accepts call sockets and reads their requests. Runs on the server thread.

    Args:
        path: The socket file.
        sessions: The connected sessions by address.
        handle: Processes the message of a request.
        on_readable: Must call `read`.
    """

    def __init__(
        self,
        path: Path,
        sessions: Mapping[bytes, Session],
        handle: Callable[[Session, CallSocket, bytes], object],
        on_readable: Callable[[], object],
    ) -> None:
        self._path = path
        self._sessions = sessions
        self._handle = handle
        self._loop = asyncio.get_running_loop()
        self._listener: socket.socket | None = None
        self._sockets: dict[int, CallSocket] = {}
        #: The requests that were read but not started, with their numbers.
        self._received: list[tuple[int, CallSocket, bytes]] = []
        self._poll_set = new_poll_set()
        if self._poll_set is not None:
            self._loop.add_reader(self._poll_set.fileno(), on_readable)
        on_fork(self)

    def __len__(self) -> int:
        return len(self._sockets)

    def listen(self) -> None:
        """Create the socket file unless it is being served. Call this periodically."""
        if self._poll_set is None or (self._listener is not None and self._path.exists()):
            return
        self._stop_listening()
        try:
            listener = self._listener = new_packet_socket()
            listener.bind(str(self._path))
            listener.listen()
        except OSError:  # clients use ZeroMQ until the next attempt
            self._stop_listening()
        else:
            self._loop.add_reader(listener.fileno(), self._accept, listener)

    def excess_sessions(self) -> set[Session]:
        """Return the sessions that have sockets, if new clients need those descriptors."""
        if not self._sockets or descriptors.are_free(protocol.REQUIRED_DESCRIPTORS):
            return set()
        addresses = {each.address for each in self._sockets.values()}
        return {self._sessions[each] for each in addresses if each in self._sessions}

    def _stop_listening(self) -> None:
        if self._listener is not None:
            self._loop.remove_reader(self._listener.fileno())
            self._listener.close()
            self._listener = None
        with suppress(StoreFailed):
            runtime_dir.remove(self._path)

    def _accept(self, listener: socket.socket) -> None:
        assert self._poll_set is not None  # noqa: S101
        reserve_standard_descriptors()
        try:
            connection, _ = listener.accept()
        except BlockingIOError:
            return
        except OSError:  # without a descriptor, the listener would stay readable
            self._stop_listening()
            return
        fd, limit = connection.fileno(), open_file_limits()[0]
        is_affordable = (
            len(self) < limit * _DESCRIPTOR_SHARE and fd < limit - _RESERVED_DESCRIPTORS
        )
        with suppress(OSError):
            if is_affordable and is_allowed(connection):
                connection.setblocking(False)
                self._poll_set.register(fd, READABLE)
                self._sockets[fd] = CallSocket(connection)
                return
        connection.close()

    def read(self) -> None:
        """Read the requests that have arrived, and start those that may start."""
        if self._poll_set is None or not self._sockets:
            return
        for fd, _ in self._poll_set.poll(0, len(self._sockets)):
            each = self._sockets[fd]
            try:
                if not self._receive(each):
                    self._drop(each)
            except BlockingIOError:
                pass
            except (OSError, struct.error):
                self._drop(each)
        self.start_received()

    def _receive(self, each: CallSocket) -> bool:
        """Read a packet, and return whether the socket belongs to a current connection."""
        packet = each.socket.recv(_MAX_PACKET_BYTES)
        if not each.address:
            each.address = packet
            if each.address not in self._sessions:
                return False
            each.socket.send(ACCEPTED, NO_SIGPIPE)
            return True
        if not packet:
            return False
        n, sent_messages, each.processed_frames = REQUEST_HEADER.unpack_from(packet)
        if n != each.n:  # otherwise it is the copy after an interrupted send
            if sent_messages != each.sent_messages:  # the caller may have waited for those
                each.answered_by = 0
            each.n, each.sent_messages = n, sent_messages
            self._received.append((n, each, packet[REQUEST_HEADER.size :]))
        return True

    def start_received(self) -> None:
        """Start the requests whose earlier ZeroMQ messages have been processed, in order."""
        received, self._received = self._received, []
        if len(received) > 1:
            received.sort(key=itemgetter(0))
        for request in received:
            n, each, message = request
            session = self._sessions.get(each.address)
            if session is None:  # the client resends the request on its next connection
                self._drop(each)
            elif each.sent_messages > session.received_messages:
                self._received.append(request)
            else:
                session.call_sockets[n] = each
                self._handle(session, each, message)

    def _drop(self, each: CallSocket) -> None:
        assert self._poll_set is not None  # noqa: S101
        fd = each.socket.fileno()
        if self._sockets.pop(fd, None) is not None:
            self._poll_set.unregister(fd)
            each.socket.close()

    def close(self) -> None:
        """Close all sockets, and remove the socket file."""
        if self._poll_set is not None:
            self._stop_listening()
            self._loop.remove_reader(self._poll_set.fileno())
            self._close_descriptors()

    def forked_in_child(self) -> None:
        """Close the inherited descriptors, so that clients notice when the parent exits."""
        self._close_descriptors()

    def _close_descriptors(self) -> None:
        while self._sockets:
            self._sockets.popitem()[1].socket.close()
        for each in (self._listener, self._poll_set):
            if each is not None:
                each.close()
        self._listener = self._poll_set = None
