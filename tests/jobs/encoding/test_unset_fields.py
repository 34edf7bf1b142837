"""A pydantic model arrives with the fields set that the sender had set."""

import json
import sqlite3
import uuid
from collections import deque
from contextlib import closing
from dataclasses import dataclass
from typing import Annotated, Any, Literal

import msgspec
import pytest
from hypothesis import given, strategies as st
from pydantic import (
    AfterValidator,
    AliasChoices,
    BaseModel,
    ConfigDict,
    Field,
    HttpUrl,
    PlainSerializer,
    RootModel,
    SerializeAsAny,
    create_model,
    field_validator,
    model_serializer,
)
from typing_extensions import TypedDict

import embedq
from embedq import Broker, RetryPolicy
from embedq.cli.formatting import body_text
from embedq.jobs.encoding.codec import CallCodec, parse_call
from embedq.jobs.encoding.results import RESULT_BYTES_MAX, encode_result
from embedq.jobs.encoding.values import UNTYPED, ValueCodec
from embedq.jobs.workflows.call_digest import digest_calls
from embedq.payload import JSON, decode, encode
from embedq.serialization.roundtrip import children
from tests.polling import wait_until
from tests.processes import TIMEOUT_S


class Change(BaseModel):
    name: str | None = None
    email: str | None = None
    token: uuid.UUID = Field(default_factory=uuid.uuid4)


class Aliased(BaseModel):
    model_config = ConfigDict(extra="allow", populate_by_name=True)

    kind: Literal["aliased"] = "aliased"
    name: str | None = Field(None, alias="Name")
    change: Change | None = Field(None, validation_alias=AliasChoices("c", "change"))


class Renamed(BaseModel):
    kind: Literal["renamed"] = "renamed"
    name: str | None = Field(None, serialization_alias="fullName")
    change: Change = Field(default_factory=Change, serialization_alias="Change")


class Changes(RootModel[list[Change]]): ...


@dataclass
class Box:
    change: Change


class Struct(msgspec.Struct, rename="camel"):
    the_change: Change


class Row(msgspec.Struct, array_like=True):
    number: int
    change: Change


class Pair(TypedDict):
    first: Change
    second: Change


class Node(BaseModel):
    name: str | None = None
    data: Any = None
    tagged: Annotated[Aliased | Renamed, Field(discriminator="kind")] | None = None
    nodes: list["Node"] = []
    by_number: dict[int, Change | str] = {}
    recent: deque[Change] = deque()
    changes: Changes | None = None
    box: Box | None = None
    pair: Pair | None = None


def models(cls, **fields):
    return st.fixed_dictionaries({}, optional=fields).map(lambda given: cls(**given))


TEXT = st.sampled_from(["name", "email", "", "{", '"email":', ',\t "name":', "[", "é\0"])
DATA = st.recursive(TEXT, lambda each: st.lists(each) | st.dictionaries(TEXT, each), max_leaves=4)
CHANGES = models(Change, name=st.none() | TEXT, email=st.none() | TEXT, token=st.uuids())
LISTS = st.lists(CHANGES, max_size=3)
TAGGED = models(Aliased, name=TEXT, change=CHANGES, email=DATA) | models(
    Renamed, kind=st.just("renamed"), name=TEXT, change=CHANGES
)
NODES = st.recursive(
    models(
        Node,
        name=TEXT,
        data=DATA,
        tagged=TAGGED,
        by_number=st.dictionaries(st.integers(0, 9), CHANGES | TEXT, max_size=3),
        recent=LISTS.map(deque),
        changes=LISTS.map(Changes),
        box=CHANGES.map(Box),
        pair=st.fixed_dictionaries({"second": CHANGES, "first": CHANGES}),
    ),
    lambda nodes: models(Node, name=TEXT, nodes=st.lists(nodes, max_size=2)),
    max_leaves=3,
)
VALUES = {
    Node: NODES,
    Changes: LISTS.map(Changes),
    Aliased | Renamed: TAGGED,
    dict[str, Change | None]: st.dictionaries(TEXT, st.none() | CHANGES),
    tuple[Box, Struct, Row]: st.tuples(
        CHANGES.map(Box), CHANGES.map(Struct), st.builds(Row, st.just(1), CHANGES)
    ),
}
PATCH = {"name": None}


def fields_set(value):
    """Return the set fields of every model in a value."""
    parts = children(list(value) if isinstance(value, deque) else value) or {}
    own = value.model_fields_set if isinstance(value, BaseModel) else None
    return own, {step: fields_set(part) for step, part in parts.items()}


def patch(model):
    return model.model_dump(exclude_unset=True)


