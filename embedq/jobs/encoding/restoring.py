"""Apply a type tree to a decoded value. See `type_tree` for the nodes.

The annotation may have restored a part of the value, so only JSON forms are converted, and only
to a type that the annotation allows at their position.
"""

from __future__ import annotations

from collections import deque
from collections.abc import (
    Callable,
    Collection,
    Hashable,
    Iterable,
    MutableSet,
    Sequence,
    Set as AbstractSet,
)
from datetime import datetime, time
from decimal import Decimal
from functools import lru_cache, partial
from os import PathLike
from pathlib import PurePath
from typing import Any, Final, NoReturn

import msgspec

from embedq.jobs.encoding.records import fields_of, set_field
from embedq.jobs.encoding.type_tree import LEAVES, sort_key
from embedq.jobs.encoding.zones import in_zone
from embedq.support.type_hints import (
    class_of,
    field_types,
    item_type,
    key_type,
    plain_members,
    tuple_length,
)

PARSERS: Final[dict[str, Callable[[str], object]]] = {
    name: cls if issubclass(cls, PurePath | Decimal) else partial(msgspec.convert, type=cls)
    for name, cls in LEAVES.items()
}
_COLLECTIONS: Final[dict[str, type]] = {
    "list": list,
    "tuple": tuple,
    "set": set,
    "frozenset": frozenset,
}
_ABSTRACT: Final = (Hashable, Iterable, Collection, Sequence, AbstractSet, MutableSet, PathLike)
KEYS: Final = object()
#: The number of inner positions that are kept. A union with a dict has one for each key.
_INNER_MAX: Final = 256


class MismatchError(ValueError):
    """A value has another structure than its type tree."""

    def __init__(self) -> None:
        super().__init__("the stored types do not match the value")


def restore(value: object, node: object, annotation: object, *, has_zones: bool) -> Any:  # noqa: ANN401
    """Return `value` with the types of a tree, or raise ValueError. `value` may be modified.

    With the annotation `NoReturn`, the tree changes only time zones. If the value already
    `has_zones`, they remain, because a validator may have chosen them.
    """
    try:
        return position_of(annotation, has_zones=has_zones).restore(value, node)
    except (TypeError, LookupError, ArithmeticError, RecursionError, msgspec.DecodeError) as error:
        raise MismatchError from error


