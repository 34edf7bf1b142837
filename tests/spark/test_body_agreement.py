"""Differential tests: Spark and a typed Python consumer agree on every body."""

import dataclasses
import enum
import json
import os
import random
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Literal
from uuid import UUID

import msgspec
import pydantic
import pytest

import embedq.spark as eq
from embedq import InvalidPayload
from embedq.payload import JSON, decode

ZONES = ("Asia/Shanghai", "America/New_York", "UTC")
LIBRARIES = ("msgspec", "pydantic", "dataclass", "strict")
SEEDS = range(16 if os.environ.get("EMBEDQ_TEST_LONG") else 2)
ID = "12345678-1234-5678-9abc-567812345678"

pytestmark = pytest.mark.broker(file=True)


class Level(enum.IntEnum):
    LOW = 1
    HIGH = 5


#: For each type, JSON values that every consumer accepts and Spark must therefore read.
VALID = {
    int: [5, -(2**63), 0],
    float: [1.5, 5, 0.1 + 0.2, 1e300],
    bool: [True, False],
    str: ["ü\n\U0001f600", "", "5", "null", '{"a":1}'],
    bytes: ["YWJj", "", "YQ=="],
    Decimal: ["1.50", "-1E+3", "12345678901234567.000000000000000019"],
    date: ["2026-03-08", "0001-01-01", "1582-10-10"],
    datetime: [
        "2026-07-01T12:00:00Z",
        "2026-03-08T02:30:00",  # does not exist in New York
        "2026-07-01 12:00:00.5+05:30",
        "2026-07-01t12:00:00.123456789z",
        "1500-01-01T00:00:00-0800",
    ],
    time: ["12:00:01", "23:59:59.5Z"],
    timedelta: ["PT1.5S", "-P1DT2H"],
    UUID: [ID, ID.upper().replace("-", "")],
    Literal["open", "paid"]: ["open", "paid"],
    Level: [1, 5],
}
KEYS = (str, int, date, datetime, UUID, Literal["open", "paid"])
OTHER = [
    *(None, [], [1], [None], {}, {"a": 1}, 1.0, 2**63, 1700000000, 1700000000123, -1.25),
    *(float("nan"), "NaN", "Infinity", "1,50", "1,500", " 5", "05", "1f", "1e-999999999", "true"),
    *(
        "PAID",
        "n/a",
        "YQ",
        "YW Jj",
        "2026",
        "2026-3-8",
        "2026-02-30",
        "0000-01-01",
        "2026-03-08 x",
    ),
    *("2026-07-01T12:00", "2026-07-01T12:00+02:00", "2026-07-01T24:00:00Z", "2026-07-01T00:00:00"),
    *("2026-07-01T12:00:00 PST", "2026-07-01T12:00:00Z\n", "12:00", "25:00:00", "P", "PT", "P1Y"),
    *("P1.5DT1H", "1 day, 2:00:00", ID[:-1], f"{ID}\n", f"{{{ID}}}"),
]
VALUES = [*OTHER, *(value for values in VALID.values() for value in values)]


@pytest.fixture
def set_zone(spark):
    yield lambda zone: spark.conf.set("spark.sql.session.timeZone", zone)
    spark.conf.set("spark.sql.session.timeZone", "UTC")


def record(library, fields):
    """Create a class from `{name: (annotation,)}` or `{name: (annotation, default)}`."""
    listed = [(name, *rest) for name, rest in fields.items()]
    if library == "dataclass":
        return dataclasses.make_dataclass("Body", listed, kw_only=True)
    if library == "msgspec":
        return msgspec.defstruct("Body", listed, kw_only=True, tag=True)
    config = {"strict": True, "extra": "forbid"} if library == "strict" else {}
    specs = {name: (*rest, ...)[:2] for name, rest in fields.items()}
    return pydantic.create_model("Body", __config__=config, **specs)


def consume(body, cls):
    try:
        return decode(JSON, body, cls)
    except InvalidPayload:
        return None


def random_field(rng, library, scalar, flat):
    """Return a field definition, and a function that places a JSON value inside that field."""
    sample = json.dumps({"x": VALID[scalar][0]}).encode()
    default = consume(sample, record(library, {"x": (scalar,)})).x
    field = rng.choice(
        [(scalar,), (scalar | None,), (scalar, default), (scalar | None, default)],
    )
    if flat:
        return field, lambda value: value
    nested = record(library, {"x": field})
    return rng.choice(
        [
            ((list[field[0]],), lambda value: [value]),
            ((dict[str, field[0]] | None,), lambda value: {"k": value}),
            ((nested,), lambda value: {"x": value}),
            ((list[nested] | None,), lambda value: [{"x": value}]),
        ]
    )


