"""A histogram of durations with logarithmic buckets, whose percentiles are accurate to 5 %.

The bucket numbers are stored, so their bounds must not change.
"""

from __future__ import annotations

from collections.abc import Mapping
from math import log2
from typing import Final

_BUCKETS_PER_DOUBLING: Final = 8
#: About 35 years. Longer durations can only come from a damaged row or a wrong clock.
_BUCKET_MAX: Final = 50 * _BUCKETS_PER_DOUBLING


def bucket_of(microseconds: int) -> int:
    """Return the bucket of a duration."""
    return int(log2(microseconds) * _BUCKETS_PER_DOUBLING) if microseconds > 1 else 0


def percentile(counts: Mapping[int, int], percent: int) -> float | None:
    """Return the nearest-rank percentile in seconds, or None if the histogram is empty."""
    rank = sum(counts.values()) * percent
    for bucket in sorted(counts):
        rank -= 100 * counts[bucket]
        if rank <= 0:
            middle = (min(bucket, _BUCKET_MAX) + 0.5) / _BUCKETS_PER_DOUBLING
            return float(f"{2.0**middle / 1e6:.3g}")
    return None
