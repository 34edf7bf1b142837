"""Draw the report's plots in a light and a dark theme.

Avoids pyplot and its global state. Queue names are untrusted, so they are never parsed as math
text, and characters missing from the font are drawn as boxes.
"""

from __future__ import annotations

import io
from collections.abc import Callable
from datetime import datetime, timedelta
from functools import lru_cache
from typing import TYPE_CHECKING, Final, NamedTuple

import numpy as np
from matplotlib.backends.backend_agg import FigureCanvasAgg
from matplotlib.dates import (
    HOURLY,
    MINUTELY,
    MONTHLY,
    SECONDLY,
    AutoDateLocator,
    ConciseDateFormatter,
    date2num,
)
from matplotlib.figure import Figure
from matplotlib.font_manager import FontProperties, findfont, get_font
from matplotlib.ticker import FixedLocator, FuncFormatter, MaxNLocator, NullLocator

from embedq.spark.pipelines.reports.formatting import count, seconds, share, span, text
from embedq.spark.pipelines.reports.model import OTHERS, DeliveryStats, ReportData

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.axis import Axis

    _Edges = np.ndarray[tuple[int], np.dtype[np.float64]]

#: Figure size in inches. Two plots fit side by side on a wide page.
_WIDTH: Final = 5.6
_HEIGHT: Final = 3.1
_DPI: Final = 200
_FONT_SIZE: Final = 9.5
#: The number of queues with their own colour, and of rows in the per-queue plot.
_COLOURED_QUEUES: Final = 6
_MAX_QUEUE_ROWS: Final = 15
_NAME_CHARS: Final = 24
_SHORT_NAME_CHARS: Final = 14
#: The smallest plotted duration, and the tick positions of a duration axis, in seconds.
_MIN_DURATION_S: Final = 0.0001
_COARSE_TICKS: Final = (
    1e-4,
    1e-3,
    0.01,
    0.1,
    1,
    10,
    60,
    600,
    3600,
    36_000,
    86_400,
    864_000,
    8_640_000,
)
#: Finer ticks, used if fewer than three coarse ticks are visible.
_FINE_TICKS: Final = sorted(
    {n * mark for mark in (1e-4, 1e-3, 0.01, 0.1, 1, 60, 600, 3600, 36_000) for n in (1, 2, 5)}
    | {10, 20, 30, 1800, 86_400, 172_800, 432_000, 864_000, 8_640_000}
)
_MIN_TICKS: Final = 3
#: Additional tick intervals of a time axis: one of the next larger unit. A range such as 170 s
#: has too many ticks at matplotlib's largest interval of 30 s, but too few to count in minutes.
_LARGEST_TICK_INTERVALS: Final = {SECONDLY: 60, MINUTELY: 60, HOURLY: 24, MONTHLY: 12}


class Theme(NamedTuple):
    """Plot colours. The `series` also differ in brightness, for colour-blind readers."""

    background: str
    text: str
    muted: str
    grid: str
    series: tuple[str, ...]
    others: str


LIGHT: Final = Theme(
    "#ffffff",
    "#1b1f24",
    "#59636e",
    "#e3e6ea",
    ("#0b5cad", "#e07a1f", "#2a9d6e", "#b5387a", "#7a5fc0", "#a88a00"),
    "#a9b1ba",
)
DARK: Final = Theme(
    "#161b22",
    "#e6edf3",
    "#9aa5b1",
    "#2c333b",
    ("#5aa9f0", "#f0964a", "#4fc79a", "#ea7fb4", "#a993ea", "#d9bd3c"),
    "#5d6773",
)


class Plot(NamedTuple):
    """A plot's file name, title, alternative text and drawing function."""

    name: str
    title: str
    alt: str
    draw: Callable[[Theme], bytes]


def plots(data: ReportData) -> list[Plot]:
    """Return the plots for which there is data."""
    result: list[Plot] = []
    if data.intervals:
        result += [_throughput(data), _durations(data)]
    if any(item.wait.p50 is not None or item.run.p50 is not None for item in data.queues):
        result.append(_ranges(data))
    if data.total.unsuccessful and data.intervals:
        result.append(_failures(data))
    if any(row.attempt > 1 for row in data.attempts):
        result.append(_attempts(data))
    return result


