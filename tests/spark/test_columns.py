"""Conversion of scan results to Arrow, including corrupt input."""

from __future__ import annotations

import msgspec
import pytest

from embedq.envelope.ids import MessageIds
from embedq.errors import InvalidOption, StoreCorrupt
from embedq.message import AttemptRecord, ErrorInfo
from embedq.storage.read.scan import ScanResult

pytestmark = pytest.mark.spark  # PySpark's types are needed, but no JVM

KEY = bytes(16)


def batch(kind, columns, part):
    from pyspark.sql.types import StructType

    from embedq.spark.datasource.columns import BatchBuilder, Names, check_schema, schema_of

    schema = StructType([schema_of(kind)[name] for name in columns.split()])
    check_schema(kind, schema)
    return BatchBuilder(kind, schema, Names({1: "q"}, {2: "g"}, KEY, "q")).batch(part)


def test_numbers_strings_and_ids_are_converted():
    seqs = b"1\n2\n5"
    numbers = {"position": seqs, "seq": seqs, "queue": b"1\n1\n7", "key": b"3\n\n0"}
    part = ScanResult(9, 3, numbers, {"key": b"abc"})
    found = batch("messages", "id seq queue key", part).to_pydict()
    assert found["seq"] == [1, 2, 5]
    assert found["key"] == ["abc", None, ""]
    assert found["queue"] == ["q", "q", None]  # queue 7 was created after planning
    assert found["id"] == [MessageIds(KEY).encode(seq) for seq in (1, 2, 5)]


def test_invalid_utf8_is_replaced_and_corrupt_headers_are_null():
    headers = msgspec.msgpack.encode({"a": "b"})
    numbers = {"position": b"1\n2", "key": b"1\n1", "headers": b"%d\n1" % len(headers)}
    part = ScanResult(2, 2, numbers, {"key": b"\xffx", "headers": headers + b"\xc1"})
    found = batch("messages", "key headers", part).to_pydict()
    assert found["key"] == ["�", "x"]
    assert found["headers"] == [[("a", "b")], None]


@pytest.mark.parametrize(
    ("positions", "lengths", "body"),
    [
        (b"2\n1", b"1\n1", b"xy"),
        (b"1\n2\n3", b"1\n1\n1", b"xyz"),
        (b"1\n2", b"1", b"x"),
        (b"1\n2", b"1\n1", b"x"),
    ],
)
def test_inconsistent_scan_result_is_rejected(positions, lengths, body):
    part = ScanResult(2, 2, {"position": positions, "body": lengths}, {"body": body})
    with pytest.raises(StoreCorrupt):
        batch("messages", "body", part)


def test_constant_columns_are_expanded():
    same = {"queue": 1, "key": None, "kind": 0, "priority": 7, "put_at": 5, "due_at": None}
    part = ScanResult(2, 2, {"position": b"1\n4"}, {"key": b""}, (), same)
    found = batch("messages", "seq queue key kind priority put_at due_at", part).to_pydict()
    assert (found["seq"], found["queue"], found["key"]) == ([1, 4], ["q", "q"], [None, None])
    assert (found["kind"], found["priority"]) == (["application/octet-stream"] * 2, [7, 7])
    assert (found["due_at"], len(set(found["put_at"]))) == ([None, None], 1)


def test_single_null_row_is_preserved():
    numbers = {"position": b"7", "due_at": b"", "priority": b"-1"}
    found = batch("messages", "due_at priority", ScanResult(7, 1, numbers, {})).to_pydict()
    assert found == {"due_at": [None], "priority": [-1]}


def test_dead_letter_shows_its_last_error():
    records = [
        AttemptRecord(1, 0, 1, "w", None, ErrorInfo("First", "1")),
        AttemptRecord(2, 0, 1, "w", None, ErrorInfo("Last", "2")),
    ]
    stored = msgspec.msgpack.encode(records)
    none = msgspec.msgpack.encode([AttemptRecord(1, 0, 1, "w", None)])
    lengths = b"%d\n%d\n1\n" % (len(stored), len(none))
    numbers = {"position": b"1\n2\n3\n4", "attempts": lengths}
    part = ScanResult(4, 4, numbers, {"attempts": stored + none + b"\xc1"})
    found = batch("dead", "attempts error_type error_message", part)
    assert found.to_pydict() == {
        "attempts": [2, 1, 0, 0],
        "error_type": ["Last", None, None, None],
        "error_message": ["2", None, None, None],
    }


@pytest.mark.parametrize(
    ("name", "kind"), [("seq", "int"), ("value", "binary"), ("headers", "string")]
)
def test_schema_error_names_the_column(name, kind):
    from pyspark.sql import types

    from embedq.spark.datasource.columns import check_schema

    kinds = {"int": types.IntegerType, "binary": types.BinaryType, "string": types.StringType}
    with pytest.raises(InvalidOption, match=f"'{name}'"):
        check_schema("messages", types.StructType().add(name, kinds[kind]()))


def test_a_schema_without_columns_is_refused():
    from pyspark.sql.types import StructType

    from embedq.spark.datasource.columns import check_schema

    with pytest.raises(InvalidOption, match="no column"):
        check_schema("messages", StructType())
