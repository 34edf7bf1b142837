"""Coordinates for the SVG line charts, in a 1000 by 100 view box."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple


class Line(NamedTuple):
    """One series, with the `points` attributes of its polyline and of the area below it."""

    name: str
    points: str
    area: str


class Chart(NamedTuple):
    """The lines of a chart, and the value at the top of its axis."""

    lines: list[Line]
    top: float


def chart(intervals: Sequence[object], *names: str, smallest_top: float = 2) -> Chart:
    """Plot attributes of at least two equally long intervals. A value of None is omitted."""
    xs = [round(1000 * index / (len(intervals) - 1)) for index in range(len(intervals))]
    series = {
        name: [
            (x, value)
            for x, interval in zip(xs, intervals, strict=True)
            if (value := getattr(interval, name)) is not None
        ]
        for name in names
    }
    top = _axis_top(max([smallest_top, *(y for values in series.values() for _, y in values)]))
    lines = []
    for name, values in series.items():
        if values:
            pairs = [f"{x},{100 - 100 * y / top:.1f}" for x, y in values]
            points = " ".join(pairs * 2 if len(pairs) == 1 else pairs)  # one point is not drawn
            lines.append(Line(name, points, f"{values[0][0]},100 {points} {values[-1][0]},100"))
    return Chart(lines, top)


def _axis_top(largest: float) -> float:
    """Round up to a number whose half is also a round number."""
    magnitude = 10.0 ** math.floor(math.log10(largest))
    return next(step * magnitude for step in (1, 2, 4, 6, 8, 10) if step * magnitude >= largest)
