"""Snapshots of jobs and schedules. All datetimes are in UTC."""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime, timedelta
from typing import Any

import msgspec

from embedq.broker.jobs.bounds import split_bounds
from embedq.broker.jobs.status import (
    Arguments,
    ChildCounts,
    FailedAttempt,
    JobStatus,
    SignalStatus,
    StepStatus,
    WaitStatus,
    job_status,
    to_datetime,
)
from embedq.envelope.ids import MessageIds
from embedq.storage.read.jobs import MISSED_AFTER_MS, JobState, ScheduleRecord
from embedq.support.serializable import Serializable

__all__ = [
    "ChildCounts",
    "FailedAttempt",
    "JobPage",
    "JobStatus",
    "ScheduleStatus",
    "SignalStatus",
    "StepStatus",
    "WaitStatus",
    "job_status",
    "schedule_status",
    "to_datetime",
]

#: An aware datetime, or an age such as "12h".
PastTime = datetime | timedelta | str | float


class JobPage(Serializable, msgspec.Struct, frozen=True):
    """The result of `Jobs.search`.

    Attributes:
        jobs: The jobs that were found, newest first.
        before: The value of `before` that continues the search, or None if it is complete.
    """

    jobs: list[JobStatus]
    before: str | None


class ScheduleStatus(Serializable, msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot of a schedule.

    `overdue` means that the next run is more than a minute late, usually because no running
    process declares the schedule. `dynamic` means that it was set at run time. `args` and `kwargs`
    are the job's arguments as JSON values. `last_state` is the state of the last run's job, also
    after its result has expired. It is None if there was no run or the waiting job was purged.
    `ended` means that `end` has passed or that no tick remains before it. Such a schedule has no
    `next_run` and is never overdue.
    """

    name: str
    job: str
    queue: str
    expression: str
    tz: str
    catch_up: str
    overlap: str
    next_run: datetime | None
    last_run: datetime | None
    last_job_id: str | None
    paused: bool
    overdue: bool
    dynamic: bool = False
    args: list[Any] = []
    kwargs: dict[str, Any] = {}
    last_state: JobState | None = None
    start: datetime | None = None
    end: datetime | None = None
    ended: bool = False


def schedule_status(record: ScheduleRecord, ids: MessageIds, now_ms: int) -> ScheduleStatus:
    """Convert a stored schedule."""
    definition = record.definition
    call = Arguments()
    with suppress(ValueError, RecursionError):
        call = msgspec.json.decode(definition.message.body, type=Arguments)
    expression, bounds = split_bounds(definition.expression)
    ended = bounds.end_ms is not None and (record.next_tick is None or bounds.end_ms < now_ms)
    next_tick = None if ended else record.next_tick
    return ScheduleStatus(
        name=record.name,
        job=definition.job,
        queue=definition.queue,
        expression=expression,
        tz=definition.tz,
        catch_up=definition.catch_up,
        overlap=definition.overlap,
        next_run=to_datetime(next_tick),
        last_run=to_datetime(record.last_run),
        last_job_id=None if record.last_seq is None else ids.encode(record.last_seq),
        paused=record.paused,
        overdue=next_tick is not None and next_tick + MISSED_AFTER_MS < now_ms,
        dynamic=record.dynamic,
        last_state=record.last_state,
        args=call.args,
        kwargs=call.kwargs,
        start=to_datetime(bounds.start_ms),
        end=to_datetime(bounds.end_ms),
        ended=ended,
    )
