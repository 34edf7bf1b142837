"""Reports when the peer's TCP has acknowledged a write.

A protocol without acks has no other evidence that a message has arrived. The kernel signals no
event for an acknowledgement, so the length of its send queue is polled.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

from embedq.platform.sockets import (
    REPORTS_TCP_ACKS,
    end_segment,
    is_disconnected,
    reset_at_close,
    unacknowledged_bytes,
)

#: Bounds on the time between checks, which grows while the peer acknowledges nothing.
_MIN_INTERVAL_S, _MAX_INTERVAL_S = 0.001, 0.25
#: For this long, a single write to a near peer is checked in every loop iteration. The next
#: message of an ordering key waits for it, and timers have a resolution of a millisecond.
_PROMPT_S: Final = 0.0003
#: A longer wait suggests that the peer delays its ACKs, which Linux does for at least 40 ms.
_DELAYED_S: Final = 0.03
#: The longest usual delay of an ACK, which is 200 ms on Windows, plus a margin.
_RECENT_S: Final = 0.25
#: How long a stopping listener waits for a peer that acknowledges none of the kernel's bytes.
_STOP_TIMEOUT_S: Final = 1.0


class Output(Protocol):
    """The part of `WriteBuffer` that `TcpAcks` uses."""

    written: int

    @property
    def unsent(self) -> int:
        """The number of bytes not yet passed to the kernel."""


class TcpAcks:
    """The writes of one TCP connection that wait for an acknowledgement.

    Positions count the bytes on the wire, so they include the overhead of TLS. Times are those of
    the event loop, because a virtual clock does not affect the kernel.
    """

    IS_SUPPORTED: Final = REPORTS_TCP_ACKS

    def __init__(
        self,
        transport: asyncio.Transport,
        output: Output,
        in_transit: set[TcpAcks],
        on_progress: Callable[[], object],
    ) -> None:
        self._in_transit = in_transit  # contains this object while it has writes
        self._transport = transport
        self._socket = transport.get_extra_info("socket")
        self._output = output
        self._on_progress = on_progress
        self._loop = asyncio.get_running_loop()
        #: The end position and the callback of each write that is not acknowledged yet.
        self.writes: deque[tuple[int, Callable[[bool], object]]] = deque()
        self._afterwards: list[Callable[[], object]] = []
        self._sent = self._acknowledged = 0
        #: When `writes` was last empty.
        self.busy_since = 0.0
        self._waiting_since = 0.0
        self._stop_at = math.inf
        self._timer: asyncio.TimerHandle | None = None
        self._has_failed = False
        self._is_near = True  # the last acknowledgement had arrived by the first timed check
        #: Set this after a half-close.
        self.has_sent_eof = False
        #: Whether the peer is likely to delay its ACKs. See `write_in_two_segments`.
        self.needs_two_segments = False

    def expect(self, callback: Callable[[bool], object]) -> None:
        """Call `callback` with whether the peer acknowledges everything written so far."""
        if not self.writes:
            self.busy_since = self._waiting_since = self._loop.time()
            self._in_transit.add(self)
        self.writes.append((self._output.written, callback))

    def write_in_two_segments(self, data: bytes) -> None:
        """Write the end of the output. A peer delays the ACK for one segment, but not for two."""
        transport = self._transport
        if not (transport.is_closing() or transport.get_write_buffer_size()):
            data = data[end_segment(self._socket.fileno(), data[:-1]) :]
        transport.write(data)

    def afterwards(self, call: Callable[[], object]) -> None:
        """Run `call` once no write is waiting. At least one must be waiting now."""
        self._afterwards.append(call)

    def limit_wait(self) -> None:
        """Abort the connection if the peer stops reading, because the listener is stopping."""
        self._stop_at = self._loop.time() + _STOP_TIMEOUT_S

    def check(self) -> None:
        """Run the callbacks of the acknowledged writes, and schedule a check for the others."""
        # A transport that has failed has discarded its buffer, which must not count as sent.
        if not self.writes or self._transport.is_closing():
            return
        self._sent = self._output.written - self._output.unsent
        self._complete_acknowledged()
        if not self.writes:
            self._run_afterwards()
        elif self._timer is None:
            self._timer = self._loop.call_later(self._interval_s(), self._poll)

    def _interval_s(self) -> float:
        waited_s = self._loop.time() - self._waiting_since
        if waited_s < _PROMPT_S and self._is_near and len(self.writes) == 1:
            return 0.0
        return min(max(_MIN_INTERVAL_S, waited_s / 4), _MAX_INTERVAL_S)

    def close(self, *, has_failed: bool) -> None:
        """Run all remaining callbacks. Call it before the socket is closed."""
        if self._timer is not None:
            self._timer.cancel()
        self._has_failed |= has_failed
        if self.writes:
            self._complete_acknowledged()
        if self.writes:
            # Otherwise the kernel would go on sending the messages that are released now.
            reset_at_close(self._socket, on=True)
            self._fail_remaining()
        self._run_afterwards()

    def _poll(self) -> None:
        self._timer = None
        if not self.writes or self._transport.is_closing():
            return
        # asyncio does not notice a reset while it neither reads nor writes. The connection stays
        # open here, because input that arrived before the reset may still be unread.
        is_final = is_disconnected(self._socket)
        self.check()
        if is_final:
            self._fail_remaining()
            self._run_afterwards()
        elif self._output.unsent and self._stop_at < math.inf:
            self.limit_wait()
        elif self.writes and self._loop.time() >= self._stop_at:
            self._transport.abort()

    def _complete_acknowledged(self) -> None:
        has_sent_eof = self.has_sent_eof and self._sent == self._output.written
        queued = unacknowledged_bytes(
            self._socket, has_sent_eof=has_sent_eof, has_failed=self._has_failed
        )
        if queued is None:
            self._has_failed = True
            return
        if self._sent - queued > self._acknowledged:
            self._acknowledged = self._sent - queued
            now = self._loop.time()
            self.needs_two_segments |= now - self._waiting_since > _DELAYED_S
            self._is_near = now - self._waiting_since < 2 * _MIN_INTERVAL_S
            self._waiting_since = now
            if self._stop_at < math.inf:
                self.limit_wait()
            self._on_progress()
        writes = self.writes
        while writes and writes[0][0] <= self._acknowledged:
            writes.popleft()[1](True)

    def _fail_remaining(self) -> None:
        while self.writes:
            self.writes.popleft()[1](False)

    def _run_afterwards(self) -> None:
        self._in_transit.discard(self)
        calls, self._afterwards = self._afterwards, []
        for call in calls:
            call()


async def wait_for_recent(in_transit: set[TcpAcks]) -> None:
    """Wait briefly for the acknowledgement of writes that clients may already have read."""
    loop = asyncio.get_running_loop()
    recent = [each for each in in_transit if loop.time() - each.busy_since < _RECENT_S]
    futures = [loop.create_future() for _ in recent]
    for acks, future in zip(recent, futures, strict=True):
        acks.afterwards(partial(future.set_result, None))
    if futures:
        deadline = max(each.busy_since for each in recent) + _RECENT_S
        await asyncio.wait(futures, timeout=deadline - loop.time())