def random_bodies(rng, library):
    """Return a type, bodies that must be read, and bodies with one arbitrary change."""
    parts = [
        (scalar, *random_field(rng, library, scalar, flat))
        for scalar in VALID
        for flat in (True, False)
    ]
    keys = (datetime, rng.choice(KEYS))
    parts += [(key, (dict[key, int],), lambda value: {str(value): 1}) for key in keys]
    base = {f"f{n}": place(VALID[scalar][0]) for n, (scalar, _, place) in enumerate(parts)}
    valid, other = [], [base | {"type": tag} for tag in ("Body", "Other", None)]
    for name, (scalar, _, place) in zip(base, parts, strict=True):
        valid += [base | {name: place(value)} for value in VALID[scalar]]
        other += [base | {name: place(value)} for value in VALUES]
        other += [base | {name: value} for value in (None, {}, [], [{}], 5, "", '{"x":1}')]
        other.append({key: value for key, value in base.items() if key != name})
    cls = record(library, {name: part[1] for name, part in zip(base, parts, strict=True)})
    valid, other = ([json.dumps(body).encode() for body in bodies] for bodies in (valid, other))
    text = valid[0]
    other += [text + suffix for suffix in (text, b"x", b"}", b",", b"," + text)]
    other += [text[:-1], text.replace(b"\\u00fc", b"\xfc"), text.replace(b'"k":', b'"k":1,"k":')]
    return cls, [*valid, b" " + text + b"\n"], other


def plain(value):
    """Convert records to dicts, naive timestamps to UTC, and NaN to something equal to itself."""
    if isinstance(value, msgspec.Struct):
        value = msgspec.structs.asdict(value)
    elif dataclasses.is_dataclass(value):
        value = dataclasses.asdict(value)
    elif isinstance(value, pydantic.BaseModel):
        value = vars(value)
    if isinstance(value, dict):
        return {plain(key): plain(item) for key, item in value.items()}
    if isinstance(value, list):
        return [plain(item) for item in value]
    if isinstance(value, datetime):
        return value.replace(tzinfo=value.tzinfo or UTC)
    return repr(value) if isinstance(value, float) else value


def agrees(column, expected):
    """Compare a value from Arrow with the consumer's value."""
    if column is None or expected is None:
        return column is expected
    if isinstance(expected, dict):
        if isinstance(column, dict):  # a struct, whose field order does not matter
            column, expected = sorted(column.items()), dict(sorted(expected.items()))
        column = dict(column)
        column, expected = [*column, *column.values()], [*expected, *expected.values()]
    if isinstance(expected, list):
        return len(column) == len(expected) and all(map(agrees, column, expected))
    if isinstance(expected, timedelta) and column.lstrip("-").replace(".", "").isdigit():
        column = float(column)
    if isinstance(expected, UUID | time | timedelta):
        column = pydantic.TypeAdapter(type(expected)).validate_python(column)
    return plain(column) == expected


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", SEEDS)
def test_random_bodies(spark, broker, set_zone, seed):
    set_zone(ZONES[seed % len(ZONES)])
    cls, valid, other = random_bodies(random.Random(seed), LIBRARIES[seed % len(LIBRARIES)])
    source, target = broker.queue("source"), broker.queue("target", cls)
    source.put_many([*valid, *other])
    frame = eq.read(spark, source, schema=cls, malformed="bad").localCheckpoint()
    wrong, base = [], valid[0].split(b', "f')
    for body, row in zip([*valid, *other], frame.toArrow().to_pylist(), strict=True):
        malformed, expected = row.pop("bad") is not None, plain(consume(body, cls))
        if body in valid if malformed else not agrees(row, expected):
            change = [part for part in body.split(b', "f') if part not in base]
            wrong.append(f"{change}: {malformed=}, consumer rejects: {expected is None}")
    assert not wrong, "\n".join(wrong)
    eq.write(frame.limit(len(valid)).drop("bad"), target)
    written = [plain(delivery.body) for delivery in target.get_many(999, 0)]
    assert written == [plain(consume(body, cls)) for body in valid]


Positive = Annotated[int, msgspec.Meta(gt=0), pydantic.Field(gt=0)]
Short = Annotated[list[int], msgspec.Meta(max_length=1), pydantic.Field(max_length=1)]
Lowered = Annotated[Literal["paid"], pydantic.BeforeValidator(str.lower)]


@pytest.mark.parametrize(
    ("library", "annotation", "good", "bad"),
    [
        ("dataclass", Literal["open", "paid"], "'paid'", "'PAID'"),
        ("pydantic", Short, "array(1)", "array(1, 2)"),
        ("dataclass", list[UUID], "array(uuid())", "array('n/a')"),
        ("dataclass", dict[Level, int], "map('5', 1)", "map(2, 1)"),
        ("dataclass", dict[bytes, time], "map(X'ff', '12:00:00')", "map(X'ff', '12:00')"),
        ("dataclass", timedelta | None, "string(NULL)", "'1 day'"),
        ("dataclass", datetime, "timestamp_millis(1700000000000)", "timestamp(1700000000000)"),
        ("dataclass", date, "date'9999-12-31'", "date'9999-12-31' + 1"),
        ("msgspec", Positive, "1", "0"),
        ("pydantic", pydantic.AwareDatetime, "now()", "localtimestamp()"),
        ("pydantic", Lowered, "'PAID'", "NULL"),
    ],
)
def test_written_value_is_decodable_or_refused(spark, library, annotation, good, bad):
    from embedq.spark.dataframes import _to_messages
    from embedq.spark.typed.shapes import from_python_type

    cls = record(library, {"x": (annotation,)})

    def body(value):
        rows = _to_messages(spark.sql(f"SELECT {value} AS x"), from_python_type(cls), None)
        return rows.head().body.encode()

    assert consume(body(good), cls) is not None
    with pytest.raises(Exception, match=r"column `\$\.x"):
        body(bad)


