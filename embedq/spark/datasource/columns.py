"""Column definitions of the data source, and conversion of scan results to Arrow.

Numbers and byte strings are converted in bulk, without a Python object per value. Only ids,
headers, errors, steps and attempt counts are decoded row by row.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import csv
from pyspark.sql.pandas.types import to_arrow_schema
from pyspark.sql.types import (
    ArrayType,
    BinaryType,
    BooleanType,
    DataType,
    DoubleType,
    IntegerType,
    LongType,
    MapType,
    StringType,
    StructField,
    StructType,
    TimestampType,
)

from embedq.envelope.headers import decode_headers
from embedq.envelope.ids import MessageIds
from embedq.envelope.lifecycle import Outcome
from embedq.errors import InvalidOption, StoreCorrupt
from embedq.message import ErrorInfo
from embedq.payload import content_type
from embedq.spark.datasource.documents import (
    HAS_ONLY_STRINGS,
    IS_DOCUMENT,
    has_only_strings,
    is_document,
)
from embedq.spark.datasource.job_columns import read_steps, read_tick
from embedq.storage.read.scan import ScanResult, ScanSource

_ATTEMPTS: Final = msgspec.msgpack.Decoder(list[msgspec.Raw])
_ERROR_INDEX: Final = 5  # index of the error in an AttemptRecord
_MICROS_PER_MS: Final = 1000


class Names(NamedTuple):
    """Queue and group names by id, and the key that message ids are derived from."""

    queues: dict[int, str]
    groups: dict[int, str]
    key: bytes
    #: The queue name for history rows, which do not store it.
    queue: str = ""


class RawColumns:
    """The stored columns of one scan result, converted to Arrow arrays on demand."""

    def __init__(self, part: ScanResult, names: Names, text_keys: Sequence[str] = ()) -> None:
        self.names = names
        self.text_keys = text_keys
        self.rows = part.rows
        self._numbers = {name: _parse(lines) for name, lines in part.numbers.items()}
        self._texts = part.texts
        self._same = part.same
        self._binary_cache: dict[str, pa.Array] = {}
        lengths = {len(numbers) for numbers in self._numbers.values()}
        if lengths != {part.rows} or not _is_sorted(self._numbers["position"]):
            raise StoreCorrupt(
                "range scan returned rows out of order or columns of unequal length"
            )

    def number(self, name: str) -> pa.Array:
        """Return a column of integers."""
        if name in self._same:
            return pa.repeat(pa.scalar(self._same[name], pa.int64()), self.rows)
        # A column that is neither listed nor constant is an alias of the position.
        return self._numbers.get(name, self._numbers["position"])

    def lookup(self, name: str, known: dict[int, str]) -> pa.Array:
        """Map an integer column to names. Unknown integers become NULL."""
        if name in self._same:
            number = self._same[name]
            text = None if number is None else known.get(number)
            return pa.repeat(pa.scalar(text, pa.string()), self.rows)
        indices = pc.index_in(self.number(name), pa.array(list(known), pa.int64()))
        return pa.array(list(known.values()), pa.string()).take(indices)

    def binary(self, name: str) -> pa.Array:
        """Split a column's concatenated bytes into one value per row."""
        array = self._binary_cache.get(name)
        if array is None and name in self._same:
            array = self._binary_cache[name] = pa.nulls(self.rows, pa.binary())
        if array is None:
            lengths = self._numbers[name]
            offsets = np.zeros(self.rows + 1, dtype=np.int32)
            np.cumsum(lengths.fill_null(0).to_numpy(), out=offsets[1:])
            if offsets[-1] != len(self._texts[name]):
                raise StoreCorrupt(f"range scan returned a truncated {name!r} column")
            validity = lengths.buffers()[0] if lengths.null_count else None
            buffers = [validity, pa.py_buffer(offsets), pa.py_buffer(self._texts[name])]
            array = pa.Array.from_buffers(pa.binary(), self.rows, buffers)
            self._binary_cache[name] = array
        return array

    def text(self, name: str) -> pa.Array:
        """Return a string column, replacing invalid UTF-8."""
        array = self.binary(name)
        try:
            return array.cast(pa.string())
        except pa.ArrowInvalid:
            values = array.to_pylist()
            return pa.array(
                [None if value is None else value.decode("utf-8", "replace") for value in values]
            )

    def decode_rows(self, name: str, build: Callable[[bytes], Any], kind: pa.DataType) -> pa.Array:
        """Decode a binary column row by row, preserving NULLs."""
        array = self.binary(name)
        if array.null_count == len(array):
            return pa.nulls(len(array), kind)
        values = [None if value is None else build(value) for value in array.to_pylist()]
        return pa.array(values, kind)


