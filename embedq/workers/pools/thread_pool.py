"""Run a consumer on threads. Each thread settles its messages together with its next claim."""

from __future__ import annotations

import asyncio
import contextvars
import os
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import CancelledError
from contextlib import suppress
from functools import partial
from time import perf_counter
from typing import Final

from msgspec.structs import replace

from embedq.broker.backend import Backend
from embedq.broker.core import HANDLER_OF
from embedq.broker.dispositions import RELEASED, UNSTARTED, Ack
from embedq.broker.monitoring.processes import StuckCall
from embedq.broker.state import Lease, Waiter
from embedq.support.locks import new_lock
from embedq.telemetry.propagation import Variables, context_without
from embedq.workers.calling.invocation import CancelReason, Invocation, Settlements
from embedq.workers.calling.runner import Runner, count_released
from embedq.workers.calling.timed_out_calls import TimedOutCall, may_keep_keys
from embedq.workers.calling.timeout_monitor import Notifier
from embedq.workers.claiming.claims import Claimer
from embedq.workers.claiming.prefetch import PrefetchBuffer, Prefetcher
from embedq.workers.claiming.shared_claims import SharedClaims
from embedq.workers.supervision import MIN_BACKOFF_S, run_with_restart

#: Seconds that a handler with a Delivery has to react to its timeout.
CANCEL_GRACE_S: Final = 1.0
#: A consumer with more stuck threads than this replaces them only when they return.
STUCK_MAX: Final = 100


class Slot:
    """One consumer thread and its current invocation."""

    __slots__ = ("began", "buffer", "claimer", "invocation", "thread")

    def __init__(
        self,
        work: Callable[[Slot], object],
        claimer: Claimer,
        buffer: PrefetchBuffer,
        name: str,
        variables: Variables = (),
    ) -> None:
        self.buffer = buffer
        #: The `perf_counter` value at the start of the latest handler call.
        self.began = 0.0
        self.invocation: Invocation | None = None
        self.claimer = claimer
        context = context_without(variables)
        self.thread = threading.Thread(
            target=context.run, args=(work, self), name=name, daemon=True
        )


class LocalPool:
    """The state of a pool whose handlers run in this process, on threads or as tasks."""

    def __init__(self, runner: Runner, notifier: Notifier) -> None:
        self.runner = runner
        self.spec = runner.spec
        self.backend: Backend = runner.backend
        self.notifier = notifier
        self.finished = 0
        self.released = 0
        self._stuck: dict[Slot | Invocation, StuckCall] = {}
        #: The stuck calls that may keep keys, until all their outcomes are committed.
        self._timed_out: dict[Slot | Invocation, TimedOutCall] = {}
        self._halted = False

    @property
    def stuck(self) -> int:
        """The number of abandoned threads or tasks that are still running."""
        return len(self._stuck)

    def stuck_calls(self) -> list[StuckCall]:
        """Return the calls of those threads or tasks, beginning with those that keep keys."""
        timed_out = self._timed_out.copy()
        calls = [
            replace(call, kept=timed_out[owner].kept) if owner in timed_out else call
            for owner, call in self._stuck.copy().items()
        ]
        return sorted(calls, key=lambda call: not call.kept)

    def _hand_over_timed_out(self) -> None:
        """End the drain's wait for the abandoned calls that keep keys."""
        for owner, call in self._timed_out.copy().items():
            self.finished += call.hand_over(self.runner)
            if not call.pending:
                self._timed_out.pop(owner, None)
        self.notifier.notify()

    def _settle_timed_out(self, owner: Slot | Invocation, *, keep_keys: bool = False) -> None:
        """Commit the postponed outcomes of a call, if it has any."""
        if (call := self._timed_out.get(owner)) is not None:
            call.settle(keep_keys=keep_keys)
            if not call.pending:
                self._timed_out.pop(owner, None)
                self.notifier.notify()

    def _check_timed_out(self, now: float) -> None:
        """Commit the postponed outcomes of the messages that have no key or no lease."""
        for owner, call in self._timed_out.copy().items():
            if len(call.kept) < len(call.pending):
                self._settle_keyless(owner)
            else:
                call.report(self.runner, now, partial(self._settle_keyless, owner))

    def _settle_keyless(self, owner: Slot | Invocation) -> None:
        self._settle_timed_out(owner, keep_keys=True)

    @property
    def is_writing(self) -> bool:
        """See `Pool.is_writing`."""
        return False

    def halt(self) -> None:
        """See `ConsumerManager.halt`."""
        self._halted = True


