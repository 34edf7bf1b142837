"""Incremental export of history, messages or dead letters to Parquet."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from embedq.errors import EmbedqError, InvalidOption, MessagesGone
from embedq.spark.datasource.options import (
    QueueOrOptions,
    ReadOptions,
    parse_read_options,
    resolve_options,
)
from embedq.spark.datasource.scanner import open_scanner
from embedq.spark.dependencies import spark_version
from embedq.spark.pipelines.batches import Dataset
from embedq.spark.pipelines.storage import Directory, not_shared, open_directory
from embedq.spark.sessions import expose_embedq_errors, is_connect, register, run_query

if TYPE_CHECKING:
    from pyspark.sql import DataFrame, SparkSession
    from pyspark.sql.streaming.query import StreamingQuery

#: Default for `maxOffsetsPerTrigger`.
BATCH_ROWS: Final = 500_000
#: Options that must stay the same for the lifetime of an archive.
_SUBSCRIPTION_OPTIONS: Final = ("subscribe", "subscribepattern", "states")
#: The columns that identify a row, also across databases and restored backups.
_ROW_KEYS: Final = {
    "messages": ["id", "put_at"],
    "history": ["id", "group", "attempt", "closed", "ended_at"],
    "dead": ["id", "number", "died_at"],
}
#: The column that offsets refer to.
_POSITIONS: Final = {"messages": "seq", "history": "closed", "dead": "number"}

#: The record of a dataset's subscription and the end offset of its last complete run. It remains
#: when the checkpoint is removed. Releases up to 0.2.0 did not write it.
_SUMMARY: Final = "_archive.json"
_NUMBERING: Final = "numbering.json"

_log = logging.getLogger("embedq.spark")

Progress = Callable[[int, int], None]


class Archived(NamedTuple):
    """The result of `archive`.

    Attributes:
        batches: The number of batches written.
        rows: The number of rows written.
        offset: The offset up to which the archive is complete, or 0 if Spark reported none.
    """

    batches: int
    rows: int
    offset: int


@expose_embedq_errors()
def archive(
    spark: SparkSession,
    options: QueueOrOptions,
    folder: str | Path,
    *,
    progress: Progress | None = None,
    **overrides: object,
) -> Archived:
    """Write the rows that were added since the last run to Parquet.

    Each batch goes to `<folder>/<include>/batch=<number>`. It is committed by a manifest, once the
    rows that the driver sees there equal the rows that were read. The next run overwrites an
    uncommitted batch, so readers other than Spark also see each row once. Progress is stored in
    `<folder>/_checkpoint`. If that is removed or outdated, the rows that the archive lacks are
    appended, and a warning is logged if some are no longer available. Do not run two archives on
    one folder concurrently.

    Args:
        spark: The session.
        options: The queue, or read options. `include` defaults to "history" and
            `startingOffsets` to "earliest". When archiving messages with a `group`, its offset
            advances only past committed batches. `jobColumns` defaults to "true" for a new
            archive, and otherwise to the setting of the archive's last batch.
        folder: A directory that the driver and all executors share: a local path, or a URI such
            as `"s3a://bucket/archive"`.
        progress: Called for each batch with the batch count and the rows in that batch. Through
            Spark Connect, the calls follow the last batch.
        **overrides: Read options to add or replace, such as `failOnDataLoss=False`.

    Returns:
        The number of batches and rows written.

    Raises:
        MissingExtra: PySpark 4.0 or later is not installed.
        InvalidOption: `folder` is inaccessible, is not shared, or contains an archive of different
            queues.
        MessagesGone: Rows were deleted before they were archived.
        NotRetained: A queue does not retain the rows to archive.
        SparkFailed: Spark did not report the row count of a batch within five minutes.
        StreamingQueryException: The query failed. The errors above are also instances of this
            class if they end the query.
    """
    register(spark)
    from embedq.spark.datasource.reader import commit_offset  # noqa: PLC0415

    target = open_directory(spark, folder, "folder")
    settings = _with_defaults(resolve_options(options, overrides, "options"))
    state = _Archive(target, settings["include"])
    if "jobcolumns" not in settings:
        columns = state.dataset.columns()
        settings["jobcolumns"] = str(columns is None or "job" in columns)
    state.check_subscription(settings)
    with suppress(EmbedqError):  # the query raises the same error
        _warn_of_gap(state, parse_read_options(settings))
    writer = state.writer()
    written: list[int] = []

    def report(rows: int) -> None:
        written.append(rows)
        if progress is not None:
            progress(len(written), rows)

    def write(batch: DataFrame, number: int) -> None:
        report(writer.write(batch, number))

    def start() -> StreamingQuery:
        return (
            spark.readStream.format("embedq")
            .options(**settings)
            .load()
            .writeStream.foreachBatch(writer if is_connect(spark) else write)
            .option("checkpointLocation", state.checkpoint.uri)
            .trigger(availableNow=True)
            .start()
        )

    if spark_version() < (4, 2) and state.planned > state.finished:
        run_query(start)  # these versions run only one batch per query
    offset = _end_offset(run_query(start))
    if is_connect(spark):  # the writer ran on the server
        for rows in state.new_row_counts():
            report(rows)
    state.record_run(settings, offset)
    if offset:
        # Spark commits a batch to the source only when the next one begins.
        commit_offset(parse_read_options(settings), offset)
    return Archived(len(written), sum(written), offset.get("seq", 0))


def _with_defaults(settings: Mapping[str, str]) -> dict[str, str]:
    defaults = {"include": "history", "startingoffsets": "earliest"}
    if spark_version() >= (4, 2):
        defaults["maxoffsetspertrigger"] = str(BATCH_ROWS)
    return {**defaults, **settings}


class _Archive:
    """The state of one dataset and its checkpoint at the beginning of a run."""

    def __init__(self, folder: Directory, include: str) -> None:
        self._folder = folder
        self._include = include
        self.dataset = Dataset(folder / include)
        self.checkpoint = folder / "_checkpoint" / include
        #: The numbers of the last batches that Spark began and finished, or -1.
        self.planned, self.finished = self._last_logged("offsets"), self._last_logged("commits")
        last = max(self.dataset.committed(), default=-1)
        self.summary = (last >= 0 and self.dataset.directory.read_record(_SUMMARY)) or {}
        self._numbering = self.checkpoint.read_record(_NUMBERING) or {"shift": 0, "behind": False}
        if last > self._numbering["shift"] + self.planned:
            self._numbering = {"shift": last - self.finished, "behind": True}
            self.checkpoint.write_record(_NUMBERING, self._numbering)

    def check_subscription(self, settings: Mapping[str, str]) -> None:
        """Reject a changed subscription, because the stored offset would skip its older rows."""
        checkpoints, name = self._folder / "_checkpoint", f"{self._include}.json"
        requested = _subscription(settings)
        recorded = checkpoints.read_record(name) if self.planned >= 0 else None
        stored = recorded if self.planned >= 0 else self._archived_subscription(settings)
        if stored is not None and stored != requested:
            raise InvalidOption(
                f"{str(self._folder)!r} contains an archive of {_format_options(stored)}, "
                f"but this run requests {_format_options(requested)}",
                hint="use a separate folder for each set of queues",
                argument="folder",
            )
        if recorded is None:
            checkpoints.write_record(name, requested)

    def writer(self) -> _BatchWriter:
        """Return the function that writes this run's batches."""
        return _BatchWriter(str(self._folder), self._include, **self._numbering)

    def new_row_counts(self) -> list[int]:
        """Return the row count of each batch that Spark has finished during this run."""
        numbers = range(self.finished + 1, self._last_logged("commits") + 1)
        return [self.dataset.count_rows(n + self._numbering["shift"]) for n in numbers]

    def record_run(self, settings: Mapping[str, str], offset: Mapping[str, Any]) -> None:
        """Record a complete run. An empty `offset` keeps the previous one."""
        options = parse_read_options(settings)
        # A run with an ending bound may have stopped before the last archived row.
        if self._numbering["behind"] and options.end is None and options.until_ms is None:
            self.checkpoint.write_record(_NUMBERING, self._numbering | {"behind": False})
        offset = offset or self.summary.get("offset", {})
        summary = {"subscription": _subscription(settings), "offset": offset}
        if summary != self.summary and self.dataset.directory.exists():
            self.dataset.directory.write_record(_SUMMARY, summary)

    def _archived_subscription(self, settings: Mapping[str, str]) -> dict[str, str] | None:
        """Return the summary's subscription, or the archived queues if `settings` omit one."""
        if stored := self.summary.get("subscription"):
            return dict(stored)
        queues = self.dataset.queues()
        if queues and not all(map(parse_read_options(settings).subscribes_to, queues)):
            return {"subscribe": ",".join(sorted(queues))}
        return None

    def _last_logged(self, log: str) -> int:
        names = (self.checkpoint / log).names()
        return max((int(name) for name in names if name.isdecimal()), default=-1)


