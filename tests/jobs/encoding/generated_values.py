"""Generate values together with annotations that describe them, and compare values strictly."""

import dataclasses
import enum
import itertools
import random
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from pathlib import Path, PurePosixPath, PureWindowsPath
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic

BERLIN = ZoneInfo("Europe/Berlin")
#: The clocks change within the following week.
START = datetime(2027, 3, 25, 9, tzinfo=BERLIN)
ZONES = [
    None,
    UTC,
    BERLIN,
    ZoneInfo("America/New_York"),
    ZoneInfo("UTC"),
    timezone(timedelta(hours=1)),
    timezone(timedelta(hours=-7), "MST"),
    timezone(timedelta(seconds=3601)),
]
#: In Berlin: winter, summer, a repeated hour, a skipped hour, and an offset with seconds.
WALL_TIMES = [
    "2027-01-05T09:00",
    "2027-07-05T09:00:00.000001",
    "2027-10-31T02:30",
    "2027-03-28T02:30",
    "1880-01-01T12:00",
]
#: Most of these are also the JSON form or the key text of another value.
TEXTS = ["", "1", "1 ", "1.50", "null", "true", "[1]", "YWI=", "2027-01-05", '\t"\x1e\x1f\0', "é"]
SCALARS = {
    str: TEXTS,
    int: [0, 1, -7, 1 << 70],
    float: [1.0, -0.0, 1.5, 1e30],
    bool: [True, False],
    type(None): [None],
    bytes: [b"", b"ab", b"\xff\x1e\0"],
    Decimal: [Decimal(each) for each in ("1", "1.50", "-0.00", "1E+30", "Infinity")],
    UUID: [UUID(int=7)],
    date: [date(2027, 1, 5), date.min],
    timedelta: [timedelta(), timedelta(days=-400, microseconds=1)],
    Path: [Path("a/b"), Path("1 ")],
    PurePosixPath: [PurePosixPath("1")],
    PureWindowsPath: [PureWindowsPath("c:/a")],
}
_numbers = itertools.count()


class Color(enum.Enum):
    RED = "red"


class Generator:
    """Each method returns an annotation and a function that makes values of it."""

    def __init__(self, seed, *, classes):
        self.random = random.Random(seed)
        self.classes = classes

    def case(self):
        annotation, make = self.shape(3)
        return annotation, make()

    def shape(self, depth, *, hashable=False):
        kinds = [self.scalar, self.moment]
        if depth:
            kinds += [self.fixed_tuple, self.frozen_set, self.optional]
        if depth and not hashable:
            kinds += [self.mapping, self.mapping, self.sequence, self.open]
            kinds += [self.record] * 3 * self.classes
        return self.random.choice(kinds)(depth - 1, hashable)

    def some(self, make):
        return [make() for _ in range(self.random.choice([0, 1, 2, 3, 5]))]

    def scalar(self, _depth, _hashable):
        scalars = SCALARS | ({Color: [Color.RED]} if self.classes else {})
        cls, values = self.random.choice(list(scalars.items()))
        return cls, lambda: self.random.choice(values)

    def moment(self, _depth, _hashable):
        choice, cls = self.random.choice, self.random.choice([datetime, datetime, time])

        def make():
            value = datetime.fromisoformat(choice(WALL_TIMES))
            value = value.replace(tzinfo=choice(ZONES), fold=choice([0, 0, 1]))
            return value if cls is datetime else value.timetz()

        return cls, make

    def optional(self, depth, hashable):
        annotation, make = self.shape(depth, hashable=hashable)
        return annotation | None, lambda: make() if self.random.random() < 0.7 else None

    def open(self, depth, hashable):
        def make():
            _, make_value = self.shape(depth, hashable=hashable)
            return make_value()

        return Any, make

    def fixed_tuple(self, depth, hashable):
        (first, make_first), (second, make_second) = (
            self.shape(depth, hashable=hashable) for _ in range(2)
        )
        return tuple[first, second], lambda: (make_first(), make_second())

    def key(self, depth):
        if self.random.random() < 0.3:
            return self.open(depth, hashable=True)
        return self.shape(depth, hashable=True)

    def frozen_set(self, depth, hashable):
        cls = frozenset if hashable else self.random.choice([set, frozenset])
        annotation, make = self.key(depth)
        return cls[annotation], lambda: cls(self.some(make))

    def sequence(self, depth, _hashable):
        annotation, make = self.shape(depth)
        return self.random.choice([list[annotation], list]), lambda: self.some(make)

    def mapping(self, depth, _hashable):
        key, make_key = self.key(depth)
        if self.random.random() < 0.5:
            key, make_key = str, lambda: self.random.choice(TEXTS)
        item, make_item = self.shape(depth)
        return dict[key, item], lambda: {each: make_item() for each in self.some(make_key)}

    def record(self, depth, _hashable):
        shapes = {name: self.shape(depth) for name in ("a", "b")}
        fields = [(name, annotation) for name, (annotation, _) in shapes.items()]
        name, kind = f"Record{next(_numbers)}", self.random.randrange(3)
        if kind == 0:
            cls = dataclasses.make_dataclass(name, fields, frozen=True)
        elif kind == 1:
            cls = msgspec.defstruct(name, fields, frozen=True, rename={"a": "alias"})
        else:
            definitions = {name: (hint, ...) for name, hint in fields}
            config = {"arbitrary_types_allowed": True}
            cls = pydantic.create_model(name, __config__=config, **definitions)
        build = getattr(cls, "model_construct", cls)
        return cls, lambda: build(**{name: make() for name, (_, make) in shapes.items()})


def exact_form(value):
    """Return a form of `value` that is equal only for the same types, zones and digits."""
    cls = type(value)
    if isinstance(value, dict):
        return cls, [(exact_form(key), exact_form(item)) for key, item in value.items()]
    if isinstance(value, list | tuple):
        return cls, list(map(exact_form, value))
    if isinstance(value, set | frozenset):
        return cls, sorted(map(exact_form, value), key=repr)
    if cls.__name__.startswith("Record"):
        return cls, exact_form(value.a), exact_form(value.b)
    if isinstance(value, datetime | time):
        zone = value.tzinfo
        if zone is not None and not isinstance(zone, ZoneInfo | timezone):  # that of pydantic
            zone = timezone(value.utcoffset())
        return cls, repr(value.replace(tzinfo=zone))
    return cls, repr(value)


class Seasonal(tzinfo):
    """A zone without an IANA key."""

    def utcoffset(self, value):
        return value and timedelta(hours=value.month // 7)

    def dst(self, _value):
        return None
