"""Incremental export of history, messages or dead letters to Parquet."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from embedq.errors import InvalidOption
from embedq.spark.datasource.options import parse_read_options
from embedq.spark.dependencies import spark_version
from embedq.spark.sessions import register, run_query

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


def archive(
    spark: SparkSession,
    options: Mapping[str, str],
    folder: str | Path,
    *,
    progress: Progress | None = None,
) -> Archived:
    """Write the rows that were added since the last run to Parquet.

    Each batch goes to `<folder>/<include>/batch=<number>`. The next run overwrites an interrupted
    batch, so readers other than Spark also see each row once. Progress is stored in
    `<folder>/_checkpoint`. If that is removed or outdated, the rows that the archive lacks are
    appended. Do not run two archives on one folder concurrently.

    Args:
        spark: The session.
        options: Read options from `queue.spark_options()`. `include` defaults to "history" and
            `startingOffsets` to "earliest". When archiving messages with a `group`, its offset is
            committed after the last batch. `jobColumns` defaults to "true" for a new archive,
            and otherwise to the setting of the archive's last batch.
        folder: A local directory.
        progress: Called after each batch with the batch count and the rows in that batch.

    Returns:
        The number of batches and rows written.

    Raises:
        MissingExtra: PySpark 4.0 or later is not installed.
        InvalidOption: `folder` is a URL or contains an archive of different queues.
        StreamingQueryException: The source failed, for example with MessagesGone.
    """
    register(spark)
    from embedq.spark.datasource.reader import commit_offset  # noqa: PLC0415

    target = local_folder(folder)
    settings = {name.lower(): value for name, value in options.items()}
    settings = {"include": "history", "startingoffsets": "earliest"} | settings
    if spark_version() >= (4, 2):
        settings.setdefault("maxoffsetspertrigger", str(BATCH_ROWS))
    checkpoint = target / "_checkpoint" / settings["include"]
    keys = _ROW_KEYS.get(settings["include"].lower(), [])  # the source validates the option
    batches = _Batches(target / settings["include"], checkpoint, keys)
    settings.setdefault("jobcolumns", str(batches.has_job_columns()))
    subscription = target / "_checkpoint" / f"{settings['include']}.json"
    if _last_logged(checkpoint / "offsets") < 0:
        subscription.unlink(missing_ok=True)  # no offset depends on it
    _check_subscription(subscription, settings)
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
    if offset:
        # Spark commits a batch to the source only when the next one begins.
        commit_offset(parse_read_options(settings), offset)
    return Archived(len(written), sum(written), offset.get("seq", 0))


class _Batches:
    """The batch directories of an archive. A finished directory is never overwritten.

    A directory's number is Spark's batch number plus a shift. The shift grows when the checkpoint
    is behind the archive, and until it has caught up, rows that are already archived are skipped.
    """

    def __init__(self, folder: Path, checkpoint: Path, keys: list[str]) -> None:
        self._folder = folder
        self._keys = keys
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
        destination = self._folder / f"batch={number + self._state['shift']:08}"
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

    def _finished(self) -> list[Path]:
        paths = self._folder.glob("batch=*")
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


def _write_json(path: Path, value: object) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_suffix(".part")
    temporary.write_text(json.dumps(value), "utf-8")
    temporary.replace(path)


def _check_subscription(path: Path, settings: Mapping[str, str]) -> None:
    """Reject a changed subscription, because the stored offset would skip its older rows."""
    requested = {name: settings[name] for name in _SUBSCRIPTION_OPTIONS if name in settings}
    if "subscribe" in requested:
        names = sorted({name.strip() for name in requested["subscribe"].split(",")})
        requested["subscribe"] = ",".join(names)
    try:
        stored = json.loads(path.read_text("utf-8"))
    except FileNotFoundError:
        _write_json(path, requested)
        return
    if stored != requested:
        raise InvalidOption(
            f"{str(path.parents[1])!r} contains an archive of {_format_options(stored)}, "
            f"but this run requests {_format_options(requested)}",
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