def _parse(lines: bytes) -> pa.Array:
    """Parse one integer per line. An empty line is NULL."""
    if b"\n\n" not in lines and lines[:1].strip() and lines[-1:].strip():
        return pa.array(np.fromstring(lines, dtype=np.int64, sep="\n"))  # 3x faster than read_csv
    table = csv.read_csv(
        pa.py_buffer(lines + b"\n"),
        read_options=csv.ReadOptions(column_names=["n"], use_threads=False),
        parse_options=csv.ParseOptions(ignore_empty_lines=False),
        convert_options=csv.ConvertOptions(column_types={"n": pa.int64()}, null_values=[""]),
    )
    return table.column("n").combine_chunks()


def _is_sorted(positions: pa.Array) -> bool:
    values = positions.to_numpy()
    return bool((values[1:] >= values[:-1]).all())


def _to_timestamps(ms: pa.Array) -> pa.Array:
    return pc.multiply(ms, _MICROS_PER_MS).view(pa.timestamp("us", tz="UTC"))


def _lookup(
    name: str, texts: Callable[[Names], dict[int, str]]
) -> Callable[[RawColumns], pa.Array]:
    return lambda raw: raw.lookup(name, texts(raw.names))


def _kind(raw: RawColumns) -> pa.Array:
    kinds = pc.unique(raw.number("kind")).to_pylist()
    return raw.lookup("kind", {number: content_type(number) for number in kinds})


def _id(raw: RawColumns) -> pa.Array:
    seqs = raw.number("seq").to_numpy().astype(">u8").view("V8").tolist()
    ids = MessageIds(raw.names.key).encode_many(seqs)
    return pa.array(np.frombuffer(ids, "S32"), pa.string())


_MAP: Final = pa.map_(pa.string(), pa.field("value", pa.string(), nullable=False))


def _read_headers(value: bytes) -> list[tuple[str, str]] | None:
    try:
        return list(decode_headers(value).items())
    except (msgspec.MsgspecError, UnicodeDecodeError):  # corrupt headers read as NULL
        return None


def _constant_queue(raw: RawColumns) -> pa.Array:
    return pa.array([raw.names.queue], pa.string()).take(pa.array(np.zeros(raw.rows, np.int32)))


def _error_field(value: bytes, field: str) -> object:
    return getattr(ErrorInfo.decode(value), field)


def _last_error_field(value: bytes, field: str) -> str | None:
    try:
        records = _ATTEMPTS.decode(value)
        last = msgspec.msgpack.decode(records[-1])
        error = msgspec.convert(last[_ERROR_INDEX], ErrorInfo | None)
    except (msgspec.MsgspecError, UnicodeDecodeError, LookupError):
        return None
    return None if error is None else str(getattr(error, field))


def _attempts(raw: RawColumns) -> pa.Array:
    return raw.decode_rows("attempts", _count_attempts, pa.int32()).fill_null(0)


def _count_attempts(value: bytes) -> int | None:
    try:
        return len(_ATTEMPTS.decode(value))
    except msgspec.MsgspecError:
        return None


def _due_ms(raw: RawColumns) -> pa.Array:
    return pc.coalesce(raw.decode_rows("job_headers", read_tick, pa.int64()), raw.number("due_at"))


def _lateness(raw: RawColumns) -> pa.Array:
    late = pc.subtract(raw.number("started_at"), _due_ms(raw))
    seconds = pc.divide(pc.max_element_wise(late, 0, skip_nulls=False), 1000.0)
    return pc.if_else(pc.equal(raw.number("attempt"), 1), seconds, None)


_STEPS: Final = pa.list_(
    pa.struct([("name", pa.string()), ("outcome", pa.string()), ("duration_s", pa.float64())])
)


