"""The keys of a stored model depend on its class, and validation restores its values."""

import json
from contextlib import suppress
from itertools import product
from typing import Annotated, Any, Literal

import pydantic
import pytest
from pydantic import BaseModel, Field, create_model

from embedq import InvalidPayload
from embedq.payload import JSON, decode, encode


class Computed(BaseModel):
    @pydantic.computed_field
    def total(self) -> int:
        return 1


class Renames(Computed):
    @pydantic.model_validator(mode="before")
    @classmethod
    def restore(cls, data):
        return {key.replace("@value", "value"): data[key] for key in data if key != "total"}


class Checks(Computed):
    @pydantic.model_validator(mode="before")
    @classmethod
    def check(cls, data):
        return data


#: Functions that return the annotation and field of `value`, and its values.
FIELDS = {
    "plain": lambda: (int, Field(0), [0, 1]),
    "alias": lambda: (int, Field(0, alias="theValue"), [0, 1]),
    "output alias": lambda: (int, Field(0, serialization_alias="@value"), [0, 1]),
    "constant": lambda: (Literal[1], Field(1, serialization_alias="@value"), [1]),
    "required": lambda: (int, Field(serialization_alias="@value"), [1]),
    "factory": lambda: (
        list,
        Field(default_factory=list, serialization_alias="@value"),
        [[], [1]],
    ),
    "json": lambda: (pydantic.Json[list[int]] | None, Field(None), [None, [1]]),
}
CONFIGS = [{}, {"extra": "forbid"}, {"extra": "allow"}]
WRITES_ALIASES = "serialize_by_alias" in pydantic.ConfigDict.__annotations__
writes_aliases = pytest.mark.skipif(not WRITES_ALIASES, reason="only on pydantic 2.11 and later")
if WRITES_ALIASES:
    CONFIGS += [{**each, "serialize_by_alias": True} for each in CONFIGS]


def instances(field, base, config):
    """Return the instances of a model, and those of a model that contains it."""
    annotation, info, values = FIELDS[field]()
    cls = create_model("Inner", value=(annotation, info), __base__=base, __cls_kwargs__=config)
    outer = create_model("Outer", items=(dict[str, list[cls]], ...), __base__=Computed)
    inner = [cls.model_construct(value=value) for value in values]
    return inner, [outer(items={}), *(outer.model_construct(items={"a": [e]}) for e in inner)]


def restores(model, body):
    with suppress(InvalidPayload):
        return decode(JSON, body, type(model)) == model
    return False


def stored(model, declared=None):
    return json.loads(encode(model, declared)[1])


@pytest.mark.parametrize("base", [BaseModel, Computed, Renames, Checks])
@pytest.mark.parametrize("field", FIELDS)
def test_instances_have_the_same_keys_and_are_restored(field, base):
    for config, declared in product(CONFIGS, [None, Any]):
        inner, outer = instances(field, base, config)
        for model in inner + outer:
            assert restores(model, encode(model, declared)[1]), (model, config)
        assert len({tuple(stored(each, declared)) for each in inner}) == 1, config
        nested = [stored(each, declared)["items"]["a"][0] for each in outer[1:]]
        assert len(set(map(tuple, nested))) == 1, config
        # Only an instance that contains the inner model shows what its validator accepts.
        comparable = outer[1:] if base in {Renames, Checks} else outer
        assert len({tuple(stored(each, declared)) for each in comparable}) == 1, config


@pytest.mark.parametrize("base", [BaseModel, Computed, Renames, Checks])
@pytest.mark.parametrize("field", FIELDS)
def test_aliases_and_computed_fields_are_kept(field, base):
    for config in CONFIGS:
        inner, outer = instances(field, base, config)
        for models in (inner, outer):
            restored = [restores(each, each.model_dump_json().encode()) for each in models]
            for model in models:
                default = json.loads(model.model_dump_json())
                if all(restored):
                    assert stored(model) == default, (model, config)
                elif restored[-2:] == [True, False] and field != "required":
                    can_add_keys = "extra" not in config
                    assert not can_add_keys or stored(model).keys() >= default.keys(), model


@writes_aliases
@pytest.mark.parametrize("extra", ["ignore", "forbid"])
def test_only_a_field_that_validation_would_miss_has_a_second_key(extra):
    config = {"serialize_by_alias": True}

    class Line(BaseModel, extra=extra, **config):
        note: str = Field("", alias="theNote")

    class Order(Computed, **config):
        order_id: int = Field(alias="orderId")
        note: str = Field("", serialization_alias="customerNote")
        lines: list[Line] = Field(alias="theLines")

    order = Order(orderId=10**30, note="é", theLines=[Line(theNote="a")])
    assert restores(order, encode(order)[1])
    assert stored(order) == json.loads(order.model_dump_json()) | {"note": "é"}


@writes_aliases
def test_two_models_that_use_one_alias_differently_are_restored():
    config = CONFIGS[-1] | {"extra": "forbid"}
    line = create_model("Line", note=(str, Field("", alias="n")), __cls_kwargs__=config)
    cls = create_model(
        "Order",
        note=(str, Field("", serialization_alias="n")),
        line=(line, ...),
        __cls_kwargs__=config | {"extra": "ignore"},
    )
    order = cls(note="a", line=line(n="b"))
    assert restores(order, encode(order)[1])


def test_validators_of_fields_do_not_run():
    calls = []
    annotation = Annotated[int, pydantic.BeforeValidator(calls.append)]
    field = Field(0, serialization_alias="@value")
    cls = create_model("Model", value=(annotation, field), __cls_kwargs__=CONFIGS[-1])
    for value in (0, 1):
        encode(cls.model_construct(value=value))
    assert calls == []
