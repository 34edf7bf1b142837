"""Convert the tuples and lazy strings in a job argument to JSON values, and restore the tuples.

The positions of the tuples are stored as nodes. The node of a container is `[is_tuple, items]`.
`items` is the node that all items share, or a dict of the nodes by index or key. A value without
converted tuples has the node None.
"""

from __future__ import annotations

from typing import Any, Final, get_origin

from embedq.jobs.encoding.restoring import Position
from embedq.serialization.roundtrip import (
    child_type,
    children,
    single_type,
    strip_metadata,
    union_members,
)
from embedq.support.imports import imported_module

_NODE_LENGTH: Final = 2


def normalize(value: object, annotation: object) -> object:
    """Replace Django's lazy strings with `str`, and tuples without a tuple annotation with lists.

    Containers are copied, and `value` itself is returned if there is nothing to replace.
    Records such as dataclasses and named tuples are typed, so they are not changed.
    """
    if _is_lazy_string(value):
        return str(value)
    if type(value) is not tuple and not isinstance(value, dict | list):
        return value
    if type(value) is tuple and not _allows_tuple(annotation):
        value = list(value)
    elif isinstance(value, dict) and any(map(_is_lazy_string, value)):
        value = {normalize(key, tuple): item for key, item in value.items()}
    if not (items := children(value)):
        return value
    parent_type = single_type(annotation)
    changes = {}
    for step, item in items.items():
        normalized = normalize(item, child_type(value, parent_type, step))
        if normalized is not item:
            changes[step] = normalized
    if not changes:
        return value
    return _copy_with(value, items, changes)


def find_tuples(value: Any, normalized: Any) -> object:  # noqa: ANN401
    """Return the node of the tuples in `value` that `normalize` has replaced with lists."""
    if value is normalized or not isinstance(normalized, dict | list | tuple):
        return None
    if isinstance(normalized, dict):
        keys: Any = normalized
        nodes = list(map(find_tuples, value.values(), normalized.values()))
    else:
        keys = range(len(normalized))
        nodes = list(map(find_tuples, value, normalized))
    is_tuple = type(value) is tuple and type(normalized) is list
    if not any(nodes):
        return [True, None] if is_tuple else None
    if nodes.count(nodes[0]) == len(nodes):
        return [is_tuple, nodes[0]]
    return [is_tuple, {str(key): node for key, node in zip(keys, nodes, strict=True) if node}]


def restore_tuples(value: object, node: object, annotation: object) -> object:
    """Return a decoded argument with the tuples of `node`, wherever the annotation is `Any`.

    Parts of `node` that do not match are ignored, because the argument may have been edited.
    """
    return _restore(value, node, Position(annotation))


def _restore(value: Any, node: object, position: Position) -> object:  # noqa: ANN401
    cls = type(value)
    is_container = isinstance(value, dict) or cls in {list, tuple}
    if not is_container or not isinstance(node, list) or len(node) != _NODE_LENGTH:
        return value
    is_tuple, items = node
    if items:
        value = list(value) if cls is tuple else value
        for key in list(value) if isinstance(value, dict) else range(len(value)):
            inner = items.get(str(key)) if isinstance(items, dict) else items
            value[key] = _restore(value[key], inner, position.at(key))
    return (
        tuple(value) if cls is tuple or (cls is list and is_tuple and position.is_open) else value
    )


def _is_lazy_string(value: object) -> bool:
    functional = imported_module("django.utils.functional")
    if functional is None or not issubclass(type(value), functional.Promise):
        return False
    return hasattr(type(value), "casefold")  # a lazy value has the methods of its result class


def _allows_tuple(annotation: object) -> bool:
    members = map(strip_metadata, union_members(annotation))
    classes = (get_origin(each) or each for each in members)
    return any(isinstance(each, type) and issubclass(each, tuple) for each in classes)


def _copy_with(value: object, items: dict[str, object], changes: dict[str, object]) -> object:
    """Return a copy of `value` in which some of its `children` are replaced."""
    contents = (items | changes).values()
    if isinstance(value, dict):
        return dict(zip(value, contents, strict=True))
    if isinstance(value, list):
        return list(contents)
    return tuple(contents)
