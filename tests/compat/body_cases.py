"""Build a message body from a description, put it, and report what consumers receive.

As a script, this module reads one description per line. It uses only the API of release 0.1.0.
"""

import dataclasses
import enum
import json
import sys
import warnings
from contextlib import suppress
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


def deliver(broker, case):
    """Return the bodies that arrive, for typed and untyped producers and consumers."""
    received = {}
    with warnings.catch_warnings(action="ignore"), suppress(pydantic.PydanticUserError):
        annotation, body = build(*case)
        types = {"typed": annotation, "untyped": None}
        for producer, consumer in product(types, types):
            with suppress(Exception):  # The releases do not always raise InvalidPayload.
                broker.queue("q", types[producer]).put(body)
                delivery = broker.queue("q", types[consumer]).get(0, auto_ack=True)
                received[f"{producer} to {consumer}"] = repr(delivery.body)
    return received


if __name__ == "__main__":
    print(embedq.__version__, flush=True)  # noqa: T201
    with embedq.Broker(":memory:") as opened:
        for line in sys.stdin:
            print(json.dumps(deliver(opened, json.loads(line))), flush=True)  # noqa: T201
