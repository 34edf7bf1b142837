"""Call readers and writers in this process, as Spark would, without the cost of a JVM."""

from __future__ import annotations

import json
from typing import Any


def schema_of(feed: str, columns: str) -> Any:
    from pyspark.sql.types import StructField, StructType

    from embedq.spark.datasource.columns import COLUMNS

    every = {name: StructField(name, c.type, c.nullable) for name, c in COLUMNS[feed].items()}
    return StructType([every[name] for name in columns.split()])


def stream_of(options: dict[str, Any], columns: str = "seq") -> Any:
    from embedq.spark.datasource.options import parse_read_options
    from embedq.spark.datasource.streaming import create_stream_reader

    parsed = parse_read_options({name: str(value) for name, value in options.items()})
    return create_stream_reader(parsed, schema_of(parsed.feed, columns))


def restarted(options: dict[str, Any], offset: Any, columns: str = "seq") -> Any:
    """Create a stream's reader, and pass it the checkpoint's last offset as Spark does."""
    reader = stream_of(options, columns)
    if offset:
        reader.partitions(offset, offset)
    return reader


def batch_of(options: dict[str, Any], columns: str = "seq") -> Any:
    from embedq.spark.datasource.options import parse_read_options
    from embedq.spark.datasource.reader import BatchReader

    parsed = parse_read_options({name: str(value) for name, value in options.items()})
    return BatchReader(parsed, schema_of(parsed.feed, columns))


def rows_of(reader: Any, parts: list[Any]) -> list[dict[str, Any]]:
    return [row for part in parts for batch in reader.read(part) for row in batch.to_pylist()]


def read(options: dict[str, Any], columns: str = "seq") -> list[dict[str, Any]]:
    """Plan a batch and read it."""
    reader = batch_of(options, columns)
    return rows_of(reader, reader.partitions())


def seqs(reader: Any, parts: list[Any]) -> list[int]:
    return sorted(row["seq"] for row in rows_of(reader, parts))


def writer_of(options: dict[str, Any], *, streaming: bool = False) -> Any:
    from pyspark.sql.types import BinaryType, StructType

    from embedq.spark.datasource.writer import BatchWriter, StreamWriter, parse_write_options

    given = {name: str(value) for name, value in options.items()}
    schema = StructType().add("body", BinaryType())
    parsed = parse_write_options(given, schema, streaming=streaming, overwrite=False)
    return StreamWriter(parsed) if streaming else BatchWriter(parsed)


def bodies(*values: bytes) -> Any:
    import pyarrow as pa

    return iter([pa.record_batch({"body": pa.array(values, pa.binary())})])


class Query:
    """Drives a reader like Spark's micro-batch engine. `offset` stands for the checkpoint."""

    #: The column that `run` returns.
    column = "seq"

    def __init__(self, **options):
        self.options = options
        self.offset = None

    def run(self, **overrides):
        """Restart the query with trigger(availableNow=True); return the rows of each batch."""
        reader = restarted(self.options | overrides, self.offset, self.column)
        limited = hasattr(reader, "prepareForTriggerAvailableNow")
        if limited:
            reader.prepareForTriggerAvailableNow()
        batches = []
        while True:
            if limited:
                end = reader.latestOffset(
                    self.offset or reader.initialOffset(), reader.getDefaultReadLimit()
                )
            else:
                end = reader.latestOffset()
            if end == self.offset:
                return batches
            if self.offset:
                reader.commit(self.offset)
            partitions = reader.partitions(self.offset or reader.initialOffset(), end)
            batches.append(sorted(row[self.column] for row in rows_of(reader, partitions)))
            self.offset = json.loads(json.dumps(end))


def put_and_ack(engine, count, name="orders"):
    queue = engine.existing_queue(name)
    engine.put_many(queue, [b"x"] * count)
    engine.ack(*engine.claim(engine.group(queue), count))


def expire(engine, clock):
    clock.advance(5)
    engine.maintenance.run_once()
