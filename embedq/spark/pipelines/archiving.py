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
    `<folder>/_checkpoint`. Do not run two archives on one folder concurrently.

    Args:
        spark: The session.
        options: Read options from `queue.spark_options()`. `include` defaults to "history" and
            `startingOffsets` to "earliest". When archiving messages with a `group`, its offset is
            committed after the last batch.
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
    _check_subscription(target / "_checkpoint" / f"{settings['include']}.json", settings)
    destination = target / settings["include"]
    written: list[int] = []

    def write(batch: DataFrame, number: int) -> None:
        rows = _write(batch, destination / f"batch={number:08}")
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
    if offset:
        # Spark commits a batch to the source only when the next one begins.
        commit_offset(parse_read_options(settings), offset)
    return Archived(len(written), sum(written), offset.get("seq", 0))


def _check_subscription(path: Path, settings: Mapping[str, str]) -> None:
    """Reject a changed subscription, because the stored offset would skip its older rows."""
    requested = {name: settings[name] for name in _SUBSCRIPTION_OPTIONS if name in settings}
    if "subscribe" in requested:
        names = sorted({name.strip() for name in requested["subscribe"].split(",")})
        requested["subscribe"] = ",".join(names)
    try:
        stored = json.loads(path.read_text("utf-8"))
    except FileNotFoundError:
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary = path.with_suffix(".part")
        temporary.write_text(json.dumps(requested), "utf-8")
        temporary.replace(path)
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
    last = max((int(file.name) for file in checkpoint.glob("offsets/[0-9]*")), default=None)
    return last is not None and not (checkpoint / "commits" / str(last)).exists()


def _write(batch: DataFrame, destination: Path) -> int:
    """Write one batch, replacing partial output, and return its row count."""
    from pyspark.sql import Observation, functions  # noqa: PLC0415

    observation = Observation()
    counted = batch.observe(observation, functions.count(functions.lit(1)).alias("rows"))
    counted.write.mode("overwrite").parquet(str(destination))
    return int(observation.get["rows"])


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
