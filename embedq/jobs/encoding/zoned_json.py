"""Apply the time zones of a type tree to JSON before its annotation constructs any object.

Constructors and validators compute with the datetimes that they receive, so they need the zones.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime, time
from typing import Any, Final

import msgspec

from embedq.jobs.encoding.contents import is_datetime_marker
from embedq.jobs.encoding.restoring import KEYS, Position, item_nodes
from embedq.jobs.encoding.type_tree import sort_key
from embedq.jobs.encoding.zones import in_zone
from embedq.serialization.pydantic_dump import names_by_key

_MOMENTS: Final[dict[str, type[datetime | time]]] = {"datetime": datetime, "time": time}
_ARRAYS: Final = ("list", "tuple", "set", "frozenset")


class ZonedJson:
    """Replaces text with zoned datetimes and times where the annotation names these types.

    Attributes:
        is_complete: False if it may have missed one, such as the output of a custom serializer.
    """

    def __init__(self, tree: object, annotation: object) -> None:
        self._tree = tree
        self._root = Position(annotation)
        self.is_complete = True

    def apply(self, value: object) -> object:
        """Return plain JSON values with the zones. Raises an exception for an invalid tree."""
        return self._place(value, self._tree, self._root)

    def _place(self, value: Any, node: Any, position: Position) -> object:  # noqa: ANN401, PLR0911
        if node is None or tuple(node) == ("key", None):
            return value
        if type(node) is str or node[0] == "copy":
            return self._leaf(value, node, position)
        kind, is_object = node[0], type(value) is dict
        if any(getattr(cls, "__pydantic_root_model__", False) for cls in position.classes):
            inner = dict(node[1]).get("root", node) if kind == "record" else node
            return self._place(value, inner, position.at("root"))
        if kind in _MOMENTS:
            return self._moment(value, node, position)
        if kind in {"record", "fields"}:
            return self._fields(value, dict(node[1]), position, by_name=kind == "record")
        if kind in _ARRAYS and type(value) is list:
            is_sorted = node[1][1] and kind in {"set", "frozenset"}
            items = sorted(value, key=sort_key) if is_sorted else value
            pairs = enumerate(zip(items, item_nodes(node[1], len(items)), strict=True))
            return [self._place(*pair, position.at(index)) for index, pair in pairs]
        if kind == "dict" and is_object:
            return self._dict(value, node, position)
        self.is_complete = False
        return value

    def _leaf(self, value: object, _node: Any, _position: Position, /) -> object:  # noqa: ANN401
        """Return the replacement for a value that has no zone."""
        return value

    def _field(self, value: object, node: object, record: Position, name: str) -> object:
        return self._place(value, node, record.at(name))

    def _dict(self, value: dict[str, object], node: Any, position: Position) -> object:  # noqa: ANN401
        keys, items = item_nodes(node[1], len(value)), item_nodes(node[2], len(value))
        placed = {}
        for (text, item), key_node, item_node in zip(value.items(), keys, items, strict=True):
            key = self._place(text, key_node, position.at(KEYS))
            placed[key] = self._place(item, item_node, position.at(text))
        return placed

    def _moment(self, text: object, node: Any, position: Position) -> object:  # noqa: ANN401
        cls = _MOMENTS[node[0]]
        if any(
            issubclass(each, cls) or (cls is datetime and is_datetime_marker(each))
            for each in position.classes
        ):
            with suppress(msgspec.ValidationError):
                return in_zone(msgspec.convert(text, cls), *node[1:])
        self.is_complete = False
        return text

    def _fields(
        self,
        value: Any,  # noqa: ANN401
        nodes: dict[str, object],
        position: Position,
        *,
        by_name: bool,
    ) -> object:
        """`nodes` describe a record's fields if `by_name` is set, and otherwise a dict's keys."""
        missing = set(nodes)
        for key, name in _names(value, position.classes).items():
            if (label := name if by_name else key) in nodes:
                missing.discard(label)
                value[key] = self._field(value[key], nodes[label], position, name)
        self.is_complete &= not missing
        return value


def _names(value: object, classes: list[type]) -> dict[Any, str]:
    """Return the field name for each key or index of the JSON of a record."""
    if type(value) is dict:
        names = {key: name for cls in classes for key, name in names_by_key(cls).items()}
        return {key: names.get(key) or key for key in value}
    for cls in classes:
        if type(value) is list and issubclass(cls, msgspec.Struct):
            config = cls.__struct_config__
            if config.array_like and (config.tag is None or value[:1] == [config.tag]):
                indexes = range(config.tag is not None, len(value))
                return dict(zip(indexes, cls.__struct_fields__, strict=False))
    return {}
