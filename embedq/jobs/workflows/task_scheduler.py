"""Runs the steps and waits of an async job's tasks in an order that a replay can repeat.

A wait that has not ended parks its task. Whenever the tasks have finished reacting to an event,
the scheduler delivers one outcome. If there is none and no step is running, it suspends the job.
"""

from __future__ import annotations

import asyncio
import logging
import math
from asyncio import CancelledError, Future, Task
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from contextvars import copy_context
from typing import Any, TypeVar, cast
from weakref import WeakSet

from msgspec.structs import replace

from embedq.broker.jobs.suspension import Children, EndedWaits, Opening, WaitRequest
from embedq.jobs.workflows import concurrency, turns
from embedq.jobs.workflows.compensation import Compensation
from embedq.jobs.workflows.concurrency import (
    RunningStep,
    abandon_steps,
    call_in_thread,
    enclosing_steps,
)
from embedq.jobs.workflows.idle_loop import IdleDetector
from embedq.jobs.workflows.mismatches import mismatch
from embedq.jobs.workflows.parked_waits import LONGEST_POLL_S, Parked, WaitPoller, check_new_waits
from embedq.jobs.workflows.run_end import is_ending
from embedq.jobs.workflows.task_groups import CancelGuard
from embedq.jobs.workflows.turns import Key
from embedq.jobs.workflows.waits import JobSuspended, Waits
from embedq.storage.read.workflows import WaitRecord

T = TypeVar("T")

_log = logging.getLogger("embedq.jobs")


