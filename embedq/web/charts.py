"""Coordinates for the SVG line charts, in a 1000 by 100 view box."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import groupby
from typing import NamedTuple


class Line(NamedTuple):
    """A part of a series without gaps, with the `points` of its polyline and of the area below."""

    name: str
    points: str
    area: str
    is_dot: bool


class Chart(NamedTuple):
    """The lines of a chart, and the value at the top of its axis."""

    lines: list[Line]
    top: float


def chart(intervals: Sequence[object], *names: str, smallest_top: float = 2) -> Chart:
    """Plot attributes of at least two equally long intervals. A value of None leaves a gap."""
    xs = [round(1000 * index / (len(intervals) - 1)) for index in range(len(intervals))]
    series = {name: [getattr(interval, name) for interval in intervals] for name in names}
    top = _axis_top(max([smallest_top, *(y or 0 for ys in series.values() for y in ys)]))
    lines = []
    for name, ys in series.items():
        for is_gap, points in groupby(zip(xs, ys, strict=True), lambda point: point[1] is None):
            if not is_gap:
                lines.append(_line(name, list(points), top))
    return Chart(lines, top)


def _line(name: str, values: list[tuple[int, float]], top: float) -> Line:
    pairs = [f"{x},{100 - 100 * y / top:.1f}" for x, y in values]
    is_dot = len(pairs) == 1
    points = " ".join(pairs * 2 if is_dot else pairs)  # one point is not drawn
    return Line(name, points, f"{values[0][0]},100 {points} {values[-1][0]},100", is_dot)


def _axis_top(largest: float) -> float:
    """Round up to a number whose half is also a round number."""
    magnitude = 10.0 ** math.floor(math.log10(largest))
    return next(step * magnitude for step in (1, 2, 4, 6, 8, 10) if step * magnitude >= largest)
