"""Find the `except`, `finally` or `with` block that starts a step or wait after `continue_as`.

A block includes the tasks and threads that it starts, as with `asyncio.shield`. They handle no
exception themselves, so their context names the task from which they descend.
"""

from __future__ import annotations

import sys
import time
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal

from embedq.jobs.workflows.callers import run_in_contexts
from embedq.jobs.workflows.concurrency import pauses_until
from embedq.support import awaiting
from embedq.support.handler_kinds import HandlerKind, handler_kind
from embedq.support.imports import imported_module
from embedq.workers.reporting.running_job import CURRENT_JOB

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop, Task


#: How long a thread waits for the task that has started it to reach its `await`.
_AWAIT_S: Final = 0.5

#: The key of a run, and the task that had this context when the run called `continue_as`.
_ANCESTOR: Final[ContextVar[tuple[object, Task[Any]] | None]] = ContextVar(
    "embedq_ancestor", default=None
)


def block_of(error: BaseException | None) -> HandlerKind | None:
    """Return the kind of the application's block that is handling an exception, or None."""
    if error is None or (traceback := error.__traceback__) is None:
        return None
    is_own = str(traceback.tb_frame.f_globals.get("__name__")).startswith("embedq.")
    return None if is_own else handler_kind(traceback)


def running_loop() -> AbstractEventLoop | None:
    """Return the event loop of this thread, or None."""
    asyncio = imported_module("asyncio")
    return None if asyncio is None else asyncio._get_running_loop()  # noqa: SLF001


def mark_tasks(run: object, loop: AbstractEventLoop | None) -> None:
    """Make the current job's tasks on a loop the ancestors of whatever they start from now on."""
    if loop is None:
        return
    job = CURRENT_JOB.get()

    def mark() -> None:
        for task, context in awaiting.tasks_with_contexts(loop):
            if context.get(CURRENT_JOB) is job:
                assign = partial(_ANCESTOR.set, (run, task))
                if awaiting.is_running(task):
                    assign()
                else:
                    run_in_contexts([task], assign)

    if loop is running_loop():
        mark()
    else:  # this precedes the callback that passes the caller's exception to a task
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(mark)


def interrupted_block(run: object) -> HandlerKind | Literal["ordinary", "ended"] | None:
    """Return the kind of block in which the caller handles a suspension or a cancellation.

    It is "ordinary" if the caller handles neither, and "ended" if one has ended its ancestor.
    """
    error, mark = sys.exception(), _ANCESTOR.get()
    if isinstance(error, Exception | None) and mark is not None and mark[0] is run:
        task = mark[1]
        if task.get_loop() is not running_loop():
            for seconds in pauses_until(lambda: not awaiting.is_running(task), _AWAIT_S):
                time.sleep(seconds)
        if task.done():
            is_ordinary = isinstance(awaiting.unretrieved_exception(task), Exception | None)
            return "ordinary" if is_ordinary and not task.cancelled() else "ended"
        error = awaiting.handled_exception(task)
    return "ordinary" if isinstance(error, Exception | None) else block_of(error)
