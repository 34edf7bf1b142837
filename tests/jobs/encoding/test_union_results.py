"""A result keeps the member of a union that it had, although JSON does not show which one."""

from base64 import b64encode
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any
from uuid import UUID

import pydantic
import pytest

from embedq import Broker
from embedq.jobs.encoding.results import decode_result, encode_result
from embedq.jobs.encoding.signals import decode_signal, encode_signal
from embedq.jobs.encoding.values import result_codec, type_codec
from tests.jobs.encoding.generated_values import BERLIN, exact_form
from tests.processes import TIMEOUT_S

MEMBERS = {
    int: [3],
    float: [1.1, 3.0],
    bool: [True],
    str: ["1.10", "2027-01-01"],
    bytes: [b"12"],
    Decimal: [Decimal("1.10"), Decimal(1), Decimal("0.12345678901234567890123")],
    UUID: [UUID(int=7)],
    Path: [Path("12")],
    date: [date(2027, 1, 1)],
    datetime: [datetime(2027, 1, 1, tzinfo=zone) for zone in (None, UTC, BERLIN)],
    time: [time(9), time(9, tzinfo=BERLIN)],
    timedelta: [timedelta(seconds=3)],
}
SHAPES = {
    "field": (lambda union: union, lambda value: value),
    "list": (lambda union: list[union], lambda value: [value, value]),
    "dict": (lambda union: dict[str, union | None], lambda value: {"a": None, "b": value}),
}


def round_trip(annotation, value):
    def function():
        return value

    function.__annotations__["return"] = annotation
    codec = result_codec(function)
    return decode_result(codec, encode_result(codec, value, "the result"), "the result", str)


def signalled(annotation, value):
    return decode_signal(type_codec(annotation), encode_signal(value, "the signal"), "the signal")


@pytest.mark.parametrize("send", [round_trip, signalled])
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("first", MEMBERS, ids=lambda cls: cls.__name__)
def test_every_member_of_a_union_in_a_model_is_kept(first, shape, send):
    annotate, wrap = SHAPES[shape]
    for second in MEMBERS.keys() - {first}:
        model = pydantic.create_model("Model", value=(annotate(first | second), ...))
        for value in MEMBERS[first] + MEMBERS[second]:
            received = send(model, model(value=wrap(value)))
            assert exact_form(received.value) == exact_form(wrap(value)), (first, second)


class Price(pydantic.BaseModel, frozen=True):
    amount: float | Decimal
    cost: Decimal = pydantic.Field(default=Decimal(0), exclude=True)


class Deadline(pydantic.BaseModel):
    at: date | datetime


@dataclass
class Quote:
    prices: dict[int, Price]


def test_a_job_returns_the_decimal_and_shows_plain_json(tmp_path):
    broker = Broker(tmp_path / "app.db")

    @broker.job
    def quote() -> Quote:
        return Quote({7: Price(amount=Decimal("1.10")), 8: Price(amount=2.5)})

    with broker:
        handle = quote.enqueue()
        assert repr(handle.result(TIMEOUT_S)) == repr(quote())
        assert handle.status().result == {
            "prices": {"7": {"amount": "1.10"}, "8": {"amount": 2.5}}
        }


def test_an_excluded_field_is_not_stored():
    def price() -> Price:
        return Price(amount=Decimal("1.10"), cost=Decimal("0.777"))

    data = encode_result(result_codec(price), price(), "the result")
    assert b"1.10" in data
    assert b"777" not in data


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Price, Price(amount=Decimal("1.10"))),
        (list[Price], [Price(amount=2.5), Price(amount=Decimal(3))]),
        (float | Decimal, Decimal("1.10")),
        (Deadline, Deadline(at=datetime(2027, 1, 1, tzinfo=BERLIN))),
    ],
    ids=["model", "models", "number", "times"],
)
def test_a_signal_keeps_the_member(annotation, value):
    assert repr(signalled(annotation, value)) == repr(value)


def converted(annotation, validator):
    field = Annotated[annotation, pydantic.AfterValidator(validator)]
    return pydantic.create_model("Converted", amount=(field, ...))


