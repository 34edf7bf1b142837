"""The batches of an archive, and the protocol that commits them.

A dataset is the directory `history`, `messages` or `dead` of an archive. Batch N is written in
these steps:

1. The record `_started/batch.json` is set to N.
2. Spark writes `batch=N` and counts the rows that it reads.
3. The driver counts the rows that it sees there.
4. If the counts are equal, the manifest `batch=N/_commit/manifest.json` is written.

A batch begins only after the previous one is committed, so only the last can be uncommitted. It is
committed if it has a manifest. Releases up to 0.3.0 wrote neither record; their last batch is
committed if Spark finished writing it.
"""

from __future__ import annotations

import re
import threading
from concurrent.futures import Future
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from embedq.errors import SparkFailed
from embedq.spark.pipelines.storage import Directory, not_shared, read_parquet

if TYPE_CHECKING:
    from pyspark.sql import DataFrame, Observation
    from pyspark.sql.types import StructType

_STARTED: Final = "_started/batch.json"
_MANIFEST: Final = "_commit/manifest.json"
_BATCH: Final = re.compile(r"batch=([0-9]{8,})")
_COUNT_TIMEOUT_S: Final = 300.0


class Dataset:
    """The batches of one kind of row."""

    def __init__(self, directory: Directory) -> None:
        self.directory = directory

    def committed(self) -> dict[int, Directory]:
        """Return the committed batches by number, in ascending order."""
        return self._committed(self.directory.names())

    def read(self, schema: str | StructType | None = None) -> DataFrame | None:
        """Return the committed rows, or None if there is no such batch.

        Entries that are not named like batches, such as compacted files, are included.
        """
        names = self.directory.names()
        parts = [self.directory / name for name in names if not _BATCH.fullmatch(name)]
        parts += self._committed(names).values()
        return read_parquet(parts, schema) if parts else None

    def is_committed(self, number: int) -> bool:
        """Return whether a batch is committed, given that no later batch has begun."""
        batch = self._batch(number)
        if batch.read_record(_MANIFEST):
            return True
        has_files = any(name.endswith(".parquet") for name in batch.names())
        if not has_files or (batch / "_temporary").exists():
            return False
        return self.directory.read_record(_STARTED) != {"batch": number}

    def write(self, number: int, rows: DataFrame) -> int:
        """Write, verify and commit a batch, and return its row count.

        Raises:
            InvalidOption: The driver does not see the rows that the executors wrote.
            SparkFailed: Spark did not report how many rows it wrote.
        """
        from pyspark.sql import Observation, functions as f  # noqa: PLC0415

        batch, observation = self._batch(number), Observation()
        # Replacing the record would briefly make an earlier attempt appear committed.
        if self.directory.read_record(_STARTED) != {"batch": number}:
            self.directory.write_record(_STARTED, {"batch": number})
        counted = rows.observe(observation, f.count(f.lit(1)).alias("rows"))
        counted.write.mode("overwrite").parquet(batch.uri)
        read, visible = _observed_rows(observation, batch), batch.count_rows()
        if visible != read:
            raise not_shared(
                f"the executors wrote {read:,} rows to {str(batch)!r}, "
                f"but the driver sees {visible:,}"
            )
        batch.sync()
        manifest = {"rows": read, "columns": rows.columns, "files": batch.names()}
        batch.write_record(_MANIFEST, manifest)
        return visible

    def count_rows(self, number: int) -> int:
        """Return the row count of a committed batch."""
        batch = self._batch(number)
        manifest = batch.read_record(_MANIFEST)
        return int(manifest["rows"]) if manifest else batch.count_rows()

    def columns(self) -> list[str] | None:
        """Return the columns of the last committed batch, or None if there is none."""
        for batch in reversed(self.committed().values()):
            if manifest := batch.read_record(_MANIFEST):
                return list(manifest["columns"])
            if batch.names():
                return read_parquet([batch]).columns
        return None

    def last_position(self, column: str) -> int | None:
        """Return the highest value of a column in the last committed batch that has rows."""
        for batch in reversed(self.committed().values()):
            values: Any = read_parquet([batch], f"`{column}` long").groupBy().max().collect()
            if values[0][0] is not None:
                return int(values[0][0])
        return None

    def queues(self) -> set[str]:
        """Return the names of the queues that have committed rows."""
        rows = self.read("queue string")
        return set() if rows is None else {r[0] for r in rows.select("queue").distinct().collect()}

    def _batch(self, number: int) -> Directory:
        return self.directory / f"batch={number:08}"

    def _committed(self, names: list[str]) -> dict[int, Directory]:
        found = sorted(int(match[1]) for match in map(_BATCH.fullmatch, names) if match)
        if found and not self.is_committed(found[-1]):
            found.pop()
        return {number: self._batch(number) for number in found}


def _observed_rows(observation: Observation, batch: Directory) -> int:
    """Return the row count of a finished write. Raises SparkFailed if it does not arrive.

    Spark can deliver the count through its listener bus, which drops events when it is full.
    `Observation.get` has no timeout, so it runs in a thread that can be abandoned.
    """
    metrics: Future[dict[str, Any]] = Future()

    def get() -> None:
        try:
            metrics.set_result(observation.get)
        except Exception as error:  # noqa: BLE001  # raised in the caller
            metrics.set_exception(error)

    threading.Thread(target=get, name="embedq-row-count", daemon=True).start()
    with suppress(TimeoutError, KeyError):  # Spark Connect returns no metrics instead of waiting.
        return int(metrics.result(_COUNT_TIMEOUT_S)["rows"])
    raise SparkFailed(
        f"Spark wrote {str(batch)!r} but did not report its row count, which is expected within "
        f"{_COUNT_TIMEOUT_S:g} s; the batch is not committed",
        hint="run the archive again; if the driver's log reports dropped events, increase "
        "spark.scheduler.listenerbus.eventqueue.capacity",
    )
