"""The input of a report: the deliveries, failures and dead letters of an archive or of queues."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from embedq.errors import InvalidOption
from embedq.spark.datasource.options import ReadOptions, parse_read_options
from embedq.spark.datasource.reader import Subscription
from embedq.spark.datasource.scanner import open_scanner
from embedq.spark.pipelines.batches import SUMMARY, Dataset
from embedq.spark.pipelines.causes import DEAD_LETTER_SCHEMA
from embedq.spark.pipelines.periods import Period
from embedq.spark.pipelines.reading import has_dataset, read_period
from embedq.spark.pipelines.storage import Directory
from embedq.support.database_url import is_postgres_url, parse_url

if TYPE_CHECKING:
    from pyspark.sql import DataFrame, SparkSession

_DELIVERY_SCHEMA: Final = (
    "queue string, id string, `group` string, attempt int, worker string, "
    "started_at timestamp, ended_at timestamp, outcome string, put_at timestamp, job string, "
    "due_at timestamp, lateness_s double, "
    "steps array<struct<name: string, outcome: string, duration_s: double>>"
)
_ERROR_SCHEMA: Final = "error_type string, error_message string, error_traceback string"
_FAILURE_SCHEMA: Final = (
    f"queue string, id string, `group` string, ended_at timestamp, outcome string, {_ERROR_SCHEMA}"
)
RETRY_OUTCOMES: Final = ("failed", "timed_out", "crashed")
_FAILURE_OUTCOMES: Final = (*RETRY_OUTCOMES, "dead")
#: Options whose meaning differs between the history and dead letters.
_UNSUPPORTED_OPTIONS: Final = ("states", "startingOffsets", "endingOffsets")
#: Options that a report ignores.
_IGNORED_OPTIONS: Final = ("include", "group", "maxhold", "maxoffsetspertrigger")
_NO_SUCCESSFUL_RUN: Final = (
    "No run that archives the history has succeeded in this directory, so deliveries may be "
    "missing. Run the archive pipeline, correct any error, and create the report again."
)

_log = logging.getLogger("embedq.spark")


class ReportInput(NamedTuple):
    """The input of a report. `letters` is None if dead letters were not archived."""

    deliveries: DataFrame
    failures: DataFrame
    letters: DataFrame | None
    source: str
    #: The queues without `retain=`, or None for an archive, which does not record them.
    unretained: Collection[str] | None = None
    notices: tuple[str, ...] = ()


def load_archive(folder: Directory, period: Period) -> ReportInput:
    """Verify the files of a period and create DataFrames. Raises InvalidOption or StorageError."""
    if not any((folder / name).exists() for name in ("history", "dead", "_checkpoint")):
        raise InvalidOption(
            f"{str(folder)!r} is not an archive: it contains neither history/ nor dead/",
            hint="pass the directory written by archive(), not one of its subdirectories, or "
            "queue.spark_options()",
            argument="source",
        )
    # One DataFrame serves deliveries and failures, because each one looks up every file.
    dataset = Dataset(folder / "history")
    history = read_period(dataset, period, f"{_DELIVERY_SCHEMA}, {_ERROR_SCHEMA}")
    # The releases that wrote no summary also wrote no manifests.
    newest = next(dataset.newest_first(), None)
    has_run = dataset.directory.read_record(SUMMARY) or (newest and newest.manifest.rows is None)
    if not has_run:
        _log.warning("%s: %s", folder, _NO_SUCCESSFUL_RUN)
    letters = None
    # Archived dead letters remain in the archive after a redrive.
    if has_dataset(folder, "dead"):
        letters = read_period(Dataset(folder / "dead"), period, DEAD_LETTER_SCHEMA)
    return ReportInput(
        history,
        history.where(history.outcome.isin(*_FAILURE_OUTCOMES)),
        letters,
        f"archive directory {folder.name!r}",
        notices=() if has_run else (_NO_SUCCESSFUL_RUN,),
    )


def load_queues(spark: SparkSession, options: Mapping[str, str]) -> ReportInput:
    """Create DataFrames of live queues without reading them. Raises InvalidOption."""
    settings = {name.lower(): value for name, value in options.items()}
    for option in _UNSUPPORTED_OPTIONS:
        if settings.get(option.lower()):
            raise InvalidOption(
                f"report() does not support {option}={settings[option.lower()]!r}, because "
                "deliveries and dead letters have different states and offsets",
                hint="remove it; use startingTimestamp and endingTimestamp to select a period",
                argument=option,
            )
    settings = {name: value for name, value in settings.items() if name not in _IGNORED_OPTIONS}
    read_options = parse_read_options({**settings, "include": "history"})
    with open_scanner(read_options) as scanner:
        subscription = Subscription(scanner, read_options)
    # Deliveries and failures are read separately, so pin both to the same end offset.
    history = {
        **settings,
        "include": "history",
        "endingoffsets": f'{{"seq": {subscription.head}}}',
    }

    def rows(schema: str, **overrides: str) -> DataFrame:
        return (
            spark.read.format("embedq").options(**{**history, **overrides}).schema(schema).load()
        )

    return ReportInput(
        rows(f"{_DELIVERY_SCHEMA}, error_type string"),
        rows(_FAILURE_SCHEMA, states=",".join(_FAILURE_OUTCOMES)),
        rows(DEAD_LETTER_SCHEMA, include="dead", endingoffsets="latest"),
        _describe_source(read_options),
        subscription.unretained,
    )


def _describe_source(read_options: ReadOptions) -> str:
    """Describe the source without its directory, because reports get shared."""
    location = read_options.path or read_options.endpoint or ""
    if is_postgres_url(location):
        location = f"the PostgreSQL schema {parse_url(location).schema}"
    elif read_options.path is not None:
        location = Path(location).name
    if read_options.pattern is not None:
        return f"queues matching {read_options.pattern} in {location}"
    noun = "queue" if len(read_options.names) == 1 else "queues"
    return f"{noun} {', '.join(read_options.names)} in {location}"
