"""Select the object of a call whose job is a method of several objects.

Their order of declaration can differ between processes, so a call stores checksums of its object's
plain attributes. Some attributes, such as a process id, match in no other process.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from itertools import islice
from pathlib import PurePath
from types import FunctionType, ModuleType
from typing import Any, Final, NamedTuple
from uuid import UUID
from zlib import crc32

_PLAIN: Final = (str, int, bytes, Enum, PurePath, UUID)
_TRAITS_MAX: Final = 32
_DEPTH: Final = 3


class Instance(NamedTuple):
    """One of the functions that share a job's name, and its traits when it was declared."""

    function: Callable[..., Any]
    traits: list[int]


def traits_of(function: Callable[..., Any]) -> list[int]:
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
    return sorted({crc32(each.encode(errors="replace")) for each in texts})


def _plain_values(owner: object) -> Iterator[str]:
    """Yield each plain value with its path, the outermost first."""
    level: list[tuple[str, object]] = [("", owner)]
    for _ in range(_DEPTH):
        level = [
            (f"{path}.{name}", value)
            for path, parent in level[:_TRAITS_MAX]
            for name, value in islice(_members(parent).items(), _TRAITS_MAX)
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


def select(instances: Sequence[Instance], number: int, traits: list[int]) -> Instance | None:
    """Return the instance that resembles a call's object most, or None if that is not declared.

    `number` is the position of the declaration in the producer. It decides among equal objects,
    such as those of an application factory.
    """
    numbered = instances[(number - 1) % len(instances)]
    if not traits or numbered.traits == traits:
        return numbered
    shared = [len(set(traits).intersection(each.traits)) for each in instances]
    best = [each for each, count in zip(instances, shared, strict=True) if count == max(shared)]
    if best[0].traits == traits:
        return best[0]
    is_ambiguous = any(each.traits != best[0].traits for each in best)
    # The only object of a job can have changed in a deployment.
    lacks_objects = number > len(instances)
    return None if is_ambiguous or lacks_objects else best[0]
