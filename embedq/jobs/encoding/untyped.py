"""Convert the tuples and lazy strings in a job argument to the values that JSON restores."""

from __future__ import annotations

from typing import get_origin

from embedq.serialization.roundtrip import (
    child_type,
    children,
    single_type,
    strip_metadata,
    union_members,
)
from embedq.support.imports import imported_module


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
