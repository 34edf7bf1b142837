"""Incremental export of history, messages or dead letters to Parquet."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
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
from embedq.spark.sessions import expose_embedq_errors, register, run_query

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

    Each batch goes to `<folder>/<include>/batch=<number>`. The next run overwrites an interrupted
    batch, so readers other than Spark also see each row once. Progress is stored in
    `<folder>/_checkpoint`. If that is removed or outdated, the rows that the archive lacks are
    appended, and a warning is logged if some are no longer available. Do not run two archives on
    one folder concurrently.

    Args:
        spark: The session.
        options: The queue, or read options. `include` defaults to "history" and
            `startingOffsets` to "earliest". When archiving messages with a `group`, its offset is
            committed after the last batch. `jobColumns` defaults to "true" for a new archive,
            and otherwise to the setting of the archive's last batch.
        folder: A local directory.
        progress: Called after each batch with the batch count and the rows in that batch.
        **overrides: Read options to add or replace, such as `failOnDataLoss=False`.

    Returns:
        The number of batches and rows written.

    Raises:
        MissingExtra: PySpark 4.0 or later is not installed.
        InvalidOption: `folder` is a URL or contains an archive of different queues.
        MessagesGone: Rows were deleted before they were archived.
        NotRetained: A queue does not retain the rows to archive.
        StreamingQueryException: The query failed. The two errors above are also instances of
            this class.
    """
    register(spark)
    from embedq.spark.datasource.reader import commit_offset  # noqa: PLC0415

    target = local_folder(folder)
    settings = resolve_options(options, overrides, "options")
    settings = {"include": "history", "startingoffsets": "earliest"} | settings
    if spark_version() >= (4, 2):
        settings.setdefault("maxoffsetspertrigger", str(BATCH_ROWS))
    checkpoint = target / "_checkpoint" / settings["include"]
    keys = _ROW_KEYS.get(settings["include"].lower(), [])  # the source validates the option
    batches = _Batches(target / settings["include"], checkpoint, keys)
    settings.setdefault("jobcolumns", str(batches.has_job_columns()))
    subscription = target / "_checkpoint" / f"{settings['include']}.json"
    has_checkpoint = _last_logged(checkpoint / "offsets") >= 0
    if not has_checkpoint:
        _check_archived_queues(target, batches, settings)
        subscription.unlink(missing_ok=True)  # no offset depends on it
    _check_subscription(subscription, settings)
    with suppress(EmbedqError):  # the query raises the same error
        _warn_of_gap(batches, parse_read_options(settings), has_checkpoint=has_checkpoint)
    written: list[int] = []

    def write(batch: DataFrame, number: int) -> None:
        rows = batches.write(batch, number)
        written.append(rows)
        if progress is not None:
            progress(len(written), rows)

    def start() -> StreamingQuery:
        return (
            spark.readStream.format("embedq")
            .options(**settings)
            .load()
            .writeStream.foreachBatch(write)
            .option("checkpointLocation", str(checkpoint))
            .trigger(availableNow=True)
            .start()
        )

    if spark_version() < (4, 2) and _has_unfinished_batch(checkpoint):
        run_query(start)  # these versions run only one batch per query
    offset = _end_offset(run_query(start))
    batches.mark_caught_up()
    batches.save_manifest(_subscription(settings), offset)
    if offset:
        # Spark commits a batch to the source only when the next one begins.
        commit_offset(parse_read_options(settings), offset)
    return Archived(len(written), sum(written), offset.get("seq", 0))


class _Batches:
    """The batch directories of an archive. A finished directory is never overwritten.

    A directory's number is Spark's batch number plus a shift. The shift grows when the checkpoint
    is behind the archive, and until it has caught up, rows that are already archived are skipped.

    The manifest records the subscription and the end offset of the last complete run. It is stored
    with the batches, so that it remains when the checkpoint is removed. Releases up to 0.2.0 did
    not write it.
    """

    def __init__(self, folder: Path, checkpoint: Path, keys: list[str]) -> None:
        self.folder = folder
        self._keys = keys
        self._manifest_file = folder / "_archive.json"
        self.manifest: dict[str, Any] = {}
        if self._finished() and self._manifest_file.exists():
            self.manifest = json.loads(self._manifest_file.read_text("utf-8"))
        self._file = checkpoint / "numbering.json"
        self._state = {"shift": 0, "behind": False}
        if self._file.exists():
            self._state = json.loads(self._file.read_text("utf-8"))
        last = max(
            (int(path.name.removeprefix("batch=")) for path in self._finished()), default=-1
        )
        if last > self._state["shift"] + _last_logged(checkpoint / "offsets"):
            self._save(shift=last - _last_logged(checkpoint / "commits"), behind=True)

    def write(self, batch: DataFrame, number: int) -> int:
        """Write one batch and return its row count."""
        destination = self.folder / f"batch={number + self._state['shift']:08}"
        if not _is_finished(destination):
            if self._state["behind"]:
                reader = batch.sparkSession.read.schema(batch.schema)
                archived = reader.parquet(*map(str, self._finished()))
                batch = batch.join(archived, self._keys, "anti").select(batch.columns)
            # Delete the files before `_temporary`, so that a part never counts as finished.
            for file in destination.glob("*.parquet"):
                file.unlink()
            batch.write.mode("overwrite").parquet(str(destination))
        return _count_rows(destination)

    def has_job_columns(self) -> bool:
        """Return whether the last finished batch has the job columns, or True if there is none."""
        from pyarrow import parquet  # noqa: PLC0415

        last = max(self._finished(), default=None)
        return last is None or "job" in parquet.read_schema(next(last.glob("*.parquet"))).names

    def mark_caught_up(self) -> None:
        """Record that later batches contain only new rows."""
        if self._state["behind"]:
            self._save(behind=False)

    def save_manifest(self, subscription: Mapping[str, str], offset: Mapping[str, Any]) -> None:
        """Record a complete run. An empty `offset` keeps the previous one."""
        if self._finished():
            offset = offset or self.manifest.get("offset", {})
            _write_json(self._manifest_file, {"subscription": subscription, "offset": offset})

    def queues(self) -> set[str]:
        """Return the names of the queues that have archived rows."""
        return {name for batch in self._finished() for name in _distinct(batch, "queue")}

    def end_offset(self, column: str) -> dict[str, Any] | None:
        """Return the manifest's offset, or else that of the last row, or else None."""
        if self.manifest.get("offset"):
            return dict(self.manifest["offset"])
        for batch in sorted(self._finished(), reverse=True):
            if positions := _distinct(batch, column):
                return {"v": 1, "seq": max(positions)}
        return None

    def _finished(self) -> list[Path]:
        paths = self.folder.glob("batch=*")
        return [p for p in paths if p.name.removeprefix("batch=").isdecimal() and _is_finished(p)]

    def _save(self, **changes: int) -> None:
        self._state |= changes
        _write_json(self._file, self._state)