_OUTCOMES: Final = {int(outcome): outcome.name.lower() for outcome in Outcome}


class Column(NamedTuple):
    """A Spark column, the stored columns it needs, and the function that builds it."""

    type: DataType
    raw: tuple[str, ...]
    build: Callable[[RawColumns], pa.Array]
    nullable: bool = False


_LONG, _INT, _STRING, _TIME = LongType(), IntegerType(), StringType(), TimestampType()
_MAP_TYPE: Final = MapType(_STRING, _STRING, valueContainsNull=False)


def _number(name: str) -> Column:
    return Column(_LONG, (name,), lambda raw: raw.number(name))


def _int32(name: str) -> Column:
    return Column(_INT, (name,), lambda raw: raw.number(name).cast(pa.int32(), safe=False))


def _text(name: str, *, nullable: bool = False) -> Column:
    return Column(_STRING, (name,), lambda raw: raw.text(name), nullable)


def _time(name: str, *, nullable: bool = False) -> Column:
    return Column(_TIME, (name,), lambda raw: _to_timestamps(raw.number(name)), nullable)


def _decoded(name: str, type: DataType, arrow: pa.DataType, decode: Callable[..., Any]) -> Column:
    return Column(type, (name,), lambda raw: raw.decode_rows(name, decode, arrow), True)


def _error_columns(name: str, read: Callable[..., object]) -> dict[str, Column]:
    return {
        f"error_{field}": _decoded(name, _STRING, pa.string(), partial(read, field=field))
        for field in ("type", "message", "traceback")
    }


_SEQ: Final = _number("seq")
_IDENTIFIER: Final = Column(_STRING, ("seq",), _id)
_PUT_AT: Final = _time("put_at")
_QUEUE: Final = Column(_STRING, ("queue",), _lookup("queue", lambda names: names.queues))
_GROUP: Final = Column(_STRING, ("group",), _lookup("group", lambda names: names.groups), True)
_MESSAGE: Final = {
    "key": _text("key", nullable=True),
    "kind": Column(_STRING, ("kind",), _kind),
    "body": Column(BinaryType(), ("body",), lambda raw: raw.binary("body")),
    "headers": _decoded("headers", _MAP_TYPE, _MAP, _read_headers),
    "priority": _int32("priority"),
    "put_at": _PUT_AT,
    IS_DOCUMENT: Column(BooleanType(), ("body",), lambda raw: is_document(raw.binary("body"))),
    HAS_ONLY_STRINGS: Column(
        BooleanType(), ("body",), lambda raw: has_only_strings(raw.binary("body"), raw.text_keys)
    ),
}
_STEP_TYPE: Final = (
    StructType().add("name", _STRING).add("outcome", _STRING).add("duration_s", DoubleType())
)
_DUE: Final = ("due_at", "job_headers")
#: History columns that the default schema has only with the option `jobColumns`.
JOB_COLUMNS: Final = {
    "job": _text("job", nullable=True),
    "due_at": Column(_TIME, _DUE, lambda raw: _to_timestamps(_due_ms(raw)), True),
    "lateness_s": Column(DoubleType(), (*_DUE, "attempt", "started_at"), _lateness, True),
    "steps": _decoded("steps", ArrayType(_STEP_TYPE), _STEPS, read_steps),
}

COLUMNS: Final[dict[ScanSource, dict[str, Column]]] = {
    "messages": {
        "seq": _SEQ,
        "queue": _QUEUE,
        "id": _IDENTIFIER,
        **_MESSAGE,
        "due_at": _time("due_at", nullable=True),
        "expires_at": _time("expires_at", nullable=True),
    },
    "history": {
        "queue": Column(_STRING, (), _constant_queue),
        "seq": _SEQ,
        "id": _IDENTIFIER,
        "group": _GROUP,
        "attempt": _int32("attempt"),
        "worker": _text("worker", nullable=True),
        "started_at": _time("started_at"),
        "ended_at": _time("ended_at", nullable=True),
        "outcome": Column(_STRING, ("outcome",), _lookup("outcome", lambda _: _OUTCOMES), True),
        "crashes": _int32("crashes"),
        **_error_columns("error", _error_field),
        "put_at": _PUT_AT._replace(nullable=True),
        "closed": _number("closed"),
        **JOB_COLUMNS,
    },
    "dead": {
        "queue": _QUEUE,
        "seq": _SEQ,
        "id": _IDENTIFIER,
        "group": _GROUP,
        "died_at": _time("died_at"),
        "reason": _text("reason"),
        "detail": _text("detail"),
        "moved_by": _text("moved_by"),
        "number": _number("number"),
        "attempts": Column(_INT, ("attempts",), _attempts),
        **_error_columns("attempts", _last_error_field),
        **_MESSAGE,
    },
}


