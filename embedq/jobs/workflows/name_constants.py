"""Find the text constants from which a function can build the name of a step or wait."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from enum import Enum
from types import CodeType, ModuleType
from typing import Any


def constants_of(code: CodeType, namespace: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the path and text of each upper-case global, or member of a global, that code uses."""
    constants = [name for name in code.co_names if name.isupper()]
    owners = [name for name in code.co_names if _is_owner(namespace.get(name))]
    for path in (*constants, *(f"{owner}.{name}" for owner in owners for name in constants)):
        if text := constant_text(namespace, path):
            yield path, text


def constant_text(namespace: Mapping[str, Any], path: str) -> str | None:
    """Return the text at a path such as "NAME" or "Steps.NAME", without running any code."""
    outer, _, member = path.partition(".")
    value = namespace.get(outer)
    if member:
        value = _member(value, member)
    if issubclass(type(value), Enum):
        value = vars(value)["_value_"]
    return value if type(value) is str else None


def is_part_of(text: str, name: str) -> bool:
    """Return whether `text` occurs in `name` other than inside a longer word or number."""
    start = name.find(text)
    while start >= 0:
        if _is_boundary(name, start) and _is_boundary(name, start + len(text)):
            return True
        start = name.find(text, start + 1)
    return False


def _is_boundary(name: str, index: int) -> bool:
    if index in {0, len(name)}:
        return True
    before, after = name[index - 1], name[index]
    if before.isalpha() and after.isalpha():
        return before.islower() and after.isupper()
    return not (before.isdigit() and after.isdigit())


def _is_owner(value: object) -> bool:
    return issubclass(type(value), ModuleType | type)  # `isinstance` would evaluate a lazy proxy


def _member(owner: Any, name: str) -> object:  # noqa: ANN401
    if not _is_owner(owner):
        return None
    if isinstance(owner, ModuleType):
        return vars(owner).get(name)
    if issubclass(owner, Enum):
        return owner.__members__.get(name)
    return next((vars(each)[name] for each in owner.__mro__ if name in vars(each)), None)
