"""Methods for frozen dataclasses that every process defines, to save compiling them at import."""

from collections.abc import Callable
from dataclasses import fields
from functools import cache
from operator import attrgetter
from typing import Any


@cache
def _values(cls: Any) -> Callable[[object], object]:  # noqa: ANN401
    return attrgetter(*(field.name for field in fields(cls)))


class FieldMethods:
    """Compares, hashes and shows all fields of a dataclass with `eq=False, repr=False`."""

    __slots__ = ()

    def __eq__(self, other: object) -> bool:
        if type(other) is not type(self):
            return NotImplemented
        values = _values(type(self))  # type: ignore[arg-type]
        return values(self) == values(other)

    def __hash__(self) -> int:
        return hash(_values(type(self))(self))  # type: ignore[arg-type]

    def __repr__(self) -> str:
        cls: Any = type(self)
        shown = (f"{field.name}={getattr(self, field.name)!r}" for field in fields(cls))
        return f"{cls.__qualname__}({', '.join(shown)})"
