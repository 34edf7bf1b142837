"""Encoding and decoding of message bodies."""

import contextlib
import dataclasses
import enum
import json
import math
import re
import uuid
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, time
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, NewType, get_origin
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from hypothesis import given, strategies as st
from typing_extensions import TypeAliasType

from embedq.errors import InvalidPayload
from embedq.payload import BYTES, JSON, TEXT, content_type, decode, encode


@dataclass
class Order:
    number: int
    customer: str
    amount: float | None = None


class Point(msgspec.Struct):
    x: int
    y: int


class Colour(enum.StrEnum):
    RED = "red"


class Model:
    """The part of a pydantic model that embedq uses."""

    def __init__(self, value):
        self.value = value

    def __eq__(self, other):
        return self.value == other.value

    def __hash__(self):
        return hash(str(self.value))

    def model_dump_json(self):
        if self.value == "broken":
            raise ValueError("the serializer says no")
        return json.dumps(self.model_dump(mode="json"))

    def model_dump(self, *, mode):
        if mode == "json" and isinstance(self.value, float) and not math.isfinite(self.value):
            return {"value": None}
        return {"value": self.value}

    @classmethod
    def model_validate(cls, data):
        if not isinstance(data, dict) or "value" not in data:
            raise ValueError("value: field required")
        return cls(data["value"])

    @classmethod
    def model_validate_json(cls, body):
        return cls.model_validate(json.loads(body))


@dataclass
class Holder:
    models: list[Model]


json_values = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.text()
    | st.floats(allow_nan=False, allow_infinity=False),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    max_leaves=20,
)


@given(st.binary())
def test_bytes_are_kept_as_they_are(body):
    assert encode(body) == (BYTES, body)
    assert decode(BYTES, body) == body
    for kind in (bytes, bytearray, memoryview):
        assert encode(kind(body)) == (BYTES, body)
        assert decode(BYTES, body, kind) == kind(body)


@given(st.text())
def test_text_round_trips(text):
    kind, body = encode(text)
    assert kind == TEXT
    assert decode(kind, body) == text
    assert decode(kind, body, str) == text
    assert decode(kind, body, object) == text


@given(json_values.filter(lambda value: not isinstance(value, str)))
@pytest.mark.slow
def test_json_values_round_trip(value):
    kind, body = encode(value)
    assert kind == JSON
    assert decode(kind, body) == value
    assert decode(kind, body, Any) == value


@pytest.mark.parametrize(
    ("value", "type_"),
    [
        (Order(1, "é", 2.5), Order),
        (Order(1, "é"), Order),
        (Point(1, 2), Point),
        (Model("x"), Model),
        ([Model("x"), Model(None)], list[Model]),
        (Holder([Model(5)]), Holder),
        ({"a": Order(1, "x")}, dict[str, Order]),
        ({1, 2}, set[int]),
        ((1, "a"), tuple[int, str]),
        (datetime(2030, 1, 2, tzinfo=UTC), datetime),
        (uuid.UUID(int=5), uuid.UUID),
        (Decimal("1.10"), Decimal),
        (Colour.RED, Colour),
        ([Colour.RED], list[Colour]),
        (10**30, int),
        (None, int | None),
        (7, Annotated[int, msgspec.Meta(ge=0)]),
    ],
)
def test_typed_objects_round_trip(value, type_):
    assert decode(*encode(value), type_) == value


def test_bytes_and_str_are_the_body_itself_whatever_its_kind():
    assert decode(JSON, b'{"a": 1}', bytes) == b'{"a": 1}'
    assert decode(JSON, b'{"a": 1}', str) == '{"a": 1}'
    assert decode(BYTES, "é".encode(), str) == "é"
    assert decode(99, b"?", bytes) == b"?"


