"""The tasks of an async job, and those of them that are busy outside steps and waits."""

from __future__ import annotations

import math
from asyncio import AbstractEventLoop, Future, Task
from collections.abc import Container, Iterable, Iterator
from typing import Any, Final, NamedTuple

from embedq.jobs.workflows.concurrency import INNERMOST_STEP
from embedq.support import awaiting
from embedq.workers.reporting.running_job import CURRENT_JOB

_scans: Final[dict[AbstractEventLoop, dict[object, list[Task[Any]]]]] = {}


class Busy(NamedTuple):
    """A task that may continue without a wait, and the loop's time until which to expect it."""

    task: Task[Any]
    until: float
    #: Whether it awaits only waits, but with an asyncio timeout.
    has_timeout: bool = False

    def describe(self) -> str:
        """Return the name of the task, and its current line."""
        frames = awaiting.frames(self.task)
        names = [each.f_code.co_name for each in frames]
        start = names.index("_as_main_task") + 1 if "_as_main_task" in names else 0
        name = self.task.get_name()
        for frame in frames[start : start + 1]:
            code = frame.f_code
            name = code.co_qualname if name.startswith("Task-") else name
            name = f"{name!r} at {code.co_filename}:{frame.f_lineno}"
        return name

    def warning(self) -> str:
        """Return the warning for a job that is suspended nevertheless."""
        name, resume = self.describe(), "and resume the job with `embedq jobs run-now`"
        if self.has_timeout:
            return (
                f"the asyncio timeout of task {name} does not expire while the job is suspended; "
                f"race the code that it limits against embedq.asleep, {resume}"
            )
        return (
            f"task {name} was awaiting something other than a step or wait, and does not continue "
            "while the job is suspended; that is harmless for a heartbeat, or if a wait wakes the "
            "task; otherwise replace a sleep with embedq.asleep, or move another await into "
            f"embedq.astep, {resume}"
        )


def tasks_of(job: object, main: Task[Any]) -> set[Task[Any]]:
    """Return the unfinished tasks that a job has created outside its steps, and its own."""
    return {main, *_tasks_by_job(main.get_loop()).get(job, ())}


def scan_tasks(job: object, loop: AbstractEventLoop) -> list[Task[Any]]:
    """Like `tasks_of`, for a callback of `call_soon`. The jobs of a loop share one scan.

    The scan has every task that existed when the callback was scheduled.
    """
    if (found := _scans.get(loop)) is None:
        found = _scans[loop] = _tasks_by_job(loop)
        loop.call_soon(_scans.pop, loop)
    return found.get(job, [])


def _tasks_by_job(loop: AbstractEventLoop) -> dict[object, list[Task[Any]]]:
    found: dict[object, list[Task[Any]]] = {}
    for task, context in awaiting.tasks_with_contexts(loop):
        if (job := context.get(CURRENT_JOB)) is not None and context.get(INNERMOST_STEP) is None:
            found.setdefault(job, []).append(task)
    return found


def with_awaited(
    futures: Iterable[Future[Any]], excluded: Container[Future[Any]] = ()
) -> Iterator[tuple[Any, Future[Any]]]:
    """Yield unfinished futures and all others that they await, each after its nearest task.

    What an `excluded` task awaits is omitted.
    """
    remaining = [(each, each) for each in futures]
    seen: set[Future[Any]] = set()
    while remaining:
        task, future = remaining.pop()
        if future in seen or future.done():
            continue
        seen.add(future)
        task = future if awaiting.is_task(future) else task
        yield task, future
        if future not in excluded:
            remaining += [(task, each) for each in awaiting.awaited_futures(future) or ()]


def find_busy(
    job: object,
    main: Task[Any],
    users: Iterable[Task[Any]],
    blocked: Container[Future[Any]],
    deadline: float,
) -> list[Busy]:
    """Return a task that is certain to continue, or else all tasks that may.

    Args:
        job: The `JobContext`.
        main: The task that runs the job's function.
        users: The tasks that have used a step or wait.
        blocked: The tasks and futures that only the scheduler can wake.
        deadline: The time at which the job stops waiting for a task that is not certain to.
    """
    needed = []
    for task, future in with_awaited([*users, main], blocked):
        needed.append((task, future))
        if _is_busy(future, blocked) and (future is task or awaiting.continues_by_itself(task)):
            return [Busy(task, math.inf)]
    others = tasks_of(job, main).difference(task for task, _ in needed)
    busy: dict[Task[Any], Busy] = {}
    for task, future in (*needed, *with_awaited(others, blocked)):
        if _is_busy(future, blocked):
            busy[task] = Busy(task, deadline)
        elif awaiting.is_task(future) and (timer := awaiting.next_timer(future)):
            is_near = awaiting.due(timer) < deadline
            busy[task] = Busy(task, deadline if is_near else 0, has_timeout=True)
    return list(busy.values())


def has_work(
    job: object,
    main: Task[Any],
    users: Iterable[Task[Any]],
    blocked: Container[Future[Any]],
    *,
    scans_loop: bool,
) -> bool | None:
    """Return whether a task awaits a thread or a subprocess, or None if the job awaits only waits.

    `scans_loop` includes the tasks that the job does not await, by examining every task of the
    event loop. The other arguments are those of `find_busy`.
    """
    needed = with_awaited([*users, main], blocked)
    busy = [(task, each) for task, each in needed if _is_busy(each, blocked)]
    if not busy:
        return None
    for task, future in busy:
        if awaiting.is_work(task, future) or awaiting.uses_subprocess_pipe(task):
            return True
    if not scans_loop or not any(awaiting.next_timer(task) or each is task for task, each in busy):
        return False
    # A task that sleeps may be polling another one, which it does not await.
    others = with_awaited(tasks_of(job, main), blocked)
    return any(_is_busy(each, blocked) and awaiting.is_work(task, each) for task, each in others)


def _is_busy(future: Future[Any], blocked: Container[Future[Any]]) -> bool:
    """Return whether a future is a task that is ready to run, or has an unknown source."""
    if future in blocked:
        return False
    if awaiting.is_task(future):
        return awaiting.waiter(future) is None
    return awaiting.awaited_futures(future) is None
