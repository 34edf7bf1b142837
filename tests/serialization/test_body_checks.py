"""Which bodies `put` refuses, because they would silently lose data, and which it accepts."""

import asyncio
import sqlite3
from contextlib import closing
from dataclasses import dataclass, field
from datetime import date, datetime, time
from decimal import Decimal
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from pydantic import BaseModel, Field, SecretBytes, SecretStr
from typing_extensions import TypedDict

from embedq import Broker, InvalidPayload
from embedq.testing import Sandbox

T = TypeVar("T")
ID = UUID(int=7)
TOKYO = ZoneInfo("Asia/Tokyo")


@dataclass(frozen=True)
class Box:
    content: Any = None
    label: str = ""


@dataclass(frozen=True)
class Crate(Box):
    weight: int = 0


@dataclass
class Shelf:
    box: Box = field(compare=False)


@dataclass
class Page(Generic[T]):
    items: list[T]


@dataclass
class File:
    data: bytes
    sizes: dict[int, int]


class Chunk(NamedTuple):
    data: bytes


class Label(TypedDict):
    label: str


class Tagged(msgspec.Struct, tag=True, rename="camel"):
    first_name: str


class Login(BaseModel):
    token: SecretStr | None = Field(None, exclude=True)


class User(BaseModel):
    name: Annotated[str, pydantic.AfterValidator(str.strip)] = Field("", alias="Name")


class Admin(User):
    level: int = 1


class Team(BaseModel):
    lead: User


class OpenTeam(BaseModel):
    lead: pydantic.SerializeAsAny[User]


class Price(BaseModel):
    cents: Annotated[int, pydantic.AfterValidator(lambda euros: euros * 100)]


class Reading(BaseModel):
    value: Annotated[float, pydantic.PlainSerializer(lambda value: round(value, 1))]


class Charge(BaseModel):
    kind: Literal["payment"] = "payment"
    amount: int


class Refund(BaseModel):
    kind: Literal["payment"] = "payment"
    amount: int


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@pytest.mark.parametrize(
    ("type_", "body", "field", "remedy"),
    [
        (Shelf, Shelf(Crate()), "$.box.weight", "add the field"),
        (Page[Box], Page([Box(), Crate()]), "$.items[1].weight", "add the field"),
        (frozenset[Box], frozenset({Crate()}), "$.weight", "add the field"),
        (list[Box], [{"size": 1}], "$[0].size", "add the field"),
        (Label, {"label": "a", "size": 1}, "$['size']", "add the key"),
        (Label, Box(), "$.content", "add the field"),
        (Team, Team(lead=Admin()), "$.lead.level", "add the field"),
        (None, Team(lead=Admin()), "$.lead.level", "add the field"),
        (OpenTeam, OpenTeam(lead=Admin()), "$.lead.level", "add the field"),
        (Charge | Refund, Refund(amount=1), "$", "Literal"),
        (None, {7: 20}, "$[7]", "str keys"),
        (dict, {"a": [{ID: 20}]}, f"$['a'][0][{ID!r}]", "str keys"),
        (dict[str, int], {7: 20}, "$[7]", "str keys"),
        (dict[int, int], {7: 20, "7": 21}, "$['7']", "str keys"),
        (None, {"a": b"x"}, "$['a']", "as bytes"),
        (None, Box(label=b"x"), "$.label", "as bytes"),
        (Box, Box(label=b"x"), "$.label", "as bytes"),
        (Box, Crate([b"x"]), "$.content[0]", "as bytes"),
        (Box | Shelf, Shelf(Crate()), "$.box.weight", "add the field"),
        (str | None, b"x", "$", "as bytes"),
        (None, time(9, tzinfo=TOKYO), "$", "fixed offset"),
        (list[time], [time(9, tzinfo=TOKYO)], "$[0]", "fixed offset"),
        (Box, Box({time(9, tzinfo=TOKYO)}), "$.content[0]", "fixed offset"),
    ],
)
def test_silent_loss_is_refused(broker, type_, body, field, remedy):
    queue = broker.queue("q", type_)
    for put in (queue.put, lambda body: queue.put_many([body])):
        with pytest.raises(InvalidPayload) as caught:
            put(body)
        assert caught.value.details["field"] == field
        assert remedy in caught.value.hint
    assert queue.stats().length == 0