def test_a_body_without_a_content_type_is_read_by_the_annotation():
    assert decode(BYTES, b'{"number": 1, "customer": "x"}', Order) == Order(1, "x")
    assert decode(TEXT, b'{"number": 1, "customer": "x"}', Order) == Order(1, "x")
    assert decode(TEXT, b"5", int) == 5
    assert decode(TEXT, b"red", Colour) is Colour.RED
    assert decode(TEXT, b'{"value": 3}', Model) == Model(3)


def test_types_that_cannot_be_hashed_are_read_too():
    annotation = Annotated[int, ["a list has no hash"]]
    assert decode(JSON, b"5", annotation) == 5


@pytest.mark.parametrize(
    ("value", "named"),
    [
        (object(), "object"),
        ([object()], "list"),
        ({"a": {object}}, "dict"),
        (lambda: None, "function"),
        (Order, "type"),
        ({(1, 2): 3}, "dict"),
        ("\ud800", "lone surrogate"),
        (["\ud800"], "list"),
        (Model("broken"), "Model"),
        (Model("\ud800").model_dump, "method"),
        (dataclasses.make_dataclass("Bag", ["thing"])(object()), "Bag"),
    ],
)
def test_unserializable_object_is_refused_with_its_type(value, named):
    with pytest.raises(InvalidPayload, match=named) as caught:
        encode(value)
    assert caught.value.hint


@pytest.mark.parametrize("number", [math.nan, math.inf, -math.inf])
def test_non_finite_floats_are_refused_at_any_depth(number):
    for value in (
        number,
        [None, number],
        {"a": [number]},
        Order(1, "null", number),
        {1.0, number},
        [10**30, number],
        Holder([number]),
        Model(number),
        [Model(number)],
    ):
        with pytest.raises(InvalidPayload, match="infinite or not a number"):
            encode(value)


@pytest.mark.parametrize(
    "value",
    [None, [None], "null", {"null": 1}, [None, 10**30], Order(1, "null"), Holder([Model(None)])],
)
def test_a_null_is_not_mistaken_for_a_number(value):
    assert decode(*encode(value), bytes)


def test_bytes_that_only_look_like_infinity_are_accepted():
    lookalike = int.from_bytes(b"\xcb\x7f\xf0\x00\x00\x00\x00\x01")
    assert decode(*encode([None, lookalike])) == [None, lookalike]


def nested(depth):
    value: list[object] = []
    for _ in range(depth):
        value = [value]
    return value


@pytest.mark.slow
@pytest.mark.usefixtures("paused_gc")
def test_nesting_that_is_too_deep_is_refused_both_ways():
    cyclic: list[object] = []
    cyclic.append(cyclic)
    for value in (nested(100_000), cyclic):
        with pytest.raises(InvalidPayload, match="nested too deeply"):
            encode(value)
    for body in (b"[" * 5_000_000, b'{"a":' * 1_000_000):
        for type_ in (None, list, Order, Model):
            with pytest.raises(InvalidPayload, match="is not"):
                decode(JSON, body, type_)
    assert decode(*encode(nested(100))) == nested(100)


@pytest.mark.parametrize(
    ("kind", "body", "type_", "text"),
    [
        (JSON, b"{", None, "is not JSON"),
        (JSON, b"", None, "is not JSON"),
        (JSON, b'{"number": "x", "customer": "y"}', Order, "is not Order"),
        (JSON, b"[1, true]", list[int], r"is not list\[int\]"),
        (JSON, b"{}", Model, "is not Model.*field required"),
        (JSON, b"[{}]", list[Model], "field required"),
        (JSON, b"5", type(uuid), "is not module"),
        (TEXT, b"\xff", None, "not UTF-8"),
        (TEXT, b"\xff", int, "not UTF-8"),
        (BYTES, b"\xff", str, "not UTF-8"),
        (BYTES, b"\xff", Order, "is not Order"),
        (TEXT, b"five", int, "is not int"),
        (99, b"x", None, "kind 99 is unknown"),
        (99, b"x", Order, "kind 99 is unknown"),
    ],
)
def test_invalid_body_is_refused_with_the_reason(kind, body, type_, text):
    with pytest.raises(InvalidPayload, match=text) as caught:
        decode(kind, body, type_)
    assert caught.value.hint


