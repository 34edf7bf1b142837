"""The stored history of queues and jobs: counts per interval, at one resolution per period."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec

from embedq.storage.database import Connection

#: The queue id of rows that belong to no single queue.
ALL_QUEUES: Final = 0
#: Job names per interval. Further jobs are counted together as `OTHER_JOBS`.
JOB_NAMES_MAX: Final = 300
OTHER_JOBS: Final = "(other)"
#: A group is failing after this many consecutive failed attempts.
FAILING_AFTER: Final = 3


def is_failing(failures: int, unsettled: int, dead: int) -> bool:
    """Return whether a group is failing after `failures` consecutive failed attempts.

    With few `unsettled` messages, one failure for each is enough, because their retries can be
    hours away. A group is not failing once it has no messages and its queue no dead letters.
    """
    if unsettled > 0:
        return failures >= min(FAILING_AFTER, unsettled)
    return dead > 0 and failures >= FAILING_AFTER


class Period(NamedTuple):
    """A period of intervals that are each `step` ms long."""

    step: int
    intervals: int

    def starts(self, now: int) -> range:
        """Return the start times of the intervals. The last interval contains `now`."""
        last = now - now % self.step
        return range(last - (self.intervals - 1) * self.step, last + 1, self.step)


PERIODS: Final = {
    "hour": Period(60_000, 60),
    "day": Period(900_000, 96),
    "week": Period(3_600_000, 168),
}


class QueueActivity(msgspec.Struct, gc=False):
    """The counts of one interval, and the first, highest and last backlog in it."""

    put: int = 0
    acked: int = 0
    failed: int = 0
    first: int = 0
    peak: int = 0
    last: int = 0

    def add(self, later: QueueActivity) -> None:
        """Extend the interval by a later one."""
        self.put += later.put
        self.acked += later.acked
        self.failed += later.failed
        self.peak, self.last = max(self.peak, later.peak), later.last


class JobActivity(msgspec.Struct, gc=False):
    """The attempts of one job. The times are those of the attempts that succeeded.

    `durations` maps the buckets of `broker.monitoring.durations` to their counts. Failed attempts
    have the negative keys `~bucket`.
    """

    succeeded: int = 0
    failed: int = 0
    total_us: int = 0
    durations: dict[int, int] = {}

    def add(self, other: JobActivity) -> None:
        """Include the attempts of `other`."""
        self.succeeded += other.succeeded
        self.failed += other.failed
        self.total_us += other.total_us
        durations = self.durations
        for bucket, count in other.durations.items():
            durations[bucket] = durations.get(bucket, 0) + count


class JobTotals(msgspec.Struct):
    """The attempts of one job since the host started, and the time of those that succeeded."""

    succeeded: int = 0
    failed: int = 0
    total_us: int = 0


_decode_durations = msgspec.msgpack.Decoder(dict[int, int]).decode


def decode_job(succeeded: int, failed: int, total_us: int, durations: bytes) -> JobActivity:
    """Convert the columns of `job_history`. Damaged durations are omitted."""
    try:
        return JobActivity(succeeded, failed, total_us, _decode_durations(durations))
    except (msgspec.DecodeError, TypeError):
        return JobActivity(succeeded, failed, total_us)


def queue_rows(db: Connection, queue: int, step: int) -> dict[int, QueueActivity]:
    """Return a queue's intervals by start time, oldest first. Idle intervals have no row."""
    rows = db.execute(
        "SELECT start,put,acked,failed,first,peak,last FROM queue_history "
        "WHERE queue=? AND step=? ORDER BY start",
        (queue, step),
    )
    return {start: QueueActivity(*counts) for start, *counts in rows}


def job_rows(
    db: Connection, starts: range, name: str | None = None
) -> Iterator[tuple[int, str, JobActivity]]:
    """Yield the start time, job name and attempts of the rows in some intervals."""
    rows = db.execute(
        "SELECT start,name,succeeded,failed,total_us,durations FROM job_history "
        "WHERE step=? AND start>=? AND start<=? AND name=coalesce(?,name)",
        (starts.step, starts[0], starts[-1], name),
    )
    for start, found, *values in rows:
        yield start, found, decode_job(*values)


def job_totals(db: Connection, starts: range) -> dict[str, JobActivity]:
    """Return the attempts in some intervals by job name."""
    totals: dict[str, JobActivity] = defaultdict(JobActivity)
    for _, name, activity in job_rows(db, starts):
        totals[name].add(activity)
    return totals
