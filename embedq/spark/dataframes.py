"""Read and write queues as DataFrames with one column per message field."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, get_origin

from embedq.errors import InvalidOption, invalid_value
from embedq.jobs.declaring.job import Job
from embedq.jobs.named import NamedJob
from embedq.payload import CONTENT_TYPES, JSON
from embedq.spark.datasource.attempts import query_options
from embedq.spark.datasource.options import invalid_option, parse_read_options, resolve_options
from embedq.spark.datasource.scanner import check_outside_sandbox
from embedq.spark.dependencies import require_data_source
from embedq.spark.sessions import register

try:
    from pyspark.sql import Column, DataFrame, SparkSession, functions as f, types as t

    from embedq.spark.datasource.columns import schema_of
    from embedq.spark.typed import scalars, shapes
    from embedq.spark.typed.decoding import check_columns, decode_bodies
    from embedq.spark.typed.encoding import encode_body
except ImportError:
    require_data_source()  # names the missing packages
    raise

if TYPE_CHECKING:
    from pyspark.sql.streaming.query import StreamingQuery

    from embedq import Queue

#: The struct column that holds message metadata.
METADATA: Final = "_message"
_ROW: Final = "_embedq_row"


def read(
    spark: SparkSession,
    queue: Queue[Any] | Mapping[str, str],
    *,
    schema: str | t.StructType | type | None = None,
    metadata: bool | Sequence[str] = False,
    malformed: str | None = None,
    **options: object,
) -> DataFrame:
    """Read a queue's JSON messages as typed columns, without consuming them.

    Treat the DataFrame as a snapshot. Call `read` again to see later messages.

    Args:
        spark: A classic or Spark Connect session.
        queue: The queue, or read options such as those from `queue.spark_options()`.
        schema: A DDL string, StructType, dataclass, msgspec struct or pydantic model. Defaults to
            the queue's type.
        metadata: Source columns, such as "id" and "put_at", to add as the struct column
            `_message`. True selects all except the body.
        malformed: The name of an extra column for bodies that do not match the schema. It is NULL
            for valid rows. By default a malformed body fails the query and names the message.
        **options: Read options, such as `startingOffsets`.

    Returns:
        A DataFrame with one row per message.

    Raises:
        MissingExtra: PySpark 4.0 or later is not installed.
        InvalidOption: No schema can be derived, or an argument is invalid.
    """
    register(spark)
    shape = _shape(queue, schema)
    return _load(spark.read, resolve_options(queue, options, "queue"), shape, metadata, malformed)


def read_stream(
    spark: SparkSession,
    queue: Queue[Any] | Mapping[str, str],
    *,
    schema: str | t.StructType | type | None = None,
    metadata: bool | Sequence[str] = False,
    malformed: str | None = None,
    **options: object,
) -> DataFrame:
    """Stream a queue's JSON messages as typed columns.

    Args:
        spark: A classic or Spark Connect session.
        queue: The queue, or read options. The stream needs `retain=` or the option `group`.
        schema: As for `read`.
        metadata: As for `read`.
        malformed: As for `read`.
        **options: Read options. A new query starts at the oldest stored message or, with a
            `group` that has committed an offset, after that offset.

    Returns:
        A streaming DataFrame with one row per message.

    Raises:
        MissingExtra: PySpark 4.0 or later is not installed.
        InvalidOption: No schema can be derived, or an argument is invalid.
    """
    register(spark)
    shape = _shape(queue, schema)
    return _load(
        spark.readStream, resolve_options(queue, options, "queue"), shape, metadata, malformed
    )


def write(
    df: DataFrame,
    queue: Queue[Any] | Mapping[str, str],
    *,
    schema: str | t.StructType | type | None = None,
    metadata: Mapping[str, Column | str] | None = None,
    **options: object,
) -> None:
    """Put each row as a JSON message. By default, all rows are published or none.

    Args:
        df: The rows. A column named `_message` is not part of the body.
        queue: The queue, or write options such as those from `queue.spark_options()`.
        schema: The type that the rows must match, as for `read`. Defaults to the queue's type or,
            for an untyped queue, to the DataFrame's schema.
        metadata: Message fields, such as "key" and "priority", mapped to columns or column names.
        **options: Write options, such as `sinkId` and `batchId`. In `foreachBatch`, each write to
            a queue needs its own `sinkId`.

    Raises:
        MissingExtra: PySpark 4.0 or later is not installed.
        InvalidOption: The type has no Spark equivalent, or `queue` is a job or is in a sandbox.
        InvalidPayload: The columns do not match the type.
    """
    _check_not_a_job(queue)
    register(df.sparkSession)
    writer = _to_messages(df, _shape(queue, schema), metadata).write.format("embedq")
    settings = _write_options(queue, options)
    if "batchid" in settings:
        settings |= query_options(df.sparkSession, settings["batchid"])
    writer.mode("append").options(**settings).save()


def write_stream(
    df: DataFrame,
    queue: Queue[Any] | Mapping[str, str],
    *,
    checkpoint: str | os.PathLike[str],
    trigger: Mapping[str, Any] | None = None,
    output_mode: str = "append",
    schema: str | t.StructType | type | None = None,
    metadata: Mapping[str, Column | str] | None = None,
    **options: object,
) -> StreamingQuery:
    """Start a query that puts each row of a stream as a JSON message, exactly once.

    A batch fails with `MessagesGone` if the database lacks the previous one, as after a restore.

    Args:
        df: A streaming DataFrame.
        queue: The queue, or write options.
        checkpoint: The query's checkpoint location.
        trigger: Arguments for `DataStreamWriter.trigger`, such as `{"availableNow": True}`.
        output_mode: Must be "append". Spark supports no other mode for a Python data source.
        schema: As for `write`.
        metadata: As for `write`.
        **options: Write options.

    Returns:
        The running query.

    Raises:
        MissingExtra: PySpark 4.0 or later is not installed.
        InvalidOption: As for `write`, or `output_mode` is not "append".
        InvalidPayload: The columns do not match the type.
    """
    if output_mode.lower() != "append":
        hint = "for other modes, call write() in foreachBatch with sinkId and batchId"
        raise invalid_value("output_mode", output_mode, "'append'", hint)
    _check_not_a_job(queue)
    register(df.sparkSession)
    writer = _to_messages(df, _shape(queue, schema), metadata).writeStream.format("embedq")
    writer = writer.options(
        **_write_options(queue, options), checkpointLocation=os.fspath(checkpoint)
    )
    return (writer.trigger(**trigger) if trigger else writer).outputMode(output_mode).start()


def _check_not_a_job(queue: object) -> None:
    if isinstance(queue, Job | NamedJob):
        raise InvalidOption(
            f"queue must be a Queue or a mapping of options, got the job {queue.name!r}",
            hint='to enqueue one job per row, select lit(job.name).alias("job") and '
            'struct(...).alias("kwargs"), and write them to the queue of the job; '
            "see docs/spark.md#one-job-per-row",
            argument="queue",
        )


def _write_options(queue: object, overrides: Mapping[str, object]) -> dict[str, str]:
    options = resolve_options(queue, overrides, "queue")
    if "endpoint" in options:
        # The tasks check this too, but Spark reports their errors inside a Java stack trace.
        check_outside_sandbox(options["endpoint"], "endpoint")
    return options


def _shape(queue: object, schema: object) -> shapes.Shape | None:
    """Describe the message body, or return None for an untyped queue."""
    if not isinstance(queue, Mapping) and not hasattr(queue, "spark_options"):
        hint = "pass broker.queue(name, type)"
        raise invalid_value("queue", queue, "a Queue or a mapping of options", hint)
    source = getattr(queue, "type", None) if schema is None else schema
    if (get_origin(source) or source) in (None, dict, object, Any):
        return None
    if isinstance(source, str):
        source = t.DataType.fromDDL(source)
    if isinstance(source, t.DataType):
        shape = shapes.from_spark_type(source, nullable=False)
    else:
        shape = shapes.from_python_type(source)
    if not shape.fields:
        raise InvalidOption(
            f"typed columns require a message type with fields, got {shape.type.simpleString()}",
            hint='pass schema=, or use format("embedq") for raw bodies',
            argument="schema",
        )
    return shape


def _load(
    reader: Any,  # noqa: ANN401 - the batch and streaming readers have no common base class
    options: dict[str, str],
    shape: shapes.Shape | None,
    metadata: bool | Sequence[str],  # noqa: FBT001
    malformed: str | None,
) -> DataFrame:
    if shape is None:
        raise InvalidOption(
            "the queue has no message type to derive columns from",
            hint='declare one with broker.queue(name, type), or pass schema="id long, ..."',
            argument="schema",
        )
    source = schema_of(parse_read_options(options).feed)
    if "body" not in source.names:
        raise invalid_option("include", options["include"], "must be messages or dead")
    names = (
        [name for name in source.names if name != "body"]
        if metadata is True
        else list(metadata or ())
    )
    if not set(names) <= set(source.names):
        raise invalid_option("metadata", metadata, f"must be a list of {', '.join(source.names)}")
    if malformed in {METADATA, *(field.name for field in shape.fields)}:
        raise invalid_option("malformed", malformed, "must differ from the other column names")
    stored = [field for field in source if field.name in {"seq", "body", *names}]
    needed = t.StructType([*stored, *check_columns(shape)])
    messages: DataFrame = reader.format("embedq").schema(needed).options(**options).load()
    return _parse(messages, shape, names, malformed)


def _parse(
    messages: DataFrame, shape: shapes.Shape, metadata: list[str], malformed: str | None
) -> DataFrame:
    frame, columns, invalid = decode_bodies(messages, shape)
    if metadata:
        columns.append(f.struct(*metadata).alias(METADATA))
    if malformed is None:
        message = f.format_string(
            "InvalidPayload: the body of the message with seq %d does not match %s; "
            "pass malformed='column' to receive such bodies in a column",
            f.col("seq"),
            f.lit(shape.type.simpleString()),
        )
        row = f.when(invalid, f.raise_error(message)).otherwise(f.struct(*columns))
    else:
        row = f.struct(*columns, f.when(invalid, f.col("body")).alias(malformed))
    # A generator keeps Spark from pushing the caller's filters below the check, which would parse
    # each body several times and could drop malformed rows silently.
    return frame.select(row.alias("row")).select(f.inline(f.array("row")))


def _to_messages(
    df: DataFrame, shape: shapes.Shape | None, metadata: Mapping[str, Column | str] | None
) -> DataFrame:
    schema = t.StructType([field for field in df.schema if field.name != METADATA])
    columns = {name: f.col(f"`{name.replace('`', '``')}`") for name in df.columns}
    if len({name.lower() for name in columns}) < len(columns):
        df, columns = (
            df.select("*", f.struct("*").alias(_ROW)),
            scalars.members(f.col(_ROW), df.schema),
        )
    columns.pop(METADATA, None)
    return df.select(
        encode_body(columns, schema, shape or shapes.from_spark_type(schema)).alias("body"),
        f.lit(CONTENT_TYPES[JSON]).alias("kind"),
        *(
            (f.col(column) if isinstance(column, str) else column).alias(name)
            for name, column in (metadata or {}).items()
        ),
    )
