"""The byte stream of one connection: flow control, write completion and optional TLS."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, cast

from embedq.net.tcp_acks import TcpAcks
from embedq.net.tls import TLSError, TLSLayer
from embedq.platform.sockets import readable_bytes, reset_at_close


class StreamHandler:
    """Receives the events of a `Stream`. This base class ignores them."""

    def on_connect(self) -> bool:
        """Handle a new connection. Return False to refuse it."""
        return False

    def on_ready(self, name: str | None) -> None:
        """Handle completion of any TLS handshake. `name` is from the client certificate."""

    def on_data(self, data: bytes) -> bool:  # noqa: ARG002
        """Handle input. Return True if the client now waits for a reply.

        Empty `data` signals a change of `Stream.has_partial_record`.
        """
        return False

    def on_eof(self) -> None:
        """Handle the client's EOF."""

    def on_tls_error(self, reason: str) -> None:
        """Handle invalid TLS data or a rejected client certificate."""

    def on_flushed(self) -> None:
        """Handle the write buffer becoming empty."""

    def on_close(self, error: Exception | None) -> None:
        """Handle the end of the connection. No further events follow."""


#: Replaces the handler of a closed connection, to ignore late events and break a reference cycle.
_NULL_HANDLER: Final = StreamHandler()


#: Larger writes are not joined with others.
_MAX_JOIN_BYTES: Final = 1 << 16
#: Called with True when a write is complete, or False if it never will be.
WriteCallback = Callable[[bool], object]


