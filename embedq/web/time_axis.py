"""The positions of the bars of a job's timeline."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Final, NamedTuple

from embedq.jobs.inspection.timeline import Entry

#: The narrowest bar, in percent, so that a short step remains visible beside a long wait.
_WIDTH_MIN: Final = 2.0


class TimeAxis(NamedTuple):
    """The period that a timeline covers."""

    start: datetime | None
    seconds: float

    def bar(self, start: datetime, duration_s: float | None) -> tuple[float, float]:
        """Return the left edge and the width of a bar, in percent."""
        scale = 100 / (self.seconds or 1)
        width = max(_WIDTH_MIN, (duration_s or 0) * scale)
        left = (start - (self.start or start)).total_seconds() * scale
        return round(min(left, 100 - width), 1), round(width, 1)


def time_axis(entries: Sequence[Entry]) -> TimeAxis:
    """Return the period from the first start to the last end of entries and their children."""
    periods = [
        (start, each.duration_s or 0)
        for entry in entries
        for each in (entry, *entry.children)
        if (start := each.started_at or each.finished_at)
    ]
    if not periods:
        return TimeAxis(None, 0)
    first = min(start for start, _ in periods)
    return TimeAxis(first, max((at - first).total_seconds() + seconds for at, seconds in periods))
