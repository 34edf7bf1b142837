"""Refuse a step in a thread that may work for a job without knowing which one."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from threading import current_thread, get_ident, main_thread
from types import FrameType
from typing import Final, cast

from embedq.broker.core import HANDLER_OF
from embedq.errors import UsageError
from embedq.support.frames import HAS_SNAPSHOTS, innermost_frames, variables, walk
from embedq.workers.reporting.running_job import (
    DIRECT_CALL,
    ENCLOSING_JOB,
    RUNNING_JOBS,
    is_inherited,
    job_in,
)

_EXECUTOR: Final = "concurrent.futures.thread"
_FUTURE: Final = "concurrent.futures._base"
#: The functions of those modules whose argument `self` or `fs` is an executor or its futures.
_USES: Final = frozenset({"submit", "shutdown", "result", "exception", "wait", "as_completed"})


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
    """Return whether a running job uses the caller's `ThreadPoolExecutor`."""
    executor = _own_executor()
    if executor is None:
        return False
    used = list(_objects_of_jobs())
    if any(each is executor for each in used):
        return True
    futures = {id(each) for each in used if type(each).__name__ == "Future"}
    return bool(futures) and not futures.isdisjoint(map(id, _running_calls(executor)))


def _own_executor() -> object | None:
    for frame in walk(sys._getframe()):  # noqa: SLF001
        if _module(frame) == _EXECUTOR and frame.f_code.co_name == "_worker":
            reference = variables(frame).get("executor_reference")
            return None if reference is None else cast("object", reference())
    return None


def _running_calls(executor: object) -> Iterator[object]:
    """Yield the futures of the calls that an executor is running."""
    tops = _other_threads()
    for thread in list(getattr(executor, "_threads", ())):
        is_caller = thread is current_thread()
        for frame in walk(sys._getframe().f_back if is_caller else tops.get(thread.ident)):  # noqa: SLF001
            if _module(frame) == _EXECUTOR and frame.f_code.co_name == "run":
                yield getattr(variables(frame).get("self"), "future", None)


def _objects_of_jobs() -> Iterator[object]:
    """Yield the executors and futures that running jobs submit to or wait for, and their globals.

    Where reading them has no effect on a job, its local variables are included.
    """
    tops = _other_threads()
    for job in list(RUNNING_JOBS):
        for frame in walk(tops.get(job.threads[0])):
            if _module(frame) == "embedq.jobs.running.dispatch":
                break
            yield from map(frame.f_globals.get, frame.f_code.co_names)
            if _module(frame) in {_EXECUTOR, _FUTURE} and frame.f_code.co_name in _USES:
                arguments = variables(frame)
                yield arguments.get("self")
                if isinstance(futures := arguments.get("fs"), set):
                    yield from futures.copy()
            elif not HAS_SNAPSHOTS:
                yield from dict(variables(frame)).values()


def _other_threads() -> dict[int, FrameType]:
    tops = innermost_frames()
    # This thread's entry refers to the callers, and that cycle would keep the other frames alive.
    tops.pop(get_ident(), None)
    return tops


def _module(frame: FrameType) -> object:
    return frame.f_globals.get("__name__")
