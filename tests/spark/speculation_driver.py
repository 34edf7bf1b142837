"""Driver for test_speculation.py: writes with a task that hangs and is run speculatively."""

from __future__ import annotations

import json
import sqlite3
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from embedq import Broker, Queue
from embedq.spark import run_query

if TYPE_CHECKING:
    from pyspark.sql import DataFrame, SparkSession
    from pyspark.sql.streaming.query import StreamingQuery

#: Rows per task. Several chunks, so that a task stages rows before it ends.
TASK: Final = 40_000
#: Write modes. `faulty` is a planted fault that publishes the rows of every attempt.
MODES: Final = ("atomic", "stream", "direct", "faulty")
#: With maxFailures=1, a second attempt must be speculative. Small Arrow batches keep rows from
#: waiting in the buffer between Python workers.
SETTINGS: Final = {
    "spark.speculation": "true",
    "spark.speculation.interval": "100ms",
    "spark.speculation.quantile": "0.1",
    "spark.speculation.multiplier": "1.1",
    "spark.task.maxFailures": "1",
    "spark.sql.execution.arrow.maxRecordsPerBatch": "2000",
}
_STAGED: Final = (
    "SELECT total(messages) FROM stage WHERE queue=(SELECT id FROM queue WHERE name=?)"
)


def open_readonly(path: str) -> closing[sqlite3.Connection]:
    return closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True))


def straggling(marks: str) -> Any:
    """Return a pass-through function for mapInArrow whose second task hangs once.

    The next attempt waits for a flag file and records whether the first is still running.
    """

    def run(batches: Any) -> Any:
        import os
        from pathlib import Path as File
        from threading import Event

        from pyspark import TaskContext

        task = TaskContext.get()
        attempt = task.attemptNumber() if task is not None and task.partitionId() == 1 else None
        folder, pause, turns = File(marks), Event(), 6_000
        if attempt is not None:
            (folder / f"attempt-{attempt}").write_text(str(os.getpid()))
        while attempt and turns and not (folder / "go").exists():
            turns -= 1
            pause.wait(0.05)
        if attempt:
            first = (folder / "attempt-0").read_text()
            beside = bool(turns) and File("/proc", first).exists()
            (folder / "beside").write_text(str(beside))
        yield from batches
        if attempt == 0:
            pause.wait(600)

    return run


def faulty_source() -> Any:
    """Return the planted bug: a data source that publishes what every attempt has staged."""
    from embedq.spark.datasource.provider import EmbedqDataSource
    from embedq.spark.datasource.writer import BatchWriter, TaskResult, parse_write_options
    from embedq.storage.staged import Part

    class FaultyWriter(BatchWriter):
        def commit(self, messages: Any) -> None:
            sink = messages[0].sink
            with closing(
                sqlite3.connect(f"file:{self._options.endpoint}?mode=ro", uri=True)
            ) as db:
                found = db.execute(
                    "SELECT token, count(*), sum(messages) FROM stage WHERE sink=? GROUP BY token",
                    (sink,),
                ).fetchall()
            super().commit([TaskResult(sink, Part(*row)) for row in found])

    class FaultySource(EmbedqDataSource):
        @classmethod
        def name(cls) -> str:
            return "embedq_faulty"

        def writer(self, schema: Any, overwrite: bool) -> FaultyWriter:  # noqa: FBT001
            return FaultyWriter(
                parse_write_options(self.options, schema, streaming=False, overwrite=overwrite)
            )

    return FaultySource


@contextmanager
def release_second_attempt(path: str, copies: Queue[Any], marks: Path) -> Iterator[None]:
    """Release the second attempt once the hanging attempt has written some rows."""
    stop = threading.Event()

    def watch() -> None:
        while not stop.is_set():
            with open_readonly(path) as db:
                (staged,) = db.execute(_STAGED, (copies.name,)).fetchone()
            if staged + copies.stats().stored > TASK:
                (marks / "go").touch()
                return
            stop.wait(0.05)

    watching = threading.Thread(target=watch)
    watching.start()
    try:
        yield
    finally:
        stop.set()
        watching.join()


def write(frame: DataFrame, mode: str, options: dict[str, Any]) -> None:
    if mode == "faulty":
        frame.sparkSession.dataSource.register(faulty_source())
    name = "embedq_faulty" if mode == "faulty" else "embedq"
    given = {**options, "mode": "direct" if mode == "direct" else "atomic"}
    frame.write.format(name).mode("append").options(**given).save()


def start(frame: DataFrame, options: dict[str, Any], folder: Path) -> Callable[[], StreamingQuery]:
    writer = frame.writeStream.format("embedq").options(**options)
    return writer.option("checkpointLocation", str(folder)).trigger(availableNow=True).start


def copy(spark: SparkSession, broker: Broker, mode: str, folder: Path) -> dict[str, Any]:
    marks = folder / mode
    marks.mkdir()
    path = str(folder / "q.db")
    copies = broker.queue(f"copies-{mode}", bytes)
    reader = spark.readStream if mode == "stream" else spark.read
    frame = (
        reader.format("embedq")
        .schema("body binary")
        .options(endpoint=path, subscribe="orders", startingOffsets="earliest")
        .options(maxRecordsPerPartition=TASK)
        .load()
        .mapInArrow(straggling(str(marks)), "body binary")
    )
    options = {"endpoint": path, "queue": copies.name}
    with release_second_attempt(path, copies, marks):
        if mode == "stream":
            run_query(start(frame, options, folder / "checkpoint"))
        else:
            write(frame, mode, options)
    return {"beside": (marks / "beside").read_text(), **compare(copies)}


def compare(copies: Queue[Any]) -> dict[str, int]:
    """Count missing, unexpected and duplicate messages."""
    found: Counter[bytes] = Counter()
    last = 0
    while page := copies.peek(10_000, last):
        found.update(message.body for message in page)
        last = page[-1].seq
    wanted = {b"%d" % number for number in range(2 * TASK)}
    again = [int(body) for body, count in found.items() if count > 1]
    return {
        "missing": len(wanted - found.keys()),
        "strange": len(found.keys() - wanted),
        "again": len(again),
        "first_again": min(again, default=-1),
    }


def main(folder: Path, master: str, settings: dict[str, str]) -> None:
    from embedq.spark import session

    with Broker(folder / "q.db", role="host") as broker:
        orders = broker.queue("orders", bytes, retain="1d")
        for low in range(0, 2 * TASK, 10_000):
            orders.put_many([b"%d" % number for number in range(low, low + 10_000)])
        spark = session("straggling", master=master, **settings, **SETTINGS)
        try:
            results = {mode: copy(spark, broker, mode, folder) for mode in MODES}
        finally:
            spark.stop()
    sys.stdout.write(f"{json.dumps(results)}\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], json.loads(sys.argv[3]))
