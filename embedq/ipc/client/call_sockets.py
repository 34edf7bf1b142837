"""The Unix sockets on which a calling thread sends a request and reads the response itself.

An exception such as KeyboardInterrupt can end a call at any point. The calling thread therefore
only uses sockets. The connection thread opens them, and completes every unfinished exchange.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from embedq.clock import SystemClock
from embedq.ipc import protocol
from embedq.ipc.call_format import ACCEPTED, MAX_BYTES, REQUEST_HEADER, RESPONSE_HEADER
from embedq.platform.endpoint import NO_SIGPIPE
from embedq.platform.sockets import READABLE, new_packet_socket, new_poller

#: The most sockets of one client. Further concurrent calls go through ZeroMQ.
_MAX_SOCKETS: Final = 8
#: After this time, the caller leaves the waiting to the connection thread.
_WAIT_MS = 100
#: Seconds until the next attempt, after a socket could not be opened or was refused.
_RETRY_S = 1.0


class CallSocket:
    """One connection to the host, which one thread uses at a time."""

    __slots__ = ("_buffer", "_is_sent", "_poller", "_request", "n", "socket")

    def __init__(self, path: Path, address: bytes) -> None:
        """Connect without blocking. Raises OSError."""
        #: The number of the latest request.
        self.n = 0
        self._request = b""
        self._is_sent = False
        #: An exception can discard the return value of a read, but not the bytes in this buffer.
        self._buffer = memoryview(bytearray(RESPONSE_HEADER.size + MAX_BYTES))
        self.socket = new_packet_socket()
        try:
            self.socket.connect(str(path))
            self.socket.send(address, NO_SIGPIPE)
        except BaseException:
            self.socket.close()
            raise
        self._poller = new_poller()
        self._poller.register(self.socket.fileno(), READABLE)

    def is_accepted(self) -> bool:
        """Return whether the host has accepted the socket yet. Raises OSError after a refusal."""
        try:
            if self.socket.recv(len(ACCEPTED)) != ACCEPTED:
                raise ConnectionRefusedError
        except BlockingIOError:
            return False
        return True

    def load(self, n: int, packet: bytes) -> None:
        """Set the request that `exchange` sends."""
        self.n = n
        self._request = packet
        self._is_sent = False

    def exchange(self) -> bool:
        """Send the request, and return whether the host has responded in time."""
        try:
            self.socket.send(self._request, NO_SIGPIPE)
            self._is_sent = True
            return bool(self._poller.poll(_WAIT_MS) and self.socket.recv_into(self._buffer))
        except (BlockingIOError, ConnectionError):
            return False

    def response(self) -> protocol.Response | None:
        """Return the response, or None if it goes through ZeroMQ. Raises ProtocolError."""
        n, size = RESPONSE_HEADER.unpack_from(self._buffer)
        if n != self.n or not size:
            return None
        start = RESPONSE_HEADER.size
        return protocol.decode_responses(self._buffer[start : start + size])[0]

    def finish(self) -> protocol.Response | None:
        """Complete an exchange that its caller has left, and close the socket. See `response`."""
        with self.socket, suppress(OSError):
            self.socket.shutdown(socket.SHUT_RD)  # from now on, the host responds through ZeroMQ
            if not self._is_sent:  # or it was, and the host ignores this copy
                with suppress(OSError):
                    self.socket.send(self._request, NO_SIGPIPE)
            self.socket.recv_into(self._buffer)
        return self.response()


class CallSockets:
    """The call sockets that belong to one ZeroMQ connection.

    `path` is None if the host cannot be reached in this way. Callers move a socket out of `idle`
    and back under the connection's lock, or add it to `left`, without any function call.
    """

    def __init__(self, path: Path | None = None, address: bytes = b"") -> None:
        self._path = path
        self._address = address
        self._open: set[CallSocket] = set()
        self._opening: CallSocket | None = None
        self._is_wanted = False
        self._retry_at = 0.0
        self.idle: list[CallSocket] = []
        #: The sockets whose callers have stopped waiting. No later request is sent until they
        #: are finished, because their own requests may not have been sent.
        self.left: dict[CallSocket, None] = {}
        self.is_closed = False
        #: The counts in `REQUEST_HEADER`.
        self.sent_messages = self.processed_frames = 0

    def prepare(self, n: int, frames: list[protocol.Request]) -> bool:
        """Load request `n` into the last idle socket if possible. Requires the lock."""
        if self.left:
            return False
        if not self.idle:
            self._is_wanted = self._path is not None
            return False
        try:
            data = protocol.encode(frames)
        except protocol.ENCODE_ERRORS:  # the connection thread reports it
            return False
        if len(data) > MAX_BYTES:
            return False
        header = REQUEST_HEADER.pack(n, self.sent_messages, self.processed_frames)
        self.idle[-1].load(n, header + data)
        return True

    def open_if_wanted(self) -> None:
        """Begin or complete opening a socket, if a call has found none. Never blocks."""
        try:
            if self._opening is not None:
                if self._opening.is_accepted():
                    self.idle.append(self._opening)
                    self._opening, self._is_wanted = None, False
            elif self._is_wanted and self._path is not None:
                self._is_wanted = False
                if len(self._open) < _MAX_SOCKETS and SystemClock.monotonic() >= self._retry_at:
                    self._opening = CallSocket(self._path, self._address)
                    self._open.add(self._opening)
        except OSError:
            self._retry_at = SystemClock.monotonic() + _RETRY_S
            if self._opening is not None:
                self._opening.socket.close()
                self._open.discard(self._opening)
                self._opening = None

    def finish_left(self) -> Iterator[tuple[int, protocol.Response | None]]:
        """Finish the sockets in `left`, and yield the number and the response of each request."""
        for each in list(self.left):
            yield each.n, each.finish()
            self._open.discard(each)
            del self.left[each]

    def close_idle(self) -> None:
        """Close the idle sockets. Requires the lock."""
        while self.idle:
            each = self.idle.pop()
            each.socket.close()
            self._open.discard(each)

    def close(self) -> None:
        """Close the unused sockets. Callers close theirs after this wakes them. Needs the lock."""
        self.is_closed, self._path = True, None
        self.close_idle()
        for each in self._open:
            if each in self.left or each is self._opening:
                each.socket.close()
            else:
                with suppress(OSError):
                    each.socket.shutdown(socket.SHUT_RDWR)
        self._opening = None

    def close_inherited(self) -> None:
        """Close the descriptors in a forked child, without affecting the parent's sockets."""
        while self._open:
            self._open.pop().socket.close()
