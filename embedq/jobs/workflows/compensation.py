"""Which tasks of an async job receive its cancellation with cleanup, and which compensate."""

from __future__ import annotations

import asyncio
import sys
from asyncio import Task
from collections.abc import Callable, Iterable
from typing import Any, Literal
from weakref import WeakSet

from embedq.jobs.workflows.waits import Waits


class Compensation:
    """Every task receives the cancellation once: from a step or wait, or from a task it awaits.

    asyncio does not say which task awaits or creates another. Outcomes are delivered singly, so
    whatever runs before the loop is idle again follows from the latest one.
    """

    def __init__(self, waits: Waits, on_end: Callable[[], None]) -> None:
        self._waits = waits
        self._on_end = on_end
        self.has_started = False
        #: Whether a step was the first to raise the cancellation, so that other steps do too.
        self.includes_steps = False
        self._has_propagated = False
        #: What the tasks are reacting to: the end of a task that has received the cancellation,
        #: or an outcome of one that has not.
        self._event: Literal["end", "outcome"] | None = None
        self._remaining: WeakSet[Task[Any]] = WeakSet()
        self._informed: WeakSet[Task[Any]] = WeakSet()
        #: The remaining tasks whose running step a group has interrupted.
        self.cancelled_by_group: WeakSet[Task[Any]] = WeakSet()
        #: The unfinished tasks that have received the cancellation, or are about to.
        self.tasks: set[Task[Any]] = set()
        #: The first failure of such a task after the job's function has exited.
        self.error: Exception | None = None
        self.has_job_exited = False

    def start(self, tasks: Iterable[Task[Any]], *, includes_steps: bool) -> None:
        """Record the tasks that have not received the cancellation yet."""
        self.has_started, self.includes_steps = True, includes_steps
        self._remaining.update(tasks)

    def add(self, task: Task[Any]) -> None:
        """Record that a task has received the cancellation."""
        self._inform(task)
        if not task.done():
            self.tasks.add(task)

    def withdraw(self, task: Task[Any]) -> None:
        """Record that a task was about to receive the cancellation, but its wait ended first."""
        if task in self.tasks:
            self.tasks.remove(task)
            self._informed.remove(task)
            task.remove_done_callback(self._end)
            self._remaining.add(task)

    def _inform(self, task: Task[Any]) -> None:
        self._remaining.discard(task)
        self.cancelled_by_group.discard(task)
        if task not in self._informed:
            self._informed.add(task)
            task.add_done_callback(self._end)

    def _end(self, task: Task[Any]) -> None:
        if not task.cancelled():
            self._event = "end"
            error = task.exception() if task in self.tasks else None
            if error is not None and self._waits.is_cancellation(error):
                self._has_propagated = True
            elif isinstance(error, Exception) and self.has_job_exited:
                self.error = self.error or error
        self.tasks.discard(task)
        self._on_end()

    def note_start(self, task: Task[Any]) -> None:
        """Record that the current task starts a step or wait, whether or not that is replayed."""
        if not self.has_started:
            return
        handled = sys.exception()
        is_handling = handled is not None and self._waits.is_cancellation(handled)
        if is_handling or (task in self._remaining and self._event == "end"):
            self.add(task)
        elif task not in self._remaining and task not in self._informed:  # it is a new task
            if self._event == "outcome":
                self._remaining.add(task)
            else:
                self._inform(task)

    def note_outcome(self, task: Task[Any]) -> None:
        """Record that a step or wait of a task has returned or raised."""
        if task in self._remaining:
            self._event = "outcome"

    def note_idle(self) -> None:
        """Record that the tasks have finished reacting."""
        self._has_propagated, self._event = False, None

    def postpones_cancel(self, task: Task[Any], *, is_in_step: bool) -> bool:
        """Return whether a request to cancel a task would prevent its compensation.

        That is the case if a task has just ended with the cancellation, because its group then
        cancels the others. A running step is interrupted, and raises the job's cancellation.
        """
        ended = (each.exception() for each in self.tasks if each.done() and not each.cancelled())
        if not (
            self._has_propagated or any(map(self._waits.is_cancellation, filter(None, ended)))
        ):
            return False
        if is_in_step and task in self._remaining:
            self.cancelled_by_group.add(task)
            return False
        return task in self.tasks or task in self._remaining

    def is_due(self, task: Task[Any]) -> bool:
        """Return whether the next wait of the current task raises the cancellation."""
        return task in self._remaining and not isinstance(sys.exception(), asyncio.CancelledError)
