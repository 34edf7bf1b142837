"""Write the report's tables as CSV and Parquet files."""

from __future__ import annotations

import csv
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, Final

import pyarrow as pa
from pyarrow import parquet

from embedq.spark.pipelines.reports.model import (
    Attempt,
    DeadLetterStats,
    DeliveryStats,
    Failure,
    ReportData,
    SlowDelivery,
    StepStats,
)
from embedq.support.printable import escape_controls

#: A spreadsheet treats a cell with one of these prefixes as a formula.
_FORMULA_PREFIXES: Final = ("=", "+", "-", "@", "\t", "\r", "\n")
_TIMESTAMP: Final = pa.timestamp("us", tz="UTC")

#: Maps a column name to its Arrow type and a function that extracts its value from a row.
Columns = Mapping[str, tuple[pa.DataType, Callable[[Any], object]]]


def _get(name: str, kind: pa.DataType) -> tuple[pa.DataType, Callable[[Any], object]]:
    return kind, lambda row: getattr(row, name)


def _texts(*names: str) -> Columns:
    return {name: _get(name, pa.string()) for name in names}


def _counts(*names: str) -> Columns:
    return {name: _get(name, pa.int64()) for name in names}


def _timestamps(*names: str) -> Columns:
    return {name: _get(name, _TIMESTAMP) for name in names}


def _times(metric: str, *percentiles: str) -> Columns:
    def part(name: str) -> Callable[[Any], object]:
        return lambda row: getattr(getattr(row, metric), name)

    names = (*percentiles, "longest", "total")
    return {f"{metric}_{name}_s": (pa.float64(), part(name)) for name in names}


_STATS: Final[Columns] = {
    **_counts("deliveries", "messages", "acked", "acked_at_once", "failed", "timed_out"),
    **_counts("crashed", "dead", "expired", "cancelled", "waits"),
    **_times("wait", "p50", "p90", "p99"),
    **_times("run", "p50", "p90", "p99"),
    **_timestamps("first", "last"),
}
_END_TO_END: Final[Columns] = {
    **_counts("finished"),
    **_times("end_to_end", "p50", "p90", "p95", "p99"),
}
_LAST_TIMEOUTS: Final = _counts("dead_timed_out")
_STEPS: Final[Columns] = {
    **_texts("job", "step"),
    **_counts("runs", "failed", "interrupted"),
    **_times("run", "p50", "p90", "p95", "p99"),
}
_IDS: Final[Columns] = {"ids": (pa.string(), lambda row: " ".join(row.ids))}
_SLOW: Final[Columns] = {
    **_texts("queue", "group", "id", "worker"),
    **_counts("attempt"),
    **_texts("outcome"),
    **_timestamps("started"),
    "wait_s": (pa.float64(), lambda row: row.wait),
    "run_s": (pa.float64(), lambda row: row.run),
}
#: Programs may read columns by position, so new columns go at the end.
_TABLES: Final[Mapping[str, Columns]] = {
    "queues": {**_texts("queue"), **_STATS, **_END_TO_END, **_LAST_TIMEOUTS},
    "consumers": {**_texts("queue", "group"), **_STATS, **_LAST_TIMEOUTS},
    "workers": {**_texts("queue", "group", "worker"), **_STATS, **_LAST_TIMEOUTS},
    "jobs": {
        **_texts("job"),
        **_STATS,
        **_times("wait", "p95"),
        **_times("run", "p95"),
        **_END_TO_END,
        **_LAST_TIMEOUTS,
    },
    "steps": _STEPS,
    "times": {**_timestamps("since"), **_STATS, **_LAST_TIMEOUTS},
    "queue_times": {**_texts("queue"), **_timestamps("since"), **_STATS, **_LAST_TIMEOUTS},
    "attempts": {**_texts("queue"), **_counts("attempt", "acked", "dead", "again")},
    "failures": {
        **_texts("fingerprint", "queue", "group", "type", "place", "message"),
        **_counts("deliveries", "timed_out", "crashed", "dead"),
        **_timestamps("first", "last"),
        **_IDS,
        **_LAST_TIMEOUTS,
    },
    "dead_letters": {
        **_texts("fingerprint", "queue", "group", "reason", "type", "place", "message"),
        **_counts("letters"),
        **_timestamps("first", "last"),
        **_IDS,
    },
    "longest_runs": _SLOW,
    "longest_waits": _SLOW,
    "step_groups": {**_STEPS, **_counts("names")},
}
Row = DeliveryStats | StepStats | Attempt | Failure | DeadLetterStats | SlowDelivery


def write_tables(data: ReportData, folder: Path) -> tuple[Path, ...]:
    """Write each table as `<name>.csv` and `<name>.parquet`, and return the paths.

    Times are in UTC and durations in seconds. An empty queue name stands for all other queues. In
    CSV, formula-like cells are prefixed with an apostrophe and control characters are escaped.
    Parquet values are unchanged.
    """
    folder.mkdir(parents=True, exist_ok=True)
    written: list[Path] = []
    for name, columns in _TABLES.items():
        rows = _rows(data, name)
        values = {column: [get(row) for row in rows] for column, (_, get) in columns.items()}
        written += [folder / f"{name}.csv", folder / f"{name}.parquet"]
        _write_csv(written[-2], columns, zip(*values.values(), strict=True))
        schema = pa.schema([(column, kind) for column, (kind, _) in columns.items()])
        parquet.write_table(pa.table(values, schema=schema), written[-1])
    return tuple(written)


def _rows(data: ReportData, name: str) -> Sequence[Row]:
    special: dict[str, Sequence[Row]] = {
        "times": data.intervals,
        "queue_times": data.queue_intervals,
        "dead_letters": data.letters or [],
    }
    rows: Sequence[Row] = special[name] if name in special else getattr(data, name)
    return rows


def _write_csv(path: Path, names: Iterable[str], rows: Iterable[tuple[object, ...]]) -> None:
    # A lone surrogate in corrupt text must not fail the report.
    with path.open("w", encoding="utf-8", errors="backslashreplace", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(names)
        writer.writerows(map(_cell, row) for row in rows)


def _cell(value: object) -> object:
    if isinstance(value, str):
        shown = escape_controls(value, keep="\n\t\r")
        return f"'{shown}" if shown.startswith(_FORMULA_PREFIXES) else shown
    if isinstance(value, datetime):
        return value.isoformat(timespec="milliseconds")
    return value