def test_a_long_reason_is_shortened():
    with pytest.raises(InvalidPayload) as caught:
        decode(TEXT, b"x" * 100_000, Colour)
    assert len(str(caught.value)) < 600


@given(st.integers(0, 3), st.binary())
def test_arbitrary_bytes_decode_or_raise_invalid_payload(kind, body):
    for type_ in (None, bytes, str, int, Order, list[Model]):
        with contextlib.suppress(InvalidPayload):
            decode(kind, body, type_)


def test_kinds_have_content_types():
    assert content_type(BYTES) == "application/octet-stream"
    assert content_type(TEXT) == "text/plain;charset=utf-8"
    assert content_type(JSON) == "application/json"
    assert content_type(99) == "application/octet-stream"


def test_the_numbers_of_the_kinds_never_change():
    assert (BYTES, TEXT, JSON) == (0, 1, 2)


class Account(pydantic.BaseModel):
    mail: str
    codes: list[int] = []


@pytest.mark.parametrize(
    ("wanted", "body", "expected"),
    [
        (Account, b'{"codes":["s3cret"]}', "Field required - at `$.mail`; .*at `$.codes[0]`"),
        (Account, b'"s3cret"', "at `$`"),
        (Account, b"s3cret", "Invalid JSON.*at `$`"),
        (list[Account], b'[{"mail":"a","codes":"s3cret"}]', "at `$.codes` - at `$[0]`"),
    ],
)
def test_pydantic_errors_are_one_line_without_input_values(wanted, body, expected):
    with pytest.raises(InvalidPayload) as caught:
        decode(JSON, body, wanted)
    message = caught.value.message
    assert re.search(re.sub(r"([$\[\]])", r"\\\1", expected), message), message
    assert "s3cret" not in message
    assert "\n" not in message
    assert "http" not in message


def model(annotation, field=..., **config):
    return pydantic.create_model("Record", value=(annotation, field), __config__=config)


RECORD_FACTORIES = [
    lambda annotation: dataclasses.make_dataclass("Record", [("value", annotation)]),
    lambda annotation: msgspec.defstruct("Record", [("value", annotation)], rename="upper"),
    model,
    lambda annotation: model(annotation, pydantic.Field(None, alias="theValue")),
    lambda annotation: model(annotation, strict=True),
]
#: Whether pydantic can validate an aliased field by its name, as versions 2.11 and later can.
VALIDATES_BY_NAME = "validate_by_name" in pydantic.ConfigDict.__annotations__
if VALIDATES_BY_NAME:
    RECORD_FACTORIES.append(
        lambda annotation: model(
            annotation, pydantic.Field(None, validation_alias="in", serialization_alias="out")
        )
    )