def _is_finished(batch: Path) -> bool:
    """Return whether Spark has committed a directory."""
    return not (batch / "_temporary").exists() and any(batch.glob("*.parquet"))


def _count_rows(batch: Path) -> int:
    from pyarrow import parquet  # noqa: PLC0415

    return sum(parquet.read_metadata(file).num_rows for file in batch.glob("*.parquet"))


def _distinct(batch: Path, column: str) -> list[Any]:
    from pyarrow import parquet  # noqa: PLC0415

    return list(parquet.read_table(batch, columns=[column])[column].unique().to_pylist())


def _write_json(path: Path, value: object) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_suffix(".part")
    temporary.write_text(json.dumps(value), "utf-8")
    temporary.replace(path)


def _warn_of_gap(batches: _Batches, options: ReadOptions, *, has_checkpoint: bool) -> None:
    """Log a warning if the query will skip unarchived rows instead of failing."""
    from embedq.spark.datasource.reader import Subscription  # noqa: PLC0415

    if has_checkpoint and options.fail_on_data_loss:
        return
    offset = batches.end_offset(_POSITIONS[options.feed])
    if offset is None:
        return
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
            str(batches.folder),
            cause,
            "failOnDataLoss=false" if has_checkpoint else "the archive has no checkpoint",
        )


def _subscription(settings: Mapping[str, str]) -> dict[str, str]:
    requested = {name: settings[name] for name in _SUBSCRIPTION_OPTIONS if name in settings}
    if "subscribe" in requested:
        names = sorted({name.strip() for name in requested["subscribe"].split(",")})
        requested["subscribe"] = ",".join(names)
    return requested


def _check_subscription(path: Path, settings: Mapping[str, str]) -> None:
    """Reject a changed subscription, because the stored offset would skip its older rows."""
    try:
        stored = json.loads(path.read_text("utf-8"))
    except FileNotFoundError:
        _write_json(path, _subscription(settings))
        return
    if stored != _subscription(settings):
        raise _changed_subscription(path.parents[1], stored, settings)


def _check_archived_queues(folder: Path, batches: _Batches, settings: Mapping[str, str]) -> None:
    """Reject a subscription that differs from the manifest's or omits an archived queue."""
    if stored := batches.manifest.get("subscription"):
        if stored != _subscription(settings):
            raise _changed_subscription(folder, stored, settings)
        return
    queues = batches.queues()
    if queues and not all(map(parse_read_options(settings).subscribes_to, queues)):
        raise _changed_subscription(folder, {"subscribe": ",".join(sorted(queues))}, settings)


def _changed_subscription(
    folder: Path, stored: Mapping[str, str], settings: Mapping[str, str]
) -> InvalidOption:
    return InvalidOption(
        f"{str(folder)!r} contains an archive of {_format_options(stored)}, "
        f"but this run requests {_format_options(_subscription(settings))}",
        hint="use a separate folder for each set of queues",
        argument="folder",
    )


def _format_options(requested: Mapping[str, str]) -> str:
    return " ".join(f"{name}={value!r}" for name, value in requested.items())


def _has_unfinished_batch(checkpoint: Path) -> bool:
    return _last_logged(checkpoint / "offsets") > _last_logged(checkpoint / "commits")


def _last_logged(log: Path) -> int:
    """Return the last batch number in one of a checkpoint's logs, or -1."""
    return max((int(file.name) for file in log.glob("*") if file.name.isdecimal()), default=-1)


def _end_offset(query: StreamingQuery) -> dict[str, Any]:
    """Return the query's last end offset, or an empty dict if it has none."""
    last = query.lastProgress
    return (json.loads(last.json)["sources"][0]["endOffset"] or {}) if last else {}


def local_folder(folder: str | Path) -> Path:
    """Return an absolute local path. Raises InvalidOption for a URL."""
    if "://" in str(folder):
        raise InvalidOption(
            f"folder must be a local path, got {str(folder)!r}",
            hint="use a local or mounted directory",
            argument="folder",
        )
    return Path(folder).resolve()
