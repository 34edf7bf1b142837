"""Which tasks of an async job receive its cancellation with cleanup, and which compensate."""

from __future__ import annotations

import asyncio
import sys
from asyncio import Task
from collections.abc import Callable, Iterable
from typing import Any
from weakref import WeakSet

from embedq.jobs.waits import Waits


class Compensation:
    """Every task that exists when the first one receives the cancellation receives it once.

    The job's own task gets it from the tasks that it awaits, unless it is in a step or wait.
    """

    def __init__(self, waits: Waits, on_end: Callable[[], None]) -> None:
        self._waits = waits
        self._on_end = on_end
        self.has_started = False
        #: Whether a step was the first to raise the cancellation, so that other steps do too.
        self.includes_steps = False
        #: Whether a task has just ended with the cancellation. Its group now cancels the others.
        self.is_propagating = False
        self._remaining: WeakSet[Task[Any]] = WeakSet()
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
        self._remaining.discard(task)
        if task not in self.tasks:
            self.tasks.add(task)
            task.add_done_callback(self._end)

    def _end(self, task: Task[Any]) -> None:
        self.tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            if self._waits.is_cancellation(error):
                self.is_propagating = True
            elif isinstance(error, Exception) and self.has_job_exited:
                self.error = self.error or error
        self._on_end()

    def is_due(self, task: Task[Any]) -> bool:
        """Return whether the next wait of the current task raises the cancellation."""
        if task not in self._remaining:
            return False
        handled = sys.exception()
        if handled is not None and self._waits.is_cancellation(handled):
            self.add(task)  # a task that it awaited has passed the cancellation on
            return False
        return not isinstance(handled, asyncio.CancelledError)
