"""A model is stored as `model_dump_json()` writes it whenever validation restores it from that."""

import json
from contextlib import suppress
from itertools import product
from typing import Annotated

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


#: Functions that return the annotation and field of `value`, and its values.
FIELDS = {
    "plain": lambda: (int, Field(0), [0, 1]),
    "alias": lambda: (int, Field(0, alias="theValue"), [0, 1]),
    "output alias": lambda: (int, Field(0, serialization_alias="@value"), [0, 1]),
    "required": lambda: (int, Field(serialization_alias="@value"), [1]),
    "factory": lambda: (
        list,
        Field(default_factory=list, serialization_alias="@value"),
        [[], [1]],
    ),
    "json": lambda: (pydantic.Json[list[int]] | None, Field(None), [None, [1]]),
}
CONFIGS = [{}, {"extra": "forbid"}, {"extra": "allow"}]
if "serialize_by_alias" in pydantic.ConfigDict.__annotations__:  # pydantic 2.11 and later
    CONFIGS += [{**each, "serialize_by_alias": True} for each in CONFIGS]


def instances(field, base, config):
    annotation, info, values = FIELDS[field]()
    cls = create_model("Inner", value=(annotation, info), __base__=base, __cls_kwargs__=config)
    outer = create_model("Outer", items=(dict[str, list[cls]], ...), __base__=Computed)
    yield outer(items={})
    for value in values:
        inner = cls.model_construct(value=value)
        yield inner
        yield outer.model_construct(items={"a": [inner]})


def restores(model, body):
    with suppress(InvalidPayload):
        return decode(JSON, body, type(model)) == model
    return False


@pytest.mark.parametrize("field", FIELDS)
def test_default_form_is_used_unless_it_loses_a_value(field):
    for base, config in product([BaseModel, Computed, Renames], CONFIGS):
        for model in instances(field, base, config):
            default, body = model.model_dump_json().encode(), encode(model)[1]
            if restores(model, default):
                assert json.loads(body) == json.loads(default), (model, base, config)
            else:
                assert restores(model, body), (model, base, config)


def test_validators_of_fields_do_not_run():
    calls = []
    annotation = Annotated[int, pydantic.BeforeValidator(calls.append)]
    field = Field(0, serialization_alias="@value")
    cls = create_model("Model", value=(annotation, field), __cls_kwargs__=CONFIGS[-1])
    for value in (0, 1):
        encode(cls.model_construct(value=value))
    assert calls == []
