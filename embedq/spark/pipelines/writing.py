"""Write, verify and commit the batches of an archive.

Spark writes a directory and counts the rows that it reads. The driver counts the rows that it sees
there and, if the counts are equal, writes the manifest.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import replace

from embedq.errors import SparkFailed
from embedq.spark.pipelines.batches import (
    MANIFEST,
    Columns,
    Dataset,
    Manifest,
    files_of,
    retry_if_compacted,
)
from embedq.spark.pipelines.periods import Period
from embedq.spark.pipelines.reading import read_batches, verify
from embedq.spark.pipelines.storage import Directory, not_shared, read_parquet

if TYPE_CHECKING:
    from pyspark.sql import Column, DataFrame, Observation, SparkSession

_COUNT_TIMEOUT_S: Final = 300.0
#: The uncompressed size of a row group. It bounds the memory of a reader.
ROW_GROUP_BYTES: Final = 16 << 20
#: Parquet counts a finished page by its compressed size, so no page may end before its row group.
_ROW_GROUP_OPTIONS: Final = {
    "parquet.block.size": ROW_GROUP_BYTES,
    "parquet.page.size": 2 * ROW_GROUP_BYTES,
    "parquet.page.row.count.limit": ROW_GROUP_BYTES,
    "parquet.page.size.row.check.min": 1,
    "parquet.page.size.row.check.max": 4,
}


def append(dataset: Dataset, rows: DataFrame, number: int) -> int:
    """Commit the rows that the dataset lacks as a new batch, and return their count.

    The source can repeat rows after an interrupted run, or a restore of the checkpoint or the
    database. Each such batch has a position that is not above the highest archived one.

    Args:
        dataset: The dataset.
        rows: The rows.
        number: The lowest number that the batch may have.

    Raises:
        InvalidOption: The driver does not see the rows that the executors wrote.
        SparkFailed: Spark did not report how many rows it wrote.
        StorageError: A batch that may hold some of the rows is incomplete.
    """
    columns, highest = dataset.columns, highest_position(dataset)
    directory = dataset.begin(max(number, dataset.last_number() + 1))
    manifest = write_files(directory, rows, dataset)
    ranges = manifest.ranges or {}
    if ranges and ranges[columns.position][0] <= highest:
        manifest = retry_if_compacted(
            [dataset], lambda: _omit_archived(dataset, directory, rows, ranges)
        )
    highest = max([highest, *ranges.get(columns.position, ())])
    commit(directory, replace(manifest, highest=highest))
    return manifest.rows or 0


def _omit_archived(
    dataset: Dataset, directory: Directory, rows: DataFrame, ranges: dict[str, tuple[int, int]]
) -> Manifest:
    """Write a batch again, without the rows that committed batches hold."""
    columns, batches = dataset.columns, dataset.batches(is_appending=True)
    for column in {columns.position, columns.time} & ranges.keys():
        span = Period(ranges[column][0], ranges[column][1] + 1)
        batches = [batch for batch in batches if batch.may_contain(column, span.overlaps)]
    verify(batches)
    if files := files_of(batches):
        archived = read_parquet(files, rows.select(*columns.keys).schema)
        same = [rows[key].eqNullSafe(archived[key]) for key in columns.keys]
        rows = rows.join(archived, same, "anti")
    return write_files(directory, rows, dataset)


def highest_position(dataset: Dataset) -> int:
    """Return the highest archived position, or -1 if there are no rows.

    Earlier releases did not record it, so their last batch with rows is read instead.
    """
    schema = f"`{dataset.columns.position}` long"
    for batch in dataset.newest_first():
        if batch.manifest.highest is not None:
            return batch.manifest.highest
        verify([batch])
        rows = read_batches(dataset.directory.spark, [batch], schema)
        if (position := rows.groupBy().max().collect()[0][0]) is not None:
            return int(position)
    return -1


def write_files(directory: Directory, rows: DataFrame, dataset: Dataset) -> Manifest:
    """Replace the contents of an uncommitted directory, verify them, and return their manifest."""
    from pyspark.sql import Observation, functions as f  # noqa: PLC0415

    observation = Observation()
    # Spark 4.0 returns an observed array as a Java object.
    queues = f.to_json(f.sort_array(f.collect_set("queue")))
    totals = f.count(f.lit(1)).alias("rows"), queues.alias("queues")
    observed = rows.observe(observation, *totals, *_range_aggregates(dataset.columns))
    with _timestamp_options(rows.sparkSession, dataset) as options:
        observed.write.options(**_ROW_GROUP_OPTIONS, **options).parquet(directory.uri, "overwrite")
    metrics, files = _metrics(observation, directory), directory.names()
    read, visible = metrics["rows"], directory.count_rows([directory / name for name in files])
    if visible != read:
        raise not_shared(
            f"the executors wrote {read:,} rows to {str(directory)!r}, "
            f"but the driver sees {visible:,}"
        )
    return Manifest(files, read, rows.columns, json.loads(metrics["queues"]), _ranges(metrics))


@contextmanager
def _timestamp_options(spark: SparkSession, dataset: Dataset) -> Iterator[dict[str, str]]:
    """Yield the write options that select the timestamp type of a dataset.

    Spark before 4.2 ignores the option, so there it is a session setting until the block exits.
    A classic session is then a copy: Spark creates one for each stream, and so does `compact`.
    """
    name, utc = "spark.sql.parquet.outputTimestampType", "TIMESTAMP_MICROS"
    options = {name: utc} if dataset.is_utc() else {}
    with ExitStack() as stack:
        if options and spark.version.startswith(("4.0.", "4.1.")):
            stack.callback(spark.conf.set, name, str(spark.conf.get(name)))
            spark.conf.set(name, utc)
        yield options


def commit(directory: Directory, manifest: Manifest) -> None:
    """Flush the files of a batch to stable storage, and then write its manifest."""
    directory.sync()
    directory.write_record(MANIFEST, msgspec.to_builtins(manifest))


def _range_aggregates(columns: Columns) -> list[Column]:
    from pyspark.sql import functions as f  # noqa: PLC0415

    values = {name: f.unix_millis(name) for name in (columns.time, "put_at")}
    values[columns.position] = f.col(columns.position)
    return [
        aggregate(value).alias(f"{end}:{name}")
        for name, value in values.items()
        for end, aggregate in (("min", f.min), ("max", f.max))
    ]


def _ranges(metrics: dict[str, Any]) -> dict[str, tuple[int, int]]:
    lowest = {key[4:]: value for key, value in metrics.items() if key.startswith("min:")}
    return {name: (low, metrics[f"max:{name}"]) for name, low in lowest.items() if low is not None}


def _metrics(observation: Observation, batch: Directory) -> dict[str, Any]:
    """Return the metrics of a finished write. Raises SparkFailed if they do not arrive.

    Spark can deliver them through its listener bus, which drops events when it is full.
    `Observation.get` has no timeout, so it runs in a thread that can be abandoned.
    """
    future: Future[dict[str, Any]] = Future()

    def get() -> None:
        try:
            future.set_result(observation.get)
        except Exception as error:  # noqa: BLE001  # raised in the caller
            future.set_exception(error)

    threading.Thread(target=get, name="embedq-row-count", daemon=True).start()
    with suppress(TimeoutError):
        # Spark Connect returns no metrics instead of waiting.
        if metrics := future.result(_COUNT_TIMEOUT_S):
            return metrics
    raise SparkFailed(
        f"Spark wrote {str(batch)!r} but did not report its row count, which is expected within "
        f"{_COUNT_TIMEOUT_S:g} s; the batch is not committed",
        hint="run the pipeline again; if the driver's log reports dropped events, increase "
        "spark.scheduler.listenerbus.eventqueue.capacity",
    )