@dataclass(frozen=True)
class _BatchWriter:
    """Writes the batches of a query. Spark Connect sends it to the server.

    Attributes:
        folder: The archive's path or URI.
        include: The dataset.
        shift: Added to Spark's batch numbers. It grows when the checkpoint is behind the archive,
            so that a committed batch is never overwritten.
        behind: Whether a batch may contain rows that are already archived.
    """

    folder: str
    include: str
    shift: int
    behind: bool

    def __call__(self, batch: DataFrame, number: int) -> None:
        self.write(batch, number)

    def write(self, batch: DataFrame, number: int) -> int:
        """Commit one batch unless it is committed, and return its row count."""
        target = open_directory(batch.sparkSession, self.folder, "folder")
        if not (target / "_checkpoint" / f"{self.include}.json").exists():
            raise not_shared(f"the Spark driver does not see this program's {self.folder!r}")
        dataset, number = Dataset(target / self.include), number + self.shift
        if dataset.is_committed(number):
            return dataset.count_rows(number)
        if self.behind and (archived := dataset.read(batch.schema)) is not None:
            keys = _ROW_KEYS[self.include.lower()]
            batch = batch.join(archived, keys, "anti").select(batch.columns)
        return dataset.write(number, batch)


def _warn_of_gap(state: _Archive, options: ReadOptions) -> None:
    """Log a warning if the query will skip unarchived rows instead of failing."""
    from embedq.spark.datasource.reader import Subscription  # noqa: PLC0415

    dataset, has_checkpoint = state.dataset, state.planned >= 0
    if has_checkpoint and options.fail_on_data_loss:
        return
    offset = state.summary.get("offset")
    if not offset:
        if (position := dataset.last_position(_POSITIONS[options.feed])) is None:
            return
        offset = {"v": 1, "seq": position}
    cause = None
    with open_scanner(options) as scanner:
        subscription = Subscription(scanner, options._replace(fail_on_data_loss=True))
        try:
            end = subscription.resume(offset)
        except MessagesGone as error:
            cause = error.message
        else:
            start = end if has_checkpoint else subscription.starting_offset("earliest")["seq"]
            if subscription.has_rows(end, start):
                cause = f"it ends at offset {end}, but this run starts at {start}"
            elif options.group and subscription.unretained and not subscription.registered:
                cause = f"group {options.group!r} was removed"
    if cause is not None:
        _log.warning(
            "rows may be missing from the archive %r: %s; continuing because %s",
            str(dataset.directory),
            cause,
            "failOnDataLoss=false" if has_checkpoint else "the archive has no checkpoint",
        )


def _subscription(settings: Mapping[str, str]) -> dict[str, str]:
    requested = {name: settings[name] for name in _SUBSCRIPTION_OPTIONS if name in settings}
    if "subscribe" in requested:
        names = sorted({name.strip() for name in requested["subscribe"].split(",")})
        requested["subscribe"] = ",".join(names)
    return requested


def _format_options(requested: Mapping[str, str]) -> str:
    return " ".join(f"{name}={value!r}" for name, value in requested.items())


def _end_offset(query: StreamingQuery) -> dict[str, Any]:
    """Return the query's last end offset, or an empty dict if it has none."""
    last = query.lastProgress
    offset = json.loads(last.json)["sources"][0]["endOffset"] if last else None
    # Spark Connect returns the offset as JSON text.
    return (json.loads(offset) if isinstance(offset, str) else offset) or {}
