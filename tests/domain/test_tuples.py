"""The classes and patterns that are completed on first use behave like the standard ones."""

import copy
import inspect
import pickle
import re
import typing

import msgspec
import pytest

from embedq.support.patterns import lazy_pattern
from embedq.tuples import NamedTuple


def define(base):
    class Point(base):
        """A point."""

        x: int
        y: str = "up"

        @property
        def twice(self):
            return 2 * self.x

    return Point


class Pickled(NamedTuple):
    x: int


def match(cls):
    match cls(1):
        case cls(x, y):
            return x, y


def error(call):
    with pytest.raises((TypeError, ValueError, AttributeError)) as raised:
        call()
    return repr(raised.value)


USES = {
    "construct": lambda cls: (cls(1), cls(y="a", x=2), cls(3).twice, cls(4).y, hash(cls(5))),
    "attributes": lambda cls: (cls._fields, cls._field_defaults, cls.__doc__, cls.__bases__),
    "make": lambda cls: (cls._make([1, "a"]), type(cls._make([1, "a"])) is cls),
    "replace": lambda cls: (cls(1)._replace(y="b"), type(cls(1)._replace(x=2)) is cls),
    "repr before construction": lambda cls: repr(tuple.__new__(cls, (1, "a"))),
    "asdict": lambda cls: cls(1)._asdict(),
    "copy": lambda cls: (copy.deepcopy(cls(1)), type(copy.copy(cls(1))) is cls),
    "signature": lambda cls: str(inspect.signature(cls)),
    "hints": typing.get_type_hints,
    "decode": lambda cls: repr(msgspec.json.decode(b"[1]", type=cls)),
    "subclass": lambda cls: repr(type("Sub", (cls,), {})(1)),
    "match": match,
    "missing argument": lambda cls: error(cls).replace("define.<locals>.", ""),
    "assignment": lambda cls: error(lambda: setattr(cls(1), "x", 2)),
    "new attribute": lambda cls: error(lambda: setattr(cls(1), "z", 2)),
}


@pytest.mark.parametrize("use", USES.values(), ids=USES)
def test_first_and_later_uses_equal_those_of_the_standard_class(use):
    ours = define(NamedTuple)
    assert use(ours) == use(ours) == use(define(typing.NamedTuple))


def test_tuple_can_be_pickled():
    assert type(pickle.loads(pickle.dumps(Pickled(1)))) is Pickled


def test_own_method_is_kept():
    class Secret(NamedTuple):
        password: str

        def __repr__(self):
            return "hidden"

    assert repr(Secret("a")) == "hidden"


def test_pattern_is_compiled_on_first_use():
    invalid = lazy_pattern("(")
    with pytest.raises(re.error):
        invalid.match("")
    assert lazy_pattern("a+", re.IGNORECASE).sub("-", "bAab") == "b-b"
