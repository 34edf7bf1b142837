"""Decoding bodies to handler annotations."""

import datetime as dt
import decimal
import enum
import os
import uuid
from dataclasses import dataclass
from typing import Annotated, Any, Literal, NamedTuple, TypedDict

import msgspec
import pydantic
import pytest

from embedq.broker.settlement.delivery import Delivery
from embedq.envelope.lifecycle import Reason
from embedq.errors import InvalidOption
from embedq.payload import BYTES, JSON, TEXT
from embedq.workers.calling.batches import Batch
from embedq.workers.consumer.spec_factory import make_spec


@dataclass
class Order:
    number: int
    customer: str = "nobody"

    def __post_init__(self) -> None:
        if self.number < 0:
            raise ValueError("numbers begin at zero")


class Item(msgspec.Struct):
    sku: str
    count: int = 1


class Card(msgspec.Struct, tag=True):
    digits: str


class Cash(msgspec.Struct, tag=True):
    amount: int


class Parcel(TypedDict):
    weight: float


class Model(pydantic.BaseModel):
    number: int
    mail: Annotated[str, pydantic.Field(pattern="@")]

    @pydantic.field_validator("number")
    @classmethod
    def is_even(cls, number: int) -> int:
        if number % 2:
            raise ValueError("odd numbers are not sold")
        return number


class Size(enum.Enum):
    SMALL = "small"


class Point(NamedTuple):
    x: int
    y: int


UUID = "5f0c6a64-9a6b-4b6b-8a3e-7d0f6d3c2b1a"
READ: dict[str, tuple[Any, bytes, object]] = {
    "dataclass": (Order, b'{"number":1}', Order(1)),
    "struct": (Item, b'{"sku":"a"}', Item("a")),
    "model": (Model, b'{"number":2,"mail":"a@b"}', Model(number=2, mail="a@b")),
    "models": (list[Model], b'[{"number":2,"mail":"a@b"}]', [Model(number=2, mail="a@b")]),
    "typed dict": (Parcel, b'{"weight":1.5}', {"weight": 1.5}),
    "list": (list[Item], b'[{"sku":"a"}]', [Item("a")]),
    "dict": (dict[str, Item], b'{"x":{"sku":"a"}}', {"x": Item("a")}),
    "tuple": (tuple[int, str], b'[1,"a"]', (1, "a")),
    "named tuple": (Point, b"[1,2]", Point(1, 2)),
    "tagged union": (Card | Cash, b'{"type":"Cash","amount":3}', Cash(3)),
    "plain union": (int | str, b'"a"', "a"),
    "optional": (Order | None, b"null", None),
    "enum": (Size, b'"small"', Size.SMALL),
    "literal": (Literal["a", "b"], b'"b"', "b"),
    "datetime": (
        dt.datetime,
        b'"2026-01-02T03:04:05Z"',
        dt.datetime(2026, 1, 2, 3, 4, 5, tzinfo=dt.UTC),
    ),
    "uuid": (uuid.UUID, f'"{UUID}"'.encode(), uuid.UUID(UUID)),
    "decimal": (decimal.Decimal, b'"1.50"', decimal.Decimal("1.50")),
    "bounded": (Annotated[int, msgspec.Meta(gt=0)], b"7", 7),
    "bytes": (bytes, b"\x00\xff", b"\x00\xff"),
    "anything": (Any, b'{"a":[1]}', {"a": [1]}),
}


def annotated(env, annotation: object):
    def handle(order):
        env.seen.append(order)

    handle.__annotations__["order"] = annotation
    return handle


@pytest.mark.parametrize("case", READ)
@pytest.mark.parametrize("env", ["host"], indirect=True)
def test_body_is_decoded_to_the_annotation(env, case):
    annotation, body, expected = READ[case]
    env.consume(annotated(env, annotation))
    env.put(body)
    env.until(env.drained)
    assert env.seen == [expected]
    assert type(env.seen[0]) is type(expected)


