"""Describe the types in a value that its JSON form does not show. `restoring` applies the result.

A node of the tree is one of the following. It names no class that a reader would import.

| Node | Value |
| --- | --- |
| None | JSON keeps it |
| A key of `LEAVES` | That type, which JSON stores as a string |
| `["datetime" or "time", zone, fold, offset]` | See `zones.Zone`. The offset is in seconds. |
| `["copy", leaf, base64]` | Bytes in a model, whose configuration selects their JSON form |
| `["list", "tuple", "set" or "frozenset", items]` | The items of a set are sorted by `sort_key` |
| `["fields", [[key, node], ...]]` | A small dict with string keys |
| `["record", [[field, node], ...]]` | A dataclass, struct or model |
| `["dict", keys, values]` | Any other dict |
| `["key", node]` | A key that is not a JSON string. Its text is its JSON. |
| "bool" | A key that msgspec writes as a number |
| `["padded", node, count]` | A key with added spaces, because another has the same text |

`items`, `keys` and `values` are `[nodes, indexes]`: the distinct nodes, and the index of each
item's node. `indexes` is empty if all items have the same node.
"""

from __future__ import annotations

from base64 import b64encode
from collections import Counter, deque
from collections.abc import Collection, Iterable, Mapping
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from operator import itemgetter
from pathlib import Path, PurePosixPath, PureWindowsPath
from types import NoneType
from typing import Any, Final, Literal
from uuid import UUID

import msgspec

from embedq.jobs.encoding.records import custom_fields, fields_of, is_model
from embedq.jobs.encoding.zones import NO_KEY, zone_of
from embedq.payload import encode
from embedq.serialization.pydantic_dump import without_marks

Node = str | tuple[Any, ...] | None
_Table = tuple[tuple[Node, ...], tuple[int, ...]]
#: "zones" describes only time zones, and "all" everything. "annotated" is for a value that its
#: annotation restores apart from its zones, and adds what a reader without that annotation needs.
Scope = Literal["zones", "annotated", "all"]

#: A subclass precedes its base class.
LEAVES: Final[dict[str, type]] = {
    "bytes": bytes,
    "bytearray": bytearray,
    "decimal": Decimal,
    "uuid": UUID,
    "datetime": datetime,
    "date": date,
    "time": time,
    "timedelta": timedelta,
    "path": Path,
    "posix-path": PurePosixPath,
    "windows-path": PureWindowsPath,
}
_LEAF_NAMES: Final = {cls: name for name, cls in LEAVES.items()} | {memoryview: "bytes"}
_PLAIN: Final = frozenset({str, int, float, bool, NoneType})
#: The types whose node does not depend on the value or on its position.
_CONSTANT: Final = {cls: _LEAF_NAMES[cls] for cls in (Decimal, UUID, date, timedelta)}
#: The key types that the encoder accepts, and for which different keys have different texts.
_SIMPLE_KEYS: Final = ({str}, {int}, {UUID}, {date})
_FIELDS_MAX: Final = 64
_NO_NODES: Final[_Table] = ((None,), ())


