"""What `put` accepts, logs and refuses on untyped, typed and strict queues."""

from dataclasses import dataclass
from typing import Annotated, Any

import pydantic
import pytest
from pydantic import BaseModel, Field, SecretBytes, SecretStr

from embedq import InvalidOption, InvalidPayload
from embedq.app.body_sampler import INITIAL_CHECKS, SAMPLE_INTERVAL

pytestmark = pytest.mark.broker(redact=lambda text: text.replace("s3cret", "hidden"))


@dataclass
class Box:
    content: Any = None
    extra: Any = None
    label: str = ""


@dataclass
class Crate(Box):
    weight: int = 0


class Login(BaseModel):
    token: SecretStr | None = Field(None, exclude=True)


def logged_fields(caplog):
    return [record.embedq["field"] for record in caplog.records if record.levelname == "WARNING"]


@pytest.mark.parametrize(
    ("type_", "body", "field"),
    [
        (Box, Box({"size": (1, 2)}), "$.content['size']"),
        (Box, Box(Box()), "$.content"),
        (Box, Box(label=None), "$.label"),
        (Box, Crate(), "$.weight"),
        (Login, Login(token="s3cret"), "$.token"),
        (list[int], ["a"], "$[0]"),
    ],
)
def test_changed_value_is_logged_once_and_refused_only_if_strict(
    broker, caplog, type_, body, field
):
    broker.queue("untyped").put(body)
    assert logged_fields(caplog) == []
    for _ in range(3):
        broker.queue("typed", type_).put(body)
    assert logged_fields(caplog) == [field]
    with pytest.raises(InvalidPayload) as caught:
        broker.queue("typed", type_, strict=True).put(body)
    assert caught.value.details["field"] == field
    assert len(broker.queue("typed").get_many(9)) == 3


def test_each_field_is_logged_once_for_all_of_its_items_and_is_redacted(broker, caplog):
    broker.queue("q", Box).put(Box({"s3cret": (), "other": ()}, [(), ()]))
    assert logged_fields(caplog) == ["$.content['hidden']", "$.extra[0]"]
    assert "s3cret" not in caplog.text


def test_sample_finds_a_change_that_starts_later(broker, caplog):
    broker.queue("q", Box).put_many([Box()] * 150 + [Box(())] * SAMPLE_INTERVAL)
    assert logged_fields(caplog) == ["$.content"]


def test_only_typed_queues_run_validators_and_only_for_a_sample(broker):
    calls = []

    @dataclass
    class Record:
        def __post_init__(self):
            calls.append(self)

    class Model(BaseModel):
        value: Annotated[int, pydantic.AfterValidator(lambda n: calls.append(n) or n)] = Field(
            alias="Value"
        )

    for body in (Record(), Model(Value=1)):
        calls.clear()
        broker.queue("untyped").put_many([body, [body]])
        assert calls == []
        broker.queue("typed", type(body)).put_many([body] * SAMPLE_INTERVAL)
        assert len(calls) == INITIAL_CHECKS + 1


def test_exception_during_the_check_does_not_fail_the_put(broker, caplog):
    tickets = [1]

    @dataclass
    class Seat:
        def __post_init__(self):
            tickets.pop()

    broker.queue("q", Seat).put(Seat())
    assert "IndexError" in caplog.text


def test_model_whose_validator_requires_aliases_always_arrives(broker):
    class Model(BaseModel):
        value: int = Field(alias="Value")

        @pydantic.model_validator(mode="before")
        @classmethod
        def select(cls, data):
            return {"Value": data.get("Value")}

    bodies = [Model(Value=number) for number in range(2 * INITIAL_CHECKS)]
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
    for options in ({}, {"type": cls}, {"type": cls, "strict": True}):
        queue = broker.queue("q", **options)
        queue.put_many([cls()] * INITIAL_CHECKS)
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


def test_strict_must_be_a_bool(broker):
    with pytest.raises(InvalidOption):
        broker.queue("q", Box, strict="no")


class Card(BaseModel):
    number: SecretStr


class RequiredButExcluded(BaseModel):
    number: SecretStr = Field(exclude=True)


@pytest.mark.parametrize(
    ("type_", "body", "remedy"),
    [
        (Box, Box({"size": (1, 2)}), "actual type"),
        (Box, Crate(), "add the field"),
        (Login, Login(token="s3cret"), "remove exclude=True"),
        (RequiredButExcluded, RequiredButExcluded(number="s3cret"), "needs a default"),
    ],
)
def test_warning_and_refusals_name_the_remedy_for_the_change(broker, caplog, type_, body, remedy):
    def job(value): ...

    job.__annotations__ = {"value": type_}
    broker.queue("typed", type_).put(body)
    assert remedy in caplog.text
    for store in (broker.queue("typed", type_, strict=True).put, broker.job(job).enqueue):
        with pytest.raises(InvalidPayload) as caught:
            store(body)
        assert remedy in caught.value.hint


def test_secret_hints_suit_a_queue_and_a_job(broker):
    def job(card: Card): ...

    stores = {"a default": broker.queue("q").put, "an id": broker.job(job).enqueue}
    for remedy, store in stores.items():
        with pytest.raises(InvalidPayload) as caught:
            store(Card(number="s3cret"))
        assert remedy in caught.value.hint


def test_union_of_dataclasses_is_reported_as_an_unsupported_type(broker):
    with pytest.raises(InvalidOption) as refused:
        broker.queue("q", Box | Crate, strict=True)
    queue = broker.queue("q", Box | Crate)
    queue.put(Crate())
    with pytest.raises(InvalidPayload) as undecodable:
        _ = queue.get().body
    assert undecodable.value.hint == refused.value.hint
