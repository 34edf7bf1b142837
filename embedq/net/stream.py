"""X."""

from __future__ import annotations

import asyncio
import fcntl
import os
import socket
import ssl
import termios
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Protocol, cast

from embedq.net.sockets import reset_at_close
from embedq.net.tls import TLSError, TLSLayer


class StreamHandler(Protocol):
    """Who uses a channel."""

    def on_connect(self) -> bool:
        """Somebody has connected. False: it is refused."""
        ...

    def on_ready(self, name: str | None) -> None:
        """Bytes can be exchanged. `name`: whom the client's certificate names."""
        ...

    def on_data(self, data: bytes) -> bool:
        """Bytes have come. True: they are answered soon, and until then nothing more comes.

        No bytes: a record of TLS has begun, or ended.
        """
        ...

    def on_eof(self) -> None:
        """The client sends no more."""
        ...

    def on_tls_error(self, reason: str) -> None:
        """What comes is no TLS, or no client that may come."""
        ...

    def on_flushed(self) -> None:
        """Everything that waited has left."""
        ...

    def on_close(self, error: Exception | None) -> None:
        """It is over; nothing follows."""
        ...


class _NullHandler:
    """Takes the place of a connection that has ended: nothing concerns it any more."""

    def on_connect(self) -> bool:
        """Refuse."""
        return False

    def on_ready(self, name: str | None) -> None:
        """Begin nothing."""

    def on_data(self, data: bytes) -> bool:  # noqa: ARG002
        """Throw it away."""
        return False

    def on_eof(self) -> None:
        """It has ended before."""

    def on_tls_error(self, reason: str) -> None:
        """It does not matter."""

    def on_flushed(self) -> None:
        """Nothing waits."""

    def on_close(self, error: Exception | None) -> None:
        """It is gone already."""


_NULL_HANDLER: Final[StreamHandler] = _NullHandler()


#: Bytes from which on a piece is not joined with others.
_MAX_JOIN_BYTES: Final = 1 << 16
#: Told True when the bytes have left our write buffer, False when they never will.
WriteCallback = Callable[[bool], object]


class WriteBuffer:
    """The unsent bytes of one connection. `written` counts all that was handed to it.

    `is_blocked`: the transport has said that bytes wait in its buffer. Until then there are none, and
    it need not be asked.
    """

    __slots__ = ("_buffered", "_callbacks", "_parts", "_transport", "is_blocked", "written")

    def __init__(self, transport: asyncio.WriteTransport) -> None:
        self._transport = transport
        # The buffer must tell as soon as it is empty: that is when everything has left.
        transport.set_write_buffer_limits(high=0)
        self._parts: list[bytes] = []
        self._buffered = 0
        self._callbacks: deque[tuple[int, WriteCallback]] = deque()
        self.is_blocked = False
        self.written = 0

    def add(self, data: bytes, on_written: WriteCallback | None = None) -> None:
        """Take bytes in; `flush` sends them. No bytes, and `on_written`: once all before have left."""
        if data:  # nothing is sent for nothing: our side may be shut by then
            self._parts.append(data)
        size = len(data)
        self.written += size
        self._buffered += size
        if on_written is not None:
            self._callbacks.append((self.written, on_written))

    @property
    def unsent(self) -> int:
        """Bytes that the kernel has not taken."""
        if self.is_blocked:
            return self._buffered + self._transport.get_write_buffer_size()
        return self._buffered

    def flush(self) -> None:
        """Give what was taken in to the kernel, as far as that takes it."""
        parts = self._parts
        if parts:
            self._parts = []
            if self._buffered > _MAX_JOIN_BYTES:
                self._write_separately(parts)
            else:
                self._transport.write(parts[0] if len(parts) == 1 else b"".join(parts))
            self._buffered = 0
        self.notify_written()

    def _write_separately(self, parts: list[bytes]) -> None:
        """Write large pieces as they are, the small ones between them together.

        Memory that is touched for the first time costs more than all else: 14 MB, copied three
        times, held the loop for 65 ms. asyncio copies what a memoryview shows once, if at all.
        """
        small: list[bytes] = []
        for part in parts:
            if len(part) <= _MAX_JOIN_BYTES:
                small.append(part)
                continue
            if small:
                self._transport.write(b"".join(small))
                small = []
            self._transport.write(memoryview(part))
        if small:
            self._transport.write(b"".join(small))

    def notify_written(self) -> None:
        """Tell who waited for bytes that have left."""
        callbacks = self._callbacks
        # A transport that gave up has thrown its buffer away: that is no leaving.
        if not callbacks or self._transport.is_closing():
            return
        sent = self.written - self.unsent
        while callbacks and callbacks[0][0] <= sent:
            callbacks.popleft()[1](True)

    def discard(self) -> None:
        """Nothing more will leave."""
        self._parts = []
        self._buffered = 0
        while self._callbacks:
            self._callbacks.popleft()[1](False)


