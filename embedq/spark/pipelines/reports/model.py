"""The aggregated data of a report. Its size is bounded regardless of history length."""

from __future__ import annotations

from collections.abc import Callable
from datetime import datetime
from typing import Final, TypeVar

import msgspec

MAX_ROWS: Final = 10_000
MAX_CAUSES: Final = 1_000
#: Queues that get their own time series and attempt statistics. The rest are combined.
MAX_SERIES: Final = 12
#: Length of the lists of longest runs and longest waits.
MAX_SLOWEST: Final = 20
#: Higher attempt numbers are counted under this one.
MAX_ATTEMPT: Final = 10
#: The label of the combined queues. It cannot collide, because queue names are never empty.
OTHERS: Final = ""


class Durations(msgspec.Struct, frozen=True):
    """Duration statistics in seconds. Values are None if there are no samples."""

    p50: float | None = None
    p90: float | None = None
    p99: float | None = None
    longest: float | None = None
    total: float = 0.0
    p95: float | None = None


class DeliveryStats(msgspec.Struct, frozen=True, kw_only=True):
    """Delivery statistics for a queue, group, worker, job or time interval.

    A key that is None covers all values. `since` is the start of the interval, in UTC. `messages`
    counts first attempts. Outcome counts include messages settled without a delivery. `wait` is
    the time from the due time to the first attempt, with `waits` samples. Of these,
    `waits_from_put` have no recorded due time. `run` is the duration of a delivery. `end_to_end`
    is the time from the put to the end of the last attempt, with `finished` samples. Only the
    statistics of the total, of queues and of jobs have it.
    """

    queue: str | None = None
    group: str | None = None
    worker: str | None = None
    job: str | None = None
    since: datetime | None = None
    deliveries: int = 0
    messages: int = 0
    acked: int = 0
    acked_at_once: int = 0
    failed_at_once: int = 0
    failed: int = 0
    timed_out: int = 0
    crashed: int = 0
    dead: int = 0
    #: The part of `dead` that timed out. `timed_out` has only attempts that were retried.
    dead_timed_out: int = 0
    expired: int = 0
    cancelled: int = 0
    waits: int = 0
    waits_from_put: int = 0
    wait: Durations = Durations()
    run: Durations = Durations()
    finished: int = 0
    end_to_end: Durations = Durations()
    first: datetime | None = None
    last: datetime | None = None

    @property
    def timeouts(self) -> int:
        """The number of deliveries that timed out, whether retried or not."""
        return self.timed_out + self.dead_timed_out

    @property
    def unsuccessful(self) -> int:
        """The number of failed deliveries, whether retried or not."""
        return self.failed + self.timed_out + self.crashed + self.dead


class StepStats(msgspec.Struct, frozen=True, kw_only=True):
    """Statistics for one step of a job, or for a group of steps with `names` different names.

    `interrupted` counts runs whose attempt ended first.
    """

    job: str
    step: str
    runs: int
    failed: int
    interrupted: int
    run: Durations
    names: int = 1

    @property
    def unsuccessful(self) -> int:
        """The number of runs that did not finish with a result."""
        return self.failed + self.interrupted


class Attempt(msgspec.Struct, frozen=True, kw_only=True):
    """Outcome counts for one attempt number in a queue. `again` counts retries."""

    queue: str
    attempt: int
    acked: int
    dead: int
    again: int


class SlowDelivery(msgspec.Struct, frozen=True, kw_only=True):
    """A delivery with a long run or wait time, in seconds."""

    queue: str
    group: str | None
    id: str
    worker: str | None
    attempt: int
    outcome: str | None
    started: datetime
    wait: float | None
    run: float | None
    job: str | None = None


class Failure(msgspec.Struct, frozen=True, kw_only=True):
    """Failed deliveries of one queue and group that share a fingerprint.

    `message`, `traceback` and `ids` come from the most recent failures. Times are in UTC.
    """

    fingerprint: str
    queue: str
    group: str | None
    type: str
    place: str
    message: str
    traceback: str
    deliveries: int
    timed_out: int
    crashed: int
    dead: int
    dead_timed_out: int = 0
    first: datetime
    last: datetime
    ids: list[str]


class DeadLetterStats(msgspec.Struct, frozen=True, kw_only=True):
    """Dead letters of one queue and group that share a reason and a fingerprint."""

    reason: str
    fingerprint: str
    queue: str
    group: str | None
    type: str
    place: str
    message: str
    letters: int
    first: datetime
    last: datetime
    ids: list[str]


class ReportData(msgspec.Struct, frozen=True, kw_only=True):
    """All data shown in a report.

    The lists are truncated, and the `*_count` fields hold the full counts. `interval_s` is the
    interval length of `intervals` and `queue_intervals`. `letters` is None if dead letters were
    not archived. `without_history` names the queues whose deliveries are known to be missing.
    `step_groups` combines the `steps` whose names differ only in numbers or ids.
    """

    source: str
    total: DeliveryStats
    queues: list[DeliveryStats] = []
    consumers: list[DeliveryStats] = []
    workers: list[DeliveryStats] = []
    jobs: list[DeliveryStats] = []
    steps: list[StepStats] = []
    step_groups: list[StepStats] = []
    without_history: list[str] = []
    notices: tuple[str, ...] = ()
    queue_count: int = 0
    consumer_count: int = 0
    worker_count: int = 0
    interval_s: int = 3600
    intervals: list[DeliveryStats] = []
    queue_intervals: list[DeliveryStats] = []
    attempts: list[Attempt] = []
    longest_runs: list[SlowDelivery] = []
    longest_waits: list[SlowDelivery] = []
    failures: list[Failure] = []
    letters: list[DeadLetterStats] | None = None
    letter_count: int = 0


#: Candidate interval lengths in seconds, each with the maximum number of intervals.
_SPANS: Final = ((1, 200), (10, 200), (60, 200), (600, 100), (3600, 800), (86_400, 800))


def interval_for(seconds: float) -> int:
    """Choose an interval length for a report that covers `seconds`."""
    for span, limit in _SPANS:
        if seconds < span * limit:
            return span
    weeks, limit = 7 * 86_400, 800
    return weeks * max(1, -(-int(seconds) // (weeks * limit)))


_Row = TypeVar("_Row", Failure, DeadLetterStats)


def group_by_fingerprint(rows: list[_Row], size: Callable[[_Row], int]) -> list[list[_Row]]:
    """Group per-queue rows by fingerprint, largest total `size` first."""
    groups: dict[str, list[_Row]] = {}
    for row in rows:
        groups.setdefault(row.fingerprint, []).append(row)
    return sorted(groups.values(), key=lambda group: -sum(map(size, group)))