@pytest.mark.slow
@pytest.mark.parametrize("annotation", VALUES, ids=range(len(VALUES)))
@given(data=st.data())
def test_only_whitespace_is_added_and_every_model_keeps_its_fields(annotation, data):
    value = data.draw(VALUES[annotation])

    def function(value): ...

    function.__annotations__ = {"value": annotation}
    codec = CallCodec("job", function, None)
    call, body = codec.encode([value], {}), encode(value)[1]
    for received in (
        decode(JSON, body, annotation),
        codec.decode(parse_call(call))[0][0],
        ValueCodec(annotation).decode(UNTYPED.encode(value, "signal", exact=False), "signal"),
    ):
        assert received == value
        assert fields_set(received) == fields_set(value)
    with pytest.MonkeyPatch.context() as unmarked:
        unmarked.setattr("embedq.payload.mark_unset", lambda _, data: data)
        unmarked.setattr("embedq.serialization.pydantic_dump.mark_unset", lambda _, data: data)
        assert body_text(body) == body_text(encode(value)[1])
        assert json.loads(body) == json.loads(encode(value)[1])
        assert digest_calls([call]) == digest_calls([codec.encode([value], {})])


def test_receiver_can_have_another_version_of_the_class():
    class Later(BaseModel):
        added: int = 0
        address: str | None = Field("unknown", alias="email")
        name: str | None = "unknown"

    later = decode(*encode(Change(name=None)), Later)
    assert (patch(later), later.address) == (PATCH, None)


@pytest.mark.parametrize("annotation", [Any, list, SerializeAsAny[list[BaseModel]]])
def test_class_without_defaults_can_contain_a_model_with_them(annotation):
    sent = create_model("Sent", content=(annotation, ...))(content=[Change(name=None)])
    received = decode(*encode(sent), dict[str, list[Change]])
    assert patch(received["content"][0]) == PATCH


def test_serializer_can_omit_fields():
    class Sparse(Change):
        @model_serializer(mode="wrap")
        def without_none(self, handler):
            return {key: item for key, item in handler(self).items() if item is not None}

    assert decode(*encode(Sparse(email="a")), Sparse).model_fields_set == {"email"}


def test_no_field_is_lost_in_a_set():
    class Frozen(BaseModel, frozen=True):
        a: int = 0
        b: int = 0

    sent = [Frozen(**{name: number}) for number in range(1, 20) for name in "ab"]
    received = decode(*encode(sent), set[Frozen])
    assert {Frozen(**patch(each)) for each in received} == set(sent)


class Line(BaseModel):
    number: int = Field(alias="no")
    name: str = ""
    price: int = 0


def by_number(lines):
    return sorted(lines, key=lambda line: line.number)


def in_upper_case(lines):
    for line in lines:
        line.name = line.name.upper()
    return lines


@pytest.mark.parametrize(
    "edit",
    [
        by_number,
        in_upper_case,
        lambda lines: in_upper_case(lines[::-1]),
        lambda lines: by_number(lines)[1:],
    ],
    ids=["sort", "change", "reverse and change", "filter"],
)
def test_validator_can_reorder_filter_and_change_the_items_of_a_list(edit):
    def lines():
        return [Line(no=3, name="c"), Line(no=1, name="a", price=0), Line(no=2, name="b")]

    field = Annotated[list[Line], AfterValidator(edit)]
    order = decode(*encode({"lines": lines()}), create_model("Order", lines=(field, ...)))
    root = decode(*encode(lines()), RootModel[field])
    for received in (order.lines, root.root):
        assert list(map(patch, received)) == list(map(patch, edit(lines())))


def test_url_identifies_the_items_that_a_validator_renumbers():
    photo = create_model("Photo", url=(HttpUrl, ...), number=(int, 0), caption=(str, ""))

    def renumber(photos):
        for number, each in enumerate(photos):
            each.number = number
        return photos

    sent = [photo(url="http://b.test/", number=1), photo(url="http://a.test/", caption="")]
    album = RootModel[Annotated[list[photo], AfterValidator(renumber)]]
    received = decode(*encode(sent), album).root
    assert ["caption" in each.model_fields_set for each in received] == [False, True]


def test_item_can_have_a_value_that_cannot_be_formatted():
    class Customer:
        def __init__(self, number):
            self.number = number

        def __eq__(self, other):
            return self.number == other.number

        __hash__ = None

        def __str__(self):
            raise RuntimeError("the name is not loaded")

    load = AfterValidator(lambda value: Customer(value) if type(value) is int else value)
    customer = Annotated[Any, load, PlainSerializer(lambda value: value.number)]
    line = create_model("Line", customer=(customer, ...), number=(int, ...), note=(str, ""))
    sent = [line(customer=1, number=2), line(customer=2, number=1, note="")]
    ordered = AfterValidator(lambda lines: sorted(lines, key=lambda each: each.number))
    received = decode(*encode(sent), RootModel[Annotated[list[line], ordered]]).root
    assert ["note" in each.model_fields_set for each in received] == [True, False]