class Position:
    """Restores the values that have one annotation. `NoReturn` allows no conversion."""

    def __init__(self, annotation: object, *, has_zones: bool = False) -> None:
        self.annotation = annotation
        self._has_zones = has_zones
        members = plain_members(annotation)
        self.is_open = Any in members
        self._is_uniform = self.is_open or annotation is NoReturn
        self.classes = [each for each in map(class_of, members) if isinstance(each, type)]
        #: Whether the annotation of an item depends on its key or index.
        self._has_fields = any(field_types(each) or tuple_length(each) for each in members)
        self._inner: dict[object, Position] = {}

    def _allows(self, cls: type) -> bool:
        if self.is_open:
            return True
        # `issubclass` raises for a TypedDict or a protocol.
        bases = (*cls.__mro__, *(each for each in _ABSTRACT if issubclass(cls, each)))
        return any(each in bases for each in self.classes)

    def at(self, key: object) -> Position:
        """Return the position of a field or an item, or for `KEYS` that of a dict's keys."""
        if self._is_uniform:
            return self
        if not self._has_fields and key is not KEYS:
            key = None
        if (found := self._inner.get(key)) is None:
            own = self.annotation
            inner = key_type(own) if key is KEYS else item_type(own, key)
            found = position_of(inner, has_zones=self._has_zones)
            if len(self._inner) < _INNER_MAX:
                self._inner[key] = found
        return found

    def restore(self, value: Any, node: Any) -> object:  # noqa: ANN401, PLR0911
        """Restore one value at this position."""
        if node is None:
            return value
        if node == "bool":
            return bool(value) if type(value) is int and self._allows(bool) else value
        if type(node) is str:
            return self._leaf(value, node, value)
        kind = node[0]
        if kind in {"fields", "record"}:
            return self._fields(value, node[1], fills_dict=kind == "fields")
        if kind in _COLLECTIONS:
            return self._collection(value, _COLLECTIONS[kind], node[1])
        if kind in {"datetime", "time"}:
            value = self._leaf(value, kind, value)
            needs_zone = isinstance(value, datetime | time) and not self._has_zones
            return in_zone(value, *node[1:]) if needs_zone else value
        if kind == "dict":
            return self._dict(value, node[1], node[2])
        if kind == "copy":
            return self._leaf(value, *node[1:])
        return self._key(value, node)

    def _leaf(self, value: object, name: str, text: str) -> object:
        return PARSERS[name](text) if type(value) is str and self._allows(LEAVES[name]) else value

    def _key(self, key: object, node: Any) -> object:  # noqa: ANN401
        if type(key) is not str:
            return self.restore(key, node[1])
        stored = msgspec.json.decode(key) if node[0] == "key" else key[: -node[2]]
        restored = self.restore(stored, node[1])
        return restored if type(restored) is not str and self._allows(type(restored)) else key

    def restore_all(self, items: Collection[object], table: Any) -> Iterable[object]:  # noqa: ANN401
        """Restore values at this position."""
        if table[0][0] is None and not table[1]:
            return items
        return list(map(self.restore, items, item_nodes(table, len(items))))

    def _collection(self, value: Any, stored: type, table: Any) -> object:  # noqa: ANN401
        if not isinstance(value, list | tuple | set | frozenset | deque):
            return value
        is_sorted = table[1] and stored in {set, frozenset}
        items: Any = sorted(value, key=sort_key) if is_sorted else value
        if isinstance(value, tuple) and self._has_fields:
            pairs = enumerate(zip(items, item_nodes(table, len(items)), strict=True))
            items = [self.at(index).restore(*pair) for index, pair in pairs]
        else:
            items = self.at(0).restore_all(items, table)
        cls: Any = type(value)
        if cls is list and self._allows(stored):
            return stored(items)
        if items is value:
            return value
        if isinstance(value, deque):
            return cls(items, value.maxlen)
        return cls._make(items) if hasattr(cls, "_make") else cls(items)

    def _dict(self, value: object, keys: object, values: object) -> object:
        if isinstance(value, dict):
            new_keys = self.at(KEYS).restore_all(value, keys)
            nodes = item_nodes(values, len(value))
            pairs = [
                (new_key, self.at(key).restore(item, node))
                for new_key, (key, item), node in zip(new_keys, value.items(), nodes, strict=True)
            ]
            value.clear()  # in place, because it can be an instance of a subclass
            for key, item in pairs:
                value[key] = item
        return value

    def _fields(self, value: object, pairs: Any, *, fills_dict: bool) -> object:  # noqa: ANN401
        if isinstance(value, dict):
            for key, node in pairs if fills_dict else ():
                if key in value:
                    value[key] = self.at(key).restore(value[key], node)
        elif (fields := fields_of(value)) is not None:
            for name, node in pairs:
                item = fields.get(name)
                if (restored := self.at(name).restore(item, node)) is not item:
                    set_field(value, name, restored)
        return value


_shared_position = lru_cache(maxsize=512)(Position)


def position_of(annotation: Any, *, has_zones: bool = False) -> Position:  # noqa: ANN401
    """Return a position that is shared, because its analysis takes longer than most values."""
    try:
        return _shared_position(annotation, has_zones=has_zones)
    except TypeError:  # `Annotated` can have metadata that is not hashable.
        return Position(annotation, has_zones=has_zones)


def item_nodes(table: Any, count: int) -> list[object]:  # noqa: ANN401
    """Return the node of each item."""
    nodes, indexes = table
    if indexes and len(indexes) != count:
        raise MismatchError
    return [nodes[index] for index in indexes] or [nodes[0]] * count
