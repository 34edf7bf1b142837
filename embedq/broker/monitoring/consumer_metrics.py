"""Handler timings and worker restarts, recorded by each consumer and summed in the host."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable
from typing import Annotated, Final

import msgspec

from embedq.support.locks import new_lock

#: Upper bounds of the histogram buckets in seconds. They are part of the IPC format.
BUCKETS: Final = (0.001, 0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 30.0, 120.0, 600.0, 3600.0)
_SIZE: Final = len(BUCKETS) + 1
_Counts = Annotated[list[int], msgspec.Meta(min_length=_SIZE, max_length=_SIZE)]


class Histogram(msgspec.Struct):
    """The count in each bucket, followed by the count above the last, and the sum in seconds."""

    counts: _Counts = msgspec.field(default_factory=lambda: [0] * _SIZE)
    total: float = 0.0

    def observe(self, seconds: float) -> None:
        """Record a duration. This takes no lock, because a signal can interrupt it."""
        self.counts[bisect_left(BUCKETS, seconds)] += 1
        self.total += seconds

    def combine(self, other: Histogram, sign: int) -> Histogram:
        """Return the sum (`sign` 1) or the difference (`sign` -1)."""
        counts = [a + sign * b for a, b in zip(self.counts, other.counts, strict=True)]
        return Histogram(counts, self.total + sign * other.total)


class ConsumerMetrics(msgspec.Struct):
    """Measurements for one consumer group.

    Attributes:
        wait: Time from when a message was due until its first attempt started.
        run: Duration of each handler call.
        restarts: Worker processes that exited while their pool was running.
    """

    queue: str
    group: str
    wait: Histogram = msgspec.field(default_factory=Histogram)
    run: Histogram = msgspec.field(default_factory=Histogram)
    restarts: int = 0

    def combine(self, other: ConsumerMetrics, sign: int = 1) -> ConsumerMetrics:
        """Return the sum (`sign` 1) or the difference (`sign` -1)."""
        return ConsumerMetrics(
            self.queue,
            self.group,
            self.wait.combine(other.wait, sign),
            self.run.combine(other.run, sign),
            self.restarts + sign * other.restarts,
        )


class MetricsRegistry:
    """The totals of all processes since the host started. Thread-safe."""

    def __init__(self) -> None:
        self._lock = new_lock()
        self._totals: dict[tuple[str, str], ConsumerMetrics] = {}
        #: Functions that make the host's own consumers report. They are called before each read.
        self.local_reporters: set[Callable[[], None]] = set()

    def add(self, increments: Iterable[ConsumerMetrics]) -> None:
        """Add what consumers have measured since their previous report."""
        with self._lock:
            for increment in increments:
                key = (increment.queue, increment.group)
                self._totals[key] = self._totals.get(key, ConsumerMetrics(*key)).combine(increment)

    def totals(self) -> list[ConsumerMetrics]:
        """Return the totals for each group."""
        for report in list(self.local_reporters):
            report()
        with self._lock:
            return list(self._totals.values())
