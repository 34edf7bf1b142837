"""Call readers and writers in this process, as Spark would, without the cost of a JVM."""

from __future__ import annotations

from typing import Any


def schema_of(feed: str, columns: str) -> Any:
    from pyspark.sql.types import StructField, StructType

    from embedq.spark.datasource.columns import COLUMNS

    every = {name: StructField(name, c.type, c.nullable) for name, c in COLUMNS[feed].items()}
    return StructType([every[name] for name in columns.split()])


def stream_of(options: dict[str, Any], columns: str = "seq") -> Any:
    from embedq.spark.datasource.options import parse_read_options
    from embedq.spark.datasource.reader import create_stream_reader

    parsed = parse_read_options({name: str(value) for name, value in options.items()})
    return create_stream_reader(parsed, schema_of(parsed.feed, columns))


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


def writer_of(options: dict[str, Any]) -> Any:
    from pyspark.sql.types import BinaryType, StructType

    from embedq.spark.datasource.writer import BatchWriter, parse_write_options

    given = {name: str(value) for name, value in options.items()}
    schema = StructType().add("body", BinaryType())
    return BatchWriter(parse_write_options(given, schema, streaming=False, overwrite=False))


def bodies(*values: bytes) -> Any:
    import pyarrow as pa

    return iter([pa.record_batch({"body": pa.array(values, pa.binary())})])