class ThreadPool(LocalPool):
    """The threads of one consumer.

    Async batch handlers, and async jobs that share a queue with `def` jobs, run on the loop that
    `get_loop` returns while their thread waits.
    """

    def __init__(
        self,
        runner: Runner,
        notifier: Notifier,
        prefetcher: Prefetcher,
        get_loop: Callable[[], asyncio.AbstractEventLoop],
    ) -> None:
        super().__init__(runner, notifier)
        harness = runner.spec.harness
        self.cancel_grace_s = 0.0 if harness is None else harness.cancel_grace_s
        self._get_loop = get_loop
        self._loop = get_loop() if self.spec.uses_loop else None
        self._prefetcher = prefetcher
        self._needs_monitoring = runner.needs_monitoring
        self._slots: list[Slot] = []
        self._lock = new_lock()
        self._closing = threading.Event()
        self._number = 0
        #: The number of abandoned threads that have no replacement yet.
        self._unreplaced = 0
        self._shared = (
            SharedClaims(self.backend) if self.spec.pool_options.concurrency > 1 else None
        )

    def start(self) -> None:
        """Start the threads."""
        with self._lock:
            for _ in range(self.spec.pool_options.concurrency):
                self._add_slot()

    def _add_slot(self) -> None:
        self._number += 1
        name = f"embedq-{self.spec.name}-{self._number}"
        closing = self._closing
        claimer = Claimer(
            self.runner,
            Waiter(),
            is_closed=closing.is_set,
            close=closing.set,
            wait=closing.wait,
            shared=self._shared,
        )
        buffer = PrefetchBuffer(self.runner, self._prefetcher)
        slot = Slot(self._work, claimer, buffer, name, self.runner.hooks.variables)
        self._slots.append(slot)
        try:
            slot.thread.start()
        except BaseException:
            self._slots.remove(slot)
            raise

    @property
    def closed(self) -> bool:
        """Whether the pool has stopped claiming."""
        return self._closing.is_set()

    @property
    def busy(self) -> bool:
        """Whether any handler is running, or keeps its keys after its timeout."""
        slots = list(self._slots)
        return any(slot.invocation is not None for slot in slots) or bool(self._timed_out)

    @property
    def running(self) -> int:
        """The number of messages being handled."""
        runs = [slot.invocation for slot in list(self._slots)]
        return sum(len(invocation.leases) for invocation in runs if invocation is not None)

    @property
    def is_writing(self) -> bool:
        """See `Pool.is_writing`."""
        return any(_is_writing(slot.invocation) for slot in list(self._slots))

    def running_calls(self) -> list[tuple[int, int]]:
        """Return the first seq and the pid of each running handler call."""
        runs = [slot.invocation for slot in list(self._slots)]
        return [(each.leases[0].seq, os.getpid()) for each in runs if each is not None]

    @property
    def ended(self) -> bool:
        """Whether all threads have exited, except stuck ones that a drain does not wait for."""
        return not (self._slots or self._timed_out)

    def is_current_handler(self) -> bool:
        """Whether the caller is one of this pool's handlers."""
        thread = threading.current_thread()
        task = asyncio.current_task() if self.uses_current_loop() else None
        return any(
            slot.thread is thread or (task is not None and invocation.task is task)
            for slot in list(self._slots)
            if (invocation := slot.invocation) is not None
        )

    def uses_current_loop(self) -> bool:
        """Whether this pool's handlers run on the calling thread's event loop."""
        return self._loop is not None and running_loop() is self._loop and not self.ended

    def _work(self, slot: Slot) -> None:
        HANDLER_OF.set((self.spec.queue, self.spec.group))
        is_closed = self._closing.is_set
        try:
            while not (self._halted or is_closed()):
                leases = slot.claimer.next_leases(slot.buffer)
                if is_closed():
                    settlements: Settlements = [(lease, RELEASED) for lease in leases]
                    slot.buffer.add(settlements)
                    self._count(settlements, len(leases))
                elif self._halted:  # Another thread may have set it during the claim.
                    slot.buffer.add([(lease, UNSTARTED) for lease in leases])  # type: ignore[unreachable]
                elif leases and not self._handle(slot, leases):
                    return  # This thread was abandoned and has been replaced.
        except BaseException as error:  # noqa: BLE001 - the thread is replaced
            self._replace_failed(slot, error)
        else:
            self._exit_slot(slot)

    def _exit_slot(self, slot: Slot) -> None:
        try:
            slot.claimer.flush(slot.buffer)
        finally:
            with self._lock:
                if slot in self._slots:
                    self._slots.remove(slot)
            self.notifier.notify()

    def _replace_failed(self, slot: Slot, error: BaseException) -> None:
        """Replace a thread that raised outside its handler.

        For example, a timeout library can inject an exception after the handler has returned.
        """
        with suppress(Exception):  # The replacement matters more than the report.
            self.runner.report_error(RuntimeError(f"consumer thread failed with {error!r}"))
        self._closing.wait(MIN_BACKOFF_S)

        def add_replacement() -> None:
            with self._lock:
                if slot in self._slots and not self.closed:
                    self._add_slot()

        run_with_restart(add_replacement)
        self._exit_slot(slot)

    def _handle(self, slot: Slot, leases: Sequence[Lease]) -> bool:
        """Run the handler. Return False if the call was abandoned meanwhile."""
        began = slot.began = perf_counter()
        invocation = self.runner.new_invocation(leases)
        slot.invocation = invocation
        if self._needs_monitoring:
            self.notifier.wake_monitor()
        context = contextvars.copy_context()
        # The copied context keeps one message's context variables from reaching the next.
        work = self._run_on_loop if invocation.route.is_async else self.runner.run
        try:
            settlements = context.run(work, invocation)
        except BaseException as error:  # noqa: BLE001 - the thread must survive
            settlements = self.runner.internal_error(leases, error)
        if not invocation.take():
            slot.invocation = None
            self._remove_stuck(slot)
            self._settle_timed_out(slot)
            return False
        seconds = perf_counter() - began
        if (  # The usual case.
            len(settlements) == 1
            and isinstance(settlements[0][1], Ack)
            and invocation.cancel_reason is None
            and not self.runner.attempt_log.wants_all()
        ):
            with self._lock:
                self.finished += 1
        else:
            self._record(invocation, settlements, seconds)
        slot.buffer.finish(leases, settlements, seconds)
        slot.invocation = None
        return True

    def _record(self, invocation: Invocation, settlements: Settlements, seconds: float) -> None:
        self.runner.attempt_log.record(invocation, settlements, seconds)
        self._count(settlements, invocation.size)

    def _count(self, settlements: Settlements, messages: int) -> None:
        """Count `messages`, including those that their handler has settled or suspended."""
        released_count = count_released(settlements)
        with self._lock:
            self.released += released_count
            self.finished += messages - released_count

    def _run_on_loop(self, invocation: Invocation) -> Settlements:
        """Run an async handler on the event loop, and wait for it here."""
        arguments = self.runner.decode_arguments(invocation)
        if arguments is None:
            return invocation.undecoded
        loop = self._loop = self._loop or self._get_loop()
        if not loop.is_closed():
            call = self.runner.run_async(invocation, arguments)
            with suppress(CancelledError):
                return asyncio.run_coroutine_threadsafe(call, loop).result()
            if invocation.cancel_reason is not None:
                return self.runner.abandoned(invocation, invocation.cancel_reason)
            invocation.deadline = None
            self._closing.wait(CANCEL_GRACE_S)  # A loop cancels its tasks before it closes.
        if not loop.is_closed():
            return self.runner.task_cancelled(invocation)
        if not self.closed:
            self.runner.emit("consumer_error", error="the application closed the event loop")
            self.close()
        return self.runner.abandoned(invocation, "drain")

    def check(self, now: float) -> None:
        """Detect lost leases, and cancel and later abandon handlers that must stop."""
        for slot in list(self._slots):
            invocation = slot.invocation
            if invocation is None:
                continue
            self.runner.check_leases(invocation)
            if self.runner.must_interrupt(invocation):
                invocation.cancel("forced")
                invocation.deadline = now + CANCEL_GRACE_S
            if invocation.cancel_reason is not None and _is_writing(invocation):
                if invocation.deadline is not None:  # Its time to react begins after the write.
                    invocation.deadline = now + self.cancel_grace_s
                continue
            if not invocation.is_overdue(now):
                continue
            if invocation.cancel_reason is None:
                self.runner.report_timeout(invocation)
                invocation.cancel("timeout")
                cooperative = invocation.deliveries or invocation.on_cancel is not None
                cancel_grace_s = (
                    CANCEL_GRACE_S
                    if invocation.cancel_grace_s is None
                    else invocation.cancel_grace_s
                )
                invocation.deadline = now + (cancel_grace_s if cooperative else 0.0)
            if invocation.cancel_reason == "forced":
                self._abandon_slot(slot, invocation, "forced")
            elif invocation.is_overdue(now):
                self._abandon_slot(slot, invocation, "timeout")
        self._check_timed_out(now)

    def _abandon_slot(
        self, slot: Slot, invocation: Invocation, cancel_reason: CancelReason
    ) -> bool:
        """Give up a slot's call and replace its thread. Return False if it just finished."""
        settlements = self.runner.abandoned(
            invocation, cancel_reason
        )  # If this raises, the next check tries again.
        call = self.runner.stuck_call(invocation, perf_counter() - slot.began)
        if not invocation.take():
            return False
        is_deferred = False
        with self._lock:
            if slot.invocation is not None:  # The handler may have returned since `take`.
                self._stuck[slot] = call
                is_deferred = may_keep_keys(cancel_reason, settlements)
            if is_deferred:
                invocation.began = slot.began
                commit = partial(self._commit_abandoned, slot, invocation)
                is_running = partial(self._is_running, slot, invocation)
                self._timed_out[slot] = TimedOutCall(
                    invocation, cancel_reason, settlements, commit, is_running
                )
            self._slots.remove(slot)
        self.runner.report_stuck(invocation, slot.thread.name)
        slot.claimer.flush(slot.buffer)  # First, so that prefetched messages keep their order.
        if not self.closed:
            self._replace()
        self._count([], invocation.size - len(settlements))  # The handler has settled those.
        if not is_deferred:
            self._commit_abandoned(slot, invocation, settlements)
        self.notifier.notify()
        return True

    def _is_running(self, slot: Slot, invocation: Invocation) -> bool:
        """Return whether an abandoned call can still run. A closed loop has ended its tasks."""
        if invocation.route.is_async and self._loop is not None and self._loop.is_closed():
            return False
        return slot.thread.is_alive()

    def _commit_abandoned(
        self, slot: Slot, invocation: Invocation, settlements: Settlements
    ) -> None:
        self.runner.attempt_log.record(invocation, settlements, perf_counter() - slot.began)
        self._count(settlements, len(settlements))
        slot.buffer.finish(invocation.leases, settlements, 0.0)
        slot.claimer.flush(slot.buffer)

    def _replace(self) -> None:
        """Start a replacement for an abandoned thread, unless too many are stuck."""
        error: RuntimeError | None
        with self._lock:
            self._unreplaced += 1
            stuck = self.stuck
            if stuck <= STUCK_MAX:
                error = self._start_replacement()
            else:
                error = RuntimeError(
                    f"{stuck} threads are stuck; no more will be replaced until one returns"
                )
        self._report_replacement(stuck, error)

    def _remove_stuck(self, slot: Slot) -> None:
        """Forget an abandoned thread whose handler has returned, and start a missing replacement.

        The caller is about to exit, so the number of threads does not grow.
        """
        with self._lock:
            was_stuck = self._stuck.pop(slot, None) is not None
            if not (was_stuck and self._unreplaced) or self.closed:
                return
            stuck = self.stuck
            error = self._start_replacement()
        self._report_replacement(stuck, error)

    def _start_replacement(self) -> RuntimeError | None:
        """Start one missing replacement, or return the error. Requires the lock."""
        try:
            self._add_slot()
        except RuntimeError as error:  # The system's thread limit is reached.
            return error
        self._unreplaced -= 1
        return None

    def _report_replacement(self, stuck: int, error: RuntimeError | None) -> None:
        if error is None:
            self.runner.emit("slot_replaced", stuck=stuck)
        else:
            self.runner.report_error(error)

    def close(self) -> None:
        """Stop claiming. Each thread exits when its handler returns."""
        self._closing.set()
        with self._lock:
            waiters = [slot.claimer.waiter for slot in self._slots]
        self.backend.cancel_wait(*waiters)

    def cancel(self) -> None:
        """Ask the running handlers to stop."""
        for slot in list(self._slots):
            invocation = slot.invocation
            if invocation is not None and invocation.cancel_reason is None:
                invocation.cancel("drain")

    def abandon(self) -> None:
        """Stop waiting for the running handlers and release their messages."""
        for slot in list(self._slots):
            invocation = slot.invocation
            if invocation is not None:
                has_timed_out = invocation.cancel_reason == "timeout"
                self._abandon_slot(slot, invocation, "timeout" if has_timed_out else "drain")
        self._hand_over_timed_out()
        for owner in self._timed_out.copy():
            self._settle_timed_out(owner)

    def release_remaining(self) -> None:
        """Do nothing: `abandon` has already settled everything."""


def _is_writing(invocation: Invocation | None) -> bool:
    return invocation is not None and invocation.is_writing is not None and invocation.is_writing()


def running_loop() -> asyncio.AbstractEventLoop | None:
    """Return the loop that runs on this thread, if any."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None
