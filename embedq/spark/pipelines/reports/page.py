"""Render a report as one self-contained HTML page. The template escapes all values."""

from __future__ import annotations

from base64 import b64encode
from collections import defaultdict
from collections.abc import Sequence
from datetime import datetime
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple

from jinja2 import Environment, FileSystemLoader, StrictUndefined, Template

from embedq.spark.pipelines.reports import findings
from embedq.spark.pipelines.reports.formatting import (
    ABSENT,
    count,
    seconds,
    share,
    span,
    tail,
    text,
    timestamp,
)
from embedq.spark.pipelines.reports.model import (
    MAX_ROWS,
    DeadLetterStats,
    DeliveryStats,
    Durations,
    Failure,
    ReportData,
    SlowDelivery,
    StepStats,
    group_by_fingerprint,
)
from embedq.support.spark_errors import cause_lines, headline, is_spark_type

#: Rows per table on the page. The CSV and Parquet files contain more.
_PAGE_ROWS: Final = 15
_PAGE_JOB_ROWS: Final = 40
_PAGE_CAUSES: Final = 10
_NAME_CHARS: Final = 120
_MESSAGE_CHARS: Final = 600
_TRACEBACK_CHARS: Final = 4000


class Picture(NamedTuple):
    """A plot as PNG data, for the light and the dark theme."""

    title: str
    alt: str
    light: bytes
    dark: bytes

    @property
    def sources(self) -> tuple[str, str]:
        """Both images as data URLs."""
        light, dark = (b64encode(png).decode() for png in (self.light, self.dark))
        return f"data:image/png;base64,{light}", f"data:image/png;base64,{dark}"


class Cell(NamedTuple):
    """A table cell.

    `kind` is its CSS class, `fraction` the length of a background bar from 0 to 1, and `is_bad`
    highlights it.
    """

    text: str
    kind: str = "number"
    fraction: float | None = None
    is_bad: bool = False


class Table(NamedTuple):
    """A table. `footer` is a footer that describes omitted rows."""

    caption: str
    columns: Sequence[tuple[str, str]]
    rows: Sequence[Sequence[Cell]]
    footer: str = ""


class Tile(NamedTuple):
    """A headline number with its label."""

    value: str
    label: str
    detail: str = ""
    is_bad: bool = False


def page(
    data: ReportData, pictures: Sequence[Picture], *, title: str, created_at: datetime
) -> str:
    """Return the page as HTML."""
    causes = group_by_fingerprint(data.failures, lambda row: row.deliveries)
    group = ["queue", "group"]
    return _template().render(
        title=text(title, _NAME_CHARS),
        source=text(data.source, 2 * _NAME_CHARS),
        period=_period(data.total),
        created_at=timestamp(created_at),
        slow=findings.slow(data),
        failing=findings.failing(data),
        notices=findings.omissions(data),
        no_deliveries=findings.no_deliveries(data),
        tiles=_tiles(data),
        jobs=_jobs(data),
        end_to_end=_end_to_end(data.jobs, "job"),
        queues_end_to_end=_end_to_end(data.queues, "queue"),
        steps=_steps(data),
        pictures=pictures,
        queues=_stats_table(
            "Queues by delivery count", data.queues, data, ["queue"], data.queue_count
        ),
        consumers=_stats_table(
            "Consumer groups by total run time", data.consumers, data, group, data.consumer_count
        ),
        workers=_stats_table(
            "Workers by total run time", data.workers, data, ["worker", *group], data.worker_count
        ),
        causes=[_cause(rows, data) for rows in causes[:_PAGE_CAUSES]],
        more_causes=_more_causes(causes, data),
        has_deliveries=data.total.deliveries > 0,
        letters=_letters(data),
        letters_known=data.letters is not None,
        runs=_slowest("Longest runs", data.longest_runs, "run"),
        waits=_slowest("Longest waits", data.longest_waits, "wait"),
        span=span(data.interval_s),
    )