@pytest.mark.parametrize(
    ("type_", "body", "received"),
    [
        (dict, {"a": (ID, Decimal("1.0"))}, {"a": [str(ID), "1.0"]}),
        (Box, Box({date(2027, 1, 5)}), Box(["2027-01-05"])),
        (Box, Box(Crate()), Box({"content": None, "label": "", "weight": 0})),
        (None, [datetime(2027, 1, 5, tzinfo=TOKYO)], ["2027-01-05T00:00:00+09:00"]),
        (None, File(b"x", {1: 2}), {"data": "eA==", "sizes": {"1": 2}}),
        (None, Shelf(Crate()), {"box": {"content": None, "label": "", "weight": 0}}),
        (None, OpenTeam(lead=Admin()), {"lead": {"name": "", "level": 1}}),
        (File, File(b"x", {1: 2}), File(b"x", {1: 2})),
        (Login, Login(token="s3cret"), Login()),
        (Price, Price(cents=2), Price(cents=200)),
        (Reading, Reading(value=1.26), Reading(value=1.3)),
        (list[User], [{"Name": " ann "}], [User(Name="ann")]),
        (list[Tagged], [{"type": "Tagged", "firstName": "a"}], [Tagged("a")]),
        (dict[UUID, int], {str(ID): 1}, {ID: 1}),
        (list[int], b"[1]", [1]),
        (None, Chunk(b"x"), ["eA=="]),
        (Box, Box(Chunk(b"x")), Box(["eA=="])),
    ],
)
def test_body_without_a_loss_is_accepted(broker, caplog, type_, body, received):
    queue = broker.queue("q", type_)
    queue.put(body)
    queue.put_many([body])
    assert [each.body for each in queue.get_many(2)] == [received] * 2
    assert not [each for each in caplog.records if each.levelname == "WARNING"]


@pytest.mark.parametrize("type_", [Box, Box | None])
def test_body_of_a_subclass_is_checked_against_its_own_class(broker, type_):
    broker.queue("q", type_).put(Crate(weight=3))
    assert broker.queue("q", Crate).get(0).body == Crate(weight=3)


def test_value_that_a_serializer_converts_is_accepted(broker):
    class Report(pydantic.BaseModel):
        digest: Annotated[Any, pydantic.PlainSerializer(bytes.hex)]
        counts: dict

        @pydantic.field_serializer("counts")
        def with_text_keys(self, counts):
            return {str(key): count for key, count in counts.items()}

    queue = broker.queue("q", Report)
    queue.put(Report(digest=b"x", counts={1: 2}))
    assert queue.get().body == Report(digest="78", counts={"1": 2})


def test_decimal_that_is_not_equal_to_itself_is_accepted(broker):
    queue = broker.queue("q", tuple[Decimal, Decimal, Box])
    queue.put((Decimal("NaN"), 1, {"label": "a"}))
    assert queue.get(0).body[0].is_nan()


def test_body_that_does_not_match_is_left_to_the_consumer(broker):
    queue = broker.queue("q", Box)
    queue.put(Box(label=None))
    with pytest.raises(InvalidPayload):
        _ = queue.get(0).body


GOOD, BAD = Shelf(Box()), Shelf(Crate())


@pytest.mark.parametrize(
    "put",
    [
        lambda queue, **options: queue.put(BAD, **options),
        lambda queue, **options: queue.put(BAD, priority=1, **options),
        lambda queue, **options: queue.put_many([*[GOOD] * 200, BAD], **options),
        lambda queue, **options: queue.put_many(iter([GOOD, BAD]), **options),
        lambda queue, **options: queue.put_many((GOOD, BAD), delay=1, **options),
        lambda queue, **options: asyncio.run(queue.aput(BAD, **options)),
        lambda queue, **options: asyncio.run(queue.aput_many([GOOD, BAD], **options)),
    ],
    ids=["put", "options", "list", "iterator", "tuple", "aput", "aput_many"],
)
@pytest.mark.parametrize("in_outbox", [False, True])
def test_every_way_to_put_checks_every_body(tmp_path, put, in_outbox):
    broker = Broker(tmp_path / "queue.db")
    if in_outbox:
        broker.outbox(lambda: sqlite3.connect(tmp_path / "app.db"))
    with broker, closing(sqlite3.connect(tmp_path / "app.db")) as connection:
        queue = broker.queue("q", Shelf)
        queue.put_many([GOOD] * 200)
        with pytest.raises(InvalidPayload, match="would be lost"):
            put(queue, **({"transaction": connection} if in_outbox else {}))
        assert queue.stats().length == 200


def test_sandbox_checks_bodies(path):
    queue = Broker(path).queue("q", Shelf)
    with Sandbox(), pytest.raises(InvalidPayload, match="would be lost"):
        queue.put(BAD)


def test_error_gives_the_number_of_the_body(broker):
    for bodies in ([GOOD, BAD], iter([GOOD, BAD])):
        with pytest.raises(InvalidPayload, match=r"^queue 'q': .* \(body number 2\)"):
            broker.queue("q", Shelf).put_many(bodies)


