"""Refuse a step in a thread that may work for a job without knowing which one."""

from __future__ import annotations

import dis
import sys
from collections.abc import Iterator
from threading import current_thread, get_ident, main_thread
from types import CodeType
from typing import Final

from embedq.broker.core import HANDLER_OF
from embedq.errors import UsageError
from embedq.support.frames import innermost_frames, running_values, variables, walk
from embedq.workers.reporting.running_job import (
    DIRECT_CALL,
    ENCLOSING_JOB,
    RUNNING_JOBS,
    is_inherited,
    job_in,
)

_EXECUTOR_NAMES: Final = frozenset({"ThreadPoolExecutor", "submit", "run_in_executor"})


def check_thread(what: str) -> None:
    """Raise UsageError if a running job may have started the caller, which has no job."""
    if not RUNNING_JOBS or current_thread() is main_thread() or job_in(ENCLOSING_JOB) is not None:
        return
    is_consumer = HANDLER_OF.get() is not None and not is_inherited(HANDLER_OF)
    if is_consumer or (DIRECT_CALL.get() and not _is_in_executor_of_a_job()):
        return
    raise UsageError(
        f"{what} cannot be stored, because thread {current_thread().name!r} does not know which "
        "job it works for",
        hint="in the job's own thread, call patched() or get embedq.current_job().step, and pass "
        "it here; outside jobs, call the step's function directly",
    )


def _is_in_executor_of_a_job() -> bool:
    """Return whether the code of a running job refers to the caller's `ThreadPoolExecutor`."""
    for frame in walk(sys._getframe()):  # noqa: SLF001
        is_worker = frame.f_globals.get("__name__") == "concurrent.futures.thread"
        if is_worker and (reference := variables(frame).get("executor_reference")) is not None:
            executor = reference()
            return executor is not None and any(each is executor for each in _variables_of_jobs())
    return False


def _variables_of_jobs() -> Iterator[object]:
    """Yield the local and global variables of the functions that jobs are running."""
    tops = innermost_frames()
    # This thread's entry refers to this frame, and that cycle would keep the frames of the jobs.
    tops.pop(get_ident(), None)
    for job in list(RUNNING_JOBS):
        for frame in walk(tops.get(job.threads[0])):
            if frame.f_globals.get("__name__") == "embedq.jobs.running.dispatch":
                break
            yield from running_values(frame, is_wanted=_uses_an_executor)
            yield from map(frame.f_globals.get, frame.f_code.co_names)


def _uses_an_executor(code: CodeType) -> bool:
    """Return whether a function appears to create an executor or to give it work."""
    if not _EXECUTOR_NAMES.isdisjoint(code.co_names):
        return True
    return "map" in code.co_names and any(
        each.argval == "map" and each.opname in {"LOAD_ATTR", "LOAD_METHOD"}
        for each in dis.get_instructions(code)
    )
