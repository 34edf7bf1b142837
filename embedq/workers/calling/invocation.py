"""The state of one handler call, which its pool, the runner and the attempt log share."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, ClassVar, Literal, Protocol

from embedq.broker.dispositions import Disposition
from embedq.broker.settlement.delivery import Delivery
from embedq.broker.state import Lease
from embedq.workers.calling.batches import Batch
from embedq.workers.calling.cancellation_watch import CancellationWatch
from embedq.workers.consumer.routes import Route
from embedq.workers.integrations.sentry_scopes import SentryScopes

#: "forced" is the forced cancellation of an interruptible job.
CancelReason = Literal["timeout", "drain", "forced"]
Settlements = list[tuple[Lease, Disposition]]


class PoolSlots(Protocol):
    """The part of `TaskPool` that a waiting job calls."""

    def return_slot(self, invocation: Invocation) -> bool:
        """Let others use a handler's slot, and return whether they can."""

    async def take_slot(self, invocation: Invocation) -> None:
        """Wait until a handler has a slot again."""


#: Receives the outcomes of an abandoned call that outlasts a drain, and a test of whether the call
#: still runs. Returns whether it will commit them.
KeepCall = Callable[[Settlements, Callable[[], bool]], bool]


class Invocation:
    """One handler call and its messages.

    A returning handler can race with a timeout or drain. The first caller of `take` settles.
    """

    __slots__ = (
        "__weakref__",
        "_debugged_s",
        "_once",
        "batch",
        "began",
        "cancel_grace_s",
        "cancel_reason",
        "deadline",
        "deliveries",
        "error",
        "has_stale_write",
        "is_interrupted",
        "is_writing",
        "leases",
        "on_cancel",
        "pool",
        "remaining",
        "route",
        "sentry_scopes",
        "size",
        "start_error",
        "step_error",
        "task",
        "undecoded",
        "was_stopped",
        "watch",
    )

    #: Returns the seconds that the process has been stopped in a debugger. See `debugger`.
    debugger_time: ClassVar[Callable[[], float] | None] = None

    def __init__(self, leases: Sequence[Lease], route: Route) -> None:
        self.leases = leases
        #: The number of messages, including those that a batch removes from `leases`.
        self.size = len(leases)
        self.route = route
        #: The asyncio task of a handler that another thread or a signal handler can cancel.
        self.task: object = None
        #: The `perf_counter` value at the start of the call. A thread pool sets it late.
        self.began: float | None = None
        #: The monotonic time at which the handler times out.
        self.deadline: float | None = None
        self.remaining: float | None = None  # the seconds left, while the timeout is paused
        #: The pool to which a waiting job can return its slot.
        self.pool: PoolSlots | None = None
        self.cancel_reason: CancelReason | None = None
        #: Whether the handler has returned after it had seen its cancellation.
        self.is_interrupted = False
        #: Whether a drain has raised an exception in the handler, which a library may suppress.
        self.was_stopped = False
        #: Whether the host has refused a job's write. A client's lease may still appear held.
        self.has_stale_write = False
        #: The handler's exception, until it is logged.
        self.error: BaseException | None = None
        #: Why a job's function has not started, as for an unknown job or invalid arguments.
        self.start_error: Exception | None = None
        #: The first exception of a step that its own policy retries, which the job never sees.
        self.step_error: BaseException | None = None
        self.sentry_scopes: SentryScopes | None = None
        #: Settlements of the messages that could not be decoded.
        self.undecoded: Settlements = []
        self.batch: Batch[Any] | None = None
        self.deliveries: Sequence[Delivery[Any]] = ()
        #: Cancels a coroutine or Spark job. A plain thread has only `delivery.cancelled`.
        self.on_cancel: Callable[[], object] | None = None
        #: Seconds allowed after cancellation, or None for the pool's default.
        self.cancel_grace_s: float | None = None
        #: Returns whether a Spark write must finish before the call can be abandoned.
        self.is_writing: Callable[[], bool] | None = None
        self.watch: CancellationWatch | None = None
        self._debugged_s = 0.0 if Invocation.debugger_time is None else Invocation.debugger_time()
        self._once = [True]  # `pop` is atomic, and a list is cheaper to create than a lock.

    def take(self) -> bool:
        """Acquire the right to settle. Only the first caller gets True."""
        try:
            return self._once.pop()
        except IndexError:
            return False

    @property
    def taken(self) -> bool:
        """Whether `take` has been called."""
        return not self._once

    @property
    def is_interruptible(self) -> bool:
        """Whether a forced cancellation stops the call. A cleanup settles its own delivery."""
        return self.route.interruptible and self.cancel_reason is None and not self.has_own_outcome

    @property
    def has_own_outcome(self) -> bool:
        """Whether the handler has settled a delivery, or is committing its outcome."""
        return any(delivery.is_settling or delivery.settled for delivery in self.deliveries)

    def set_paused(self, now: float, *, is_paused: bool) -> None:
        """Pause or resume the timeout. During a pause, each call moves the deadline."""
        has_time = not self.is_overdue(now) and is_paused
        self.remaining = self.deadline - now if has_time and self.deadline is not None else None

    def is_overdue(self, now: float) -> bool:
        """Return whether the deadline has passed, after moving it by the time that is exempt."""
        if (remaining := self.remaining) is not None and self.cancel_reason is None:
            self.deadline = now + remaining
        if self.deadline is None or self.deadline > now:
            return False
        if self.cancel_reason is None:
            for delivery in self.deliveries:
                if delivery.store_waits is not None:
                    self.deadline += delivery.store_waits.take(now)
            if Invocation.debugger_time is not None:
                before, self._debugged_s = self._debugged_s, Invocation.debugger_time()
                self.deadline += self._debugged_s - before
        return self.deadline <= now

    def cancel(self, cancel_reason: CancelReason) -> None:
        """Ask the handler to stop. The reason determines how a later exception is settled."""
        self.cancel_reason = cancel_reason
        for delivery in self.deliveries:
            if cancel_reason == "forced":
                delivery.cancelled.set("lease_lost")  # as for a job that is not interruptible
            else:
                delivery.cancelled.set(cancel_reason)
        if self.on_cancel is not None:
            self.on_cancel()

    def note_interruption(self, target: object = None) -> None:
        """Call this before a cancellation affects a thread or task, or with None all of them.

        The result of a step that was interrupted may be a fallback, and is not stored.
        """
        for delivery in self.deliveries:
            delivery.cancelled.note_interruption(target)