class TypeTree:
    """The description of one value.

    Attributes:
        root: The node of the value.
        has_classes: Whether it has a record, or an enum that differs from its JSON form.
        has_named_tuples: Whether it has an instance of a tuple subclass.
        needs_text_keys: Whether it must pass through `with_text_keys` before it is encoded.
        has_zones: Whether it has a datetime or time with a `zones.Zone`.
        has_custom_fields: Whether it has a record that can hide a field. See `custom_fields`.
        moments: Its datetimes and times.
        enums: Its members of enums that differ from their JSON form.
    """

    def __init__(self, value: object, scope: Scope = "all") -> None:
        self._scope = scope
        self._is_in_model = self._is_custom = False
        self.has_classes = self.has_named_tuples = self.needs_text_keys = False
        self.has_zones = self.has_custom_fields = False
        self.moments: list[datetime | time] = []
        self.enums: list[Enum] = []
        self.root = self._node(value)

    def _node(self, value: Any) -> Node:  # noqa: ANN401, PLR0911
        cls = type(value)
        if cls in _PLAIN:
            return None
        if cls in _CONSTANT:
            return None if self._scope == "zones" else _CONSTANT[cls]
        if isinstance(value, datetime | time):
            return self._moment(value)
        if isinstance(value, dict):
            return self._dict(value)
        if isinstance(value, list | tuple | set | frozenset | deque):
            return self._collection(value)
        if (fields := fields_of(value)) is not None:
            return self._record(value, fields)
        return None if self._scope == "zones" else self._leaf(value)

    def _moment(self, value: datetime | time) -> Node:
        name = "datetime" if isinstance(value, datetime) else "time"
        zone = zone_of(value)
        # A result cannot be refused, because its function has run. JSON keeps the offset.
        if zone == NO_KEY and self._scope == "all" and name == "datetime":
            return name
        self.moments.append(value)
        if zone is not None or value.fold:
            self.has_zones = True
            return name, zone, value.fold, (value.utcoffset() or timedelta()).total_seconds()
        return None if self._scope == "zones" else name

    def _leaf(self, value: Any) -> Node:  # noqa: ANN401
        name = next((name for cls, name in _LEAF_NAMES.items() if isinstance(value, cls)), None)
        # An enum that is also a string or a number equals its JSON form.
        if isinstance(value, Enum) and not isinstance(value, str | int | float):
            self.has_classes = True
            self.enums.append(value)
            return None
        if self._is_in_model and name in {"bytes", "bytearray"}:
            # A copy would store what the application has hidden.
            return None if self._is_custom else ("copy", name, b64encode(value).decode())
        return name

    def _collection(self, value: Collection[object]) -> Node:
        kind = "list"
        if isinstance(value, tuple):
            kind = "tuple"
            self.has_named_tuples |= type(value) is not tuple
        elif isinstance(value, set | frozenset):
            kind = "set" if isinstance(value, set) else "frozenset"
        items = self._items(value)
        if items is _NO_NODES and (kind == "list" or self._scope == "zones"):
            return None
        return kind, items

    def _items(self, items: Collection[Any]) -> _Table:
        if _PLAIN.issuperset(map(type, items)):
            return _NO_NODES
        nodes = list(map(self._node, items))
        if isinstance(items, set | frozenset) and len(set(nodes)) > 1:
            pairs = sorted(zip(map(sort_key, items), nodes, strict=True), key=itemgetter(0))
            nodes = [node for _, node in pairs]
        return _table(nodes)

    def _dict(self, value: dict[Any, object]) -> Node:
        key_types = set(map(type, value))
        has_text_keys = key_types <= {str}
        if has_text_keys and len(value) <= _FIELDS_MAX:
            pairs = self._pairs(value)
            return ("fields", pairs) if pairs else None
        keys = _NO_NODES if has_text_keys else self._keys(value, key_types)
        values = self._items(value.values())
        return None if keys is values is _NO_NODES else ("dict", keys, values)

    def _keys(self, value: dict[Any, object], key_types: set[type]) -> _Table:
        if self._scope == "zones":
            return self._items(value)
        if key_types == {int}:
            return (("key", None),), ()
        if key_types in _SIMPLE_KEYS:
            return self._items(value)
        self.needs_text_keys = True
        nodes = []
        for key, (_, is_json, spaces) in zip(value, _key_texts(value), strict=True):
            node = "bool" if type(key) is bool else self._node(key)
            node = ("key", node) if is_json else node
            nodes.append(("padded", node, spaces) if spaces else node)
        return _table(nodes)

    def _pairs(self, fields: Mapping[str, object]) -> tuple[tuple[str, Node], ...]:
        return tuple(
            [
                (name, node)
                for name, item in fields.items()
                if type(item) not in _PLAIN and (node := self._node(item)) is not None
            ]
        )

    def _record(self, value: Any, fields: Mapping[str, object]) -> Node:  # noqa: ANN401
        self.has_classes = True
        outer = scope, is_in_model = self._scope, self._is_in_model
        self._scope = "all" if scope == "all" else "zones"
        self._is_in_model = is_in_model or is_model(value)
        if self._is_custom or not (custom := custom_fields(value.__class__)):
            pairs = self._pairs(fields)
        else:
            pairs = self._pairs({name: fields[name] for name in fields if name not in custom})
            self._is_custom = self.has_custom_fields = True
            pairs += self._pairs({name: fields[name] for name in fields if name in custom})
            self._is_custom = False
        self._scope, self._is_in_model = outer
        return ("record", pairs) if pairs else None

    def loses_zone(self, received: object) -> bool:
        """Return whether a datetime or time with a zone is in another zone in `received`."""
        if not self.has_zones:
            return False
        before = Counter(map(_identity, self.moments))
        after = Counter(map(_identity, TypeTree(received, "zones").moments))
        changed = {local for local, _ in after - before}
        return any(zone is not None and local in changed for local, zone in before - after)


def _identity(value: datetime | time) -> tuple[object, object]:
    """Return the local time and the zone. A validator that converts a value changes both."""
    return value.replace(tzinfo=None), zone_of(value)


def _table(nodes: Iterable[Node]) -> _Table:
    distinct: dict[Node, int] = {}
    indexes = [distinct.setdefault(node, len(distinct)) for node in nodes]
    if len(distinct) > 1:
        return tuple(distinct), tuple(indexes)
    return _NO_NODES if None in distinct else (tuple(distinct), ())


def json_of(value: object) -> bytes:
    """Return the JSON of a key or of an item of a set."""
    return without_marks(encode([value])[1][1:-1])


def sort_key(item: object) -> tuple[bytes, bytes]:
    """Order the items of a set by their JSON, whatever order the sets inside them have."""
    data = json_of(item)
    return _unordered(msgspec.json.decode(data)) if b"[" in data else data, data


def _unordered(value: object) -> bytes:
    if isinstance(value, dict):
        value = [[key, item] for key, item in value.items()]
    if isinstance(value, list):
        return b"[%b]" % b",".join(sorted(map(_unordered, value)))
    return msgspec.json.encode(value)


def _key_texts(keys: Collection[object]) -> list[tuple[str, bool, int]]:
    """Return for each key its text, whether that is JSON, and the spaces that make it unique."""
    used = {key for key in keys if type(key) is str}
    found = []
    for key in keys:
        if type(key) is str:
            found.append((key, False, 0))
            continue
        data = json_of(key)
        is_json = not data.startswith(b'"')
        text = unique = data.decode() if is_json else msgspec.json.decode(data)
        while unique in used:
            unique += " "
        used.add(unique)
        found.append((unique, is_json, len(unique) - len(text)))
    return found


def with_text_keys(value: object) -> object:
    """Return a copy of the built-in containers in `value` in which every key is a string."""
    if isinstance(value, dict):
        texts = [text for text, _, _ in _key_texts(value)]
        return dict(zip(texts, map(with_text_keys, value.values()), strict=True))
    if isinstance(value, list | tuple):
        return list(map(with_text_keys, value))
    return value