def schema_of(kind: ScanSource, *, job_columns: bool = False) -> StructType:
    """Return the default schema for values of the options `include` and `jobColumns`."""
    internal = (IS_DOCUMENT, HAS_ONLY_STRINGS)
    hidden = JOB_COLUMNS if kind == "history" and not job_columns else internal
    fields = [(name, column) for name, column in COLUMNS[kind].items() if name not in hidden]
    return StructType([StructField(name, column.type, column.nullable) for name, column in fields])


def check_schema(kind: ScanSource, schema: StructType) -> None:
    """Raise InvalidOption unless every field is a source column of the correct type."""
    known = COLUMNS[kind]
    for field in schema.fields:
        column = known.get(field.name)
        if column is None:
            raise _schema_error(f"unknown column {field.name!r} in the schema for include={kind}")
        if field.dataType.simpleString() != column.type.simpleString():
            raise _schema_error(
                f"column {field.name!r} must be {column.type.simpleString()}, "
                f"got {field.dataType.simpleString()}"
            )
    if not schema.fields:
        raise _schema_error("the schema has no columns")


def _schema_error(message: str) -> InvalidOption:
    return InvalidOption(
        message,
        hint=(
            "pass a subset of the source columns to .schema(), or omit it and use select() and "
            "cast(); docs/reference/spark.md lists the columns"
        ),
        argument="schema",
    )


def raw_columns(kind: ScanSource, schema: StructType) -> tuple[str, ...]:
    """Return the distinct stored columns that a schema needs."""
    needed: Iterable[str] = (
        raw for field in schema.fields for raw in COLUMNS[kind][field.name].raw
    )
    return tuple(dict.fromkeys(needed))


_ARROW_TYPES: Final = {
    "bigint": pa.int64(),
    "int": pa.int32(),
    "double": pa.float64(),
    "string": pa.string(),
    "boolean": pa.bool_(),
    "binary": pa.binary(),
    "timestamp": pa.timestamp("us", tz="UTC"),
}


def _arrow_field(field: StructField) -> pa.Field:
    if isinstance(field.dataType, ArrayType):
        return to_arrow_schema(StructType([field])).field(0)
    if isinstance(field.dataType, MapType):
        value = pa.field("value", pa.string(), field.dataType.valueContainsNull)
        return pa.field(field.name, pa.map_(pa.string(), value), field.nullable)
    return pa.field(field.name, _ARROW_TYPES[field.dataType.simpleString()], field.nullable)


class BatchBuilder:
    """Converts scan results to Arrow batches of a fixed schema."""

    def __init__(self, kind: ScanSource, schema: StructType, names: Names) -> None:
        self._builders = [COLUMNS[kind][field.name].build for field in schema.fields]
        self._names = names
        has_keys = HAS_ONLY_STRINGS in schema.names
        self._text_keys = schema[HAS_ONLY_STRINGS].metadata.get("keys", ()) if has_keys else ()
        # Spark rejects a batch unless types and nullability match exactly.
        self._schema = pa.schema([_arrow_field(field) for field in schema.fields])

    def batch(self, part: ScanResult) -> pa.RecordBatch:
        """Convert a non-empty scan result."""
        raw = RawColumns(part, self._names, self._text_keys)
        arrays = [
            _cast(build(raw), field)
            for build, field in zip(self._builders, self._schema, strict=True)
        ]
        return pa.RecordBatch.from_arrays(arrays, schema=self._schema)


def _cast(array: pa.Array, field: pa.Field) -> pa.Array:
    return array if array.type == field.type else array.cast(field.type)
