"""Select the codec for an annotation of a job or a signal."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from typing import Any

from embedq.errors import invalid_value
from embedq.jobs.encoding.annotations import resolve
from embedq.jobs.encoding.value_codec import (
    UNTYPED,
    DeferredCodec,
    Role,
    UnusableCodec,
    ValueCodec,
)
from embedq.payload import unsupported_type
from embedq.support.type_hints import strip_metadata, union_members
from embedq.workers.consumer.signature import inspect_signature

__all__ = [
    "UNTYPED",
    "ValueCodec",
    "annotation_codec",
    "result_codec",
    "type_codec",
]


def _allows(annotation: object, cls: type) -> bool:
    """Return whether the annotation is known to include instances of `cls`."""
    for member in map(strip_metadata, union_members(annotation)):
        with suppress(TypeError):  # not a class
            if issubclass(cls, member):  # type: ignore[arg-type]
                return True
    return False


def _codec_for(hint: object, role: Role) -> ValueCodec:
    if hint is object or hint is Any:
        return UNTYPED
    if unsupported_type(list[hint]) is None:  # type: ignore[valid-type]
        return ValueCodec(hint)
    return UnusableCodec(
        f"JSON cannot be decoded to the annotation {inspect.formatannotation(hint)}",
        role,
        text_is_decimal=role == "result" and _allows(hint, Decimal) and not _allows(hint, str),
    )


def annotation_codec(
    annotation: object,
    function: Callable[..., object],
    *,
    optional: bool = False,
    role: Role = "argument",
) -> ValueCodec:
    """Return the codec for one of a function's annotations, which may be a string."""
    if annotation is inspect.Parameter.empty:
        return UNTYPED

    def evaluate(*, search: bool) -> ValueCodec | None:
        if (resolved := resolve(annotation, function, search=search)) is None:
            return None
        hint = resolved.hint
        with suppress(Exception):  # evaluating an alias or a field runs application code
            hint = hint | None if optional and hint not in (Any, object) else hint
            return _codec_for(hint, role)
        return None

    problem = f"the annotation {annotation!r} cannot be resolved at run time"
    return evaluate(search=False) or DeferredCodec(
        lambda: evaluate(search=True) or UnusableCodec(problem, role)
    )


def type_codec(hint: object) -> ValueCodec:
    """Return the codec for a type. Raises InvalidOption if JSON cannot be decoded to it."""
    codec = None
    if not isinstance(hint, str):  # probably a timeout, and a forward reference has no namespace
        with suppress(NameError, TypeError):
            codec = _codec_for(hint, "argument")
    if codec is None or isinstance(codec, UnusableCodec):
        remedy = "use a type such as bool, list[str] or a dataclass"
        raise invalid_value("type", hint, "a type that JSON can be decoded to", remedy)
    return codec


def result_codec(function: Callable[..., object], *, is_job: bool = False) -> ValueCodec:
    """Return the codec for a function's return annotation. An invalid one is ignored."""
    role: Role = "result" if is_job else "step"
    try:
        if isinstance(function, type):
            return _codec_for(function, role)
        return annotation_codec(inspect_signature(function).return_annotation, function, role=role)
    except Exception:  # noqa: BLE001  # no signature, or Python 3.14 has evaluated an annotation
        return UNTYPED
