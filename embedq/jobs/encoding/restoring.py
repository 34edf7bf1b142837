"""Apply a type tree to a decoded value. See `type_tree` for the nodes.

The annotation may have restored a part of the value, so only JSON forms are converted.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable
from datetime import datetime, time
from decimal import Decimal
from functools import partial
from pathlib import PurePath
from typing import Any, Final

import msgspec

from embedq.jobs.encoding.records import fields_of, set_field
from embedq.jobs.encoding.type_tree import LEAVES, json_of
from embedq.jobs.encoding.zones import in_zone

_PARSERS: Final[dict[str, Callable[[str], object]]] = {
    name: cls if issubclass(cls, PurePath | Decimal) else partial(msgspec.convert, type=cls)
    for name, cls in LEAVES.items()
}
_COLLECTIONS: Final[dict[str, type]] = {
    "list": list,
    "tuple": tuple,
    "set": set,
    "frozenset": frozenset,
}
_MISMATCH: Final = "the stored types do not match the value"
_JSON_TYPES: Final = (dict, list, str, int, float, bool, type(None))


def restore(value: object, node: object, *, zones_only: bool = False) -> Any:  # noqa: ANN401
    """Return `value` with the types of a tree, or raise ValueError. `value` may be modified.

    With `zones_only`, no tree can make the value differ from its annotation.
    """
    try:
        return _Restorer(converts=not zones_only).value(value, node)
    except (TypeError, LookupError, ArithmeticError, RecursionError, msgspec.DecodeError) as error:
        raise ValueError(_MISMATCH) from error


class _Restorer:
    def __init__(self, *, converts: bool) -> None:
        self._converts = converts

    def value(self, value: Any, node: Any) -> object:  # noqa: ANN401, PLR0911
        if node is None:
            return value
        if node == "bool":
            return bool(value) if self._converts and type(value) is int else value
        if type(node) is str:
            return _PARSERS[node](value) if self._converts and type(value) is str else value
        kind = node[0]
        if kind in {"fields", "record"}:
            return self._fields(value, node[1], fills_dict=kind == "fields")
        if kind in _COLLECTIONS:
            return self._collection(value, _COLLECTIONS[kind], node[1])
        if kind in {"datetime", "time"}:
            value = self.value(value, kind)
            return in_zone(value, *node[1:]) if isinstance(value, datetime | time) else value
        if kind == "dict":
            return self._dict(value, node[1], node[2])
        if kind == "class":
            if type(value) in _JSON_TYPES:
                raise ValueError(f"it contains a {node[1]}, which the annotation does not specify")
            return value
        return self._key(value, node)

    def _key(self, key: object, node: Any) -> object:  # noqa: ANN401
        if self._converts and type(key) is str:
            key = msgspec.json.decode(key) if node[0] == "key" else key[: -node[2]]
        return self.value(key, node[1])

    def _items(self, items: Collection[object], table: Any) -> Iterable[object]:  # noqa: ANN401
        nodes, indexes = table
        if not indexes:
            node = nodes[0]
            return items if node is None else [self.value(each, node) for each in items]
        if len(indexes) != len(items):
            raise ValueError(_MISMATCH)
        pairs = zip(items, indexes, strict=True)
        return [self.value(each, nodes[index]) for each, index in pairs]

    def _collection(self, value: Any, stored: type, table: Any) -> object:  # noqa: ANN401
        if not isinstance(value, list | tuple | set | frozenset | deque):
            return value
        is_sorted = table[1] and stored in {set, frozenset}
        items = self._items(sorted(value, key=json_of) if is_sorted else value, table)
        cls: Any = type(value)
        if cls is list and self._converts:
            return stored(items)
        if items is value:
            return value
        if isinstance(value, deque):
            return cls(items, value.maxlen)
        return cls._make(items) if hasattr(cls, "_make") else cls(items)

    def _dict(self, value: object, keys: object, values: object) -> object:
        if isinstance(value, dict):
            new_keys, new_values = self._items(value, keys), self._items(value.values(), values)
            pairs = list(zip(new_keys, new_values, strict=True))
            value.clear()  # in place, because it can be an instance of a subclass
            for key, item in pairs:
                value[key] = item
        return value

    def _fields(self, value: object, pairs: Any, *, fills_dict: bool) -> object:  # noqa: ANN401
        if isinstance(value, dict):
            for key, node in pairs if fills_dict else ():
                if key in value:
                    value[key] = self.value(value[key], node)
        elif (fields := fields_of(value)) is not None:
            for name, node in pairs:
                if name in fields and (item := self.value(fields[name], node)) is not fields[name]:
                    set_field(value, name, item)
        return value
