"""Find the period in which the failure rate was significantly higher than at other times.

Only first attempts count, because the retries of a message are not independent samples.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime, timedelta
from itertools import accumulate, combinations_with_replacement
from math import log
from typing import Final, NamedTuple

from embedq.spark.pipelines.reports.model import OTHERS, DeliveryStats, ReportData

_MIN_FAILURES: Final = 5
#: The failure rate of a spike is at least this multiple of the rate at other times.
_MIN_RATIO: Final = 3
#: The accepted probability of finding a spike in a report whose failure rates are constant.
_FALSE_ALARMS: Final = 0.01
#: A spike of all queues is attributed to a queue that has this share of its failures.
_QUEUE_SHARE: Final = 0.9


class Sample(NamedTuple):
    """How many of some first attempts failed."""

    failures: int
    attempts: int

    def log_likelihood(self) -> float:
        """Return the binomial log-likelihood of the sample at its own failure rate."""
        outcomes = (self.failures, self.attempts - self.failures)
        return sum(n * log(n / self.attempts) for n in outcomes if n)


class Spike(NamedTuple):
    """A failure spike in one queue, or in all queues if `queue` is None.

    `score` is the log-likelihood ratio of separate failure rates inside and outside the period.
    """

    score: float
    queue: str | None
    start: datetime
    end: datetime
    inside: Sample
    outside: Sample


def find_spike(data: ReportData) -> Spike | None:
    """Return the most significant spike of any queue or of all queues, if there is one."""
    series: dict[str | None, list[DeliveryStats]] = {}
    for item in (*data.queue_intervals, *data.intervals):
        if item.messages and item.queue != OTHERS:
            series.setdefault(item.queue, []).append(item)
    # Every period of every series is one test (Bonferroni correction).
    tests = sum(len(items) * (len(items) + 1) // 2 for items in series.values())
    interval = timedelta(seconds=data.interval_s)
    spikes = [
        spike
        for items in series.values()
        if (spike := _worst_period(items, interval)) and spike.score > log(tests / _FALSE_ALARMS)
    ]
    worst = max(spikes, key=lambda spike: spike.score, default=None)
    if worst is not None and worst.queue is None:
        for spike in spikes:  # those of single queues come first
            overlaps = spike.start < worst.end and worst.start < spike.end
            if overlaps and spike.inside.failures >= _QUEUE_SHARE * worst.inside.failures:
                return spike
    return worst


def _worst_period(items: Sequence[DeliveryStats], interval: timedelta) -> Spike | None:
    """Return the consecutive intervals with the highest score, if they are a spike."""
    failures = [0, *accumulate(item.failed_at_once for item in items)]
    attempts = [0, *accumulate(item.messages for item in items)]
    total = Sample(failures[-1], attempts[-1])
    above_mean = [
        index
        for index, item in enumerate(items)
        if item.failed_at_once * total.attempts > total.failures * item.messages
    ]

    def split(first: int, last: int) -> tuple[Sample, Sample]:
        inside = Sample(failures[last + 1] - failures[first], attempts[last + 1] - attempts[first])
        return inside, Sample(total.failures - inside.failures, total.attempts - inside.attempts)

    candidates = [
        (inside.log_likelihood() + outside.log_likelihood(), first, last)
        for first, last in combinations_with_replacement(above_mean, 2)
        for inside, outside in [split(first, last)]
        if inside.failures >= _MIN_FAILURES
        and inside.failures * outside.attempts >= _MIN_RATIO * outside.failures * inside.attempts
    ]
    if not candidates:
        return None
    likelihood, first, last = max(candidates)
    times = [item.since for item in items if item.since is not None]
    start, end = times[first], times[last] + interval
    if 2 * (end - start) > times[-1] + interval - times[0]:
        return None  # this is the usual failure rate of the period
    score = likelihood - total.log_likelihood()
    return Spike(score, items[0].queue, start, end, *split(first, last))
