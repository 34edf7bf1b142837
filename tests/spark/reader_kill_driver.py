"""Subprocesses for test_reader_kill.py.

`host PATH` hosts the database. `stream PATH FOLDER SETTINGS_JSON` prints the JVM's pid and then
one line per finished batch, until it is killed.
"""

from __future__ import annotations

import json
import sys
import threading
from pathlib import Path
from typing import TYPE_CHECKING

from embedq import Broker
from embedq.spark import session
from embedq.spark.sessions import WORKER_START_TIMEOUT

if TYPE_CHECKING:
    from pyspark.sql import DataFrame, SparkSession
    from pyspark.sql.streaming.readwriter import DataStreamWriter

#: A race inside Spark 4.3 when two queries of one driver serialize tasks concurrently.
RACE = "Task serialization failed: java.lang.IllegalStateException: Illegal size"
QUEUE, GROUP = "orders", "lake"
QUERIES = ("sink", "archive")
BATCH = 150


def emit(*words: object) -> None:
    sys.stdout.write(" ".join(map(str, words)) + "\n")
    sys.stdout.flush()


def host(path: str) -> None:
    """Host the file until the end of standard input."""
    with Broker(path) as broker:
        broker.wait_until_served()
        emit("hosted")
        sys.stdin.read()


def writer_of(
    spark: SparkSession, name: str, path: str, folder: Path, *, available_now: bool
) -> DataStreamWriter:
    """Create a writer for Spark's Parquet sink or for one directory per batch."""
    options = {"path": path, "endpoint": path, "subscribe": QUEUE, "startingOffsets": "earliest"}
    if not available_now:
        options["maxOffsetsPerTrigger"] = str(BATCH)

    def archive(frame: DataFrame, number: int) -> None:
        frame.write.mode("overwrite").parquet(str(folder / "archive" / f"batch={number:08d}"))

    frame = (
        spark.readStream.format("embedq")
        .schema("seq long, body binary")
        .options(group=f"{GROUP}-{name}", **options)
        .load()
    )
    writer = frame.writeStream.option("checkpointLocation", str(folder / f"{name}-checkpoint"))
    if name == "sink":
        writer = writer.format("parquet").option("path", str(folder / "sink"))
    else:
        writer = writer.foreachBatch(archive)
    return writer.trigger(availableNow=True) if available_now else writer


def stream(path: str, folder: Path, settings: dict[str, str]) -> None:
    """Run both queries until the process is killed."""
    from pyspark import SparkContext

    spark = session("reader_kill_driver", master="local[2,4]", **settings)
    gateway = SparkContext._gateway
    assert gateway is not None
    emit(gateway.proc.pid)
    reported: set[tuple[str, int]] = set()
    running = {
        name: writer_of(spark, name, path, folder, available_now=False).start() for name in QUERIES
    }
    while True:
        for name, query in running.items():
            for progress in query.recentProgress:
                one = (name, progress.batchId)
                if progress.numInputRows and one not in reported:
                    reported.add(one)
                    emit(*one)
            if not query.isActive:
                error = str(query.exception())
                if WORKER_START_TIMEOUT not in error and RACE not in error:
                    raise SystemExit(error)
                running[name] = writer_of(spark, name, path, folder, available_now=False).start()
        threading.Event().wait(0.05)


if __name__ == "__main__":
    if sys.argv[1] == "host":
        host(sys.argv[2])
    else:
        stream(sys.argv[2], Path(sys.argv[3]), json.loads(sys.argv[4]))
