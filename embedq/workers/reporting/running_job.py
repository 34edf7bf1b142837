"""The job that the current thread or task runs, also for the log records that it creates."""

from __future__ import annotations

import logging
import sys
import threading
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar

from embedq.support.imports import imported_module

if TYPE_CHECKING:
    from embedq.broker.settlement.delivery import Delivery


class RunningJob(Protocol):
    """The part of `JobContext` that this module needs."""

    _delivery: Delivery[Any] | None
    has_succeeded: bool
    #: The job's own thread, and those in which `JobContext.step` is running.
    threads: list[int]
    #: Its `Waits`, or None until it needs them.
    used_waits: Any

    @property
    def name(self) -> str | None:
        """The job name."""


#: The `JobContext` of a job's function. Steps and waits use only this one.
CURRENT_JOB: Final[ContextVar[Any]] = ContextVar("embedq_job", default=None)
#: The `JobContext` for the other code of an attempt: its hooks, and its steps in other threads.
ENCLOSING_JOB: Final[ContextVar[Any]] = ContextVar("embedq_enclosing_job", default=None)
#: The `JobContext` of each job function that runs in this process.
RUNNING_JOBS: Final[set[RunningJob]] = set()
#: Whether the application has called a job's function itself, instead of enqueueing the call.
DIRECT_CALL: Final = ContextVar("embedq_direct_call", default=False)

J = TypeVar("J", bound=RunningJob)
_THREADS_INHERIT: Final = getattr(sys.flags, "thread_inherit_context", False)
_PROBE: Final[ContextVar[object]] = ContextVar("embedq_probe")


def job_in(variable: ContextVar[J | None]) -> J | None:
    """Return the job in a context variable, unless the caller no longer works for it.

    The context of a failed attempt remains, so that its threads learn that they must stop.
    """
    job = variable.get()
    if job is None or job.has_succeeded:
        return None
    if _THREADS_INHERIT and threading.get_ident() not in job.threads and is_inherited(variable):
        return None  # a pool's thread serves other jobs than the one that has started it
    return job


def is_inherited(variable: ContextVar[Any]) -> bool:
    """Return whether a variable's value comes from the context with which this thread started."""
    initial = getattr(threading.current_thread(), "_context", None)
    if not _THREADS_INHERIT or initial is None or initial.get(variable) is not variable.get():
        return False
    token = _PROBE.set(probe := object())
    is_initial = initial.get(_PROBE) is probe
    _PROBE.reset(token)
    # Any other context was passed to the thread, unless it is the copy that a task has made.
    asyncio = imported_module("asyncio")
    return is_initial or (asyncio is not None and asyncio._get_running_loop() is not None)  # noqa: SLF001


def job_of_logger(name: str) -> RunningJob | None:
    """Return the job to which a logger's next record belongs.

    The host can work for other jobs on a job's thread, so most of embedq's loggers have none.
    """
    job: RunningJob | None = job_in(CURRENT_JOB) or job_in(ENCLOSING_JOB)
    if job is None or (name.partition(".")[0] == "embedq" and name != "embedq.jobs"):
        return None
    return job


def is_outcome(record: logging.LogRecord) -> bool:
    """Return whether a record is embedq's own about an attempt of a job, which its text names."""
    return bool(hasattr(record, "embedq") and getattr(record, "job_name", ""))


def job_fields(record: logging.LogRecord) -> dict[str, str]:
    """Return the `job_name` and `job_id` of a record that the caller has created, if any."""
    if is_outcome(record):
        return {name: vars(record)[name] for name in ("job_name", "job_id")}
    job = job_of_logger(record.name)
    if job is None or (delivery := job._delivery) is None:  # noqa: SLF001
        return {}
    return {"job_name": job.name or "", "job_id": delivery.id}


class JobLogFilter(logging.Filter):
    """A filter for log handlers that adds the attributes `job_name` and `job_id` to each record.

    They are empty strings outside a job. Attributes that the record already has are kept.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        """Add the attributes, and accept the record."""
        for name, value in ({"job_name": "", "job_id": ""} | job_fields(record)).items():
            vars(record).setdefault(name, value)
        return True