NOVEMBER = datetime(2023, 11, 14, 22, 13, 20, tzinfo=UTC)


@pytest.mark.parametrize(
    ("schema", "good", "expected", "bad"),
    [
        (record("pydantic", {"x": (datetime,)}), 1700000000000, NOVEMBER, "soon"),
        ("x decimal(9,2)", "1,000.50", Decimal("1000.50"), "1,50"),
        (record("pydantic", {"x": (Positive,)}), 1, 1, 0),
        (record("dataclass", {"x": (set[int],)}), [1, 1], [1], [1, "1"]),
        ("x timestamp", 1700000000, NOVEMBER, 1700000000000),
        ("x date", "2026-3-8", date(2026, 3, 8), "05"),
        ("x date", "2026", date(2026, 1, 1), 2026),
        ("x array<date>", ["2026-03-08T10:00:00Z", None], [date(2026, 3, 8), None], ["20260308"]),
        ("x struct<y:date>", {"y": None}, {"y": None}, {"y": "260308"}),
        ("x timestamp_ntz", "2023-11-14T22:13:20", NOVEMBER.replace(tzinfo=None), "260308"),
        ("x map<binary,int>", {"a": 1}, [(b"a", 1)], {"a": "b"}),
        ("x map<int,string>", {"1": [2]}, [(1, "[2]")], {"1": "a", "01": "b"}),
    ],
)
def test_converted_values(spark, broker, schema, good, expected, bad):
    queue = broker.queue("q")
    queue.put_many([{"x": good}, {"x": bad}])
    rows = eq.read(spark, queue, schema=schema, malformed="bad").toArrow().to_pylist()
    assert rows[0] == {"x": expected, "bad": None}
    assert rows[1]["bad"] is not None


class Paid(msgspec.Struct, tag=True):
    amount: int


class Refunded(msgspec.Struct, tag=True):
    amount: int


def test_one_member_of_a_tagged_union(spark, broker):
    source, target = (broker.queue(name, Paid | Refunded) for name in ("source", "target"))
    source.put_many([Paid(100), Refunded(30)])
    rows = eq.read(spark, source, schema=Paid, malformed="bad").where("bad IS NULL")
    eq.write(rows.drop("bad"), target, schema=Paid)
    assert [delivery.body for delivery in target.get_many(9, 0)] == [Paid(100)]


class Tick(pydantic.BaseModel):
    t: int
    T: str
    name: str = pydantic.Field(alias="Name")


class Ticks(pydantic.BaseModel):
    e: Tick
    E: Tick | None


TICK = Tick(t=1, T="a", Name="b")
Wide = dataclasses.make_dataclass("Wide", [(f"c{n}", (int, str)[n % 2]) for n in range(400)])


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "body", [Ticks(e=TICK, E=TICK), Wide(*[1, "a"] * 200)], ids=["case", "400 fields"]
)
def test_unusual_fields(spark, broker, body):
    source, target = (broker.queue(name, type(body)) for name in ("source", "target"))
    source.put(body)
    eq.write(eq.read(spark, source), target)
    assert target.get(0).body == body


@pytest.mark.spark
@pytest.mark.parametrize(
    "bad", [b"{}{}", b'{"a":"\xfc"}', b"{} x", b"{}}", b"", b"[" * 10**5], ids=range(6)
)
@pytest.mark.parametrize("good", [b"{}", b'{"a":{"b":NaN}} '])
def test_trailing_text_and_invalid_utf8_are_detected(good, bad):
    import pyarrow as pa

    from embedq.spark.datasource.documents import is_document

    assert is_document(pa.array([good, bad, good])).to_pylist() == [True, False, True]


@pytest.mark.spark
@pytest.mark.parametrize("key", ["a", "note", "customer", "a_rather_long_key"])
@pytest.mark.parametrize("colon", [":", ": ", " :", ":  ", "\n:\t"])
def test_source_never_misses_another_value_in_place_of_a_string(key, colon):
    import pyarrow as pa

    from embedq.spark.datasource.documents import has_only_strings

    strings, others = ['"5"', "null", '""'], ["5", "-1e9", "true", "NaN", "[]", '{"b":"c"}']
    bodies = [f'{{"{key}"{colon}{value},"id":1}}'.encode() for value in others + strings + others]
    found = has_only_strings(pa.array(bodies), ["other", key]).to_pylist()
    assert found == [False] * 6 + [colon in (":", ": ", " :")] * 3 + [False] * 6
    assert has_only_strings(pa.array(bodies)[6:], [key]).to_pylist() == found[6:]
    assert has_only_strings(pa.array([b"", b"{}"]), [key]).to_pylist() == [False, False]
