"""Raises the suspension of an async job in its tasks, none of which may take it for an outcome."""

from __future__ import annotations

from asyncio import Future, Task
from collections.abc import Container, Set as AbstractSet
from typing import Any

from embedq.jobs.workflows.job_tasks import with_awaited
from embedq.jobs.workflows.waits import JobSuspended
from embedq.support import awaiting


class Unwinding:
    """Stops those of a job's `own` tasks that await its `users` of steps and waits, or help them.

    `JobSuspended` follows the path of `Task.cancel`. The tasks beyond that path receive it in
    later rounds, so that a `finally` block can still cancel and await them.
    """

    def __init__(
        self,
        own: AbstractSet[Task[Any]],
        users: AbstractSet[Future[Any]],
        in_steps: Container[Task[Any]],
    ) -> None:
        self._in_steps = in_steps
        self._users = users
        futures = {each for _, each in with_awaited(filter(self._awaits_user, own))}
        for future in futures.union(own):
            future.add_done_callback(retrieve_suspension)
        self.tasks = {task for task in own if task in futures}
        #: The tasks that have received the suspension, and whether that needed `Task.cancel`.
        self.stopped: dict[Task[Any], bool] = {}

    def _awaits_user(self, future: Future[Any]) -> bool:
        return any(each in self._users for _, each in with_awaited([future]))

    def ignores_cancel(self, task: Task[Any]) -> bool:
        """Return whether a request to cancel a task may be a task group's reaction."""
        return task in self.stopped or (task in self.tasks and awaiting.is_in_group(task))

    def next_round(self) -> bool:
        """Stop the remaining tasks that no other one awaits. Return False if there are none."""
        remaining = {task for task in self.tasks.difference(self.stopped) if not task.done()}
        awaited = {each for task in remaining for _, each in with_awaited([task]) if each != task}
        for task in remaining - awaited or remaining:
            self.stop(task)
        return bool(remaining)

    def stop(self, future: Future[Any]) -> None:
        """Raise the suspension in a task, or in the one that awaits another future."""
        if future.done() or future in self.stopped:
            return
        if not awaiting.is_task(future):
            inner = awaiting.shielded(future)
            if not any(map(self._awaits_user, inner)):  # other shielded work continues
                self.tasks.difference_update(each for _, each in with_awaited(inner))
                inner = awaiting.fail(future, JobSuspended())
        elif future in self.tasks and future not in self._in_steps and awaiting.waiter(future):
            self.stopped[future], inner = False, awaiting.cancellation_targets(future)
        else:  # its step turns the cancellation into the suspension
            self.stopped[future], inner = type(future).cancel(future), []
        for each in inner:
            self.stop(each)


def retrieve_suspension(future: Future[Any]) -> None:
    """Keep asyncio from logging that nothing has retrieved a suspension."""
    error = awaiting.unretrieved_exception(future)
    if error is not None and BaseExceptionGroup("", [error]).split(JobSuspended)[1] is None:
        future.exception()
