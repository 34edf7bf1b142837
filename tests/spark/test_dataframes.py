"""Typed reads and writes."""

import enum
import re
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Annotated, Any, Literal
from uuid import UUID

import msgspec
import pydantic
import pytest

import embedq.spark as eq
from embedq import InvalidOption, InvalidPayload
from tests.spark.body_types import Line, Tree

WHEN = datetime(2026, 3, 1, 8, 0, 1, 123456, tzinfo=UTC)
PRICE = Decimal("12345678901234567.000000000000000019")
BINARY = bytes(range(256))

pytestmark = pytest.mark.broker(file=True)


class Size(enum.Enum):
    SMALL = "s"


@dataclass
class Order:
    id: int
    at: datetime
    day: date
    price: Decimal
    blob: bytes
    weight: float | None
    gift: Line | None
    size: Size = Size.SMALL
    lines: list[Line] = field(default_factory=list)
    stock: dict[date, int | None] = field(default_factory=dict)


class Event(msgspec.Struct, rename="camel", omit_defaults=True):
    event_id: UUID
    local_time: Annotated[datetime, msgspec.Meta(tz=False)]
    level: Literal[1, 2] = 2
    source: str | None = "web"


class Attachment(pydantic.BaseModel, ser_json_bytes="base64", val_json_bytes="base64"):
    data: bytes


class Invoice(pydantic.BaseModel, populate_by_name=True):
    total: Decimal = pydantic.Field(alias="grandTotal")
    text: bytes
    sent: datetime | None
    files: list[Attachment] = []


ORDERS = [
    Order(
        2**62,
        WHEN,
        WHEN.date(),
        PRICE,
        BINARY,
        0.1,
        Line("ü\n", None),
        lines=[Line("a", "b", 3)],
        stock={WHEN.date(): None},
    ),
    Order(2, WHEN, date(1, 1, 1), Decimal(0), b"", None, None),
]
NAIVE = WHEN.replace(tzinfo=None)
EVENTS = [Event(UUID(int=1), NAIVE), Event(UUID(int=2), NAIVE, 1, None)]
INVOICES = [
    Invoice(total=PRICE, text="ü".encode(), sent=WHEN, files=[Attachment(data=BINARY)]),
    Invoice(total=0, text=b"", sent=None),
]


def received(queue):
    return [delivery.body for delivery in queue.get_many(100, 0)]


@pytest.mark.parametrize(
    "items", [ORDERS, EVENTS, INVOICES], ids=["dataclass", "msgspec", "pydantic"]
)
@pytest.mark.essential
def test_round_trip(spark, broker, items):
    source, target = (broker.queue(name, type(items[0])) for name in ("source", "target"))
    source.put_many(items)
    frame = eq.read(spark, source)
    assert frame.columns == list(type(items[0]).__annotations__)
    eq.write(frame, target)
    assert received(target) == items


def test_stream_round_trip_resumes_from_its_checkpoint(spark, broker, tmp_path):
    source, target = broker.queue("source", Order), broker.queue("target", Order)
    frame = eq.read_stream(spark, source, group="copy")
    for order in ORDERS:
        source.put(order)
        eq.run_query(
            lambda: eq.write_stream(
                frame, target, checkpoint=tmp_path / "checkpoint", trigger={"availableNow": True}
            )
        )
    assert received(target) == ORDERS


def test_column_values_and_metadata(spark, broker):
    source, target = broker.queue("source", Order), broker.queue("target")
    receipt = source.put(ORDERS[0], priority=4)
    frame = eq.read(spark, source, metadata=True)
    (row,) = frame.collect()
    assert (row.at.astimezone(UTC), row.day, row.price, row.blob) == (
        WHEN,
        WHEN.date(),
        PRICE,
        BINARY,
    )
    assert row["_message"].id == receipt.id
    renamed = frame.selectExpr("gift.note AS `a.b`", "_message")
    eq.write(renamed, target, metadata={"priority": "_message.priority"})
    assert [(m.body, m.priority) for m in target.peek(9)] == [(b'{"a.b":null}', 4)]


@pytest.mark.parametrize("schema", [Line, "sku string, count long"])
def test_malformed_bodies_are_reported(spark, broker, schema):
    bad = [
        b"",
        b" ",
        b"{",
        b"null",
        b"5",
        b"[]",
        b'[{"sku":"a"}]',
        b"\xff",
        b"{}",
        b'{"other":1}',
        b'{"sku":"a","count":"x"}',
        b'{"sku":"a","count":1.5}',
    ]
    queue = broker.queue("lines")
    queue.put_many([b'{"sku":"a","note":null}', *bad])
    rows = eq.read(spark, queue, schema=schema, malformed="bad").collect()
    assert [row.bad for row in rows] == [None, *bad]
    with pytest.raises(Exception, match=r"InvalidPayload.*seq 2\b"):
        eq.read(spark, queue, schema=schema).where("sku = 'a'").count()


@pytest.mark.parametrize(
    ("columns", "name"),
    [("1 sku, '' note", "sku"), ("'a' sku", "note"), ("'a' sku, '' note, 1 extra", "extra")],
)
def test_mismatched_columns_are_rejected_before_writing(spark, broker, columns, name):
    with pytest.raises(InvalidPayload, match=rf"\$\.{name}"):
        eq.write(spark.sql(f"SELECT {columns}"), broker.queue("lines", Line))


@pytest.mark.parametrize(
    ("type", "value"), [(Line, "string(NULL)"), (None, "array(double('NaN'))")]
)
def test_invalid_value_fails_the_write(spark, broker, type, value):
    queue = broker.queue("lines", type)
    with pytest.raises(Exception, match=r"InvalidPayload.*\$\.sku"):
        eq.write(spark.sql(f"SELECT {value} sku, '' note"), queue)
    assert queue.stats().stored == 0


@pytest.mark.parametrize("annotation", [Any, int | str, tuple[int, str], Tree, complex])
def test_unsupported_field_type_is_named(spark, broker, annotation):
    schema = msgspec.defstruct("Body", [("odd", annotation)])
    with pytest.raises(InvalidOption, match=re.escape("$.odd")):
        eq.read(spark, broker.queue("q"), schema=schema)


@pytest.mark.parametrize(
    ("argument", "value"),
    [
        ("schema", None),
        ("malformed", "sku"),
        ("schema", str),
        ("metadata", ["x"]),
        ("include", "history"),
        ("queue", "q"),
    ],
)
def test_invalid_argument_is_named(spark, broker, argument, value):
    with pytest.raises(InvalidOption) as caught:
        eq.read(spark, **{"queue": broker.queue("q"), "schema": Line, argument: value})
    assert caught.value.details["argument"] == argument


@pytest.mark.filterwarnings("ignore:createDataFrame attempted Arrow:UserWarning")
@pytest.mark.parametrize("shape", ["concatenated", "plain", "mixed"])
def test_missing_text_of_pandas_stays_missing(spark, shape):
    """Each shape has failed with pandas 3: Arrow rejects "mixed", and before 4.3 the first."""
    import pandas as pd

    from embedq.spark.sessions import copy_session

    frame = pd.DataFrame({"text": ["NaN", None], "other": ["x", 1 if shape == "mixed" else "y"]})
    if shape == "concatenated":
        frame = pd.concat([frame[:1], frame[1:]])
    before = frame.copy()
    for each in (spark, copy_session(spark)):
        assert [row.text for row in each.createDataFrame(frame).collect()] == ["NaN", None]
    assert frame.equals(before)