@lru_cache(maxsize=1)
def _template() -> Template:
    environment = Environment(
        loader=FileSystemLoader(Path(__file__).parent),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    return environment.get_template("page.html")


def _period(total: DeliveryStats) -> str:
    if total.first is None or total.last is None:
        return "no recorded deliveries"
    length = (total.last - total.first).total_seconds()
    return f"{timestamp(total.first)} to {timestamp(total.last)} UTC ({seconds(length)})"


def _tiles(data: ReportData) -> list[Tile]:
    total = data.total
    attempted = max(total.deliveries, total.unsuccessful)
    waits = f"p99 {seconds(total.wait.p99)}"
    if total.waits < total.messages:
        waits += f"; known for {share(total.waits, total.messages)}"
    letters = Tile(
        ABSENT if data.letters is None else count(data.letter_count),
        "dead letters",
        "not archived" if data.letters is None else "stored",
        data.letter_count > 0,
    )
    if data.without_history and not data.queues:
        return [Tile(ABSENT, "deliveries", "no history"), letters]
    return [
        Tile(count(total.deliveries), "deliveries", f"of {count(total.messages)} messages"),
        Tile(seconds(total.wait.p50), "p50 wait time", waits),
        Tile(
            seconds(total.run.p50),
            "p50 run time",
            f"p99 {seconds(total.run.p99)}",
        ),
        Tile(
            share(total.unsuccessful, attempted),
            "failure rate",
            f"{share(total.acked_at_once, total.messages)} acked on first attempt",
            total.unsuccessful > 0,
        ),
        letters,
        Tile(
            count(total.crashed),
            "crashes",
            f"{count(total.timeouts)} timed out",
            total.crashed > 0,
        ),
    ]


_STATS_COLUMNS: Final = (
    "deliveries, failure rate, dead, wait p50, wait p99, wait max, run p50, run p99, run max, "
    "share of run time"
)


def _stats_cells(item: DeliveryStats, largest: int, run_total: float) -> list[Cell]:
    return [
        Cell(count(item.deliveries), fraction=item.deliveries / largest if largest else 0),
        _failure_rate(item.unsuccessful, item.deliveries),
        Cell(count(item.dead), is_bad=item.dead > 0),
        *(Cell(seconds(value)) for value in (item.wait.p50, item.wait.p99, item.wait.longest)),
        *_run_cells(item.run, item.run.p99, run_total),
    ]


def _stats_table(
    caption: str,
    rows: Sequence[DeliveryStats],
    data: ReportData,
    keys: Sequence[str],
    row_count: int,
) -> Table:
    shown = rows[:_PAGE_ROWS]
    largest = max((item.deliveries for item in shown), default=0)

    def names(item: DeliveryStats) -> list[Cell]:
        return [Cell(text(getattr(item, key), _NAME_CHARS), "name") for key in keys]

    omitted = row_count - len(shown)
    done = sum(item.deliveries for item in shown)
    footer = (
        f"and {count(omitted)} more, with {count(data.total.deliveries - done)} deliveries; "
        "see tables/"
        if omitted > 0
        else ""
    )
    return Table(
        caption,
        [*((key, "name") for key in keys), *_numbers(_STATS_COLUMNS)],
        [[*names(item), *_stats_cells(item, largest, data.total.run.total)] for item in shown],
        footer,
    )


def _jobs(data: ReportData) -> Table:
    rows = [
        [
            Cell(text(job.job, _NAME_CHARS), "name"),
            Cell(count(job.messages)),
            Cell(count(job.deliveries)),
            _failure_rate(job.unsuccessful, job.deliveries),
            Cell(count(job.dead), is_bad=job.dead > 0),
            *(Cell(seconds(value)) for value in (job.wait.p50, job.wait.p95)),
            *_run_cells(job.run, job.run.p95, data.total.run.total),
        ]
        for job in data.jobs[:_PAGE_JOB_ROWS]
    ]
    labels = "calls, attempts, failure rate, dead, wait p50, wait p95, run p50, run p95, run max"
    columns = [("job", "name"), *_numbers(labels), ("share of run time", "number")]
    return Table("Jobs by total run time", columns, rows, _more_rows(len(data.jobs)))


def _end_to_end(items: Sequence[DeliveryStats], key: str) -> Table:
    """Return the end-to-end times of jobs or queues."""
    known = sorted(
        (item for item in items if item.finished), key=lambda item: -(item.end_to_end.p50 or 0)
    )
    shown = known[:_PAGE_ROWS]
    largest = max((item.end_to_end.p50 or 0 for item in shown), default=0)
    rows = [
        [
            Cell(text(getattr(item, key), _NAME_CHARS), "name"),
            Cell(count(item.finished)),
            Cell(seconds(time.p50), fraction=(time.p50 or 0) / (largest or 1)),
            *(Cell(seconds(value)) for value in (time.p95, time.p99, time.longest)),
        ]
        for item in shown
        for time in [item.end_to_end]
    ]
    columns = [(key, "name"), *_numbers("finished, p50, p95, p99, max")]
    return Table(f"End-to-end time by {key}", columns, rows, _more_rows(len(known), _PAGE_ROWS))


def _steps(data: ReportData) -> Table:
    steps = data.step_groups
    rank = {job.job: number for number, job in enumerate(data.jobs)}
    # Steps can exceed the run time if they are concurrent, or if their run was suspended.
    totals: defaultdict[str | None, float] = defaultdict(float)
    for step in steps:
        totals[step.job] += step.run.total
    for job in data.jobs:
        totals[job.job] = max(totals[job.job], job.run.total)
    rows = [
        [
            Cell(text(step.job, _NAME_CHARS), "name"),
            Cell(_step_name(step), "name"),
            Cell(count(step.runs)),
            _failure_rate(step.unsuccessful, step.runs),
            Cell(count(step.interrupted), is_bad=step.interrupted > 0),
            *_run_cells(step.run, step.run.p95, totals[step.job]),
        ]
        for step in sorted(steps[:_PAGE_JOB_ROWS], key=lambda s: rank.get(s.job, len(rank)))
    ]
    labels = "runs, failure rate, interrupted, p50, p95, max, share of the job's run time"
    columns = [("job", "name"), ("step", "name"), *_numbers(labels)]
    return Table("Steps by job and total run time", columns, rows, _more_rows(len(steps)))


def _step_name(step: StepStats) -> str:
    name = text(step.step, _NAME_CHARS)
    return name if step.names == 1 else f"{name} ({count(step.names)} names)"


def _numbers(labels: str) -> list[tuple[str, str]]:
    return [(label, "number") for label in labels.split(", ")]


def _failure_rate(failures: int, runs: int) -> Cell:
    # An expired message fails without a run.
    return Cell(share(failures, max(runs, failures)), is_bad=failures > 0)


def _run_cells(run: Durations, percentile: float | None, whole: float) -> list[Cell]:
    return [
        *(Cell(seconds(value)) for value in (run.p50, percentile, run.longest)),
        Cell(share(run.total, whole), fraction=run.total / whole if whole else 0),
    ]


def _more_rows(rows: int, shown: int = _PAGE_JOB_ROWS) -> str:
    if rows <= shown:
        return ""
    at_least = "at least " if rows == MAX_ROWS else ""
    return f"and {at_least}{count(rows - shown)} more; see tables/"


def _letters(data: ReportData) -> Table:
    causes = group_by_fingerprint(data.letters or [], lambda row: row.letters)[:_PAGE_ROWS]
    totals = [sum(row.letters for row in cause) for cause in causes]
    rows = []
    for cause, total in zip(causes, totals, strict=True):
        latest = max(cause, key=lambda row: row.last)
        error = f"{latest.type} in {latest.place}" if latest.place else latest.type
        queues = ", ".join(f"{_scope(row)}: {count(row.letters)}" for row in cause)
        rows.append(
            [
                Cell(text(error, _NAME_CHARS), "name"),
                Cell(count(total), fraction=total / (totals[0] or 1)),
                Cell(text(queues, _MESSAGE_CHARS), "name"),
                Cell(text(", ".join(sorted({row.reason for row in cause})), _NAME_CHARS), "name"),
                Cell(text(headline(latest.type, latest.message) or None, _NAME_CHARS), "text"),
                Cell(timestamp(min(row.first for row in cause))),
                Cell(timestamp(latest.last)),
                Cell(text(latest.fingerprint, _NAME_CHARS), "code"),
            ]
        )
    columns = (
        ("error", "name"),
        ("count", "number"),
        ("queues", "name"),
        ("reason", "name"),
        ("latest message", "text"),
        ("first seen, UTC", "number"),
        ("last seen, UTC", "number"),
        ("fingerprint", "code"),
    )
    omitted = data.letter_count - sum(totals)
    footer = f"and {count(omitted)} more with other causes; see tables/" if omitted else ""
    return Table("Dead letters by cause", columns, rows, footer)


def _slowest(caption: str, rows: Sequence[SlowDelivery], by: str) -> Table:
    def row(item: SlowDelivery) -> list[Cell]:
        value: float = getattr(item, by) or 0.0
        return [
            Cell(seconds(value), fraction=value / largest if largest else 0),
            Cell(text(item.queue, _NAME_CHARS), "name"),
            *([Cell(text(item.job, _NAME_CHARS), "name")] if has_jobs else []),
            Cell(text(item.id, _NAME_CHARS), "code"),
            Cell(text(item.group, _NAME_CHARS), "name"),
            Cell(count(item.attempt)),
            Cell(text(item.outcome, _NAME_CHARS).replace("_", " "), "name"),
            Cell(timestamp(item.started)),
        ]

    shown = rows[:_PAGE_ROWS]
    has_jobs = any(item.job for item in shown)
    largest = max((getattr(item, by) or 0.0 for item in shown), default=0.0)
    columns = (
        (by, "number"),
        ("queue", "name"),
        *([("job", "name")] if has_jobs else []),
        ("message", "code"),
        ("group", "name"),
        ("attempt", "number"),
        ("outcome", "name"),
        ("started, UTC", "number"),
    )
    return Table(caption, columns, [row(item) for item in shown])


class Cause(NamedTuple):
    """The failures with one fingerprint, formatted for the page."""

    type: str
    place: str
    fraction: float
    frequency: str
    queues: list[str]
    message: str
    traceback: str
    period: str
    ids: Sequence[str]
    fingerprint: str


def _message(failure: Failure) -> str:
    """Return the start of an error's message or, for Spark, one line for each cause."""
    if not is_spark_type(failure.type):
        return text(failure.message, _MESSAGE_CHARS)
    return "\n".join(text(line, _MESSAGE_CHARS) for line in cause_lines(failure.message))


def _cause(rows: list[Failure], data: ReportData) -> Cause:
    total = data.total.unsuccessful
    deliveries = sum(row.deliveries for row in rows)
    latest = max(rows, key=lambda row: row.last)
    queues = [
        f"{_scope(row)}: {count(row.deliveries)} ({_outcomes(row)})" for row in rows[:_PAGE_ROWS]
    ]
    if len(rows) > _PAGE_ROWS:
        queues.append(f"and {count(len(rows) - _PAGE_ROWS)} more; see tables/")
    return Cause(
        type=text(latest.type or None, _NAME_CHARS),
        place=text(latest.place, _NAME_CHARS),
        fraction=min(1.0, deliveries / total) if total else 0.0,
        frequency=f"{count(deliveries)} deliveries, {share(deliveries, total)}",
        queues=queues,
        message=_message(latest),
        traceback=tail(latest.traceback, _TRACEBACK_CHARS),
        period=f"{timestamp(min(row.first for row in rows))} to {timestamp(latest.last)} UTC",
        ids=[text(id, _NAME_CHARS) for id in latest.ids],
        fingerprint=text(latest.fingerprint, _NAME_CHARS),
    )


def _scope(row: Failure | DeadLetterStats) -> str:
    group = "" if row.group in {None, "default"} else f" (group {text(row.group, _NAME_CHARS)})"
    return f"{text(row.queue, _NAME_CHARS)}{group}"


def _outcomes(row: Failure) -> str:
    timeouts = row.timed_out + row.dead_timed_out
    counts = {"dead-lettered": row.dead, "crashed": row.crashed, "timed out": timeouts}
    return ", ".join(f"{count(n)} {name}" for name, n in counts.items() if n) or "all retried"


def _more_causes(causes: list[list[Failure]], data: ReportData) -> str:
    shown = sum(row.deliveries for rows in causes[:_PAGE_CAUSES] for row in rows)
    omitted = data.total.unsuccessful - shown
    if len(causes) <= _PAGE_CAUSES or omitted <= 0:
        return ""
    return f"{count(omitted)} more failures have other causes; see tables/."