class WriteBuffer:
    """Buffers output and reports when each write has reached the kernel.

    `written` counts all bytes added, and `sent` those sent up to the last `resume_writing`.
    `is_blocked` is true while asyncio's own buffer is not empty, which saves querying its size.
    """

    __slots__ = ("_buffered", "_parts", "_transport", "_writes", "is_blocked", "sent", "written")

    def __init__(self, transport: asyncio.WriteTransport) -> None:
        self._transport = transport
        # With a limit of 0, asyncio calls `resume_writing` exactly when its buffer is empty.
        transport.set_write_buffer_limits(high=0)
        self._parts: list[bytes] = []
        self._buffered = 0
        self._writes: deque[tuple[int, WriteCallback]] = deque()
        self.is_blocked = False
        self.written = self.sent = 0

    def add(self, data: bytes, on_written: WriteCallback | None = None) -> None:
        """Buffer bytes until `flush`. With empty `data`, the callback awaits earlier writes."""
        if data:  # even an empty write would fail after `write_eof`
            self._parts.append(data)
        size = len(data)
        self.written += size
        self._buffered += size
        if on_written is not None:
            self._writes.append((self.written, on_written))

    @property
    def unsent(self) -> int:
        """The number of bytes not yet passed to the kernel."""
        if self.is_blocked:
            return self._buffered + self._transport.get_write_buffer_size()
        return self._buffered

    def flush(self, write_tail: Callable[[bytes], object] | None = None) -> None:
        """Pass the buffered bytes to the transport, and the last two to `write_tail` if given."""
        parts = self._parts
        if parts:
            self._parts = []
            tail = b""
            if write_tail is not None:
                parts[-1], tail = cast("bytes", memoryview(parts[-1])[:-2]), parts[-1][-2:]
            if self._buffered > _MAX_JOIN_BYTES:
                self._write_separately(parts)
            else:
                self._transport.write(parts[0] if len(parts) == 1 else b"".join(parts))
            if write_tail is not None:
                write_tail(tail)
            self._buffered = 0
        self.notify_written()

    def _write_separately(self, parts: list[bytes]) -> None:
        """Write large parts without copying them, and join the small parts between them.

        Copying many megabytes stalls the loop. asyncio copies a memoryview at most once.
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
        """Run the callbacks of writes that have reached the kernel."""
        writes = self._writes
        # An aborted transport has discarded its buffer, which must not count as sent.
        if not writes or self._transport.is_closing():
            return
        sent = self.written - self.unsent
        while writes and writes[0][0] <= sent:
            writes.popleft()[1](True)

    def discard(self) -> None:
        """Drop the buffered bytes and run all callbacks. Only completed writes succeed."""
        self._parts = []
        self._buffered = 0
        while self._writes:
            end, callback = self._writes.popleft()
            callback(end <= self.sent)


#: Bounds on the bytes read from one connection per loop iteration.
_MIN_READ_BYTES, _INITIAL_READ_BYTES, MAX_READ_BYTES = 1 << 10, 1 << 12, 1 << 18
#: The target number of frames per read: a millisecond or two of work.
_FRAMES_PER_READ: Final = 128
_TCP: Final = (socket.AF_INET, socket.AF_INET6)
#: Linux only.
_QUICKACK: Final[int | None] = getattr(socket, "TCP_QUICKACK", None)


class Stream(asyncio.BufferedProtocol):
    """The asyncio protocol of one connection.

    The read size adapts to about `_FRAMES_PER_READ` frames, so that a client with many small
    frames cannot monopolize the loop. All streams of a loop share `read_buffer`.
    """

    def __init__(
        self,
        handler: StreamHandler,
        *,
        now: Callable[[], float],
        soon: Callable[[Callable[[], object]], object],
        context: ssl.SSLContext | None,
        read_buffer: memoryview,
        in_transit: set[TcpAcks],
    ) -> None:
        self._in_transit = in_transit
        self._handler: StreamHandler = handler
        self._read_buffer = read_buffer
        self._read_size = _INITIAL_READ_BYTES
        self._now = now
        self._soon = soon
        self._tls = None if context is None else TLSLayer(context)
        self._transport: asyncio.Transport | None = None
        self._tcp_socket: Any = None
        self._output: WriteBuffer | None = None
        self._acks: TcpAcks | None = None  # created by the first `deliver`
        self._resets = self._has_sent_eof = False
        self._pause_reasons: set[str] = set()
        self._flush_scheduled = False
        #: Whether the writes of one loop iteration are sent together.
        self.coalesce_writes = True
        self.host, self.peer = "", "?"
        self.bytes_in = self._written = 0
        #: Monotonic times of the last input and the last output progress.
        self.last_read_at = self.last_write_at = now()
        #: Whether the client has sent EOF.
        self.has_ended = False
        #: Whether input will not be processed, and a lower bound on its size.
        self.has_discarded_input = False
        self.discarded_bytes = self._dropped_bytes = 0
        #: Whether to close with a reset after discarding input, so that the client notices.
        self.resets_if_unread = False

    @property
    def is_open(self) -> bool:
        """Whether bytes can be sent."""
        return self._output is not None

    @property
    def unsent(self) -> int:
        """The number of bytes not yet passed to the kernel."""
        return 0 if self._output is None else self._output.unsent

    @property
    def bytes_out(self) -> int:
        """The total number of bytes written."""
        return self._written if self._output is None else self._output.written

    @property
    def has_unread(self) -> bool:
        """Whether input is waiting in the kernel or in a partial TLS record."""
        if self._transport is None or self.has_ended:
            return False
        return self.has_partial_record or self.unread_bytes > 0

    @property
    def unread_bytes(self) -> int:
        """The number of bytes that are waiting in the kernel."""
        if self._transport is None or self.has_ended:
            return 0
        sock = self._transport.get_extra_info("socket")
        return 0 if sock is None or sock.fileno() < 0 else readable_bytes(sock.fileno())

    @property
    def must_reset(self) -> bool:
        """Whether input was discarded while `resets_if_unread` is set."""
        return self.resets_if_unread and self.has_discarded_input

    def discard_input(self, read_bytes: int = 0) -> None:
        """Record that the unread input, and `read_bytes` before it, will not be processed."""
        self.has_discarded_input = True
        self._dropped_bytes += read_bytes
        self.discarded_bytes = max(self.discarded_bytes, self._dropped_bytes + self.unread_bytes)

    def discard_unread(self) -> None:
        """Call `discard_input` if there is unread input."""
        if self.has_unread:
            self.discard_input()

    @property
    def is_in_handshake(self) -> bool:
        """Whether the client has begun a TLS handshake that is not complete."""
        return self._tls is not None and self.bytes_in > 0 and not self._tls.is_ready

    @property
    def has_partial_record(self) -> bool:
        """Whether an incomplete TLS record has been received."""
        return self._tls is not None and self._tls.has_partial_record

    def write(self, data: bytes, on_written: WriteCallback | None = None) -> int:
        """Queue bytes and return `unsent`. `on_written` is called once the kernel has them."""
        output = self._output
        if output is None:
            if on_written is not None:
                self._soon(lambda: on_written(False))
            return 0
        if not (output.unsent or (self._acks is not None and self._acks.writes)):
            self.last_write_at = self._now()
        output.add(data if self._tls is None else self._tls.encrypt(data), on_written)
        if not self.coalesce_writes:
            self.flush()
        elif not self._flush_scheduled:
            self._flush_scheduled = True
            self._soon(self.flush)
        return output.unsent

    def deliver(self, data: bytes, on_arrived: WriteCallback) -> int:
        """Like `write`, but wait for the peer's TCP acknowledgement where it can be read."""
        acks, output, transport = self._acks, self._output, self._transport
        if output is None or transport is None or self._tcp_socket is None:
            return self.write(data, on_arrived)
        if acks is None:
            if not TcpAcks.IS_SUPPORTED:
                return self.write(data, on_arrived)
            acks = self._acks = TcpAcks(transport, output, self._in_transit, self._record_progress)
            acks.needs_two_segments = self._tls is not None  # a handshake makes Linux delay ACKs
        unsent = self.write(data)
        acks.expect(on_arrived)
        if not self._flush_scheduled:
            acks.check()
        return unsent

    @property
    def awaits_ack(self) -> bool:
        """Whether the peer's TCP has yet to acknowledge bytes from `deliver`."""
        return self._acks is not None and bool(self._acks.writes)

    def limit_ack_wait(self) -> None:
        """Keep a peer that does not read from delaying the listener's stop."""
        if self._acks is not None:
            self._acks.limit_wait()

    def _record_progress(self) -> None:
        self.last_write_at = self._now()

    def flush(self) -> None:
        """Pass buffered output to the transport."""
        self._flush_scheduled = False
        output, acks = self._output, self._acks
        if output is not None:
            if acks is None or not acks.writes:
                output.flush()
            else:
                splits = acks.needs_two_segments and self.coalesce_writes
                output.flush(acks.write_in_two_segments if splits else None)
                acks.check()
            if self._pause_reasons and not output.unsent:
                self._handler.on_flushed()  # asyncio will not call `resume_writing`

    def pause_writing(self) -> None:
        """Record that asyncio has started to buffer output."""
        if self._output is not None:
            self._output.is_blocked = True

    def resume_writing(self) -> None:
        """Schedule the completion of the pending writes, now that asyncio's buffer is empty.

        If a callback closed the transport during this call, asyncio would close it a second time.
        """
        self.last_write_at = self._now()
        if self._output is not None:
            self._output.is_blocked = False
            self._output.sent = self._output.written - self._output.unsent
        self._soon(self._complete_writes)

    def _complete_writes(self) -> None:
        if self._output is not None:
            self._output.notify_written()
        if self._acks is not None:
            self._acks.check()
        self._handler.on_flushed()

    def pause_reading(self, reason: str) -> None:
        """Stop reading until `resume_reading` is called with the same reason."""
        if not self._pause_reasons and self._transport is not None and not self.has_ended:
            self._transport.pause_reading()
        self._pause_reasons.add(reason)

    def resume_reading(self, reason: str) -> None:
        """Remove one reason for pausing, and resume reading if none remains."""
        if reason in self._pause_reasons:
            self._pause_reasons.discard(reason)
            if not self._pause_reasons and self._transport is not None and not self.has_ended:
                self._transport.resume_reading()

    @property
    def is_paused(self) -> bool:
        """Whether reading is paused."""
        return bool(self._pause_reasons)

    def is_paused_for(self, reason: str) -> bool:
        """Return whether `reason` is one of the reasons for which reading is paused."""
        return reason in self._pause_reasons

    def get_buffer(self, sizehint: int) -> memoryview:  # noqa: ARG002
        """Return the buffer for the next read."""
        return self._read_buffer[: self._read_size]

    def buffer_updated(self, nbytes: int) -> None:
        """Process the bytes that were read into the buffer."""
        read_size = self._read_size
        will_reply = self.data_received(bytes(self._read_buffer[:nbytes]))
        if nbytes < read_size and not (will_reply or self._flush_scheduled):
            self._send_tcp_ack()

    def adjust_read_size(self, frames: int) -> None:
        """Adapt the read size to the number of frames in the last read."""
        if frames > _FRAMES_PER_READ:
            self._read_size = max(_MIN_READ_BYTES, self._read_size * _FRAMES_PER_READ // frames)
        elif frames <= _FRAMES_PER_READ // 2:
            self._read_size = min(MAX_READ_BYTES, self._read_size * 2)

    def _send_tcp_ack(self) -> None:
        """Send a TCP ACK now, because no reply will carry it.

        Otherwise Nagle's algorithm and delayed ACKs add 40 ms for clients that write twice before
        reading, such as a confirmation followed by the next request.
        """
        if self._tcp_socket is not None and _QUICKACK is not None and self._transport is not None:
            with suppress(OSError):  # the socket is closed
                self._tcp_socket.setsockopt(socket.IPPROTO_TCP, _QUICKACK, 1)

    def data_received(self, data: bytes) -> bool:
        """Process input. The result is that of `StreamHandler.on_data`."""
        if self._acks is not None:
            self._acks.check()  # a request must see the effect of the ACK that it carries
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
        if data and self._output is not None and not self._has_sent_eof:
            if not self._output.unsent:
                self.last_write_at = self._now()
            self._output.add(data)
            self.flush()

    def eof_received(self) -> bool:
        """Report the client's EOF and keep the write side open."""
        self._handle_eof()
        return self._transport is not None and not self._transport.is_closing()

    def _handle_eof(self) -> None:
        if self._acks is not None:
            self._acks.check()
        if not self.has_ended:
            self.has_ended = True
            self._handler.on_eof()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Set up the stream, or abort if the handler refuses the connection."""
        connected = self._transport = cast("asyncio.Transport", transport)
        self.host, self.peer = _peer_of(connected)
        if not self._handler.on_connect():
            self._transport = None
            connected.abort()
            self._handler = _NULL_HANDLER
            return
        self._output = WriteBuffer(connected)
        sock = connected.get_extra_info("socket")
        self._tcp_socket = sock if sock is not None and sock.family in _TCP else None
        if self._tls is None:
            self._handler.on_ready(None)

    def send_eof(self) -> None:
        """End the output, which must have been flushed."""
        transport, acks = self._transport, self._acks
        if transport is None or transport.is_closing() or self._has_sent_eof:
            return
        if self._tls is not None:
            if acks is not None and acks.writes:
                # A client that closes without reading close_notify sends a reset, but no ACK.
                acks.afterwards(self.send_eof)
                return
            self._send(self._tls.close_notify())
        try:
            transport.write_eof()
        except OSError:  # the client has already reset the connection
            transport.abort()
            return
        self._has_sent_eof = True
        if acks is not None:
            acks.has_sent_eof = True

    def shutdown_write(self) -> None:
        """Send EOF and keep reading."""
        self.send_eof()
        if self._transport is not None and self._pause_reasons:
            self._pause_reasons.clear()
            if not self.has_ended:
                self._transport.resume_reading()

    def close(self) -> None:
        """Close once the transport has sent its buffer and the deliveries are acknowledged."""
        if self._acks is not None and self._acks.writes:
            self._acks.afterwards(self.close)
            if self._tls is None and not self._resets:
                self.send_eof()
        elif self._transport is not None:
            if self._tls is not None and not (self._resets or self._transport.is_closing()):
                self._send(self._tls.close_notify())
            self._transport.close()

    def abort(self) -> None:
        """Close immediately."""
        if self._transport is not None:
            if self.must_reset:
                self.reset_if_killed(on=True)
            self._transport.abort()

    def reset_if_killed(self, *, on: bool) -> None:
        """Make the kernel reset the connection if this process dies."""
        if self._tcp_socket is not None and self._transport is not None:
            reset_at_close(self._tcp_socket, on=on)
            self._resets = on

    def close_after_fork(self) -> None:
        """Close the descriptor in a forked child without touching the event loop."""
        sock = None if self._transport is None else self._transport.get_extra_info("socket")
        if sock is not None and sock.fileno() >= 0:
            os.close(sock.fileno())

    def connection_lost(self, exc: Exception | None) -> None:
        """Fail the pending writes and notify the handler."""
        if self._transport is None:
            return  # the connection was refused
        if exc is not None:
            self.discard_unread()
        self._transport = None  # the callbacks below must not close it again
        if self._output is not None:
            self._written = self._output.written
            output, self._output = self._output, None
            output.discard()
        if self._acks is not None:
            acks, self._acks = self._acks, None
            acks.close(has_failed=exc is not None)
        self._handler.on_close(exc)
        self._handler = _NULL_HANDLER


def _peer_of(transport: asyncio.Transport) -> tuple[str, str]:
    """Return the client's host and its "host:port" form."""
    sock = transport.get_extra_info("socket")
    if sock is not None and sock.family not in _TCP:
        return "", "unix"
    name = transport.get_extra_info("peername")
    if not name:
        return "?", "?"
    host, port = name[0], name[1]
    return host, f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
