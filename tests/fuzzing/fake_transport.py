"""A fake asyncio transport that records the traffic and which side closed first."""

from __future__ import annotations

import asyncio
from typing import Any


class FakeTransport(asyncio.Transport):
    """If `reads` is false, everything written stays in the write buffer."""

    def __init__(self, protocol: asyncio.BufferedProtocol, number: int, *, reads: bool) -> None:
        super().__init__({"peername": ("127.0.0.1", number)})
        self.sent = bytearray()
        #: The bytes that arrived before and after the server's EOF.
        self.taken, self.late = bytearray(), bytearray()
        self.is_over = False
        #: Which side sent EOF first.
        self.ended_by_server = self.ended_by_client = False
        self.reading = asyncio.Event()
        self.reading.set()
        self._protocol = protocol
        self._loop = asyncio.get_running_loop()
        self._closing = self._has_shut = False
        self._reads = reads
        self._unsent = 0

    def feed(self, data: bytes) -> None:
        """Deliver bytes from the client."""
        if self.ended_by_server:
            self.late += data
        else:
            self.taken += data
        self._protocol.data_received(data)

    def feed_eof(self) -> None:
        """Deliver the client's EOF."""
        self.ended_by_client = not self.ended_by_server
        if not self._protocol.eof_received():
            self.close()

    def write(self, data: Any) -> None:
        if self._has_shut:
            raise RuntimeError("Cannot call write() after write_eof()")
        if not self._closing:
            self.sent += data
            if data and not self._reads:
                self._unsent += len(data)
                self._protocol.pause_writing()

    def get_write_buffer_size(self) -> int:
        return self._unsent

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing: `write` pauses the protocol as soon as any data is buffered."""

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self._has_shut = True
        self._server_ends()

    def _server_ends(self) -> None:
        self.ended_by_server = not self.ended_by_client

    @property
    def is_paused(self) -> bool:
        return not self.reading.is_set()

    def pause_reading(self) -> None:
        self.reading.clear()

    def resume_reading(self) -> None:
        self.reading.set()

    def is_closing(self) -> bool:
        return self._closing

    def close(self) -> None:
        if not self._closing:
            self._closing = True
            self._server_ends()
            if not self._unsent:
                self._loop.call_soon(self._lost, None)

    def abort(self) -> None:
        self._closing = True
        self._server_ends()
        self._loop.call_soon(self._lost, None)

    def reset(self) -> None:
        """Simulate a connection reset by the client."""
        self._closing = True
        self._loop.call_soon(self._lost, ConnectionResetError("gone"))

    def _lost(self, error: Exception | None) -> None:
        if not self.is_over:
            self.is_over = True
            self._unsent = 0
            self._protocol.connection_lost(error)
