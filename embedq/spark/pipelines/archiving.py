"""Incremental export of history, messages or dead letters to Parquet."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from embedq.errors import EmbedqError, InvalidOption, short_repr
from embedq.spark.datasource.options import QueueOrOptions, parse_read_options, resolve_options
from embedq.spark.datasource.scanner import open_scanner
from embedq.spark.dependencies import spark_version
from embedq.spark.pipelines.batches import COLUMNS, SUMMARY, Dataset, retry_if_compacted
from embedq.spark.pipelines.reading import archived_queues
from embedq.spark.pipelines.storage import Directory, not_shared, open_directory, read_parquet
from embedq.spark.pipelines.writing import append, highest_position
from embedq.spark.sessions import expose_embedq_errors, is_connect, register, run_query

if TYPE_CHECKING:
    from pyspark.sql import DataFrame, SparkSession
    from pyspark.sql.streaming.query import StreamingQuery

#: Default for `maxOffsetsPerTrigger`.
BATCH_ROWS: Final = 500_000
#: Options that must stay the same for the lifetime of an archive.
_SUBSCRIPTION_OPTIONS: Final = ("subscribe", "subscribepattern", "states")
#: The record of the difference between the archive's batch numbers and Spark's.
_NUMBERING: Final = "numbering.json"
_STOPPED_EARLY: Final = (
    "the archive %r stops at offset %d, before a call whose arguments a debounced call can still "
    "replace; run it again after that call has run, to add it and the later messages"
)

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
    uncommitted batch. Progress is stored in `<folder>/_checkpoint`. If that is removed or
    outdated, or the database is restored, the rows that the archive lacks are appended, and a
    warning is logged if some are no longer available. With `subscribePattern`, queues that retain
    nothing are skipped with a warning. Do not run two archives on one folder concurrently.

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
        NotRetained: A queue in `subscribe`, or every matching queue, does not retain its rows.
        StorageError: A batch that must be compared with the new rows is incomplete.
        SparkFailed: Spark did not report the row count of a batch within five minutes.
        StreamingQueryException: The query failed. The errors above are also instances of this
            class if they end the query.
    """
    register(spark)
    from embedq.spark.datasource.reader import commit_offset  # noqa: PLC0415

    target = open_directory(spark, folder, "folder")
    settings = _with_defaults(resolve_options(options, overrides, "options"))
    if settings["include"].lower() not in COLUMNS:
        raise InvalidOption(
            f"include must be one of {', '.join(COLUMNS)}, got {short_repr(settings['include'])}",
            hint="call archive() once for each value, with the same folder",
            argument="include",
        )
    state = _Archive(target, settings["include"])
    if "jobcolumns" not in settings:
        columns = state.columns()
        settings["jobcolumns"] = str(columns is None or "job" in columns)
    state.check_subscription(settings)
    source = settings
    with suppress(EmbedqError):  # the query raises the same error
        source = state.check_source(settings)
    written: list[int] = []

    def report(rows: int) -> None:
        written.append(rows)
        if progress is not None:
            progress(len(written), rows)

    offset = state.run(source, report)
    state.record_run(settings, offset)
    state.check_end(source, offset or state.summary.get("offset", {}))
    if offset:
        # Spark commits a batch to the source only when the next one begins.
        commit_offset(parse_read_options(source), offset)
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
        has_batches = self.dataset.last_number() >= 0
        self.summary = (has_batches and self.dataset.directory.read_record(SUMMARY)) or {}
        #: The position that the run should reach, if a debounced call can stop it earlier.
        self._expected = 0

    def columns(self) -> list[str] | None:
        """Return the columns of the last committed batch, or None if there is none."""
        for batch in self.dataset.newest_first():
            if batch.files or batch.manifest.columns:
                return batch.manifest.columns or read_parquet(batch.files).columns
        return None

    def check_subscription(self, settings: Mapping[str, str]) -> None:
        """Reject a changed subscription, because an archive has the same queues throughout."""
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

    def check_source(self, settings: dict[str, str]) -> dict[str, str]:
        """Warn of the queues and rows that the query will skip, and return its options."""
        from embedq.spark.datasource.reader import Subscription  # noqa: PLC0415
        from embedq.spark.pipelines import continuity  # noqa: PLC0415  # loads PySpark

        options, has_checkpoint = parse_read_options(settings), self.planned >= 0
        with open_scanner(options) as scanner:
            if pattern := continuity.skip_unretained(scanner, options):
                settings = settings | {"subscribepattern": pattern}
                options = options._replace(pattern=pattern)
            if (subscription := Subscription(scanner, options)).info.debounced:
                self._expected = subscription.ending_position()
            if (has_checkpoint and options.fail_on_data_loss) or not (end := self._end()):
                return settings
            gap = continuity.describe_gap(scanner, options, end, has_checkpoint=has_checkpoint)
        if gap is not None:
            _log.warning(
                "rows may be missing from the archive %r: %s; continuing because %s",
                str(self.dataset.directory),
                gap,
                "failOnDataLoss=false" if has_checkpoint else "the archive has no checkpoint",
            )
        return settings

    def check_end(self, source: Mapping[str, str], offset: Mapping[str, Any]) -> None:
        """Warn if the run has left messages that existed when it began."""
        from embedq.spark.datasource.reader import Subscription  # noqa: PLC0415

        options, end = parse_read_options(source), offset.get("seq", 0)
        if end < self._expected:
            with open_scanner(options) as scanner:
                if Subscription(scanner, options).has_rows(end, self._expected):
                    _log.warning(_STOPPED_EARLY, str(self.dataset.directory), end)

    def run(self, source: Mapping[str, str], report: Callable[[int], None]) -> dict[str, Any]:
        """Run the query, report the row count of each batch, and return the end offset."""
        spark = self._folder.spark
        shift = (self.checkpoint.read_record(_NUMBERING) or {}).get("shift", 0)
        # If finished batches are missing, their numbers stay unused, so that readers notice.
        first = max(self.dataset.last_number(), self.finished + shift) + 1
        writer = _BatchWriter(str(self._folder), self._include, first - (self.finished + 1))
        if writer.shift != shift:
            self.checkpoint.write_record(_NUMBERING, {"shift": writer.shift})

        def write(batch: DataFrame, number: int) -> None:
            report(writer.write(batch, number))

        def start() -> StreamingQuery:
            return (
                spark.readStream.format("embedq")
                .options(**source)
                .load()
                .writeStream.foreachBatch(writer if is_connect(spark) else write)
                .option("checkpointLocation", self.checkpoint.uri)
                .trigger(availableNow=True)
                .start()
            )

        if spark_version() < (4, 2) and self.planned > self.finished:
            run_query(start)  # these versions run only one batch per query
        offset = _end_offset(run_query(start))
        if is_connect(spark):  # the writer ran on the server
            new = takewhile(lambda batch: batch.name.first >= first, self.dataset.newest_first())
            for batch in reversed(list(new)):
                report(batch.manifest.rows or 0)
        return offset

    def record_run(self, settings: Mapping[str, str], offset: Mapping[str, Any]) -> None:
        """Record a complete run. An empty `offset` keeps the previous one."""
        offset = offset or self.summary.get("offset", {})
        last = self.dataset.last_number()
        # Without a checkpoint, the run has appended the rows of any missing batches.
        if self.planned >= 0 and (expected := self.summary.get("batch", -1)) > last:
            _log.warning(
                "the archive %r ends with batch %d, expected %d; restore the missing batches, or "
                "delete %r and run again with startingOffsets=earliest, the default, to append "
                "the rows that the database still has; if a batch lacks only its manifest, first "
                "call committed_files() and write the manifest that its error suggests",
                *(str(self.dataset.directory), last, expected, str(self.checkpoint)),
            )
            last = expected
        summary = {"subscription": _subscription(settings), "offset": offset, "batch": last}
        if summary != self.summary and self.dataset.directory.exists():
            self.dataset.directory.write_record(SUMMARY, summary)

    def _archived_subscription(self, settings: Mapping[str, str]) -> dict[str, str] | None:
        """Return the summary's subscription, or the archived queues if `settings` omit one."""
        if stored := self.summary.get("subscription"):
            return dict(stored)
        queues = retry_if_compacted([self.dataset], lambda: archived_queues(self.dataset))
        if queues and not all(map(parse_read_options(settings).subscribes_to, queues)):
            return {"subscribe": ",".join(sorted(queues))}
        return None

    def _end(self) -> dict[str, Any] | None:
        """Return the offset of the last complete run, or else that of the last archived row."""
        if offset := self.summary.get("offset"):
            return dict(offset)
        position = highest_position(self.dataset)
        return None if position < 0 else {"v": 1, "seq": position}

    def _last_logged(self, log: str) -> int:
        names = (self.checkpoint / log).names()
        return max((int(name) for name in names if name.isdecimal()), default=-1)


@dataclass(frozen=True)
class _BatchWriter:
    """Writes the batches of a query. Spark Connect sends it to the server.

    Attributes:
        folder: The archive's path or URI.
        include: The dataset.
        shift: Added to Spark's batch numbers.
    """

    folder: str
    include: str
    shift: int

    def __call__(self, batch: DataFrame, number: int) -> None:
        self.write(batch, number)

    def write(self, batch: DataFrame, number: int) -> int:
        """Commit the new rows of one batch, and return their count."""
        target = open_directory(batch.sparkSession, self.folder, "folder")
        if not (target / "_checkpoint" / f"{self.include}.json").exists():
            raise not_shared(f"the Spark driver does not see this program's {self.folder!r}")
        return append(Dataset(target / self.include), batch, number + self.shift)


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
