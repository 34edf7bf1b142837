"""Bodies whose annotation contains a `type` alias that refers to itself."""

import sys
from dataclasses import dataclass, field
from datetime import date
from typing import Generic, NamedTuple, NotRequired, TypedDict, TypeVar

import msgspec
import pydantic
import pytest
from typing_extensions import TypeAliasType

from embedq import InvalidPayload
from embedq.payload import JSON, decode, encode, unsupported_type

T = TypeVar("T")
Json = TypeAliasType("Json", dict[str, "Json"] | list["Json"] | str | int | None)
Days = TypeAliasType("Days", dict[int, "Days"] | tuple["Days", ...] | date)
Nested = TypeAliasType("Nested", list["Nested[T]"] | T, type_params=(T,))
Sockets = TypeAliasType("Sockets", list["Sockets"] | dict[str, range])
DAY = date(2027, 1, 5)


@dataclass(frozen=True)
class Plan:
    days: Days
    parts: list["Plan"] = field(default_factory=list)


@dataclass
class Box(Generic[T]):
    content: T


class Added(msgspec.Struct, tag=True, rename="upper"):
    days: Days
    note: str = ""


class Removed(msgspec.Struct, tag=True):
    days: Days


class Row(TypedDict):
    days: Days
    note: NotRequired[str]


class Pair(NamedTuple):
    days: Days
    count: int = 1


class Cat(pydantic.BaseModel):
    lives: int


class Dog(pydantic.BaseModel):
    tricks: Json


Pets = TypeAliasType("Pets", list["Pets"] | Cat | Dog)


@pytest.mark.parametrize(
    ("type_", "body"),
    [
        (Json, {"a": [1, {"b": None}], "c": "d"}),
        (Json, "text"),
        (Json | bytes, b"\xff"),
        (list[Json | float], [1.5, [1]]),
        (Days, {1: (DAY, {2: DAY})}),
        (Nested[date], [DAY, [[DAY]]]),
        (Plan, Plan((DAY,), [Plan({1: DAY})])),
        (Box[Days], Box((DAY,))),
        (list[Added | Removed], [Added((DAY,), "x"), Removed(DAY)]),
        (Row, {"days": (DAY,)}),
        (Pair | None, Pair((DAY,))),
        (Pets, [Cat(lives=9), [Dog(tricks=[["sit"]])]]),
    ],
    ids=str,
)
def test_body_arrives_with_its_types(broker, type_, body):
    assert unsupported_type(type_) is None
    assert decode(*encode(body, type_), type_) == body
    queue = broker.queue("q", type_)
    queue.put(body)
    assert queue.get(0).body == body


def test_omitted_fields_get_their_defaults():
    assert decode(JSON, b'{"days":[]}', Plan) == Plan(())
    assert decode(JSON, b'{"type":"Added","DAYS":[]}', Added) == Added(())
    assert decode(JSON, b"[[]]", Pair) == Pair(())
    with pytest.raises(InvalidPayload, match="missing required field `days`"):
        decode(JSON, b"{}", Plan)


def test_invalid_value_is_reported_with_its_path():
    with pytest.raises(InvalidPayload) as caught:
        encode([1, [2, [1.5]]], Json)
    assert caught.value.details["field"] == "$[1][1][0]"


def test_unsupported_type_inside_an_alias_is_named():
    assert unsupported_type(Sockets) == "range"


@pytest.mark.skipif(sys.version_info < (3, 12), reason="only on Python 3.12 or later")
def test_type_statement():
    names = {"date": date}
    exec("type A[T] = list[B[T]] | T\ntype B[T] = dict[int, A[T]]\ntype C = C | int", names)
    body = [{1: [{2: DAY}]}]
    assert decode(*encode(body, names["A"][date]), names["A"][date]) == body
    assert "without end" in unsupported_type(names["C"])
