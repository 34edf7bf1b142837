"""Build message bodies from descriptions, store them, and report what consumers receive.

As a script, this module takes a database, and reads a JSON list of descriptions. It uses only the
API of release 0.1.0.
"""

import dataclasses
import enum
import json
import sys
import warnings
from datetime import UTC, datetime
from decimal import Decimal
from itertools import product
from pathlib import PurePosixPath
from typing import Annotated, Any
from uuid import UUID

import msgspec
import pydantic
from pydantic import AliasChoices, AliasPath, BaseModel, Field

import embedq

#: The kinds of producer and consumer.
KINDS = ("typed", "untyped")


@dataclasses.dataclass
class Item:
    number: int


@dataclasses.dataclass
class Gift(Item):
    note: str


class Size(enum.Enum):
    SMALL = 1


class Computed(BaseModel):
    @pydantic.computed_field
    def total(self) -> int:
        return 1


class CustomInit(BaseModel):
    def __init__(self, **data):
        super().__init__(**data)


class WrapValidator(BaseModel):
    @pydantic.model_validator(mode="wrap")
    @classmethod
    def wrap(cls, data, handler):
        return handler(data)


class DumpsAliases(BaseModel):
    def model_dump_json(self, **options):
        return super().model_dump_json(by_alias=True, **options)


class Dumpable:
    def model_dump(self, mode):
        return {"number": 1}


#: Annotations, each with a value of that type.
FIELDS = {
    "int": (int, 7),
    "large int": (int, 2**70),
    "float": (float, 1.5),
    "str": (str, "**********"),
    "none": (str | None, None),
    "bytes": (bytes, b"abc"),
    "datetime": (datetime, datetime(2026, 1, 2, tzinfo=UTC)),
    "decimal": (Decimal, Decimal("1.10")),
    "uuid": (UUID, UUID(int=1)),
    "enum": (Size, Size.SMALL),
    "path": (PurePosixPath, PurePosixPath("a/b")),
    "tuple": (tuple[int, int], (1, 1)),
    "set": (set[int], {1}),
    "int keys": (dict[int, int], {1: 2}),
    "dict": (dict, {"size": (3, 4)}),
    "any": (Any, Item(1)),
    "dumpable": (Any, Dumpable()),
    "subclass": (Item, Gift(1, "a")),
    "json": (pydantic.Json[list[int]], [1]),
    "incremented": (Annotated[int, pydantic.AfterValidator(lambda n: n + 1)], 1),
}


def record(define):
    def wrap(annotation, value):
        cls = define("Record", [("value", annotation)])
        return cls, cls(value)

    return wrap


def model(field=..., base=BaseModel, **config):
    def wrap(annotation, value):
        cls = pydantic.create_model(
            "Model", value=(annotation, field), __base__=base, __cls_kwargs__=config
        )
        return cls, cls.model_construct(value=value)

    return wrap


#: Functions that put an annotation and its value into a container.
WRAPPERS = {
    "list": lambda annotation, value: (list[annotation], [value]),
    "dict": lambda annotation, value: (dict[str, annotation], {"key": value}),
    "any": lambda _, value: (Any, value),
    "dataclass": record(dataclasses.make_dataclass),
    "struct": record(msgspec.defstruct),
    "model": model(),
    "strict": model(strict=True),
    "excluded": model(Field(None, exclude=True)),
    "alias": model(Field(alias="Value")),
    "written alias": model(Field(alias="Value"), serialize_by_alias=True),
    "output alias": model(Field(serialization_alias="out"), serialize_by_alias=True),
    "alias path": model(Field(validation_alias=AliasChoices("a", AliasPath("b", 0)))),
    "computed": model(base=Computed),
    "computed, forbid": model(base=Computed, extra="forbid"),
    "computed, allow": model(base=Computed, extra="allow"),
    "custom init": model(Field(alias="Value"), CustomInit),
    "wrap validator": model(Field(alias="Value"), WrapValidator),
    "custom dump": model(Field(alias="Value"), DumpsAliases),
}


def build(field, value, wrappers):
    annotation, body = FIELDS[field][0], FIELDS[value][1]
    for name in wrappers:
        annotation, body = WRAPPERS[name](annotation, body)
    return annotation, body


def send(broker, case, producer):
    with warnings.catch_warnings(action="ignore"):
        annotation, body = build(*case)
        broker.queue("q", annotation if producer == "typed" else None).put(body)


def receive(broker, case, consumer):
    """Return the `repr` of the next body, as a "typed" or an "untyped" consumer receives it."""
    with warnings.catch_warnings(action="ignore"):
        annotation, _ = build(*case)
        queue = broker.queue("q", annotation if consumer == "typed" else None)
        return repr(queue.get(0, auto_ack=True).body)


def store(broker, cases):
    """Store each body that this version can deliver. Yield its case, consumer and value."""
    with embedq.Broker(":memory:") as trial:
        for case, producer, consumer in product(cases, KINDS, KINDS):
            try:
                send(trial, case, producer)
                value = receive(trial, case, consumer)
            except Exception:  # noqa: BLE001 - the releases do not always raise InvalidPayload
                trial.queue("q").purge()
            else:
                send(broker, case, producer)
                yield case, consumer, value


if __name__ == "__main__":
    with embedq.Broker(sys.argv[1], durability="normal") as opened:
        json.dump(list(store(opened, json.load(sys.stdin))), sys.stdout)
