"""The steps that an async job runs in threads, as with `asyncio.to_thread(step, ...)`.

A thread never waits for its turn, because the threads of a replay could then exhaust their pool.
The future through which a task awaits the thread is completed at the turn of its last step.
"""

from __future__ import annotations

import math
import time
from asyncio import CancelledError, Future, Task
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from embedq.jobs.workflows import turns
from embedq.jobs.workflows.concurrency import RunningStep, pauses_until
from embedq.jobs.workflows.job_tasks import tasks_of
from embedq.jobs.workflows.steps import StepCall, StoredError
from embedq.jobs.workflows.timers import Timers
from embedq.jobs.workflows.turns import Key
from embedq.jobs.workflows.waits import Waits
from embedq.policy import RetryPolicy
from embedq.storage.read.journal import StepError
from embedq.support import awaiting

#: A thread can start before asyncio has wrapped its future. It waits this long, once in each run.
_WRAPPING_S: Final = 0.5


@dataclass(slots=True)
class ThreadCall:
    """The outcomes of the steps in one call of an executor, and whether the last one is new."""

    future: Future[Any]
    keys: list[Key] = field(default_factory=list)
    is_new: bool = False
    #: The step that waits for its next attempt, and when that is due.
    backoff: tuple[RunningStep, int] | None = None


@dataclass(eq=False, repr=False)
class ThreadCalls:
    """The calls of one run that have used a step. They add their outcomes to `awaited`."""

    _waits: Waits
    _main: Task[Any]
    _job: object
    _timers: Timers
    _awaited: dict[Key, Future[None]]
    _on_change: Callable[[], None]
    #: False once a thread has had no future.
    _are_awaited: bool = True
    _is_closed: bool = False
    #: The loop's time at which a thread has last reached a stored step.
    started_at: float = -math.inf
    #: By their futures, until they return. A cancelled one remains.
    calls: dict[Future[Any], ThreadCall] = field(default_factory=dict)
    #: The futures that await their turn, and the functions that complete them.
    held: dict[Future[Any], Callable[[], None]] = field(default_factory=dict)

    def pending(self) -> list[ThreadCall]:
        """Return the calls that have neither returned nor been cancelled."""
        return [each for each in list(self.calls.values()) if not each.future.done()]

    def step(
        self, name: str, function: Callable[..., Any], policy: RetryPolicy | None
    ) -> StepCall:
        """Return a step for a thread that is not the loop's."""
        return ThreadStepCall(self._waits, self, name, function, policy)

    def enter(self, name: str) -> ThreadCall | None:
        """Return the call in which this thread starts a step, or None if that has no order."""
        journal = self._waits.journal
        if name in journal.results or journal.errors.get(name):
            self.started_at = self._main.get_loop().time()
        if (future := self._current_future()) is None:
            is_first, self._are_awaited = self._are_awaited, False
            if is_first and len(tasks_of(self._job, self._main)) > 1:
                self._waits.report_disorder(
                    f"step {name!r} has no stored order, as asyncio does not await its thread",
                    "call it with asyncio.to_thread or embedq.astep",
                )
            return None
        if future not in self.calls:
            self.calls[future] = ThreadCall(future)
            for method in ("set_result", "set_exception"):
                setattr(future, method, partial(self._receive, future, method))
        if len(self.calls) > 1 or awaiting.waiter(self._main) is not future:
            journal.is_concurrent = True
            self._waits.on_change()
        self._timers.note_start(name)
        return self.calls[future]

    def _current_future(self) -> Future[Any] | None:
        if (source := awaiting.executor_call()) is None:
            return None
        find = partial(awaiting.wrapping_future, source)
        if (future := find()) is None and self._are_awaited:
            for seconds in pauses_until(lambda: find() is not None, _WRAPPING_S):
                time.sleep(seconds)
        return future or find()

    def _receive(self, future: Future[Any], method: str, value: object) -> None:
        """Hold the outcome of a thread that has returned until the turn of its last step."""
        del future.set_result, future.set_exception
        call, journal = self.calls.pop(future), self._waits.journal
        self.held[future] = partial(getattr(future, method), value)
        order, key = journal.turns, call.keys[-1]
        for earlier in filter(order.is_ordered, call.keys[:-1]):
            order.hold(earlier)
            order.withdraw(earlier)
        if self._is_closed or not journal.is_concurrent:
            self._complete(future)
        elif self._waits.ending is not None:
            pass  # the task receives the suspension
        elif call.is_new or order.is_ordered(key):
            (order.add if call.is_new else order.offer)(key)
            self._awaited[key] = turn = future.get_loop().create_future()
            turn.add_done_callback(lambda _: self._complete(future))
            future.add_done_callback(partial(self._withdraw, key))
        else:
            self._complete(future)
        self._on_change()

    def _complete(self, future: Future[Any]) -> None:
        if (complete := self.held.pop(future, None)) and not future.done():
            complete()

    def _withdraw(self, key: Key, future: Future[Any]) -> None:
        if self.held.pop(future, None) and self._awaited.pop(key, None):  # it was cancelled
            self._waits.journal.turns.withdraw(key)
            self._on_change()

    def close(self) -> None:
        """Complete all futures without a turn, because the run has ended."""
        self._is_closed = True
        for future in list(self.held):
            self._complete(future)


class ThreadStepCall(StepCall):
    """A step in a thread of an async job. An outcome with the turn 0 takes one on the loop."""

    def __init__(
        self,
        waits: Waits,
        threads: ThreadCalls,
        name: str,
        function: Callable[..., Any],
        policy: RetryPolicy | None,
    ) -> None:
        super().__init__(waits, name, function, policy)
        self._threads = threads
        self._thread_call: ThreadCall | None = None
        self._number = 0
        self._is_new = False

    @property
    def _is_ordered(self) -> bool:
        journal = self._waits.journal
        return self._thread_call is not None and journal.is_concurrent

    def _outcome(self, args: tuple[object, ...], kwargs: dict[str, object]) -> object:
        call = None if self._running.outer else self._threads.enter(self._name)
        self._thread_call = call
        if (period := self._waits.period) is not None:
            period.end_for_step(self._name, can_block=True)
        try:
            return super()._outcome(args, kwargs)
        finally:
            if call is not None:
                call.keys.append((self._name, self._number))
                call.is_new = self._is_new

    def _back_off(self, due: int) -> None:
        """Leave the suspension to the scheduler, unless the thread would be occupied for long."""
        waits, call = self._waits, self._thread_call
        seconds = (due - waits.journal.now_ms()) / 1000
        if call is not None and self._is_ordered:
            call.backoff, limit = (self._running, due), min(seconds, turns.UNREACHED_S)
            waits.on_change()
            for pause in pauses_until(
                lambda: bool(waits.ending) or waits.has_failed or call.future.done(), limit
            ):
                time.sleep(pause)
            call.backoff = None
            waits.check_active()
            if call.future.done():  # nothing awaits another attempt
                raise CancelledError
            if seconds <= limit:
                return
        super()._back_off(due)

    def _turn(self) -> int | None:
        self._is_new = True
        return 0 if self._is_ordered else None

    def _replayed(self, found: StoredError) -> BaseException:
        self._number = found.entry.number
        return super()._replayed(found)

    def _judge(self, error: Exception) -> StepError | None:
        entry = super()._judge(error)
        if entry is None or entry.state not in {"caught", "final"}:
            return entry
        self._number = entry.number
        return replace(entry, turn=self._turn())

    def _save(self, value: object, turn: int | None = None) -> object:  # noqa: ARG002
        return super()._save(value, self._turn())