FIELD_VALUES = {
    int: st.integers(),
    str | None: st.text() | st.none(),
    float: st.floats(allow_nan=False, allow_infinity=False),
    datetime: st.datetimes(timezones=st.none() | st.just(UTC)),
    uuid.UUID: st.uuids(),
    Decimal: st.decimals(allow_nan=False, allow_infinity=False),
    tuple[int, str]: st.tuples(st.integers(), st.text()),
    frozenset[int]: st.frozensets(st.integers()),
    dict[int, bool]: st.dictionaries(st.integers(0, 99), st.booleans()),
    list[Account]: st.lists(st.builds(Account, mail=st.text()), max_size=2),
}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@given(
    st.sampled_from(RECORD_FACTORIES),
    st.sampled_from([*FIELD_VALUES, Any]),
    st.booleans(),
    st.data(),
)
def test_typed_body_round_trips_or_is_refused_with_its_field(factory, annotation, in_list, data):
    cls = factory(annotation)
    well_typed = annotation is not Any and data.draw(st.booleans())
    values = FIELD_VALUES[annotation] if well_typed else st.one_of(*FIELD_VALUES.values())
    record = getattr(cls, "model_construct", cls)(value=data.draw(values))
    body, type_ = ([record], list[cls]) if in_list else (record, cls)
    field = None
    try:
        encoded = encode(body, type_)
    except InvalidPayload as error:
        field = error.details["field"]
    if field is None and (well_typed or annotation is Any):
        assert decode(*encoded, type_) == body
    elif field is None:  # converted to the annotated type
        decoded = decode(*encoded, type_)
        value = (decoded[0] if in_list else decoded).value
        if value != record.value:
            assert type(value) is (
                str if annotation == str | None else get_origin(annotation) or annotation
            )
            assert value == msgspec.json.decode(msgspec.json.encode(record.value), type=annotation)
    else:
        assert not well_typed
        assert "value" in field.lower()


@pytest.mark.skipif(not VALIDATES_BY_NAME, reason="only on pydantic 2.11 or later")
@pytest.mark.parametrize("stored", [b'{"value":5}', b'{"theValue":5}'])
def test_aliased_field_decodes_by_name_and_by_alias(stored):
    cls = model(int, pydantic.Field(0, alias="theValue"))
    assert decode(JSON, stored, cls).value == 5
    assert decode(JSON, stored, cls | None).value == 5


@dataclass
class RushOrder(Order):
    courier: str = "bike"


SECRET = model(pydantic.SecretStr)(value="s3cret")


@pytest.mark.parametrize(
    ("body", "type_", "field"),
    [
        (SECRET, None, "$.value"),
        ({"a": [SECRET]}, None, "$['a'][0].value"),
        (model(type(SECRET))(value=SECRET), None, "$.value.value"),
        (model(str, pydantic.Field("", exclude=True))(value="s3cret"), Any, "$.value"),
        (
            model(Annotated[int, pydantic.AfterValidator(lambda n: n * 2)])(value=1),
            Any,
            "$.value",
        ),
        (model(float)(value=math.nan), None, "$.value"),
        (Order("s3cret", "x"), Order, "$.number"),
        (Order(1, object()), None, "$.customer"),
        (RushOrder(1, "x"), Order, "$.courier"),
        ({"a": (1, 2)}, dict[str, Any], "$['a']"),
        ("5", int | None, "$"),
    ],
)
def test_body_that_would_change_is_refused(body, type_, field):
    with pytest.raises(InvalidPayload) as caught:
        encode(body, type_)
    assert caught.value.details["field"] == field
    assert "s3cret" not in str(caught.value)


