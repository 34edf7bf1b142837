"""Coordinates for the SVG line charts, in a 1000 by 100 view box."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final, NamedTuple

from embedq.web.monitor import Sample

_MIN_SPAN_S: Final = 30


class Line(NamedTuple):
    """One series, with the `points` attributes of its polyline and of the area below it."""

    name: str
    points: str
    area: str


class Chart(NamedTuple):
    """The lines of a chart and the extent of its axes."""

    lines: list[Line]
    top: float
    span_s: int


def chart(history: Sequence[Sample], *names: str, max_points: int = 200) -> Chart:
    """Plot "backlog", or the per-second rates of the other `Sample` fields."""
    if len(history) <= 1:
        return Chart([], 2, _MIN_SPAN_S)
    now = history[-1].at
    span = max(_MIN_SPAN_S, 5 * math.ceil((now - history[0].at) / 5))
    samples = history[:: -math.ceil(len(history) / max_points)][::-1]
    xs = [round(1000 - 1000 * (now - sample.at) / span) for sample in samples]
    series = {name: _values(samples, name) for name in names}
    top = _axis_top(max(map(max, series.values())))
    lines = []
    for name, values in series.items():
        points = " ".join(
            f"{x},{100 - 100 * y / top:.1f}" for x, y in zip(xs, values, strict=True)
        )
        lines.append(Line(name, points, f"{xs[0]},100 {points} 1000,100"))
    return Chart(lines, top, span)


def _values(samples: Sequence[Sample], name: str) -> list[float]:
    if name == "backlog":
        return [sample.backlog for sample in samples]
    rates = [getattr(sample, name) / sample.seconds for sample in samples[1:]]
    return [rates[0], *rates]  # the first sample has no preceding interval


def _axis_top(largest: float) -> float:
    """Round up to a number whose half is also a round number."""
    if largest <= 1:
        return 2
    magnitude = 10.0 ** math.floor(math.log10(largest))
    return next(step * magnitude for step in (1, 2, 4, 6, 8, 10) if step * magnitude >= largest)