def _throughput(data: ReportData) -> Plot:
    names = [item.queue for item in data.queues if item.queue is not None][:_COLOURED_QUEUES]
    starts = _starts(data)
    heights = {name: [0] * len(starts) for name in names}
    index = {start: n for n, start in enumerate(starts)}
    for item in data.queue_intervals:
        name = item.queue if item.queue in heights and item.queue is not None else OTHERS
        if item.since is not None:
            heights.setdefault(name, [0] * len(starts))[index[item.since]] += item.deliveries
    peak = max(data.intervals, key=lambda item: item.deliveries)
    unit = span(data.interval_s)

    def draw(axes: Axes, theme: Theme) -> None:
        palette = iter(theme.series)
        colours = [theme.others if name == OTHERS else next(palette) for name in heights]
        _stack(axes, theme, data, heights, colours)
        axes.yaxis.set_major_locator(MaxNLocator(5, integer=True))

    return Plot(
        "throughput",
        f"Deliveries per {unit}, by queue",
        f"Bar chart of {len(starts)} intervals. The peak is {count(peak.deliveries)} "
        f"deliveries at {peak.since:%Y-%m-%d %H:%M} UTC.",
        _renderer(draw),
    )


def _durations(data: ReportData) -> Plot:
    known = {item.since: item for item in data.intervals}
    intervals = [known.get(start, DeliveryStats()) for start in _starts(data)]

    def draw(axes: Axes, theme: Theme) -> None:
        edges = _edges(data)
        when = (edges[:-1] + edges[1:]) / 2
        lines: tuple[tuple[str, int, str, Callable[[DeliveryStats], float | None]], ...] = (
            ("wait p99", 0, "-", lambda item: item.wait.p99),
            ("wait p50", 0, ":", lambda item: item.wait.p50),
            ("run p99", 1, "-", lambda item: item.run.p99),
            ("run p50", 1, ":", lambda item: item.run.p50),
        )
        for label, colour, style, metric in lines:
            values = [
                float("nan") if (v := metric(item)) is None else max(v, _MIN_DURATION_S)
                for item in intervals
            ]
            # A line omits a point that has no neighbour.
            known = np.pad(~np.isnan(values), 1)
            isolated = known[1:-1] & ~known[:-2] & ~known[2:]
            axes.plot(
                when,
                values,
                style,
                color=theme.series[colour],
                label=label,
                lw=1.6,
                marker="o" if isolated.any() else None,
                markevery=isolated,
                markersize=4,
                markerfacecolor=theme.series[colour] if style == "-" else "none",
            )
        _log_times(axes.yaxis, axes.set_yscale)
        _dates(axes, edges)
        _legend(axes, theme, 2)

    total = data.total
    return Plot(
        "durations",
        "Wait time and run time",
        f"Line chart on a logarithmic scale. Wait time: p50 {seconds(total.wait.p50)}, "
        f"p99 {seconds(total.wait.p99)}. Run time: p50 {seconds(total.run.p50)}, "
        f"p99 {seconds(total.run.p99)}.",
        _renderer(draw),
    )


def _ranges(data: ReportData) -> Plot:
    rows = sorted(data.queues, key=lambda item: item.wait.total + item.run.total, reverse=True)
    rows = rows[:_MAX_QUEUE_ROWS]

    def draw(axes: Axes, theme: Theme) -> None:
        for n, item in enumerate(rows):
            for colour, shift, times in ((0, -0.16, item.wait), (1, 0.16, item.run)):
                if times.p50 is None or times.p99 is None:
                    continue
                ends = [max(times.p50, _MIN_DURATION_S), max(times.p99, _MIN_DURATION_S)]
                axes.plot(ends, [n + shift] * 2, color=theme.series[colour], lw=3, alpha=0.55)
                axes.plot(ends[:1], [n + shift], "o", color=theme.series[colour], ms=5)
                axes.plot(ends[1:], [n + shift], "|", color=theme.series[colour], ms=9, mew=2)
        axes.set_yticks(range(len(rows)), [_name(item.queue) for item in rows], parse_math=False)
        axes.set_ylim(len(rows) - 0.4, -0.6)
        _log_times(axes.xaxis, axes.set_xscale)
        for colour, label in ((0, "wait"), (1, "run")):
            axes.plot([], [], "o-", color=theme.series[colour], lw=3, label=label)
        _legend(axes, theme, 2)

    return Plot(
        "queues",
        "Latency by queue, p50 (dot) to p99 (bar)",
        "One row per queue, ordered by total time: "
        + "; ".join(
            f"{_name(item.queue)} waits {seconds(item.wait.p50)} to {seconds(item.wait.p99)}, "
            f"runs {seconds(item.run.p50)} to {seconds(item.run.p99)}"
            for item in rows[:5]
        )
        + ".",
        _renderer(draw, _HEIGHT if len(rows) < 8 else _HEIGHT + 0.24 * (len(rows) - 7)),  # noqa: PLR2004
    )