REFUSED: dict[str, tuple[Any, bytes, str]] = {
    "a field is missing": (Order, b"{}", "not Order: .*`number`"),
    "a field is of another type": (Order, b'{"number":"1"}', r"Expected `int`.*\$\.number"),
    "a check of its own": (Order, b'{"number":-1}', "numbers begin at zero"),
    "a struct": (Item, b'{"sku":1}', r"\$\.sku"),
    "a model": (Model, b'{"number":3,"mail":"a@b"}', "odd numbers are not sold"),
    "a pattern of a model": (Model, b'{"number":2,"mail":"x"}', r"not Model: .*\$\.mail"),
    "a model in a list": (list[Model], b'[{"number":3,"mail":"a@b"}]', "odd numbers"),
    "a typed dict": (Parcel, b'{"weight":"heavy"}', r"\$\.weight"),
    "an item of a list": (list[Item], b'[{"sku":"a"},{}]', r"`sku`.*\$\[1\]"),
    "no such tag": (Card | Cash, b'{"type":"Cheque"}', "Cheque"),
    "outside a union": (int | str, b"[1]", "Expected `int . str`"),
    "no JSON": (Order, b"number=1", "malformed"),
    "cut off": (Order, b'{"number":1', "truncated"),
    "nothing": (Order, b"", "truncated"),
    "out of bounds": (Annotated[int, msgspec.Meta(gt=0)], b"0", ">= 1"),
}


#: Hosts and clients share the decoding code, so a short run checks one kind on a client.
PLACES = [
    (place, kind)
    for place in ("host", "client")
    for kind in ("thread", "batch", "async", "delivery")
    if (place, kind) == ("client", "thread")
    or place == "host"
    or os.environ.get("EMBEDQ_TEST_LONG")
]


@pytest.mark.parametrize(("env", "kind"), PLACES, indirect=["env"])
@pytest.mark.parametrize("case", REFUSED)
def test_undecodable_body_is_dead_lettered_with_the_reason(env, case, kind):
    annotation, body, expected = REFUSED[case]
    handler = handlers(env, annotation)[kind]
    env.consume(handler, batch=5 if kind == "batch" else None)
    env.put(body)
    env.until(env.drained)
    (dead_letter,) = env.dead()
    assert (dead_letter.reason, dead_letter.body) == (Reason.UNDECODABLE, body)
    assert_matches(expected, dead_letter.detail)
    (attempt,) = env.attempts()
    assert attempt.error is not None
    assert attempt.error.type == "embedq.errors.InvalidPayload"
    assert env.seen == []


def handlers(env, annotation: Any) -> dict:
    async def ahandle(order):
        env.seen.append(order)

    def load(batch):
        env.seen.extend(batch)

    def with_delivery(order, delivery: Delivery):
        env.seen.append(order)

    ahandle.__annotations__["order"] = annotation
    with_delivery.__annotations__["order"] = annotation
    load.__annotations__["batch"] = Batch[annotation]
    thread = annotated(env, annotation)
    return {"thread": thread, "batch": load, "async": ahandle, "delivery": with_delivery}


def assert_matches(expected: str, detail: str | None) -> None:
    with pytest.raises(LookupError, match=expected):
        raise LookupError(detail)


@pytest.mark.parametrize(
    ("kind", "body", "annotation", "expected"),
    [
        (TEXT, b"5", int, 5),
        (TEXT, b"small", Size, Size.SMALL),
        (TEXT, UUID.encode(), uuid.UUID, uuid.UUID(UUID)),
        (TEXT, b'{"number":1}', Order, Order(1)),
        (BYTES, b'{"number":1}', Order, Order(1)),
        (JSON, b'{"number":1}', str, '{"number":1}'),
        (JSON, b'{"number":1}', bytes, b'{"number":1}'),
    ],
)
def test_annotation_overrides_the_content_kind(env, kind, body, annotation, expected):
    env.consume(annotated(env, annotation))
    env.put(body, kind=kind)
    env.until(env.drained)
    assert env.seen == [expected]


def test_delivery_annotation_sets_the_body_type(env):
    def handle(delivery: Delivery[Order]):
        env.seen.append(delivery.body)

    env.consume(handle)
    env.put(b'{"number":1}')
    env.until(env.drained)
    assert env.seen == [Order(1)]


class Opaque:
    """A class that cannot be decoded from JSON."""


@pytest.mark.parametrize("annotation", [Order | Item, Order | dict, list[Opaque], Opaque], ids=str)
@pytest.mark.parametrize("env", ["host"], indirect=True)
def test_unsupported_annotation_is_refused_at_registration(env, annotation):
    with pytest.raises(InvalidOption, match=r"'order'.*unsupported") as caught:
        make_spec(annotated(env, annotation), queue="orders")
    assert "dataclass" in (caught.value.hint or "")
