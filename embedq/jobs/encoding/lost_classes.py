"""Report a record, enum or named tuple in a result whose annotation does not name its class."""

from __future__ import annotations

import inspect
import logging
from collections import Counter
from contextlib import suppress
from functools import partial
from typing import Any, Final, Union

from embedq.jobs.encoding.type_tree import TypeTree
from embedq.jobs.encoding.value_codec import ValueCodec
from embedq.serialization.roundtrip import children
from embedq.support.imports import imported_module

_log = logging.getLogger("embedq.jobs")

#: The job or step function and the class name of each loss that has been logged.
_warned: Final[set[tuple[object, str]]] = set()


def warn_of_lost_class(what: str, step: object, result: object, received: object) -> None:
    """Log once for each function and class that a part of `result` loses its class."""
    if (found := _find_loss(result, received)) is None:
        return
    function = step.func if isinstance(step, partial) else step
    source = what if function is None else getattr(function, "__code__", type(function))
    cls, container = found
    if (source, cls.__qualname__) in _warned:
        return
    _warned.add((source, cls.__qualname__))
    if _is_row(cls):
        _log.warning(
            "%s: a Spark Row is stored as a tuple, without its field names; return row.asDict(), "
            "with recursive=True if it has struct columns",
            what,
        )
        return
    annotation = "an exact return annotation, such as a dataclass"
    with suppress(Exception):  # only an annotation that restores this result is suggested
        codec = ValueCodec(hint := _annotation_of(result))
        if _find_loss(result, codec.decode(codec.encode(result, what), what)) is None:
            text = inspect.formatannotation(hint).replace("__main__.", "")
            annotation = f"the annotation `-> {text}`"
    _log.warning(
        "%s: a value of type %s is stored as a %s, because the return annotation does not specify "
        "that type; to keep its type, return the result from a function with %s",
        *(what, cls.__qualname__, container.__name__, annotation),
    )


def _find_loss(sent: object, received: object) -> tuple[type, type] | None:
    """Return the first class that arrives as a built-in type, and that type."""
    if (found := _find_container(sent, received)) is not None:
        return found
    lost = Counter(TypeTree(sent).enums) - Counter(TypeTree(received).enums)
    return next(((type(each), type(each.value)) for each in lost), None)


def _find_container(sent: object, received: object) -> tuple[type, type] | None:
    if (parts := children(sent)) is None:
        return None
    found = map(_find_container, parts.values(), (children(received) or {}).values())
    inner = next(filter(None, found), None)
    if inner is not None and _is_row(inner[0]):  # no annotation of the outer class can keep it
        return inner
    is_container = isinstance(sent, dict | list) or type(sent) is tuple
    if not is_container and type(received) in {dict, list, tuple}:
        return type(sent), type(received)
    return inner


def _is_row(cls: type) -> bool:
    types = imported_module("pyspark.sql.types")
    return types is not None and issubclass(cls, types.Row)


def _annotation_of(value: Any) -> Any:  # noqa: ANN401
    """Return the class of a value, with the item types of a built-in container."""
    cls: Any = type(value)
    if cls not in {dict, list, tuple, set, frozenset} or not value:
        return cls
    parts = (value, value.values()) if cls is dict else (value,)
    items = [Union[tuple(map(_annotation_of, each))] for each in parts]  # noqa: UP007
    return cls[(*items, ...) if cls is tuple else tuple(items)]
