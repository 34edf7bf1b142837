"""Select the object of a call whose job is a method of several objects.

Their order of declaration can differ between processes, so a call stores *traits*: checksums
of the plain attributes in which its object differs from the others. Some attributes, such as a
process id, match in no other process, and others change in a deployment.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from itertools import chain, islice
from pathlib import PurePath
from types import FunctionType, ModuleType
from typing import Any, Final
from uuid import UUID
from zlib import crc32

_PLAIN: Final = (str, int, bytes, Enum, PurePath, UUID)
_TRAITS_MAX: Final = 32
_DEPTH: Final = 3
#: The checksum of such an attribute would confirm a guess of its value.
_GUESSABLE: Final = re.compile("passw|passphrase|pwd|secret", re.IGNORECASE)


@dataclass(eq=False)
class Instance:
    """One of the functions that share a job's name, and its traits when it was declared."""

    function: Callable[..., Any]
    traits: frozenset[int]
    #: The number of instances when `describe` was last called, and its result.
    description: tuple[int, list[list[int]]] = (0, [])


def traits_of(function: Callable[..., Any]) -> frozenset[int]:
    """Return the checksums that describe the object of a method, or the closure of a wrapper."""
    owner = getattr(function, "__self__", None)
    if owner is None:
        owner = {}
        for number, cell in enumerate(getattr(function, "__closure__", None) or ()):
            with suppress(ValueError):  # the variable has no value yet
                owner[number] = cell.cell_contents
    cls = owner if isinstance(owner, type) else type(owner)
    texts = [*islice(_plain_values(owner), _TRAITS_MAX)]
    if cls is not dict:
        texts.append(cls.__qualname__)
    return frozenset(crc32(each.encode(errors="replace")) for each in texts)


def _plain_values(owner: object) -> Iterator[str]:
    """Yield each plain value with its path, the outermost first."""
    level: list[tuple[str, object]] = [("", owner)]
    for _ in range(_DEPTH):
        level = [
            (f"{path}.{name}", value)
            for path, parent in level[:_TRAITS_MAX]
            for name, value in islice(_members(parent).items(), _TRAITS_MAX)
            if not _GUESSABLE.search(str(name))
        ]
        yield from (
            f"{path}={value!r}" for path, value in level if issubclass(type(value), _PLAIN)
        )
        level = [each for each in level if not issubclass(type(each[1]), _PLAIN)]


def _members(value: Any) -> Mapping[object, object]:  # noqa: ANN401
    """Return the items or attributes of a value, without running its code."""
    cls = type(value)
    if cls is dict:
        return {key: each for key, each in value.copy().items() if type(key) in {str, int}}
    if cls in {list, tuple}:
        return dict(enumerate(value[:_TRAITS_MAX]))
    if issubclass(cls, type | FunctionType | ModuleType) or cls.__module__.startswith("embedq."):
        return {}
    members = {}
    with suppress(AttributeError, TypeError):
        members.update(object.__getattribute__(value, "__dict__"))
    for name in getattr(cls, "__slots__", ()):
        with suppress(AttributeError):
            members[name] = object.__getattribute__(value, name)
    return members


def _distinguishing(instances: Sequence[Instance]) -> dict[frozenset[int], frozenset[int]]:
    """Map the traits of each object to those that only it, and the objects equal to it, have."""
    distinct = dict.fromkeys(each.traits for each in instances)
    counts = Counter(chain.from_iterable(distinct))
    return {each: frozenset(t for t in each if counts[t] == 1) for each in distinct}


def describe(instances: Sequence[Instance], instance: Instance) -> list[list[int]]:
    """Return the traits that a call stores: those of its object, and some of other objects."""
    if instance.description[0] != len(instances):
        others = _distinguishing(instances)
        own = others.pop(instance.traits) or instance.traits
        some = islice(chain.from_iterable(others.values()), _TRAITS_MAX)
        instance.description = (len(instances), [sorted(own), sorted(some)])
    return instance.description[1]


def select(instances: Sequence[Instance], number: int, traits: list[list[int]]) -> Instance | None:
    """Return the instance of a call's object, or None if that is not declared or not certain.

    `number` is the position of the declaration in the producer. It decides among equal objects,
    such as those of an application factory, and if no trait of the producer matches here.
    """
    numbered = instances[(number - 1) % len(instances)]
    own, others = map(frozenset, [*traits, (), ()][:2])
    is_certain = own <= numbered.traits and others and others.isdisjoint(numbered.traits)
    if is_certain or not traits or numbered.traits == own:
        return numbered
    unique = _distinguishing(instances)
    matches = [each for each in unique if each == own] or [each for each in unique if own <= each]
    if not matches:
        matches = [each for each in unique if unique[each] & own]
        if any(unique[each] & others for each in matches):
            return None
    if len(matches) == 1:
        return next(each for each in (numbered, *instances) if each.traits == matches[0])
    is_removed = any(each & others for each in unique)
    is_one_of_several = not others and len(unique) > 1
    return None if matches or is_removed or is_one_of_several else numbered
