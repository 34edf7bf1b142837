"""The job that the current thread or task runs, for the log records that it creates."""

from __future__ import annotations

import logging
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final, Protocol

if TYPE_CHECKING:
    from embedq.broker.delivery import Delivery


class RunningJob(Protocol):
    """The part of `JobContext` that log records need."""

    _delivery: Delivery[Any]

    @property
    def name(self) -> str:
        """The job name."""


#: The `JobContext` of a job's function. Steps and waits use only this one.
CURRENT_JOB: Final[ContextVar[Any]] = ContextVar("embedq_job", default=None)
#: The `JobContext` for the other code of an attempt: its hooks, and its steps in other threads.
ENCLOSING_JOB: Final[ContextVar[Any]] = ContextVar("embedq_enclosing_job", default=None)
#: The `JobContext` of each job function that runs in this process.
RUNNING_JOBS: Final[set[object]] = set()


def job_of_logger(name: str) -> RunningJob | None:
    """Return the job to which a logger's next record belongs.

    The host can work for other jobs on a job's thread, so most of embedq's loggers have none.
    """
    job: RunningJob | None = CURRENT_JOB.get() or ENCLOSING_JOB.get()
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
    return {} if job is None else {"job_name": job.name, "job_id": job._delivery.id}  # noqa: SLF001


class JobLogFilter(logging.Filter):
    """A filter for log handlers that adds the attributes `job_name` and `job_id` to each record.

    They are empty strings outside a job. Attributes that the record already has are kept.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        """Add the attributes, and accept the record."""
        for name, value in ({"job_name": "", "job_id": ""} | job_fields(record)).items():
            vars(record).setdefault(name, value)
        return True
