"""The requests of a client's session that have no response yet."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Final

from embedq.clock import SystemClock
from embedq.errors import EmbedqError
from embedq.ipc import protocol
from embedq.ipc.client import held_calls
from embedq.ipc.client.pending_request import PendingRequest, is_put
from embedq.ipc.protocol import Request
from embedq.storage.rows import Row

#: A batch of frames is sent once it reaches either limit.
_MESSAGE_BYTES: Final = 1 << 20
_MESSAGE_FRAMES: Final = 1_000
#: The results of concurrent requests are confirmed once there are this many.
_CONFIRMED_TOGETHER: Final = 32
#: Forgotten puts leave the outbox together, once they hold this much memory per queued frame.
#: Searching the outbox for each of them would take quadratic time.
_FORGOTTEN_BYTES_PER_FRAME: Final = 1 << 10


class RequestTable:
    """A session's in-flight requests and unsent frames. Guarded by the connection's lock."""

    __slots__ = (
        "_forgotten_bytes",
        "_last",
        "_pending",
        "_resend_up_to",
        "_seen",
        "_to_resend",
        "_unconfirmed",
        "abandoned",
        "direct",
        "held",
        "outbox",
    )

    def __init__(self, monotonic: Callable[[], float] = SystemClock.monotonic) -> None:
        self._pending: dict[int, PendingRequest] = {}
        self._last = 0
        self._resend_up_to = 0
        self._seen = 0  # the latest watermark, which never decreases
        self._to_resend: list[PendingRequest] = []
        #: The completed requests whose results the watermark may not cover.
        self._unconfirmed: list[int] = []
        self.outbox: deque[Request] = deque()
        #: The pending requests that have not entered the outbox yet.
        self.held = held_calls.HeldCalls(self._queue, monotonic)
        #: The size of the forgotten puts that may still be in the outbox, or 0 if there are none.
        self._forgotten_bytes = 0
        #: The requests that failed in this process after they were sent, and that the host may
        #: still be running. The value is the group ID of a claim, and otherwise None.
        self.abandoned: dict[int, int | None] = {}
        #: The number of the request that is bypassing the socket, or 0.
        self.direct = 0

    def __len__(self) -> int:
        return len(self._pending)

    def next_number(self) -> int:
        """Return the next request number."""
        self._last += 1
        return self._last

    @property
    def watermark(self) -> int:
        """The request number up to which the host may discard stored results.

        Read this before calling `next_number`, or it will cover the new request.
        """
        highest = (self.direct or self._last + 1) - 1
        while self._seen < highest:
            pending = self._pending.get(self._seen + 1)
            # A long poll can wait for days. Counting it would make the host store the result of
            # every later request with each commit.
            if pending is not None and not _may_wait(pending):
                break
            self._seen += 1
        return self._seen

    @property
    def is_idle(self) -> bool:
        """Whether a new request could overtake only long polls."""
        return self.watermark == self._last and not self.abandoned

    @property
    def can_resend_all(self) -> bool:
        """Whether a reconnect would fail no request."""
        return not any(each.sent and not each.idempotent for each in self._pending.values())

    def mark_unsent(self) -> None:
        """Record that the host has run none of the requests that are not idempotent."""
        for pending in self._pending.values():
            pending.sent &= pending.idempotent

    def add(self, pending: PendingRequest) -> None:
        """Queue or hold a request. It must have the most recently issued number."""
        if self.held.backlogs or len(self._pending) >= held_calls.BATCH_CALLS:
            self._queue_or_hold(pending)
        else:  # without a call in between, so that it cannot be interrupted
            self._pending[pending.n] = pending
            self.outbox.append(pending.frame)

    def _queue_or_hold(self, pending: PendingRequest) -> None:
        """Like `add`. A request that is interrupted before it is queued or held is forgotten."""
        try:
            self._pending[pending.n] = pending
            self.held.add(pending)
        except BaseException:
            is_queued = bool(self.outbox) and self.outbox[-1] is pending.frame
            if not is_queued and pending.n not in self.held:
                self.pop(pending.n)
            raise

    def _queue(self, pending: PendingRequest) -> None:
        self.outbox.append(pending.frame)

    def insert(self, pending: PendingRequest) -> None:
        """Like `add`, for a request with an earlier number."""
        self._pending = dict(sorted({**self._pending, pending.n: pending}.items()))
        self.outbox.append(pending.frame)

    def get(self, n: int) -> PendingRequest | None:
        """Return request `n` if it is in flight."""
        return self._pending.get(n)

    def pop(self, n: int) -> PendingRequest | None:
        """Remove and return request `n` if it is in flight. This can queue a `Confirm` frame."""
        pending = self._pending.pop(n, None)
        if pending is not None:
            self.held.remove(n)
            if getattr(pending.frame, "seen", n) < n - 1:  # an earlier request was in flight
                self._confirm(n)
        return pending

    def _confirm(self, n: int) -> None:
        """Confirm a result behind the queued frames, which can include a copy of its request."""
        self._unconfirmed.append(n)
        if len(self._unconfirmed) >= _CONFIRMED_TOGETHER:
            seen = self.watermark
            numbers = [number for number in self._unconfirmed if number > seen]
            self.outbox.append(protocol.Confirm(seen, numbers))
            self._unconfirmed = []

    def cancel(self, n: int) -> None:
        """Ask this host, and any later one, to stop waiting on request `n`."""
        pending = self._pending.get(n)
        if pending is not None:
            pending.cancelled = True
            self.held.release(n)
            self.outbox.append(protocol.Cancel(n))

    def forget_unsent_put(self, pending: PendingRequest) -> bool:
        """Remove a request if it is a put that no host has been sent. Return whether it is."""
        if pending.sent or not is_put(pending.frame):
            return False
        # The constant makes even empty puts leave once they are half of the outbox.
        self._forgotten_bytes += _size_of(pending.frame) + 2 * _FORGOTTEN_BYTES_PER_FRAME
        self._pending.pop(pending.n, None)
        self.held.remove(pending.n)
        if self._forgotten_bytes >= len(self.outbox) * _FORGOTTEN_BYTES_PER_FRAME:
            self._unqueue_forgotten_puts()
        return True

    def _unqueue_forgotten_puts(self) -> None:
        self.outbox = deque(
            frame
            for frame in self.outbox
            if not is_put(frame) or getattr(frame, "n", 0) in self._pending
        )
        self._forgotten_bytes = 0

    def confirming_request(self, message: list[Request]) -> int | None:
        """Return the number of a request whose response shows that the host has read a message."""
        frame = message[-1]
        n = getattr(frame, "n", 0)
        # The response to a resent or cancelled request can precede this frame.
        is_first_copy = n > self._resend_up_to and not isinstance(frame, protocol.Cancel)
        return n if is_first_copy and n in self._pending else None

    def next_message(self) -> list[Request]:
        """Remove and return the frames for the next ZeroMQ message."""
        if self._forgotten_bytes:
            self._unqueue_forgotten_puts()
        message: list[Request] = []
        size = 0
        while self.outbox and len(message) < _MESSAGE_FRAMES and size < _MESSAGE_BYTES:
            frame_size = _size_of(self.outbox[0])
            if message and frame_size > _MESSAGE_BYTES:
                break  # alone, it may use the whole size limit
            frame = self.outbox.popleft()
            message.append(frame)
            size += frame_size
            pending = self._pending.get(getattr(frame, "n", 0))
            if pending is not None:
                pending.sent = True
        return message

    def only_message(self) -> list[Request]:
        """Return the outbox if it has only the request that was just added, and a `Confirm`."""
        outbox = self.outbox
        if self.held.backlogs or len(outbox) > 1 + isinstance(outbox[0], protocol.Confirm):
            return []
        return list(outbox)

    def pop_non_idempotent(self) -> list[PendingRequest]:
        """Remove and return the requests that were sent and must not be sent again."""
        return self._pop_where(lambda each: each.sent and not each.idempotent, abandon=False)

    def _pop_where(
        self, condition: Callable[[PendingRequest], bool], *, abandon: bool = True
    ) -> list[PendingRequest]:
        self.outbox.clear()  # notifications are not resent
        removed = list(filter(condition, self._pending.values()))
        for pending in removed:
            del self._pending[pending.n]
            self.held.remove(pending.n)
            if abandon and pending.sent:
                self._abandon(pending)
        return removed

    def rebuild(self) -> list[PendingRequest]:
        """Build all frames again. Remove and return the requests for which that sets `error`."""
        self.held.clear()  # `resend` then sends them
        for pending in self._pending.values():
            try:
                if pending.build is not None:
                    pending.frame = pending.build(pending.n, 0)
            except EmbedqError as error:
                pending.error = error
        return self._pop_where(lambda each: each.error is not None, abandon=False)

    def pop_sent(
        self, condition: Callable[[PendingRequest], bool] = lambda _: True
    ) -> list[PendingRequest]:
        """Remove and return the requests that were sent and meet a condition."""
        return self._pop_where(lambda each: each.sent and condition(each))

    def _abandon(self, pending: PendingRequest) -> None:
        frame = pending.frame
        is_claim = isinstance(frame, protocol.SettleAndClaim) and frame.most > 0
        self.abandoned[pending.n] = getattr(frame, "group", None) if is_claim else None

    def begin_resend(self) -> None:
        """Start a new connection. Frames queued before `resend` precede the resent requests."""
        self.outbox.clear()
        self._resend_up_to = self._last
        self._to_resend = [each for n, each in self._pending.items() if n not in self.held]

    def resend(self) -> list[PendingRequest]:
        """Queue and return the requests that were in flight at `begin_resend`, in order.

        Abandoned requests are cancelled first, because a session outlives its connections.
        """
        self.outbox.extend(map(protocol.Cancel, self.abandoned))
        resent = [pending for pending in self._to_resend if pending.n in self._pending]
        self._to_resend = []
        for pending in resent:
            self.outbox.append(pending.frame)
            if pending.cancelled:
                self.outbox.append(protocol.Cancel(pending.n))
        return resent

    def pop_all(self, *, timed_out: bool = False) -> list[PendingRequest]:
        """Remove and return all requests, except those that wait for a host if `timed_out`."""
        return self._pop_where(lambda each: not (timed_out and each.waits_for_host))


def _may_wait(pending: PendingRequest) -> bool:
    """Return whether a request may be a long poll, which the host can safely run again."""
    frame = pending.frame
    if isinstance(frame, protocol.SettleAndClaim):
        return bool(frame.most) and frame.wait_ms != 0
    return isinstance(frame, protocol.Call) and pending.idempotent


def _size_of(frame: Request) -> int:
    if isinstance(frame, protocol.Put):
        return sum(map(len, frame.bodies))
    if isinstance(frame, protocol.PutRows):
        return _size_of_rows(frame.rows)
    if isinstance(frame, protocol.PutBatches):
        return sum(_size_of_rows(rows) for _, rows in frame.batches)
    if isinstance(frame, protocol.SettleAndClaim):
        return 64 + sum(
            [protocol.result_size(each.result) for each in frame.endings if each.result]
        )
    return 64 + len(frame.args) if isinstance(frame, protocol.Call) else 64


def _size_of_rows(rows: list[Row]) -> int:
    return sum(len(row.body) + len(row.headers or b"") for row in rows)