def _failures(data: ReportData) -> Plot:
    starts = _starts(data)
    kinds = {
        "failed": "failed",
        "timed_out": "retried after a timeout",
        "crashed": "crashed",
        "dead": "dead",
    }
    labels = {kind: label for kind, label in kinds.items() if getattr(data.total, kind)}
    heights = {label: [0] * len(starts) for label in labels.values()}
    index = {start: n for n, start in enumerate(starts)}
    for item in data.intervals:
        if item.since is not None:
            for kind, label in labels.items():
                heights[label][index[item.since]] = getattr(item, kind)
    total = data.total

    def draw(axes: Axes, theme: Theme) -> None:
        colours = {"failed": 1, "timed_out": 5, "crashed": 4, "dead": 3}
        _stack(axes, theme, data, heights, [theme.series[colours[kind]] for kind in labels])
        axes.yaxis.set_major_locator(MaxNLocator(5, integer=True))

    return Plot(
        "failures",
        f"Failures per {span(data.interval_s)}, by outcome",
        "Bar chart over time. Totals: "
        + ", ".join(f"{count(getattr(total, k))} {kinds[k]}" for k in kinds)
        + ".",
        _renderer(draw),
    )


def _attempts(data: ReportData) -> Plot:
    numbers = sorted({row.attempt for row in data.attempts})
    acked, dead, retried = (
        [sum(getattr(row, kind) for row in data.attempts if row.attempt == n) for n in numbers]
        for kind in ("acked", "dead", "again")
    )
    attempted = [sum(parts) or 1 for parts in zip(acked, dead, retried, strict=True)]

    def draw(axes: Axes, theme: Theme) -> None:
        bottom = [0.0] * len(numbers)
        series = (("acked", acked, theme.series[2]), ("dead", dead, theme.series[3]))
        for label, values, colour in (*series, ("retried", retried, theme.others)):
            part = [100 * value / all_ for value, all_ in zip(values, attempted, strict=True)]
            axes.bar(range(len(numbers)), part, 0.7, bottom, color=colour, label=label)
            bottom = [low + height for low, height in zip(bottom, part, strict=True)]
        names = [f"#{n}\n{count(number)}" for n, number in zip(numbers, attempted, strict=True)]
        axes.set_xticks(range(len(numbers)), names)
        axes.set_xlim(-0.7, max(len(numbers), 4) - 0.3)
        axes.set_ylim(0, 100)
        axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:.0f} %"))
        _legend(axes, theme, 3)

    return Plot(
        "attempts",
        "Outcome by attempt number, with delivery counts",
        "; ".join(
            f"attempt {n}: {share(acked[i], attempted[i])} acked, "
            f"{share(dead[i], attempted[i])} dead"
            for i, n in enumerate(numbers)
        )
        + ".",
        _renderer(draw),
    )


def _renderer(
    draw: Callable[[Axes, Theme], None], high: float = _HEIGHT
) -> Callable[[Theme], bytes]:
    """Return a function that renders the plot as PNG in a given theme."""

    def render(theme: Theme) -> bytes:
        figure = Figure((_WIDTH, high), dpi=_DPI, facecolor=theme.background, layout="constrained")
        canvas = FigureCanvasAgg(figure)
        axes = figure.add_subplot()
        axes.set_facecolor(theme.background)
        axes.tick_params(colors=theme.muted, labelsize=_FONT_SIZE, length=0)
        axes.grid(visible=True, color=theme.grid, lw=0.8)
        axes.set_axisbelow(True)
        for spine in axes.spines.values():
            spine.set_visible(False)
        draw(axes, theme)
        image = io.BytesIO()
        canvas.print_png(image, metadata={"Software": None})  # type: ignore[no-untyped-call]
        return image.getvalue()

    return render


