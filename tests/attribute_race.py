"""Simulate another thread clearing an attribute between two reads."""

from __future__ import annotations

from typing import Any, TypeVar

T = TypeVar("T")


def with_attribute_race(kind: type[T], name: str, reads: int) -> type[T]:
    """Return a subclass whose attribute `name` becomes None `reads` reads after each write."""
    values: dict[int, Any] = {}
    left: dict[int, int] = {}

    def read(self: T) -> Any:
        if not left.get(id(self)):
            return None
        left[id(self)] -= 1
        return values[id(self)]

    def write(self: T, value: object) -> None:
        values[id(self)], left[id(self)] = value, 0 if value is None else reads

    return type(kind.__name__, (kind,), {"__slots__": (), name: property(read, write)})
