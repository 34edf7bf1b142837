"""Select the member of each union from a type tree, before the annotation constructs any object.

JSON has the text of a `Decimal`, which `float | Decimal` would read as a float. A union keeps an
instance of one of its members, and the validators of its record then receive that instance.
"""

from __future__ import annotations

from contextlib import suppress
from functools import lru_cache
from types import NoneType
from typing import Any, Final

import msgspec

from embedq.jobs.encoding.contents import is_datetime_marker
from embedq.jobs.encoding.restoring import PARSERS, Position
from embedq.jobs.encoding.type_tree import LEAVES
from embedq.jobs.encoding.zoned_json import ZonedJson
from embedq.serialization.pydantic_dump import has_serializer, serialized_fields
from embedq.support.type_hints import plain_members

_serialized_fields: Final = lru_cache(maxsize=512)(serialized_fields)


class UnionJson(ZonedJson):
    """Also replaces text with the value that it was written for, if a union names its type.

    The output of a custom serializer remains, because the matching validator expects it.
    """

    def __init__(self, tree: object, annotation: object) -> None:
        super().__init__(tree, annotation)
        self._members: dict[Position, set[str]] = {}
        self._has_replaced = self._is_serialized = False

    def apply(self, value: object) -> object:
        """See `ZonedJson.apply`. Raises LookupError if no union needs a replacement."""
        value = super().apply(value)
        if not self._has_replaced:
            raise LookupError("the tree selects no member of a union")
        return value

    def _field(self, value: object, node: object, record: Position, name: str) -> object:
        outer = self._is_serialized
        self._is_serialized |= any(name in _serialized_fields(cls) for cls in record.classes)
        value = super()._field(value, node, record, name)
        self._is_serialized = outer
        return value

    def _leaf(self, value: object, node: Any, position: Position, /) -> object:  # noqa: ANN401
        if type(value) is not str or self._is_serialized:
            return value
        if position not in self._members:
            self._members[position] = _leaf_members(position)
        name, text = (node, value) if type(node) is str else node[1:]
        if name in self._members[position]:
            with suppress(ArithmeticError, msgspec.ValidationError):
                value, self._has_replaced = PARSERS[name](text), True
        return value


def _leaf_members(position: Position) -> set[str]:
    """Return the keys of `LEAVES` that are members of the union at a position."""
    members = [each for each in plain_members(position.annotation) if each is not NoneType]
    if len(members) <= 1 or has_serializer(position.annotation):
        return set()
    names = {name for name, cls in LEAVES.items() if cls in position.classes}
    return names | {"datetime" for cls in position.classes if is_datetime_marker(cls)}
