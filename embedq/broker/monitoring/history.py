"""Job statistics and chart data, computed from the stored history."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable
from datetime import datetime

import msgspec

from embedq.broker.monitoring.durations import percentile
from embedq.clock import from_ms
from embedq.errors import invalid_value
from embedq.storage.read import history
from embedq.storage.read.history import ALL_QUEUES, PERIODS, JobActivity
from embedq.storage.read.reader import DatabaseReader
from embedq.support.serializable import Serializable


class JobStats(Serializable, msgspec.Struct, frozen=True, kw_only=True):
    """The attempts of one job that ended in a period.

    Attributes:
        name: The job name, or "(other)" for the jobs beyond 300 names in one interval.
        start: The start of the period or interval, in UTC.
        count: Attempts that succeeded or failed.
        failures: Attempts that failed, timed out or crashed, whether or not they were retried.
        p50_s: The median duration of the successful attempts in seconds, or None.
        p95_s: The 95th percentile of those durations, or None.
        total_s: The sum of those durations.
        failed_p95_s: The 95th percentile of the durations of the failed attempts, or None. An
            attempt that ended with its host has no duration.
    """

    name: str
    start: datetime
    count: int
    failures: int
    p50_s: float | None
    p95_s: float | None
    total_s: float
    failed_p95_s: float | None = None


class QueueInterval(Serializable, msgspec.Struct, frozen=True, kw_only=True):
    """The activity of one queue, or of all queues, in one interval.

    Attributes:
        start: The start of the interval, in UTC.
        put: Messages that were stored.
        acked: Deliveries that were acknowledged.
        failed: Attempts that failed, timed out or crashed.
        backlog: The highest number of unsettled messages, sampled once a second.
    """

    start: datetime
    put: int
    acked: int
    failed: int
    backlog: int


def check_period(period: object) -> None:
    """Raise InvalidOption unless `period` names a period."""
    if not isinstance(period, str) or period not in PERIODS:
        hint = "pass one of these words instead of a duration; history is kept for one week"
        raise invalid_value("period", period, "'hour', 'day' or 'week'", hint)


def _starts(reader: DatabaseReader, period: str) -> range:
    check_period(period)
    return PERIODS[period].starts(reader.now_ms())


def job_stats(reader: DatabaseReader, period: str) -> list[JobStats]:
    """Return the statistics of each job that ran in a period, the slowest first."""
    starts = _starts(reader, period)
    totals = reader.read(history.job_totals, starts)
    found = [_job_stats(name, starts[0], each) for name, each in totals.items()]
    return sorted(found, key=lambda stats: (-slowness(stats, stats.p95_s), stats.name))


def slowness(stats: JobStats, successful_s: float | None) -> float:
    """Return the duration by which a job is ranked: that of its failures if it has no success.

    A job without any duration has only crashed, and is ranked as the slowest.
    """
    return successful_s or stats.failed_p95_s or math.inf


def job_history(reader: DatabaseReader, name: str, period: str) -> list[JobStats]:
    """Return the statistics of a job for each interval of a period, oldest first."""
    starts = _starts(reader, period)
    totals: dict[int, JobActivity] = defaultdict(JobActivity)
    for start, _, activity in reader.read(lambda db: list(history.job_rows(db, starts, name))):
        totals[start].add(activity)
    return [_job_stats(name, start, totals[start]) for start in starts]


def _job_stats(name: str, start: int, activity: JobActivity) -> JobStats:
    succeeded = {key: count for key, count in activity.durations.items() if key >= 0}
    failed = {~key: count for key, count in activity.durations.items() if key < 0}
    return JobStats(
        name=name,
        start=from_ms(start),
        count=activity.succeeded + activity.failed,
        failures=activity.failed,
        p50_s=percentile(succeeded, 50),
        p95_s=percentile(succeeded, 95),
        total_s=activity.total_us / 1e6,
        failed_p95_s=percentile(failed, 95),
    )


def queue_history(
    reader: DatabaseReader, queue: int | None, period: str, current_backlog: Callable[[], int]
) -> list[QueueInterval]:
    """Return the intervals of the queue with this id, or of all queues, oldest first."""
    starts = _starts(reader, period)
    rows = reader.read(history.queue_rows, ALL_QUEUES if queue is None else queue, starts.step)
    # An interval without a row has the backlog with which the previous row ended.
    if earlier := [row for start, row in rows.items() if start < starts[0]]:
        backlog = earlier[-1].last
    else:
        backlog = next(iter(rows.values())).first if rows else current_backlog()
    intervals = []
    for start in starts:
        row = rows.get(start) or history.QueueActivity(peak=backlog, last=backlog)
        backlog = row.last
        intervals.append(
            QueueInterval(
                start=from_ms(start),
                put=row.put,
                acked=row.acked,
                failed=row.failed,
                backlog=row.peak,
            )
        )
    return intervals
