"""Write options, column validation and chunk encoding, without a JVM."""

from __future__ import annotations

from datetime import UTC, datetime

import msgspec
import pytest

from embedq.broker.puts.staging import MessageSpec, MessageSpecs, PlainBodies
from embedq.errors import InvalidName, InvalidOption, InvalidPayload

pytestmark = pytest.mark.spark

GIVEN = {"endpoint": "q.db", "queue": "orders"}


def schema(**columns):
    from pyspark.sql import types

    kinds = {
        "binary": types.BinaryType(),
        "string": types.StringType(),
        "int": types.IntegerType(),
        "double": types.DoubleType(),
        "timestamp": types.TimestampType(),
        "timestamp_ntz": types.TimestampNTZType(),
        "map<string,string>": types.MapType(types.StringType(), types.StringType()),
        "map<string,int>": types.MapType(types.StringType(), types.IntegerType()),
    }
    return types.StructType(
        [types.StructField(name, kinds[kind]) for name, kind in columns.items()]
    )


def parse(options=None, columns=None, *, streaming=False, overwrite=False):
    from embedq.spark.datasource.writer import parse_write_options

    given = {**GIVEN, **(options or {})}
    wanted = schema(**(columns or {"body": "binary"}))
    return parse_write_options(given, wanted, streaming=streaming, overwrite=overwrite)


def chunks(*batches, columns=("body",), body="body"):
    from embedq.spark.datasource.writer import encode_chunks

    decoder = msgspec.msgpack.Decoder(PlainBodies | MessageSpecs)
    return [decoder.decode(made.data) for made in encode_chunks(batches, body, columns)]


def batch(**columns):
    import pyarrow as pa

    return pa.RecordBatch.from_pydict(columns)


@pytest.mark.parametrize(
    ("columns", "text"),
    [
        ({"x": "int"}, "'x'"),
        ({"body": "string", "value": "string"}, "'value'"),
        ({"body": "int"}, "'body'"),
        ({"body": "string", "priority": "string"}, "'priority'"),
        ({"body": "string", "headers": "map<string,int>"}, "'headers'"),
        ({"body": "string", "seq": "int"}, "'seq'"),
        ({"body": "string", "colour": "int"}, "'colour'"),
        ({"body": "string", "delay_s": "int", "due_at": "timestamp"}, "delay_s and due_at"),
        ({"body": "string", "due_at": "timestamp_ntz"}, "'due_at'"),
    ],
)
def test_invalid_columns_are_named(columns, text):
    with pytest.raises(InvalidPayload) as caught:
        parse(columns=columns)
    assert text in caught.value.message
    assert "embedq.spark.write()" in str(caught.value)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"endpoint": ""}, "endpoint"),
        ({"mode": "fast"}, "'fast'"),
        ({"batchId": "1"}, "batchId requires sinkId"),
        ({"sinkId": "s"}, "sinkId requires batchId"),
        ({"sinkId": "s", "batchId": "-1"}, "'-1'"),
        ({"sinkId": "once:s", "batchId": "1"}, "'once:s'"),
        ({"sinkld": "s"}, "`sinkid`"),
        ({"putTimeout": "soon"}, "'soon'"),
        ({"olderBatches": "never"}, "'never'"),
    ],
)
def test_invalid_options_are_named(options, text):
    with pytest.raises(InvalidOption) as caught:
        parse(options)
    assert text in str(caught.value)


def test_queue_is_required():
    with pytest.raises(InvalidName):
        parse({"queue": ""})


def test_overwrite_is_rejected():
    with pytest.raises(InvalidOption, match="cannot be overwritten") as caught:
        parse(overwrite=True)
    assert "append" in str(caught.value)


def test_stream_rejects_batch_id():
    with pytest.raises(InvalidOption, match="batchId"):
        parse({"sinkId": "s", "batchId": "1"}, streaming=True)
    assert parse(streaming=True).sink is None
    assert parse({"sinkId": "s"}, streaming=True).sink == "s"


def test_each_plain_write_has_a_unique_sink_id():
    one, other = parse(), parse()
    assert one.sink != other.sink
    assert (one.batch, one.direct, one.timeout_s) == (0, False, 60.0)


def test_path_substitutes_for_endpoint():
    given = parse({"endpoint": "", "path": "q.db", "putTimeout": "90"})
    assert (given.endpoint, given.timeout_s) == ("q.db", 90.0)


def test_body_only_rows_use_the_plain_encoding():
    made = chunks(batch(body=[b"a", b""]), batch(body=[]), batch(body=[b"c"]))
    assert made == [PlainBodies(0, [b"a", b"", b"c"])]
    assert chunks(batch(body=["ü"])) == [PlainBodies(1, ["ü".encode()])]
    assert chunks() == []


def test_chunks_are_limited_by_count_and_size():
    many = chunks(batch(body=[b"x"] * 7_000), batch(body=[b"x"] * 7_000))
    assert [len(made.bodies) for made in many] == [10_000, 4_000]
    large = chunks(batch(body=[b"x" * 1_500_000] * 5))
    assert [len(made.bodies) for made in large] == [2, 2, 1]


def test_columns_map_to_message_fields():
    at = datetime(2030, 1, 1, 0, 0, 0, 123_456, tzinfo=UTC)
    columns = {
        "value": ["a", "b"],
        "headers": [{"h": "v"}, None],
        "kind": ["application/json", None],
        "key": ["k", None],
        "priority": [7, None],
        "delay_s": [1.5, None],
        "expires_at": [at, None],
        "dedup_key": ["d", None],
        "max_attempts": [3, None],
    }
    import pyarrow as pa

    arrays = dict(columns)
    arrays["headers"] = pa.array([[("h", "v")], None], pa.map_(pa.string(), pa.string()))
    arrays["expires_at"] = pa.array([at, None], pa.timestamp("us", "UTC"))
    (made,) = chunks(batch(**arrays), columns=tuple(columns), body="value")
    expires = int(at.timestamp() * 1000)
    full = MessageSpec(b"a", 2, {"h": "v"}, 7, 1500, None, expires, "d", "k", 3)
    assert made == MessageSpecs([full, MessageSpec(b"b", 1)])


def test_null_body_is_rejected():
    with pytest.raises(InvalidPayload, match="1 of 2"):
        chunks(batch(body=["a", None]))


def test_unknown_content_type_is_rejected():
    with pytest.raises(InvalidPayload, match="'jpeg'"):
        chunks(batch(body=["a"], kind=["jpeg"]), columns=("body", "kind"))


@pytest.mark.parametrize("mode", ["update", "complete"])
def test_unsupported_output_mode_is_refused_before_spark_is_used(mode):
    from embedq.spark import write_stream

    with pytest.raises(InvalidOption, match="foreachBatch"):
        write_stream(None, GIVEN, checkpoint="unused", output_mode=mode)