class TaskScheduler:
    """The scheduler of one run. `main` is the task that runs the job's function."""

    def __init__(self, waits: Waits, main: Task[Any]) -> None:
        self._waits = waits
        self._main = main
        self.loop = main.get_loop()
        self._idle = IdleDetector(self.loop, self._decide)
        self._compensation = Compensation(waits, self._wake)
        self._guard = CancelGuard(self.loop, self._postpones_cancel, lambda: bool(self._active))
        self._loading: Future[object] | None = None
        #: The tasks that have used a step or wait, and those that are in one now.
        self._tasks: WeakSet[Task[Any]] = WeakSet()
        self._active: Counter[Task[Any]] = Counter()
        #: For each step that a task is in, the task's cancellation requests when it started.
        self._steps: dict[Task[Any], list[int]] = {}
        #: The tasks that only the scheduler can wake.
        self._blocked: set[Task[Any]] = set()
        self._parked: dict[str, Parked] = {}
        self._awaited: dict[Key, Future[None]] = {}
        #: The tasks that await the turn of a stored cancellation.
        self._to_interrupt: WeakSet[Task[Any]] = WeakSet()
        #: The calls of embedq that run in threads. Their tasks have not finished reacting.
        self._calls = 0
        self._timer: asyncio.TimerHandle | None = None
        self._poller = WaitPoller(waits, self.loop, self._receive)
        self._skip_at: float | None = None
        self._has_skipped = False
        self._abandon_at: float | None = None
        #: Set when the job's function has exited and the run waits for other tasks.
        self._finishing: Future[None] | None = None
        self._is_stopped = False
        #: The cancellation requests that the job's task had before the scheduler's own.
        self._earlier_cancellations: int | None = None
        self._has_interruption = False
        waits.on_ending = self._wake_threadsafe

    # The interface for steps and waits

    @asynccontextmanager
    async def operation(self, *, is_step: bool = False) -> AsyncIterator[None]:
        """Run one step or wait of the current task."""
        waits, task = self._waits, _current_task()
        if self._is_stopped and not enclosing_steps(waits.running):
            raise CancelledError
        self._tasks.add(task)
        self._active[task] += 1
        if is_step:
            self._steps.setdefault(task, []).append(task.cancelling())
        self._compensation.note_start(task)
        self._note_activity(task)
        try:
            # A task must not overtake those that are still waiting for the journal.
            if waits.loaded is None or (self._loading and not self._loading.done()):
                self._loading = self._loading or self.loop.run_in_executor(
                    None, copy_context().run, lambda: waits.journal
                )
                await self._load(self._loading)
            if task is not self._main:
                waits.journal.is_concurrent = True
            yield
        except JobSuspended:
            if waits.loaded is None or not waits.loaded.is_concurrent:
                raise
            waits.running.difference_update(enclosing_steps(waits.running))
            await self._block(self.loop.create_future())  # until the run stops
        except Exception as error:
            if error is waits.cancellation:
                self._receive_cancellation(task, by_step=is_step)
            raise
        finally:
            self._compensation.note_outcome(task)
            self._leave(task, is_step=is_step)

    def _leave(self, task: Task[Any], *, is_step: bool) -> None:
        self._active[task] -= 1
        if is_step:
            self._steps[task].pop()
        if not self._active[task]:
            del self._active[task]
            self._steps.pop(task, None)
        self._note_activity(task)
        self._wake()

    async def _load(self, loading: Future[object]) -> None:
        try:
            await asyncio.shield(loading)
        except Exception:
            self._loading = None
            raise

    async def call(self, function: Callable[[], T]) -> T:
        """Call a short function in a thread. No outcome is delivered in the meantime."""
        self._calls += 1
        try:
            return await call_in_thread(function)
        finally:
            self._calls -= 1
            self._wake()

    async def _block(self, future: Future[None]) -> None:
        if self._is_stopped:
            raise CancelledError
        self._blocked.add(task := _current_task())
        self._wake()
        try:
            await asyncio.shield(future)
        finally:
            self._blocked.discard(task)

    def is_ordered(self, step: RunningStep) -> bool:
        """Return whether the outcome of a step takes a turn."""
        journal = self._waits.journal
        return journal.is_concurrent and journal.has_turns and not step.outer

    async def await_turn(self, key: Key, step: RunningStep) -> None:
        """Wait until the outcome of a step can be delivered."""
        self._waits.running.discard(step)
        self._awaited[key] = future = self.loop.create_future()
        self._waits.journal.turns.offer(key)
        try:
            await self._block(future)
        finally:
            self._awaited.pop(key, None)

    def interrupts_step(self) -> bool:
        """Return whether a new step raises the cancellation that another task has received."""
        return self._compensation.is_due(_current_task()) and self._compensation.includes_steps

    def is_cancelled_by_group(self) -> bool:
        """Return whether the CancelledError of the current task stands for the job's own."""
        if self._is_stopped or self._waits.ending or self._waits.delivery.cancelled:
            return False
        return _current_task() in self._compensation.cancelled_by_group

    async def back_off(self, step: RunningStep, due: int) -> bool:
        """Wait for the next attempt of a step. Return whether a cancellation has ended that."""
        waits, task = self._waits, _current_task()
        if self._compensation.is_due(task):
            return True
        request = WaitRequest(step.name, "backoff", until=due)
        parked = Parked(Opening(request, Children()), self.loop.create_future(), task, step.outer)
        seconds = (due - waits.journal.now_ms()) / 1000
        parked.due = self.loop.time() + (0 if step.outer and waits.has_virtual_clock else seconds)
        waits.running.discard(step)
        try:
            await self._park(parked)
        finally:
            waits.running.add(step)
            self._abandon(step.name)
        return parked.is_interrupted

    async def enter(
        self,
        request: WaitRequest,
        children: Callable[[], Children],
        differs: Callable[[str], bool],
        outcome: Callable[[WaitRecord], T],
    ) -> T:
        """Wait until a wait has ended and its turn has come, and return its `outcome`."""
        waits, journal = self._waits, self._waits.journal
        request, key = waits.reserve(request), (request.name, 0)
        journal.turns.reach_wait(request.name)

        def read() -> tuple[WaitRecord | None, T | None]:
            wait = waits.resolve(request, children, differs)
            return wait, None if wait is None else outcome(wait)

        try:
            if not journal.has_ended(request.name):
                children = await self._park_wait(request, children, differs)
            elif journal.turns.is_ordered(key):
                if request.name in journal.interrupted:
                    self.expect_cancellation()
                self._awaited[key] = self.loop.create_future()
                journal.turns.offer(key)
                await self._block(self._awaited[key])
            wait, value = await self.call(read)
        except CancelledError:
            if waits.ending is None:
                journal.turns.withdraw(key, is_wait=True)
                waits.release(request.name)
                self._abandon(request.name)
            raise
        finally:
            self._awaited.pop(key, None)
        waits.receive(wait)  # not in the thread, which continues if the task is cancelled
        return cast("T", value)

    async def _park_wait(
        self,
        request: WaitRequest,
        children: Callable[[], Children],
        differs: Callable[[str], bool],
    ) -> Callable[[], Children]:
        waits, journal, name = self._waits, self._waits.journal, request.name
        stored = journal.other_waits.get(name)
        if stored is not None and (error := mismatch(request, stored, differs)):
            waits.refuse(error)
        calls = None
        if stored is None or stored.state != "open":
            calls = await self.call(children) if request.total else Children()
        outer, task = enclosing_steps(waits.running), _current_task()
        parked = Parked(Opening(request, calls), self.loop.create_future(), task, outer)
        parked.is_open = name in journal.awaited and (stored is None or stored.turn == 0)
        if self._compensation.is_due(task):
            self._interrupt(parked)
        await self._park(parked)
        return children if calls is None else lambda: calls

    async def _park(self, parked: Parked) -> None:
        name = parked.opening.request.name
        self._parked[name] = parked
        self._poller.reset()
        self._waits.abandoned.discard(name)
        try:
            await self._block(parked.future)
        finally:
            self._parked.pop(name, None)

    def _abandon(self, name: str) -> None:
        if self._waits.ending is None and name in (awaited := self._waits.journal.awaited):
            awaited.remove(name)
            self._waits.abandoned.add(name)

    # Cancellation with cleanup

    def _receive_cancellation(self, task: Task[Any], *, by_step: bool) -> None:
        compensation = self._compensation
        if not compensation.has_started:
            compensation.start(asyncio.all_tasks(), includes_steps=by_step)
            for each in self._tasks:
                self._note_activity(each)
            for parked in list(self._parked.values()):
                self._interrupt(parked)
            for each in self._to_interrupt:
                compensation.add(each)
        compensation.add(task)

    def _note_activity(self, task: Task[Any]) -> None:
        if self._compensation.has_started and not self._is_stopped:
            self._guard.note_activity(task)

    def _postpones_cancel(self, task: Task[Any]) -> bool:
        if self._is_stopped or self._waits.delivery.cancelled:
            return False
        return self._compensation.postpones_cancel(task, is_in_step=bool(self._steps.get(task)))

    def expect_cancellation(self, task: Task[Any] | None = None) -> None:
        """Record that the next outcome of a task, or of the caller, is the cancellation."""
        task, self._has_interruption = task or _current_task(), True
        if self._compensation.has_started:
            self._compensation.add(task)
        else:
            self._to_interrupt.add(task)

    def _interrupt(self, parked: Parked) -> None:
        """Have a parked task receive the cancellation."""
        request, journal = parked.opening.request, self._waits.journal
        parked.is_interrupted, parked.is_open = True, False
        parked.opening = Opening(replace(request, is_interrupted=True))
        self.expect_cancellation(parked.task)
        if parked.due is not None:
            self._release(parked)
        elif not journal.has_turns:
            journal.interrupted.add(request.name)
            self._release(parked)

    def _is_cancellation_lost(self, parked: list[Parked]) -> bool:
        """Return whether the job has cancelled all tasks that were about to receive it."""
        waits = self._waits
        is_raised = self._has_interruption or waits.journal.state.cleanup == "raised"
        is_pending = self._awaited or any(each.is_interrupted for each in parked)
        return is_raised and waits.cancellation is None and not is_pending

    # Decisions

    def _wake(self) -> None:
        if self._blocked or self._finishing is not None or self._compensation.has_started:
            self._idle.restart()

    def _wake_threadsafe(self) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self.loop.call_soon_threadsafe(self._wake)

    def _wake_at(self, time: float) -> None:
        if self._timer is None or time < self._timer.when():
            if self._timer is not None:
                self._timer.cancel()
            self._timer = self.loop.call_at(time, self._wake)

    def _release(self, parked: Parked) -> None:
        self._parked.pop(parked.opening.request.name, None)
        if not parked.future.done():
            parked.future.set_result(None)
        self._idle.restart()

    def _decide(self) -> None:
        """Take the next action, now that no task is reacting to an event."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._is_stopped:
            self._cancel(self._blocked)
        elif not self._calls:
            self._compensation.note_idle()
            if self._blocked or self._finishing is not None:
                with suppress(JobSuspended):
                    self._act()

    def _act(self) -> None:
        waits, parked = self._waits, list(self._parked.values())
        # A backoff does not suspend the step that contains it.
        idle = {step for each in parked if each.due is None for step in each.outer}
        steps = waits.running.copy() - idle
        if steps:  # a step in a thread does not report its end
            self._wake_at(self.loop.time() + LONGEST_POLL_S)
        if self._end_backoff(parked, has_steps=bool(steps)):
            return
        if waits.ending is not None:
            self._stop_after(steps)
        elif not (self._deliver() or self._awaits_replay(has_steps=bool(steps))):
            if parked:
                self._handle_parked(parked, steps)
            elif self._finishing is not None and not (self._blocked or self._compensating):
                self._stop_after(steps)

    @property
    def _compensating(self) -> bool:
        return any(task is not self._main for task in self._compensation.tasks)

    def _end_backoff(self, parked: list[Parked], *, has_steps: bool) -> bool:
        """Retry a step in this run, if the job cannot be suspended before that is due."""
        is_ending = self._waits.ending is not None or bool(self._waits.delivery.cancelled)
        for each in parked:
            if each.due is not None and (each.outer or (has_steps and not is_ending)):
                if each.due <= self.loop.time():
                    self._release(each)
                    return True
                self._wake_at(each.due)
        return False

    def _deliver(self) -> bool:
        if self._has_unwinding_step() or (key := self._waits.journal.turns.next()) is None:
            return False
        self._awaited.pop(key).set_result(None)
        self._waits.journal.awaited.discard(key[0])
        self._skip_at = None
        self._idle.restart()
        return True

    def _has_unwinding_step(self) -> bool:
        """Return whether a cancelled step is still running. In a replay, it stops at once."""
        running = self._steps.keys() - self._blocked
        return any(task.cancelling() > n for task in running for n in self._steps[task][:1])

    def _awaits_replay(self, *, has_steps: bool) -> bool:
        """Give the tasks time to reach the next stored entry, and then skip that entry."""
        order, now = self._waits.journal.turns, self.loop.time()
        if not order.is_blocked or (has_steps and not self._awaited):
            self._skip_at = None
            return False
        if not self._blocked:
            return False
        self._skip_at = self._skip_at or now + turns.UNREACHED_S
        is_expected = order.is_at_gap and (order.has_new_outcomes or not has_steps)
        if now < self._skip_at and not (is_expected or self._has_skipped):
            self._wake_at(self._skip_at)
            return True
        if not (is_expected or self._has_skipped):
            _log.warning(
                "job %s has not reached its stored step %r within %g s, and continues without it; "
                "unless its code has changed, move what it awaits before that step into a step",
                *(self._waits.job_id, order.next_name, turns.UNREACHED_S),
            )
        self._has_skipped, self._skip_at = True, None
        for name in order.skip():
            self._abandon(name)
        self._idle.restart()
        return True

    def _handle_parked(self, parked: list[Parked], steps: set[RunningStep]) -> None:
        waits, journal = self._waits, self._waits.journal
        durable = [each for each in parked if each.due is None]
        suspending = durable or [each for each in parked if not each.outer]
        if durable and not (journal.is_concurrent and journal.has_turns):
            self._release(durable[0])  # `Waits.resolve` asks the host and suspends the job
        elif self._poller.is_busy:
            return
        elif self._is_cancellation_lost(parked):
            for each in parked:
                self._interrupt(each)
            self._idle.restart()
        elif not steps and not self._awaited and not any(e.is_interrupted for e in durable):
            self._suspend(suspending)
        elif suspending and steps and self._must_suspend(durable):
            abandon_steps(waits.running, () if waits.delivery.cancelled else steps)
            self._suspend(suspending)
        elif journal.has_turns and self.loop.time() < self._poller.next_at:
            self._wake_at(self._poller.next_at)
        elif journal.has_turns:
            self._poller.start(durable)

    def _must_suspend(self, durable: list[Parked]) -> bool:
        """Return whether to suspend the job although steps are running.

        A step in the background can run until the job stops it, which it does only after a wait.
        """
        is_waiting = self._main in {each.task for each in durable}
        if is_waiting or (durable and self._waits.has_virtual_clock):
            return bool(self._waits.delivery.cancelled) or self._is_overdue()
        self._abandon_at = None
        return bool(self._waits.delivery.cancelled)

    def _is_overdue(self) -> bool:
        now = self.loop.time()
        self._abandon_at = self._abandon_at or now + concurrency.CONCURRENT_STEPS_S
        self._wake_at(self._abandon_at)
        return now >= self._abandon_at

    def _suspend(self, suspending: list[Parked]) -> None:
        first = min(suspending, key=lambda each: each.due or math.inf)
        check_new_waits(self._waits, suspending)
        self._waits.ending = first.to_open(self._waits)
        self._idle.restart()

    def _receive(self, ended: EndedWaits | None) -> None:
        """Offer the waits that have ended while steps are running."""
        journal = self._waits.journal
        self._wake()
        if ended is None or self._is_stopped or self._waits.ending is not None:
            return
        for wait in ended.waits:
            parked, key = self._parked.get(wait.name), (wait.name, 0)
            self._has_interruption |= wait.state == "interrupted"  # its task may have ended
            if parked is None or parked.due is not None:
                continue
            journal.note_end(wait)
            if wait.state == "interrupted":
                self.expect_cancellation(parked.task)
            elif parked.is_interrupted:
                self._to_interrupt.discard(parked.task)
                self._compensation.withdraw(parked.task)
            if parked.outer:
                self._release(parked)
            else:
                self._awaited[key] = self._parked.pop(wait.name).future
                journal.turns.note_end(wait.name)
                journal.turns.offer(key)
        if ended.is_cleanup_requested:
            for parked in list(self._parked.values()):
                self._interrupt(parked)

    # The end of the run

    def _stop_after(self, steps: set[RunningStep]) -> None:
        """Stop the run when the running steps have finished, or have had their time."""
        if self._poller.is_busy or (steps and not self._is_overdue()):
            return
        abandon_steps(self._waits.running, steps)
        parked = [each for each in self._parked.values() if each.due is None or not each.outer]
        self._waits.parked = [each.to_open(self._waits) for each in parked]
        self._is_stopped = True
        self._guard.discard(self._main)
        self._guard.close()
        if self._finishing is None:
            # Before Python 3.13, a TaskGroup that has failed leaves its request behind.
            self._earlier_cancellations = self._main.cancelling()
            self._main.cancel()
            self._idle.restart()
        elif not self._finishing.done():
            self._finishing.set_result(None)

    def _cancel(self, tasks: set[Task[Any]]) -> None:
        for task in list(tasks):
            task.cancel()

    async def finish(self, error: BaseException | None) -> None:
        """End the run after the job's function has returned or raised `error`.

        Raises:
            JobSuspended: `error` is the cancellation with which the scheduler has stopped the run.
        """
        waits = self._waits
        self._guard.discard(self._main)
        earlier = self._earlier_cancellations
        is_own = earlier is not None and self._main.uncancel() <= earlier
        is_own &= isinstance(error, CancelledError)
        try:
            is_orderly = error is None or is_own or is_ending(waits, error)
            if is_orderly and (waits.ending is not None or waits.cancellation is not None):
                await self._finish_tasks()
        finally:
            self._is_stopped, self._finishing = True, None
            self._guard.close()
            self._decide()
        if is_own:
            raise JobSuspended from None
        if waits.ending is None and self._compensation.error is not None and is_orderly:
            raise self._compensation.error

    async def _finish_tasks(self) -> None:
        waits = self._waits
        if not self._is_stopped and (waits.journal.is_concurrent or waits.running):
            self._finishing, self._compensation.has_job_exited = self.loop.create_future(), True
            self._wake()
            await self._finishing
        self._is_stopped = True
        self._cancel(self._blocked | {each for each in self._active if not each.cancelling()})
        stopping = [task for task in self._tasks if task.cancelling() and not task.done()]
        if stopping := [task for task in stopping if task is not self._main]:
            await asyncio.wait(stopping, timeout=concurrency.CONCURRENT_STEPS_S)


def _current_task() -> Task[Any]:
    task = asyncio.current_task()
    assert task is not None  # noqa: S101  # a coroutine always runs in a task
    return task
