"""Counts the sleeps and timeouts of asyncio that expire while a step or wait is in progress.

Such a timer can choose a branch, so a replay delivers the outcome only after as many have expired.
"""

from __future__ import annotations

import math
import time
from asyncio import Future, Task, Timeout
from collections.abc import Callable, Container, Iterable
from functools import partial
from typing import Any, Final
from weakref import WeakSet

from embedq.jobs.workflows.timer_gate import TimerGate
from embedq.support import awaiting
from embedq.support.awaiting import Timer, due

#: An event loop can run a timer this much too early.
_RESOLUTION_S: Final = time.get_clock_info("monotonic").resolution + 0.001
#: How often the only task of a job is examined while it runs steps.
_INTERVAL_S: Final = 0.005
#: A cancellation within this time of a timer counts as its effect.
_REACTION_S: Final = 0.1


class Timers:
    """The timers of the tasks that use steps and waits, and of those that they await.

    `other_tasks` returns further tasks to watch. It is called after a step or wait has started.
    """

    def __init__(
        self,
        main: Task[Any],
        in_steps: Container[Future[Any]],
        on_change: Callable[[], None],
        other_tasks: Callable[[], Iterable[Future[Any]]],
        gate: TimerGate,
    ) -> None:
        self._gate = gate
        self._other_tasks = other_tasks
        self._has_new_start = False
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
        self._counted: WeakSet[Timeout] = WeakSet()
        self._is_updating = False
        self._next_update = -math.inf
        #: The task that a timer has woken since the latest step or wait has ended, and when.
        self._latest_expiry: tuple[Future[Any], float] | None = None
        #: Whether a timer has cancelled a sleep. Their order depends on how long steps have taken.
        self.has_interrupted_sleep = False
        self.is_closed = False

    def note_start(self, name: str, *, is_wait: bool = False) -> None:
        """Record the start of a step or wait. A wait that is awaited again has already started."""
        self._has_new_start = True
        if not (is_wait and name in self._at_start):
            self._at_start[name] = self._expired

    def note_end(self) -> None:
        """Record the end of a step or wait, and see shortly what its task awaits next."""
        self._latest_expiry, now = None, self._loop.time()
        if now >= self._next_update:
            self._next_update = now + _INTERVAL_S
            self._loop.call_at(self._next_update, self.update_soon)

    def expired_during(self, name: str) -> int:
        """Return how many timers have expired since a step or wait started."""
        return self._expired - self._at_start.get(name, self._expired)

    def next_time(self) -> float | None:
        """Return the loop's time at which the next timer expires, or None."""
        return min((due(timer) for _, timer in self._watched.values() if timer), default=None)

    def note_running(self, task: Future[Any]) -> None:
        """Record that a task has been woken."""
        _, timer = self._watched.pop(task, (None, None))
        if timer is not None and self._is_new_expiry(timer):
            self._expired, self._latest_expiry = self._expired + 1, (task, self._loop.time())
            if isinstance(timer, Timeout):  # it can outlast several awaits
                self._counted.add(timer)
        self._changed.add(task)
        if timer is not None:  # an outcome may have been waiting for it
            self._on_change()

    def _is_new_expiry(self, timer: Timer) -> bool:
        if isinstance(timer, Timeout):
            return timer.expired() and timer not in self._counted
        return id(timer) not in self._gate.held and due(timer) <= self._loop.time() + _RESOLUTION_S

    def _note_end_of_sleep(self, task: Task[Any], own: Timer | None, waiter: Future[Any]) -> None:
        """Record whether a timer has cancelled a sleep. The task has already continued."""
        if waiter.cancelled() and not self.has_interrupted_sleep:
            other, at = self._latest_expiry or (task, 0)
            is_reaction = other is not task and self._loop.time() < at + _REACTION_S
            timeouts = (each for _, each in self._watched.values() if isinstance(each, Timeout))
            is_own = isinstance(own, Timeout) and own.expired()
            self.has_interrupted_sleep = (
                is_own or is_reaction or any(map(self._is_new_expiry, timeouts))
            )

    def update_soon(self) -> None:
        """Examine the tasks that have run, before any of their new timers can wake them."""
        if self._changed and not (self._is_updating or self.is_closed):
            self._is_updating = True
            self._loop.call_soon(self._update)

    def _update(self) -> None:
        self._is_updating, ready = False, []
        if self._has_new_start:
            self._has_new_start = False
            self._watch(self._other_tasks())
        while self._changed:
            future = self._changed.pop()
            if future.done() or not isinstance(future, Task):
                self._seen.discard(future)  # its result may be large
            self._gate.watch(future)
            if future.done() or future in self._in_steps:  # a step's timers are part of it
                continue
            self._watch(awaiting.awaited_futures(future) or ())
            if isinstance(future, Task):
                waiter, timer = awaiting.waiter(future), awaiting.next_timer(future)
                self._watched[future] = (waiter, timer)
                if waiter is None:
                    ready.append(future)
                    continue
                if timer is not None and awaiting.is_sleeping(future):
                    waiter.add_done_callback(partial(self._note_end_of_sleep, future, timer))
                waiter.add_done_callback(partial(self._wake, future))
        for task in ready:
            self.note_running(task)
        self.update_soon()

    def _watch(self, futures: Iterable[Future[Any]]) -> None:
        new = set(futures) - self._seen
        self._seen |= new
        self._changed |= new

    def _wake(self, task: Future[Any], waiter: Future[Any]) -> None:
        if task in self._watched and self._watched[task][0] is waiter:
            self.note_running(task)
            self.update_soon()
            self._on_change()
