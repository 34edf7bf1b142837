"""The host's end of one client's connection over a Unix socket."""

from __future__ import annotations

import asyncio
import socket
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from embedq.ipc import zmtp
from embedq.platform.endpoint import NO_SIGPIPE

#: Messages that are queued per connection, in addition to the session's outbox.
_MAX_UNSENT: Final = 16


@dataclass(slots=True)
class Part:
    """A part of a message and its connection, like a `zmq.Frame`."""

    buffer: bytes
    fd: int

    def __len__(self) -> int:
        return len(self.buffer)


class UnixConnection:
    """Decodes a client's messages, answers its heartbeats, and queues the output for it.

    `on_drained` is called when output that had to wait has been written.
    """

    def __init__(
        self, sock: socket.socket, address: bytes, max_bytes: int, on_drained: Callable[[], object]
    ) -> None:
        self.socket = sock
        self.fd = sock.fileno()
        self.address = address
        self.has_input = False
        #: The number of complete messages so far.
        self.received = 0
        #: The time without input, as counted by the router.
        self.silent_s = 0.0
        #: The longest silence that the client's heartbeats allow, or 0 if there is no limit.
        self.ttl_s = 0.0
        #: The bytes that wait for space in the send buffer, by message.
        self.unsent: deque[memoryview] = deque()
        self._on_drained = on_drained
        self._decoder = zmtp.FrameDecoder(max_bytes)
        self._parts: list[Part] = []
        self._loop = asyncio.get_running_loop()

    def decode(self, data: memoryview) -> list[list[Part]]:
        """Return the messages that `data` completes. Raises ProtocolError."""
        self.has_input = True
        self.silent_s = 0.0
        messages = []
        for flags, body in self._decoder.feed(data):
            if not flags & zmtp.COMMAND:
                self._parts.append(Part(body, self.fd))
                if not flags & zmtp.MORE:
                    messages.append(self._parts)
                    self._parts = []
                    self.received += 1
            elif (ttl_s := zmtp.ping_ttl_s(body)) is not None:
                self.ttl_s = ttl_s
                self.send_heartbeat(zmtp.PONG)
        return messages

    def send(self, data: bytes) -> bool:
        """Send a message without blocking. Return False if the queue is full."""
        if len(self.unsent) >= _MAX_UNSENT:
            return False
        self._write(zmtp.header(len(data)) + data)
        return True

    def send_heartbeat(self, command: bytes) -> None:
        """Send a ping or a pong, unless the client has not read the earlier output."""
        if not self.unsent:
            self._write(command)

    def _write(self, data: bytes) -> None:
        self.unsent.append(memoryview(data))
        if len(self.unsent) == 1 and not self.flush():
            self._loop.add_writer(self.fd, self._on_writable)

    def _on_writable(self) -> None:
        if self.flush():
            self._loop.remove_writer(self.fd)
            self._on_drained()

    def flush(self) -> bool:
        """Write as much as possible, and return whether nothing is left."""
        unsent = self.unsent
        try:
            while unsent:
                count = self.socket.send(unsent[0], NO_SIGPIPE)
                if count < len(unsent[0]):
                    unsent[0] = unsent[0][count:]
                else:
                    unsent.popleft()
        except BlockingIOError:
            return False
        except OSError:
            # The client resends its requests if it reconnects. Its last messages can still be
            # read after the shutdown, and the router then closes the connection.
            unsent.clear()
            with suppress(OSError):
                self.socket.shutdown(socket.SHUT_WR)
        return True

    def close(self) -> None:
        """Close the socket, and discard the output that it has not accepted."""
        self._loop.remove_reader(self.fd)
        self._loop.remove_writer(self.fd)
        self.socket.close()