def test_iterator_that_reuses_an_object_is_checked_in_each_state(broker):
    def bodies():
        body = {"a": b"x"}
        yield body
        body["a"] = "x"
        yield body

    with pytest.raises(InvalidPayload):
        broker.queue("q").put_many(bodies())


@pytest.mark.parametrize("type_", [None, dict, list[Any]])
def test_untyped_queue_constructs_no_instances(broker, type_):
    calls = []

    @dataclass
    class Record:
        def __post_init__(self):
            calls.append(self)

    class Model(BaseModel):
        value: Annotated[int, pydantic.AfterValidator(lambda n: calls.append(n) or n)]

    records = [Record(), Model(value=1), Shelf(Crate())]
    calls.clear()
    bodies = {None: records, dict: [{"a": records}], list[Any]: [records]}
    broker.queue("q", type_).put_many(bodies[type_])
    assert calls == []


def test_exception_during_the_check_does_not_fail_the_put(broker):
    tickets = [1]

    @dataclass
    class Seat:
        def __post_init__(self):
            tickets.pop()

    queue = broker.queue("q", Seat)
    queue.put(Seat())
    assert queue.stats().length == 1


def test_model_whose_validator_requires_aliases_always_arrives(broker):
    class Model(BaseModel):
        value: int = Field(alias="Value")

        @pydantic.model_validator(mode="before")
        @classmethod
        def select(cls, data):
            return {"Value": data.get("Value")}

    bodies = [Model(Value=number) for number in range(20)]
    queue = broker.queue("q", Model)
    queue.put_many(bodies)
    assert [each.body for each in queue.get_many(99)] == bodies


class Pin(pydantic.Secret[int]):
    def _display(self):
        return "####"


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (SecretStr, "s3cret"),
        (SecretBytes, b"s3cret"),
        (Pin, 1234),
        (Any, SecretStr("s3cret")),
        (set[SecretStr], {"s3cret"}),
        (dict[int, list[SecretStr]], {1: ["", "s3cret"]}),
        (dict[SecretStr, int], {"s3cret": 1}),
    ],
)
def test_masked_secret_is_refused_on_every_put(broker, annotation, value):
    cls = pydantic.create_model("Model", value=(annotation | None, Field(None, alias="Value")))
    for options in ({}, {"type": cls}):
        queue = broker.queue("q", **options)
        queue.put_many([cls()] * 20)
        with pytest.raises(InvalidPayload) as caught:
            queue.put(cls(Value=value))
        assert "s3cret" not in str(caught.value)
        # Older pydantic versions cannot serialize a secret in an `Any` field at all.
        if annotation is not Any or hasattr(SecretStr, "__pydantic_serializer__"):
            assert caught.value.details["field"].startswith("$.value")
            assert "exclude=True" in caught.value.hint


def test_secret_that_is_not_masked_is_accepted(broker):
    reveal = pydantic.PlainSerializer(SecretStr.get_secret_value, when_used="json")

    class Model(BaseModel):
        revealed: Annotated[SecretStr, reveal]
        empty: SecretStr
        text: str

    body = Model(revealed="s3cret", empty="", text="*" * 10)
    broker.queue("q").put(body)
    assert broker.queue("q", Model).get().body == body


class Card(BaseModel):
    number: SecretStr


class RequiredButExcluded(BaseModel):
    number: SecretStr = Field(exclude=True)


@pytest.mark.parametrize(
    ("type_", "value", "remedy"),
    [
        (Box, Box({"size": (1, 2)}), "actual type"),
        (Box, Crate(), "add the field"),
        (Login, Login(token="s3cret"), "remove exclude=True"),
        (RequiredButExcluded, RequiredButExcluded(number="s3cret"), "needs a default"),
    ],
)
def test_enqueue_refuses_changes_that_put_accepts(broker, type_, value, remedy):
    def job(value): ...

    job.__annotations__ = {"value": type_}
    broker.queue("typed", type_).put(value)
    with pytest.raises(InvalidPayload) as caught:
        broker.job(job).enqueue(value)
    assert remedy in caught.value.hint


def test_secret_hints_suit_a_queue_and_a_job(broker):
    def job(card: Card): ...

    stores = {"a default": broker.queue("q").put, "an id": broker.job(job).enqueue}
    for remedy, store in stores.items():
        with pytest.raises(InvalidPayload) as caught:
            store(Card(number="s3cret"))
        assert remedy in caught.value.hint


def test_union_of_dataclasses_is_reported_as_an_unsupported_type(broker):
    queue = broker.queue("q", Box | Crate)
    queue.put(Crate())
    with pytest.raises(InvalidPayload) as undecodable:
        _ = queue.get().body
    assert "tagged msgspec structs" in undecodable.value.hint