#: Bytes that one turn of the loop reads of a connection, at least, at first and at most.
_MIN_READ_BYTES, _INITIAL_READ_BYTES, MAX_READ_BYTES = 1 << 10, 1 << 12, 1 << 18
#: Frames that one turn of the loop is to get from a connection: a millisecond or two of work.
_FRAMES_PER_READ: Final = 128
#: Lets the kernel acknowledge at once what it has received. Only Linux has it.
_QUICKACK: Final[int | None] = getattr(socket, "TCP_QUICKACK", None)


class Stream(asyncio.BufferedProtocol):
    """A socket. Everything happens on the loop's thread.

    It reads so much in one turn of the loop as has about _FRAMES frames: who sends many small
    ones shares the loop with the others. `read_buffer`: where bytes are read into; the channels of a loop
    share it.
    """

    def __init__(
        self,
        handler: StreamHandler,
        *,
        now: Callable[[], float],
        soon: Callable[[Callable[[], object]], object],
        context: ssl.SSLContext | None,
        read_buffer: memoryview,
    ) -> None:
        self._handler: StreamHandler = handler
        self._read_buffer = read_buffer
        self._read_size = _INITIAL_READ_BYTES
        self._now = now
        self._soon = soon
        self._tls = None if context is None else TLSLayer(context)
        self._transport: asyncio.Transport | None = None
        self._tcp_socket: Any = None
        self._output: WriteBuffer | None = None
        self._pause_reasons: set[str] = set()
        self._flush_scheduled = False
        #: Send what one turn of the loop writes together.
        self.coalesce_writes = True
        self.host, self.peer = "", "?"
        self.bytes_in = self._written = 0
        #: When something came, and when something left last (monotonic seconds).
        self.last_read_at = self.last_write_at = now()
        #: The client sends no more.
        self.has_ended = False

    @property
    def is_open(self) -> bool:
        """Whether bytes can be sent."""
        return self._output is not None

    @property
    def unsent(self) -> int:
        """Bytes that the kernel has not taken."""
        return 0 if self._output is None else self._output.unsent

    @property
    def bytes_out(self) -> int:
        """Bytes that were written."""
        return self._written if self._output is None else self._output.written

    @property
    def has_unread(self) -> bool:
        """Whether the client has sent more than was read so far."""
        if self._transport is None or self.has_ended:
            return False
        if self.has_partial_record:
            return True
        sock = self._transport.get_extra_info("socket")
        return sock is not None and sock.fileno() >= 0 and _has_readable_bytes(sock.fileno())

    @property
    def has_partial_record(self) -> bool:
        """Whether the beginning of a record of TLS has come, and not its rest."""
        return self._tls is not None and self._tls.has_partial_record

    def write(self, data: bytes, on_written: WriteCallback | None = None) -> int:
        """Send bytes; see Connection.write. Returns how many the kernel has not taken."""
        output = self._output
        if output is None:
            if on_written is not None:
                self._soon(lambda: on_written(False))
            return 0
        if not output.unsent:
            self.last_write_at = self._now()
        output.add(data if self._tls is None else self._tls.encrypt(data), on_written)
        if not self.coalesce_writes:
            self.flush()
        elif not self._flush_scheduled:
            self._flush_scheduled = True
            self._soon(self.flush)
        return output.unsent

    def flush(self) -> None:
        """Give to the kernel what was written."""
        self._flush_scheduled = False
        output = self._output
        if output is not None:
            output.flush()
            if self._pause_reasons and not output.unsent:
                self._handler.on_flushed()  # nothing waits, so that nobody else will tell

    def pause_writing(self) -> None:
        """Bytes wait from now on: they are counted where it matters."""
        if self._output is not None:
            self._output.is_blocked = True

    def resume_writing(self) -> None:
        """The kernel has taken everything."""
        self.last_write_at = self._now()
        if self._output is not None:
            self._output.is_blocked = False
            self._output.notify_written()
        self._handler.on_flushed()

    def pause_reading(self, reason: str) -> None:
        """Read nothing until `resume_reading` with the same reason."""
        if not self._pause_reasons and self._transport is not None and not self.has_ended:
            self._transport.pause_reading()
        self._pause_reasons.add(reason)

    def resume_reading(self, reason: str) -> None:
        """Read on, if no other reason holds it."""
        if reason in self._pause_reasons:
            self._pause_reasons.discard(reason)
            if not self._pause_reasons and self._transport is not None and not self.has_ended:
                self._transport.resume_reading()

    @property
    def is_paused(self) -> bool:
        """Whether it is held for any reason."""
        return bool(self._pause_reasons)

    def get_buffer(self, sizehint: int) -> memoryview:  # noqa: ARG002  # we know better
        """Return where the next bytes are to be read into."""
        return self._read_buffer[: self._read_size]

    def buffer_updated(self, nbytes: int) -> None:
        """Bytes have been read."""
        read_size = self._read_size
        will_reply = self.data_received(bytes(self._read_buffer[:nbytes]))
        if nbytes < read_size and not (will_reply or self._flush_scheduled):
            self._send_tcp_ack()

    def adjust_read_size(self, frames: int) -> None:
        """So many frames were in what was read last: read as many bytes next as has _FRAMES."""
        if frames > _FRAMES_PER_READ:
            self._read_size = max(_MIN_READ_BYTES, self._read_size * _FRAMES_PER_READ // frames)
        elif frames <= _FRAMES_PER_READ // 2:
            self._read_size = min(MAX_READ_BYTES, self._read_size * 2)

    def _send_tcp_ack(self) -> None:
        """Let the kernel acknowledge what was read, as no answer goes along.

        Clients that write twice before they read, as those that confirm one message and then ask
        for the next, send the second piece only when the first is acknowledged: that takes 40 ms
        if it is left to the kernel (Nagle's algorithm and delayed acknowledgements).
        """
        if self._tcp_socket is not None and _QUICKACK is not None and self._transport is not None:
            with suppress(OSError):  # it has been closed meanwhile
                self._tcp_socket.setsockopt(socket.IPPROTO_TCP, _QUICKACK, 1)

    def data_received(self, data: bytes) -> bool:
        """Bytes have come. True: see Above.came."""
        self.bytes_in += len(data)
        self.last_read_at = self._now()
        if self._tls is None:
            return self._handler.on_data(data)
        return self._decrypt(self._tls, data)

    def _decrypt(self, tls: TLSLayer, data: bytes) -> bool:
        was_ready, will_reply = tls.is_ready, False
        had_partial = was_ready and tls.has_partial_record
        try:
            plain = tls.feed(data)
        except TLSError as error:
            self._send(tls.pending_output())
            self._handler.on_tls_error(str(error))
            return False
        self._send(tls.pending_output())
        if tls.is_ready and not was_ready:
            self._handler.on_ready(tls.name)
        partial_changed = (
            tls.is_ready and not tls.at_eof and tls.has_partial_record is not had_partial
        )
        if plain or partial_changed:
            will_reply = self._handler.on_data(plain)
        if tls.at_eof:
            self._handle_eof()
        return will_reply

    def _send(self, data: bytes) -> None:
        if data and self._output is not None:
            if not self._output.unsent:
                self.last_write_at = self._now()
            self._output.add(data)
            self.flush()

    def eof_received(self) -> bool:
        """The client sends no more; our side stays open until somebody closes it."""
        self._handle_eof()
        return self._transport is not None and not self._transport.is_closing()

    def _handle_eof(self) -> None:
        if not self.has_ended:
            self.has_ended = True
            self._handler.on_eof()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Somebody has connected."""
        connected = self._transport = cast("asyncio.Transport", transport)
        self.host, self.peer = _peer_of(connected)
        if not self._handler.on_connect():
            self._transport = None
            connected.abort()
            self._drop_handler()
            return
        self._output = WriteBuffer(connected)
        sock = connected.get_extra_info("socket")
        self._tcp_socket = sock if sock is not None and sock.family != socket.AF_UNIX else None
        if self._tls is None:
            self._handler.on_ready(None)

    def shutdown_write(self) -> None:
        """Say that no more follows; what the client still sends is read."""
        if self._transport is not None and self._output is not None:
            if self._tls is not None:
                self._send(self._tls.close_notify())
            try:
                self._transport.write_eof()
            except OSError:  # the client has reset it, which nobody has read yet
                self._transport.abort()
                return
            self._pause_reasons.clear()
            if not self.has_ended:
                self._transport.resume_reading()

    def close(self) -> None:
        """Close, once all that was written has left."""
        if self._transport is not None:
            if self._tls is not None and not self._transport.is_closing():
                self._send(self._tls.close_notify())
            self._transport.close()

    def abort(self) -> None:
        """Close now."""
        if self._transport is not None:
            self._transport.abort()

    def reset_if_killed(self, *, on: bool) -> None:
        """Let the kernel reset the connection if this process dies."""
        if self._tcp_socket is not None and self._transport is not None:
            reset_at_close(self._tcp_socket, on=on)

    def close_after_fork(self) -> None:
        """Close the descriptor in a child made by fork, and nothing else."""
        sock = None if self._transport is None else self._transport.get_extra_info("socket")
        if sock is not None and sock.fileno() >= 0:
            os.close(sock.fileno())

    def connection_lost(self, exc: Exception | None) -> None:
        """It is over."""
        if self._transport is None:
            return  # it was refused
        if self._output is not None:
            self._written = self._output.written
            output, self._output = self._output, None
            output.discard()
        self._transport = None
        self._handler.on_close(exc)
        self._drop_handler()

    def _drop_handler(self) -> None:
        """Know nobody any more, or the two would keep each other; see Access.close."""
        self._handler = _NULL_HANDLER


def _has_readable_bytes(descriptor: int) -> bool:
    """Return whether the kernel has bytes that can be read at once."""
    return any(fcntl.ioctl(descriptor, termios.FIONREAD, bytes(4)))


def _peer_of(transport: asyncio.Transport) -> tuple[str, str]:
    """Return the address of a client, and the same with its port in words."""
    sock = transport.get_extra_info("socket")
    if sock is not None and sock.family == socket.AF_UNIX:
        return "", "unix"
    name = transport.get_extra_info("peername")
    if not name:
        return "?", "?"
    host, port = name[0], name[1]
    return host, f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
