"""Counts the sleeps and timeouts of asyncio that expire while a step or wait is in progress.

Such a timer can choose a branch, so a replay delivers the outcome only after as many have expired.
The order of two timers is not stored. It is compared with that of a run in which nothing else
takes time, as in a replay.

A heartbeat is a task that uses no step or wait, that the job does not await, and that sleeps again
after a sleep. Its timers do not count, because a replay would have to repeat all of them.
"""

from __future__ import annotations

import math
import time
from asyncio import Future, Task, Timeout
from collections.abc import Callable, Container, Iterable, Iterator
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary, WeakSet

from embedq.clock import SystemClock
from embedq.jobs.workflows.timer_gate import TimerGate
from embedq.support import awaiting
from embedq.support.awaiting import Timer, due

#: A shorter sleep expires at once. It is 16 ms on Windows before Python 3.13.
_TICK_S: Final = time.get_clock_info("monotonic").resolution
#: An event loop can run a timer this much too early.
_RESOLUTION_S: Final = _TICK_S + 0.001
#: How often the only task of a job is examined while it runs steps.
_INTERVAL_S: Final = 0.005
#: A job with more tasks searches for new ones less often, so that the cost stays linear.
_TASKS_PER_START: Final = 16


class Timers:
    """The timers of a job's tasks, except its heartbeats.

    `other_tasks` returns all tasks of the job. It is called after a step or wait has started.
    `on_change` receives `is_yield`: whether a task has only yielded, as with `sleep(0)`.
    """

    def __init__(
        self,
        main: Task[Any],
        in_steps: Container[Future[Any]],
        on_change: Callable[..., None],
        other_tasks: Callable[[], Iterable[Future[Any]]],
        gate: TimerGate,
    ) -> None:
        self._gate = gate
        self._other_tasks = other_tasks
        self._starts_until_scan = 1
        self._loop = main.get_loop()
        self._in_steps = in_steps
        self._on_change = on_change
        self._expired = 0
        #: How many had expired when each step or wait started.
        self._at_start: dict[str, int] = {}
        self._seen: set[Future[Any]] = {main}
        #: The tasks that have run since they were examined.
        self._changed: set[Future[Any]] = {main}
        #: The future that each other task awaits, and the time of the task's next timer.
        self._watched: dict[Future[Any], tuple[Future[Any] | None, Timer | None]] = {}
        self._watched_at: WeakKeyDictionary[Future[Any], float] = WeakKeyDictionary()
        self._counted: WeakSet[Timeout] = WeakSet()
        self._is_updating = False
        self._next_update = -math.inf
        #: The time in a replay, and the earliest times at which each task's timers expire there.
        self._replay_time = self._loop.time()
        self._replay_dues: dict[Future[Any], list[tuple[Timer, float]]] = {}
        #: The pairs of tasks whose timers have expired in another order than in a replay.
        self._reordered: list[tuple[Future[Any], Future[Any]]] = []
        #: The tasks that may be heartbeats, and the value of `_expired` after their first timer.
        self._background: WeakKeyDictionary[Future[Any], int] = WeakKeyDictionary()
        self._heartbeats: WeakSet[Future[Any]] = WeakSet()
        #: The values of `_expired` after the timers that have turned out to be heartbeats.
        self._beats: list[int] = []
        self.is_closed = False

    def note_start(self, name: str, *, is_wait: bool = False) -> None:
        """Record the start of a step or wait. A wait that is awaited again has already started."""
        self._starts_until_scan -= 1
        if not (is_wait and name in self._at_start):
            self._at_start[name] = self._expired

    def note_end(self) -> None:
        """Record the end of a step or wait, and see shortly what its task awaits next."""
        if (now := self._loop.time()) >= self._next_update:
            self._next_update = now + _INTERVAL_S
            self._loop.call_at(self._next_update, self.update_soon)

    def expired_during(self, name: str) -> int:
        """Return how many timers have expired since a step or wait started."""
        start = self._at_start.get(name, self._expired)
        return self._expired - start - sum(beat > start for beat in self._beats)

    def take_reordering(self) -> bool:
        """Return whether a timer has overtaken another one since the last call."""
        pairs, self._reordered = self._reordered, []
        return any(self._heartbeats.isdisjoint(each) for each in pairs)

    def is_background(self, task: Future[Any]) -> bool:
        """Return whether a task has used no step or wait, and the job does not await it."""
        return task in self._background or task in self._heartbeats

    def note_user(self, task: Future[Any]) -> None:
        """Record that a task starts a step or wait."""
        self._background.pop(task, None)
        self._heartbeats.discard(task)
        self.note_running(task)

    def next_time(self) -> float | None:
        """Return the loop's time at which the next timer expires, or None."""
        return min((due(timer) for _, timer in self._watched.values() if timer), default=None)

    def pending(self, in_steps: Iterable[Task[Any]]) -> Iterator[Timer]:
        """Yield the timers of the tasks outside steps, and those of the tasks `in_steps`."""
        for timers in self._replay_dues.values():
            yield from (timer for timer, _ in timers)
        for task in in_steps:
            yield from awaiting.timers(task)

    def note_running(self, task: Future[Any]) -> None:
        """Record that a task has been woken."""
        waiter, timer = self._watched.pop(task, (None, None))
        self._changed.add(task)
        if timer is None:
            return
        if self._is_new_expiry(timer):
            self._expired += 1
            if task in self._background:
                self._background[task] = self._expired
            self._compare_order(task, timer)
            if isinstance(timer, Timeout):  # it can outlast several awaits
                self._counted.add(timer)
        elif waiter is not None and waiter.cancelled():  # a timeout wakes its own task last
            for other, (_, each) in self._watched.items():
                if isinstance(each, Timeout) and self._is_new_expiry(each):
                    self._compare_order(other, each)
        del self._replay_dues[task]
        self._report_wakeup(task)  # an outcome may have been waiting for the timer

    def _report_wakeup(self, task: Future[Any]) -> None:
        waited_s = SystemClock.monotonic() - self._watched_at[task]
        self._on_change(is_yield=waited_s < 1.5 * _TICK_S)  # at most one tick has passed

    def _is_new_expiry(self, timer: Timer) -> bool:
        if isinstance(timer, Timeout):
            return timer.expired() and timer not in self._counted
        return id(timer) not in self._gate.held and due(timer) <= self._loop.time() + _RESOLUTION_S

    def _replay_due(self, task: Task[Any], timer: Timer) -> float:
        seconds = awaiting.duration(task, timer) or due(timer) - self._loop.time()
        return min(due(timer), self._replay_time + seconds)

    def _compare_order(self, task: Future[Any], expired: Timer) -> None:
        """Record whether a pending timer precedes `expired` in a replay."""
        at = next(at for timer, at in self._replay_dues[task] if timer is expired)
        if isinstance(expired, Timeout):  # it may have started before any step
            at = due(expired)
        self._replay_time = max(self._replay_time, at)
        self._reordered += [
            (task, owner)
            for owner, pending in self._replay_dues.items()
            for other, other_at in pending
            if other_at < at and due(other) > due(expired)
        ]

    def update_soon(self) -> None:
        """Examine the tasks that have run, before any of their new timers can wake them."""
        if self._changed and not (self._is_updating or self.is_closed):
            self._is_updating = True
            self._loop.call_soon(self._update)

    def _update(self) -> None:
        self._is_updating, ready = False, []
        self._watch_new_tasks()
        while self._changed:
            future = self._changed.pop()
            if future.done() or not awaiting.is_task(future):
                self._seen.discard(future)  # its result may be large
            self._gate.watch(future)
            if future.done() or future in self._in_steps:  # a step's timers are part of it
                continue
            if future not in self._background:
                self._watch(awaiting.awaited_futures(future) or ())
            if awaiting.is_task(future):
                waiter, timers = awaiting.waiter(future), awaiting.timers(future)
                if timers and self._background.get(future):
                    self._beats.append(self._background.pop(future))
                    self._heartbeats.add(future)
                    self._seen.discard(future)
                    continue
                self._watched[future] = (waiter, min(timers, key=due, default=None))
                self._watched_at[future] = SystemClock.monotonic()
                if timers:
                    self._replay_dues[future] = [(e, self._replay_due(future, e)) for e in timers]
                if waiter is None:
                    ready.append(future)
                    continue
                waiter.add_done_callback(partial(self._wake, future))
        for task in ready:
            self.note_running(task)
        self.update_soon()

    def _watch_new_tasks(self) -> None:
        if self._starts_until_scan <= 0:
            tasks = set(self._other_tasks())
            self._starts_until_scan = 1 + len(tasks) // _TASKS_PER_START
            new = tasks.difference(self._seen, self._heartbeats, self._changed)
            self._watch(new)
            self._background.update(dict.fromkeys(new, 0))

    def _watch(self, futures: Iterable[Future[Any]]) -> None:
        for future in futures:
            if future not in self._seen:
                self._heartbeats.discard(future)
                self._seen.add(future)
                self._changed.add(future)
            elif self._background.pop(future, None) is not None:  # the job awaits it now
                self._watch(awaiting.awaited_futures(future) or ())

    def _wake(self, task: Future[Any], waiter: Future[Any]) -> None:
        if task in self._watched and self._watched[task][0] is waiter:
            self.note_running(task)
            self.update_soon()
            self._report_wakeup(task)