def test_equivalent_values_that_compare_unequal_are_accepted():
    cls = dataclasses.make_dataclass("Event", [("at", datetime)], eq=False)
    ambiguous = datetime(2025, 10, 26, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Paris"))
    assert decode(*encode(cls(ambiguous), cls), cls).at.timestamp() == ambiguous.timestamp()


TOKYO = time(9, tzinfo=ZoneInfo("Asia/Tokyo"))


@pytest.mark.parametrize(
    ("body", "type_", "field"),
    [
        (TOKYO, time, "$"),
        ({"a": [time(9), TOKYO]}, dict[str, list[time]], "$['a'][1]"),
        ((TOKYO,), list[time], "$[0]"),
        ([TOKYO], set[time], "$"),
        ({TOKYO: 1}, dict[time, int], "$"),
        ([TOKYO], list[str], "$[0]"),
        (model(time)(value=TOKYO), Any, "$.value"),
    ],
)
def test_time_that_would_lose_its_zone_is_refused(body, type_, field):
    with pytest.raises(InvalidPayload, match="without its time zone") as caught:
        encode(body, type_)
    assert caught.value.details["field"] == field


def test_time_with_a_fixed_offset_is_accepted():
    body = [time(9), time(9, tzinfo=UTC), time(9, tzinfo=ZoneInfo("UTC"))]
    assert decode(*encode(body, list[time]), list[time]) == body


Blob = TypeAliasType("Blob", bytes)


@pytest.mark.parametrize(
    "type_",
    [
        bytes | None,
        bytes | str,
        Blob,
        Blob | Order,
        NewType("Raw", bytes),
        Annotated[bytes, msgspec.Meta(max_length=9)],
    ],
    ids=str,
)
def test_annotation_that_includes_bytes_receives_raw_bodies(type_):
    for body in (b"\xff\x00", b"null", b'"YQ=="', b""):
        assert decode(*encode(body, type_), type_) == body


def test_union_with_bytes_decodes_its_other_members():
    type_ = bytes | str | Order | None
    for body in ("abcd", Order(1, "x"), None):
        assert decode(*encode(body, type_), type_) == body
    assert decode(TEXT, b"abcd", bytes | None) == b"abcd"
    assert decode(BYTES, b"abcd", str | None) == "abcd"


ID = uuid.UUID(int=1)


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@pytest.mark.parametrize("factory", RECORD_FACTORIES[:3], ids=["dataclass", "struct", "model"])
@pytest.mark.parametrize(
    ("annotation", "sent", "received"),
    [
        (Sequence[int], (), []),
        (list[int] | None, {1}, [1]),
        (tuple[int, str], [1, ID], (1, str(ID))),
        (set[str], ["a"], {"a"}),
        (dict[str, uuid.UUID], {1: str(ID)}, {"1": ID}),
        (Decimal, 9.99, Decimal("9.99")),
        (datetime, "2026-01-02T00:00:00+00:00", datetime(2026, 1, 2, tzinfo=UTC)),
        (Order, {"number": 1, "customer": "x"}, Order(1, "x")),
        (Path, "a/b", Path("a/b")),
        (Path, Path("a/b"), Path("a/b")),
    ],
)
def test_lossless_conversion_to_the_annotation_is_accepted(factory, annotation, sent, received):
    cls = factory(annotation)
    record = getattr(cls, "model_construct", cls)(value=sent)
    assert decode(*encode(record, cls), cls).value == received


@pytest.mark.parametrize(
    ("annotation", "sent"),
    [
        (set[int], [1, 1]),
        (str, b"abc"),
        (bytes, "YWJj"),
        (float, 2**53 + 1),
        (str | int, ID),
        (list, (ID,)),
        (dict, {1: 1}),
        (dict[str, int], {1: 1, "1": 1}),
        (Order, {"number": 1, "customer": "x", "extra": 1}),
    ],
)
def test_lossy_or_unannotated_conversion_is_refused(annotation, sent):
    with pytest.raises(InvalidPayload, match="value"):
        encode(RECORD_FACTORIES[0](annotation)(sent), Any)


def test_private_attributes_are_not_part_of_the_body():
    class Traced(Account):
        _trace: uuid.UUID = pydantic.PrivateAttr(default_factory=uuid.uuid4)

    assert decode(*encode(Traced(mail="a"), Traced), Traced).mail == "a"


def test_inexact_encoding_checks_only_annotated_values():
    assert decode(*encode({"a": (ID,)}, dict[str, Any], exact=False)) == {"a": [str(ID)]}
    with pytest.raises(InvalidPayload):
        encode([1], dict[str, Any], exact=False)


def test_union_of_pydantic_models_round_trips_unless_it_is_ambiguous():
    first, second = model(int), model(int)
    for body in (Account(mail="a"), first(value=1)):
        assert decode(*encode(body, Account | first), Account | first) == body
    with pytest.raises(InvalidPayload):
        encode(second(value=1), first | second)
    with pytest.raises(InvalidPayload):
        decode(JSON, b"{}", Account | first)
