"""Random exceptions, and the ways in which a job can read them."""

import collections
import enum
import ipaddress
import json
import random
import re
import subprocess
import threading
import urllib.error
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from pathlib import PurePosixPath
from types import SimpleNamespace
from typing import NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic

from embedq.jobs.step_errors.omitted import Reader
from embedq.jobs.step_errors.stored_errors import decode_error, encode_error

MIB = 1 << 20


class Refused(BaseException):
    pass


def refuse(reason):
    raise Refused(reason)


READER = Reader(refuse)


def again(error, reader=READER):
    return decode_error(encode_error(error), reader)


class Access(enum.Flag):
    READ = 1
    WRITE = 2


class Label(str):
    __slots__ = ()


class Pair(NamedTuple):
    left: object
    right: object


@dataclass(frozen=True, slots=True)
class Line:
    item: object


class Struct(msgspec.Struct, frozen=True):
    item: object


class Model(pydantic.BaseModel):
    item: object


class Client:
    """A class that is not rebuilt."""

    def __init__(self, item):
        self.item, self._size = item, 3

    def __len__(self):
        return self._size

    def __repr__(self):
        return "Client()"


class DataError(Exception):
    def __init__(self, *, first, second):
        super().__init__("data")
        self.first, self.second = first, second

    @property
    def both(self):
        return [self.first, self.second]


SCALARS = [
    *(None, True, 0, -(2**80), -0.0, 1e300, float("nan"), 1 + 2j, "", "é\U0001f600\0", "a\udc80"),
    *(b"\xff\0", bytearray(b"ab"), Decimal("1.50"), Fraction(1, 3), UUID(int=5), range(1, 9, 2)),
    *(timedelta(days=-1, microseconds=1), time(1, 2, fold=1), datetime(2030, 1, 1, tzinfo=UTC)),
    datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")),
    datetime(2030, 1, 1, tzinfo=timezone(timedelta(seconds=3601))),
    *(PurePosixPath("/a"), ipaddress.ip_address("::1"), Access(3), Label("x"), KeyError),
    *({1}, frozenset("a"), collections.Counter("aab"), {"class": [], "id": 1, "ref": 0}),
]
WRAPPERS = [
    lambda a, b: [a, b, a],
    lambda a, b: (a, b),
    lambda a, b: {"omitted": a, (1, 2): b},
    lambda a, b: collections.OrderedDict(z=a, a=b),
    lambda a, b: collections.defaultdict(list, z=a, a=b),
    lambda a, b: collections.deque([a, b], 5),
    lambda a, b: SimpleNamespace(id=a, attributes=b),
    Pair,
    lambda a, _: Line(a),
    lambda a, _: Struct(a),
    lambda a, _: Model(item=a),
]
LARGE = [
    lambda size: "x" * size + "end",
    lambda size: 'é"' * (size // 4),
    lambda size: bytes(range(256)) * (size // 350),
    lambda size: [f"{n:>30}" for n in range(size // 34)],
    lambda size: {f"{n:>60}": [n] for n in range(size // 75)},
]
LOCK = threading.Lock()
KINDS = ("small", "large", "oversized", "unsupported")


class Shapes:
    """Creates the same error for the same seed. Only the first two kinds are stored whole."""

    def __init__(self, seed, kind):
        self._random, self._kind = random.Random(seed), kind
        #: The sizes of the large values that the error can still receive.
        self._sizes = {"large": [300_000, 5000, 600_000], "oversized": [600_000] * 3 + [2 * MIB]}
        self._sizes = self._sizes.get(kind, [])

    def value(self, depth):
        choose, chance = self._random.choice, self._random.random()
        if self._sizes and chance < 0.3:
            return choose(LARGE)(self._sizes.pop())
        if self._kind == "unsupported" and chance < 0.3:
            return choose([LOCK, len, re.compile("a"), Client(self.value(0))])
        if depth and chance > 0.9:
            return self.error(depth - 1)
        if depth and chance > 0.5:
            return choose(WRAPPERS)(self.value(depth - 1), self.value(depth - 1))
        return choose(SCALARS)

    def error(self, depth=2):
        # A message that repeats a large value several times would exceed its own limit.
        value, number = lambda: self.value(depth), self._random.randrange(6 if depth else 5)
        if number == 0 and self._kind != "large":
            error = ValueError(value(), value())
        elif number <= 1:
            error = DataError(first=value(), second=value())
        elif number == 2:
            error = subprocess.CalledProcessError(1, "make", value(), stderr=value())
        elif number == 3 and self._kind != "large":
            error = OSError(2, "missing", value())
        elif number <= 4:
            error = urllib.error.ContentTooShortError("short", value())
        else:
            error = ExceptionGroup("group", [self.error(depth - 1) for _ in range(2)])
        for name in ("__cause__", "__context__"):
            if depth and self._random.random() < 0.3:
                setattr(error, name, self.error(depth - 1))
        if self._random.random() < 0.3:
            error.add_note("x" * self._sizes.pop() if self._sizes else "note")
        return error


#: What a job can do with any value. Each returns a value that JSON can represent.
OPERATIONS = {
    "str": lambda value: ascii(str(value)),
    "repr": ascii,
    "format": lambda value: ascii(f"{value}"),
    "bool": bool,
    "len": len,
    "class": lambda value: value.__class__.__name__,
    "isinstance": lambda value: [isinstance(value, each) for each in (str, list, OSError, Client)],
    "none": lambda value: value is None,
    "equal": lambda value: value == "end",
    "contains": lambda value: "end" in value,
    "absent": lambda value: getattr(value, "absent", 7),
    "json": lambda value: isinstance(value, str | list) and json.dumps(value, default=ascii),
    "search": lambda value: re.search("end$", value) is not None,
}
_ERROR_ATTRIBUTES = ("args", "__cause__", "__context__", "__suppress_context__", "__notes__")
_ATTRIBUTES = ("first", "second", "both", "stdout", "stderr", "filename", "content", "exceptions")


def paths(value, depth=4):
    """Yield the sequences of attribute names and keys that lead to the parts of a value."""
    yield ()
    names = [*_ATTRIBUTES, "item", "id", "attributes"]
    names += _ERROR_ATTRIBUTES if isinstance(value, BaseException) else ()
    steps = [name for name in names if hasattr(value, name)]
    if isinstance(value, list | tuple | dict | collections.deque) and value:
        keys = list(value) if isinstance(value, dict) else range(len(value))
        steps += [[keys[0]], [keys[-1]]]
    for step in steps if depth else ():
        for rest in paths(follow(value, [step]), depth - 1):
            yield (step, *rest)


def follow(value, path):
    for step in path:
        value = value[step[0]] if isinstance(step, list) else getattr(value, step)
    return value


def read(error, path, operation):
    """Return the outcome of an operation on a part of an error."""
    try:
        return OPERATIONS[operation](follow(error, path))
    except Exception as failure:  # noqa: BLE001  # a job could catch it too
        return type(failure).__name__