def test_post_init_can_sort_a_list_and_a_dict():
    @dataclass
    class Order:
        lines: list[Line]
        index: dict[int, Line]

        def __post_init__(self):
            self.lines, self.index = by_number(self.lines), dict(sorted(self.index.items()))

    first, second = Line(no=1, price=0), Line(no=2)
    order = decode(*encode({"lines": [second, first], "index": {2: second, 1: first}}), Order)
    for received in (order.lines, order.index.values()):
        assert list(map(patch, received)) == [patch(first), patch(second)]


@pytest.mark.parametrize("indent", [None, "\t", "\t "])
def test_whitespace_of_another_producer_is_no_mark(indent):
    body = json.dumps({"name": "a", "email": "b"}, indent=indent).encode()
    assert decode(JSON, body, Change).model_fields_set == {"name", "email"}


def test_marks_do_not_count_toward_the_size_of_a_result():
    change = Change(name="")
    change.name = "a" * (RESULT_BYTES_MAX - len(change.model_dump_json()))
    assert len(encode_result(ValueCodec(Change), change, "result")) > RESULT_BYTES_MAX


def test_body_keeps_its_fields_through_a_retry_and_a_redrive(location):
    seen = []
    with Broker(location, durability="normal") as broker:
        queue = broker.queue("changes", Change, retry=RetryPolicy(2, base=0.001))

        @queue.consumer
        def apply(change: Change):
            seen.append(change)
            assert len(seen) > 2

        queue.put_many([sent := Change(name=None)])
        wait_until(queue.dead.list)
        queue.dead.redrive(all=True)
        wait_until(lambda: len(seen) == 3)
    assert [(each, patch(each)) for each in seen] == [(sent, PATCH)] * 3


def test_workflow_keeps_the_fields_of_arguments_steps_children_signals_and_results(location):
    with Broker(location, durability="normal") as broker:

        def load() -> Change:
            return Change(name=None)

        @broker.job
        def echo(change: Change) -> Change:
            return change

        @broker.job
        def parent(change: Change) -> list[Change]:
            loaded = embedq.step("load", load)
            (echoed,) = embedq.gather("echo", [echo.call(change)])
            return [change, loaded, echoed, embedq.wait_for("edit", Change)]

        handle = parent.enqueue(Change(name=None))
        assert handle.signal("edit", Change(name=None))
        assert list(map(patch, handle.result(TIMEOUT_S))) == [PATCH] * 4


def test_signal_that_an_earlier_release_stored_can_be_repeated(idle):
    @idle.job
    def wait(): ...

    handle, change = wait.enqueue(), Change(name=None)
    assert handle.signal("edit", change.model_dump(mode="json"))
    assert handle.signal("edit", change)


def test_call_keeps_its_fields_through_an_outbox_and_a_client(path, tmp_path):
    database = tmp_path / "shop.db"
    client = Broker(path, role="client")
    client.outbox(lambda: sqlite3.connect(database)).create_table()

    @client.job
    def echo(change: Change) -> Change:
        return change

    with Broker(path, durability="normal"), client, closing(sqlite3.connect(database)) as db:
        with db:
            db.execute("BEGIN")
            handle = echo.using(transaction=db).enqueue(Change(name=None))
        assert patch(handle.result(TIMEOUT_S)) == PATCH


class NotNull(BaseModel):
    """The fields may be omitted, but not null."""

    first: str | None = None
    second: str | None = None
    third: str | None = None
    inner: "list[NotNull] | None" = None
    token: uuid.UUID = Field(default_factory=uuid.uuid4)

    @field_validator("first", "third")
    @classmethod
    def strip(cls, value):
        return value.strip()

    @field_validator("second")
    @classmethod
    def refuse_null(cls, value):
        if value is None:
            raise ValueError("must not be null")
        return value


TEXTS = st.sampled_from(["a", ',\t "first":null,', "{"])
NOT_NULL = st.recursive(
    st.fixed_dictionaries({}, optional=dict.fromkeys(["first", "second", "third"], TEXTS)),
    lambda inner: st.fixed_dictionaries({"inner": st.lists(inner)}, optional={"second": TEXTS}),
    max_leaves=4,
)


@given(NOT_NULL)
def test_validators_need_not_accept_the_null_of_an_unset_field(fields):
    sent, codec = NotNull(**fields), ValueCodec(NotNull)
    for received in (
        decode(*encode(sent), NotNull),
        decode(*encode(sent, NotNull), NotNull),
        codec.decode(codec.encode(sent, "value"), "value"),
    ):
        assert received.model_dump() == sent.model_dump()
        assert received.model_dump(exclude_unset=True) == fields


def test_null_that_was_sent_is_still_refused():
    with pytest.raises(embedq.InvalidPayload, match="must not be null"):
        decode(JSON, b'{\t "first":null,"second":null}', NotNull)
