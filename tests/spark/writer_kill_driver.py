"""Driver for test_writer_kill.py: kills the JVM between a publish and Spark's commit."""

from __future__ import annotations

import json
import os
import signal
import sys
from pathlib import Path


def recording_source():
    from embedq.spark.datasource.provider import EmbedqDataSource
    from embedq.spark.datasource.writer import StreamWriter, parse_write_options

    class RecordingWriter(StreamWriter):
        """Logs each publish to `notes`, and kills `jvm` after batch number `fatal_batch`."""

        def __init__(self, options, notes: str, jvm: int, fatal_batch: int) -> None:
            super().__init__(options)
            self._settings = (notes, jvm, fatal_batch)

        def _publish(self, batch, messages):
            published = super()._publish(batch, messages)
            assert published is not None
            notes, jvm, fatal_batch = self._settings
            with Path(notes).open("a") as file:
                file.write(json.dumps([batch, published.repeated, published.stored]) + "\n")
            if batch == fatal_batch:
                os.kill(jvm, signal.SIGKILL)
                signal.pause()
            return published

    class RecordingSource(EmbedqDataSource):
        @classmethod
        def name(cls) -> str:
            return "embedq_recording"

        def streamWriter(self, schema, overwrite):  # noqa: N802
            own = {name: self.options.pop(name) for name in ("notes", "jvm", "dies")}
            options = parse_write_options(
                self.options, schema, streaming=True, overwrite=overwrite
            )
            return RecordingWriter(options, own["notes"], int(own["jvm"]), int(own["dies"]))

    return RecordingSource


def stream(spark, folder: Path, *, jvm: int = 0, fatal_batch: int = -1):
    """Start a query that writes one file of folder/in per batch."""
    spark.dataSource.register(recording_source())
    lines = spark.readStream.option("maxFilesPerTrigger", 1).text(str(folder / "in"))
    options = {"endpoint": folder / "q.db", "queue": "orders", "notes": folder / "notes"}
    options |= {"jvm": jvm, "dies": fatal_batch, "checkpointLocation": folder / "checkpoint"}
    return (
        lines.selectExpr("value as body")
        .writeStream.format("embedq_recording")
        .options(**{name: str(value) for name, value in options.items()})
        .trigger(availableNow=True)
        .start()
    )


def main(folder: Path, settings: dict[str, str]) -> None:
    """Stream until the JVM is killed."""
    from pyspark import SparkContext

    from embedq.spark import run_query, session

    spark = session("dying-sink", master="local[2,4]", **settings)
    gateway = SparkContext._gateway
    assert gateway is not None
    jvm = gateway.proc.pid
    run_query(lambda: stream(spark, folder, jvm=jvm, fatal_batch=1))


if __name__ == "__main__":
    main(Path(sys.argv[1]), json.loads(sys.argv[2]))