def _stack(
    axes: Axes, theme: Theme, data: ReportData, heights: dict[str, list[int]], colours: list[str]
) -> None:
    """Draw a stacked step chart, using one shape per series for speed."""
    edges = _edges(data)
    bottom = [0] * (len(edges) - 1)
    for (name, values), colour in zip(heights.items(), colours, strict=True):
        top = [low + height for low, height in zip(bottom, values, strict=True)]
        # Matplotlib omits labels that start with "_" from the legend.
        axes.stairs(top, edges, baseline=bottom, fill=True, color=colour, label=f" {_name(name)}")
        bottom = top
    axes.set_ylim(0, max(1, *bottom) * 1.05)
    axes.yaxis.set_major_formatter(FuncFormatter(lambda value, _: count(round(value))))
    _dates(axes, edges)
    _legend(axes, theme, 2 if max(map(len, heights)) > _SHORT_NAME_CHARS else 3)


def _starts(data: ReportData) -> list[datetime]:
    """Return the start of every interval, including empty ones."""
    known = [item.since for item in data.intervals if item.since is not None]
    steps = round((known[-1] - known[0]).total_seconds() / data.interval_s)
    return [known[0] + n * timedelta(seconds=data.interval_s) for n in range(steps + 1)]


def _edges(data: ReportData) -> _Edges:
    """Return the interval boundaries as matplotlib date numbers."""
    starts = _starts(data)
    end = starts[-1] + timedelta(seconds=data.interval_s)
    return np.asarray(date2num([*starts, end]))  # type: ignore[no-untyped-call]


def _dates(axes: Axes, edges: _Edges) -> None:
    axes.set_xlim(edges[0], edges[-1])
    locator = AutoDateLocator(minticks=3, maxticks=6)  # type: ignore[no-untyped-call]
    for unit, interval in _LARGEST_TICK_INTERVALS.items():
        locator.intervald[unit].append(interval)
    axes.xaxis.set_major_locator(locator)
    axes.xaxis.set_major_formatter(ConciseDateFormatter(locator))  # type: ignore[no-untyped-call]
    axes.grid(visible=False, axis="x")
    offset = axes.xaxis.get_offset_text()
    offset.set_fontsize(_FONT_SIZE)
    offset.set_color(axes.yaxis.get_tick_params()["labelcolor"])


def _log_times(axis: Axis, scale: Callable[[str], None]) -> None:
    scale("log")
    # Use fixed ticks, because powers of ten are not whole minutes or hours.
    low, high = axis.get_view_interval()
    visible = [mark for mark in _COARSE_TICKS if low <= mark <= high]
    axis.set_major_locator(
        FixedLocator(_COARSE_TICKS if len(visible) >= _MIN_TICKS else _FINE_TICKS)
    )
    if len(visible) < _MIN_TICKS:
        below = max((mark for mark in _FINE_TICKS if mark <= low), default=low)
        above = min((mark for mark in _FINE_TICKS if mark >= high), default=high)
        axis.set_view_interval(below, above, ignore=True)
    axis.set_minor_locator(NullLocator())
    axis.set_major_formatter(FuncFormatter(lambda value, _: seconds(value)))


def _legend(axes: Axes, theme: Theme, columns: int) -> None:
    result = axes.legend(
        loc="lower left",
        bbox_to_anchor=(0, 1.0),
        ncols=columns,
        frameon=False,
        fontsize=_FONT_SIZE - 0.5,
        labelcolor=theme.text,
        handlelength=1.2,
        columnspacing=1.2,
        borderaxespad=0.2,
    )
    for label in result.get_texts():
        label.set_parse_math(False)


@lru_cache(maxsize=1)
def _font_characters() -> frozenset[int]:
    return frozenset(get_font(findfont(FontProperties())).get_charmap())


def _name(name: str | None) -> str:
    if name == OTHERS:
        return "all others"
    known = _font_characters()
    return "".join(c if ord(c) in known else "□" for c in text(name, _NAME_CHARS))