@pytest.mark.parametrize(
    ("annotation", "expected"),
    [
        (converted(Decimal | None, lambda _: None), None),
        (converted(Any, float), 1.26),
        (converted(int | Decimal, lambda amount: int(amount * 100)), 126),
        (converted(float | Decimal, lambda amount: round(amount, 1)), Decimal("1.3")),
        (converted(float | Annotated[Decimal, pydantic.Field(gt=5)], abs), 1.26),
    ],
    ids=["optional", "any", "cents", "rounded", "constrained"],
)
def test_the_validators_of_a_receiver_decide_the_value(annotation, expected):
    assert repr(signalled(annotation, Price(amount=Decimal("1.26"))).amount) == repr(expected)


def test_a_receiver_of_a_date_gets_no_datetime():
    model = pydantic.create_model("Day", at=(date, ...))
    assert type(signalled(model, Deadline(at=datetime(2027, 1, 1, tzinfo=UTC))).at) is date


def test_a_dict_selects_the_member_in_the_model_of_its_receiver():
    assert repr(signalled(Price, {"amount": Decimal("1.10")}).amount) == "Decimal('1.10')"


class Doubled(Price):
    def model_post_init(self, _context):
        self._double = self.amount * 2


def in_cents(amount):
    return str(amount * 100)


def from_cents(amount):
    return Decimal(amount) / 100 if isinstance(amount, str) else amount


CENTS = pydantic.PlainSerializer(in_cents), pydantic.BeforeValidator(from_cents)


class Cents(Price):
    field: Annotated[int | Decimal, *CENTS]
    member: Annotated[Decimal, *CENTS] | list[int]


@pytest.mark.parametrize("send", [round_trip, signalled])
def test_a_constructor_receives_the_member(send):
    assert repr(send(Doubled, Doubled(amount=Decimal("1.10")))._double) == "Decimal('2.20')"


@pytest.mark.parametrize("send", [round_trip, signalled])
def test_a_validator_receives_the_text_of_its_serializer(send):
    value = Cents(amount=Decimal("1.10"), field=Decimal(2), member=Decimal(3))
    assert send(Cents, value) == value


class Masked(pydantic.BaseModel):
    amount: Annotated[float | Decimal, pydantic.PlainSerializer(lambda _: 0.0)]


class Omitted(pydantic.BaseModel):
    amount: float | Decimal = 0.0

    @pydantic.model_serializer
    def without_amount(self):
        return {}


@pytest.mark.parametrize("model", [Masked, Omitted])
def test_a_value_that_a_serializer_hides_is_not_stored(model):
    value = model(amount=Decimal("0.777"))
    assert b"777" not in encode_signal(value, "the signal")
    assert b"777" not in encode_result(type_codec(model), value, "the result")


MASK = pydantic.PlainSerializer(lambda _: "***")


@pydantic.dataclasses.dataclass
class Login:
    key: bytes = pydantic.Field(default=b"", exclude=True)


class OmittedKey(Omitted):
    key: bytes = b""


@pytest.mark.parametrize(
    "value",
    [
        pydantic.create_model("Field", key=(Annotated[bytes, MASK], ...))(key=b"secret"),
        pydantic.create_model("Items", keys=(list[Annotated[bytes, MASK]], ...))(keys=[b"secret"]),
        pydantic.create_model("Nested", login=(Login, ...))(login=Login(b"secret")),
        OmittedKey(key=b"secret"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_bytes_that_a_model_hides_are_not_stored(value):
    assert b64encode(b"secret") not in encode_signal(value, "the signal")
    assert b64encode(b"secret") not in encode_result(type_codec(type(value)), value, "the result")


@pytest.mark.parametrize("hidden", [Decimal(1), b"secret", "text"], ids=repr)
def test_a_field_that_the_serializer_omits_arrives_with_its_default(hidden):
    class Offer(pydantic.BaseModel):
        internal: type(hidden) | None = None
        count: int

        @pydantic.model_serializer
        def public(self):
            return {"count": self.count}

    assert round_trip(Offer, Offer(internal=hidden, count=2)) == Offer(count=2)
