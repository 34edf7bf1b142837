"""Keeps a TaskGroup from cancelling the tasks of a job that has begun its cleanup.

A group cancels all its tasks when one of them ends with `JobCancelled`. The others would then skip
or abandon their compensation. asyncio has no hook for that, so the `cancel` method of the job's
tasks is replaced from the start of the cleanup until the end of the run.
"""

from __future__ import annotations

from asyncio import AbstractEventLoop, Task, TimerHandle
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from embedq.jobs.workflows import turns


@dataclass(eq=False, repr=False)
class CancelGuard:
    """Postpones the requests to cancel a task for which `postpones` returns true.

    A request is dropped when its task starts or finishes a step or wait. It is delivered if the
    job stays outside steps and waits, because the task may be waiting only for that request.
    """

    _loop: AbstractEventLoop
    _postpones: Callable[[Task[Any]], bool]
    _is_busy: Callable[[], bool]
    _guarded: set[Task[Any]] = field(default_factory=set)
    _postponed: set[Task[Any]] = field(default_factory=set)
    _timer: TimerHandle | None = None

    def note_activity(self, task: Task[Any]) -> None:
        """Guard a task that uses steps or waits."""
        if task not in self._guarded:
            self._guarded.add(task)
            task.cancel = partial(self._cancel, task)  # type: ignore[method-assign]
        self._postponed.discard(task)
        self._restart_timer()

    def _cancel(self, task: Task[Any], msg: object = None) -> bool:
        if task.done() or not self._postpones(task):
            return type(task).cancel(task, msg)
        self._postponed.add(task)
        self._restart_timer()
        return True

    def _restart_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if self._postponed:
            self._timer = self._loop.call_later(turns.UNREACHED_S, self._deliver_if_idle)

    def _deliver_if_idle(self) -> None:
        if not self._is_busy():
            self._deliver()

    def _deliver(self) -> None:
        while self._postponed:
            task = self._postponed.pop()
            type(task).cancel(task)

    def close(self) -> None:
        """Restore the tasks, and deliver the remaining requests."""
        while self._guarded:
            del self._guarded.pop().cancel
        self._deliver()
        self._restart_timer()

    def discard(self, task: Task[Any]) -> None:
        """Drop the request for a task, if there is one."""
        self._postponed.discard(task)
