"""Compare a message body with its decoded form, using its type annotations."""

import enum
import os
import types
import typing
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, Final
from uuid import UUID

import msgspec

from embedq.support.type_hints import (
    field_names,
    field_types,
    is_typed_dict,
    resolve_alias as resolve_alias,  # noqa: PLC0414 - re-exported
    strip_metadata as strip_metadata,  # noqa: PLC0414 - re-exported
    union_members as union_members,  # noqa: PLC0414 - re-exported
)

BINARY_TYPES: Final = (bytes, bytearray, memoryview)
#: Classes whose JSON form is no loss under any annotation.
SCALARS: Final = frozenset(
    {int, float, bool, str, type(None), date, datetime, timedelta, Decimal, UUID}
    | {msgspec.Raw, msgspec.UnsetType}
)
_ARRAYS: Final = (list, tuple, set, frozenset)
_LEAVES: Final = frozenset({str, int, float, bool, types.NoneType, bytes, date, datetime})


class RoundTripError(ValueError):
    """A value changes when it is encoded and decoded. `path` is relative to that value."""

    hint = "annotate the value with its actual type, or convert it first"

    def __init__(self, path: str, reason: str) -> None:
        super().__init__(reason)
        self.path = path


class UndecodableError(RoundTripError):
    """An encoded value does not match its annotation."""

    hint = "correct the value or its annotation; an excluded field needs a default"


class LostFieldError(RoundTripError):
    """A field or key is missing from the decoded value, typically because of a subclass."""

    hint = (
        "add the field to the annotated class, or annotate a union of pydantic models or of "
        "tagged msgspec structs"
    )


class ExcludedFieldError(RoundTripError):
    """A pydantic field with `exclude=True` does not have its default value."""

    hint = "remove exclude=True if the receiver needs the value; otherwise leave it at its default"


class LostZoneError(RoundTripError):
    """A `time` has a zone without a fixed offset, which its JSON form omits."""

    hint = "use a datetime, or a fixed offset, or pass the name of the zone separately"

    def __init__(self, path: str = "") -> None:
        super().__init__(path, "the time would arrive without its time zone")


class MaskedSecretError(RoundTripError):
    """The encoded form of a secret is its mask."""

    hint = (
        "give the field a default and omit it with Field(exclude=True), or store it in plain text "
        "with a field_serializer that returns get_secret_value()"
    )


def differences(
    sent: object, received: object, annotation: object, *, exact: bool
) -> Iterator[RoundTripError]:
    """Yield an error for each value that differs. Values may be secret and are not shown.

    A lossless conversion to the annotated type, such as a tuple in a `list[int]` field, is not a
    difference. Values whose type the annotation leaves open are compared only if `exact` is set.
    """
    if _is_equal(sent, received):
        yield from _lost_zones(sent, received)
        return
    annotation = single_type(annotation)
    if annotation is Any and not exact:
        return
    converted = sent if annotation is Any else _convert(sent, received, annotation)
    if converted is received:
        yield from _lost_zones(sent, received)
    else:
        yield from _structure_differences(converted, received, annotation, exact=exact)


def has_named_zone(value: object) -> bool:
    """Return whether `value` is a `time` whose zone, such as a `ZoneInfo`, has no fixed offset."""
    return isinstance(value, time) and value.tzinfo is not None and value.utcoffset() is None


def _lost_zones(sent: object, received: object) -> Iterator[RoundTripError]:
    """Compare the zones in two equal values. A `time` with a named zone equals a naive one."""
    if not (count := _count_named_zones(sent)) or count == _count_named_zones(received):
        return
    before, after = children(sent) or {}, children(received) or {}
    for step in before:
        for error in _lost_zones(before[step], after.get(step)) if step in after else ():
            error.path = step + error.path
            yield error
            return
    yield LostZoneError()


def _count_named_zones(value: Any) -> int:  # noqa: ANN401
    if type(value) in _LEAVES:
        return 0
    if isinstance(value, dict):
        parts: Any = [*value, *value.values()]
    elif isinstance(value, _ARRAYS):
        parts = value
    elif (fields := children(value)) is not None:
        parts = fields.values()
    else:
        return int(has_named_zone(value))
    return 0 if _LEAVES.issuperset(map(type, parts)) else sum(map(_count_named_zones, parts))


def _is_equal(sent: object, received: object) -> bool:
    try:
        return bool(sent == received)
    except (ValueError, ArithmeticError):  # Arrays have no truth value, for example.
        return repr(sent) == repr(received)


def _structure_differences(
    sent: object, received: object, annotation: object, *, exact: bool
) -> Iterator[RoundTripError]:
    before, after = children(sent), children(received)
    fills_record = reported = False
    if annotation is not Any and isinstance(sent, dict) and _is_record(received):
        fills_record = True
        before = {f".{key}": value for key, value in sent.items()}
    is_same_kind = fills_record or _is_record(sent) == _is_record(received)
    if before is not None and after is not None and is_same_kind:
        for step, value in before.items():
            if step in after:
                item_type = child_type(received, annotation, step)
                errors = differences(value, after[step], item_type, exact=exact)
                if _is_excluded(sent, step) and next(errors, None):
                    reason = "the excluded field would arrive with its default"
                    errors = iter([ExcludedFieldError("", reason)])
            else:
                errors = iter([_missing(received, step)])
            for error in errors:
                reported = True
                error.path = step + error.path
                yield error
    if fills_record or reported:
        return
    name = type(sent).__qualname__
    if type(sent) is not type(received):
        yield RoundTripError("", f"{name} would arrive as {type(received).__qualname__}")
    elif not _is_equivalent(sent, received):
        yield RoundTripError("", f"the {name} would arrive with a different value")


def _missing(received: object, step: str) -> RoundTripError:
    if isinstance(received, dict) and not step.startswith(("['", '["')):
        reason = "the key would arrive as a string without an annotation such as dict[int, str]"
        return RoundTripError("", reason)
    return LostFieldError("", "the field or key would be lost")


def _is_excluded(model: object, step: str) -> bool:
    field = getattr(type(model), "model_fields", {}).get(step[1:])
    return field is not None and field.exclude is True


def _convert(sent: Any, received: Any, annotation: object) -> object:  # noqa: ANN401
    """Return `sent` as the type of `received`, or unchanged if that could lose data."""
    cls = type(received)
    with suppress(TypeError, ValueError, ArithmeticError, msgspec.MsgspecError):
        if isinstance(sent, _ARRAYS) and cls in _ARRAYS:
            if cls in {list, tuple}:
                return cls(sent)
            if len(sent) == len(received) and set(sent) == received:
                return received
        elif isinstance(sent, dict) and cls is dict:
            key_type = next(iter(typing.get_args(annotation)), Any)
            is_same = single_type(key_type) is not Any and _key_texts(sent) == _key_texts(received)
            if is_same and not any(map(has_named_zone, sent)):
                return dict(zip(received, sent.values(), strict=True))
        elif _is_same_scalar(sent, received):
            return received
    return sent


def _is_same_scalar(sent: object, received: object) -> bool:
    # JSON stores binary values as base64, and a float that is not equal has been rounded.
    if isinstance(sent, BINARY_TYPES) or isinstance(received, (*BINARY_TYPES, float)):
        return False
    if type(sent) is type(received) or children(sent) is not None:
        return False
    plain = msgspec.to_builtins(sent, enc_hook=os.fspath)
    converted = msgspec.convert(plain, type(received), dec_hook=lambda cls, raw: cls(raw))
    return _is_equal(converted, received)


def _key_texts(mapping: Mapping[object, object]) -> list[str]:
    return [str(msgspec.to_builtins(key)) for key in mapping]


def _is_record(obj: object) -> bool:
    return not isinstance(obj, dict | list | tuple) and children(obj) is not None


def single_type(annotation: object) -> object:
    """Return the one type other than None that `annotation` allows, or Any."""
    members = [each for each in union_members(annotation) if each is not types.NoneType]
    member = strip_metadata(members[0]) if len(members) == 1 else Any
    return Any if member is object or isinstance(member, typing.TypeVar) else member


def child_type(parent: object, annotation: object, step: str) -> object:
    """Return the annotation of the field or item of `parent` at `step`, or Any."""
    if step.startswith("."):
        return (field_types(type(parent)) or {}).get(step[1:], Any)
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if is_typed_dict(annotation):
        return (field_types(annotation) or {}).get(step[2:-2], Any)
    if not arguments or not isinstance(origin, type):
        return Any
    if origin is tuple and arguments[-1] is not ...:
        return dict(enumerate(arguments)).get(int(step[1:-1]), Any)
    return arguments[-1 if isinstance(parent, dict) else 0]


def _is_equivalent(sent: Any, received: Any) -> bool:  # noqa: ANN401
    """Whether two unequal objects of one type, with matching children, carry the same data."""
    items = children(sent)
    if items is not None:
        return len(items) == len(children(received) or ())
    if isinstance(sent, datetime):
        # During a DST transition, times in different tzinfo objects never compare equal.
        return bool(sent.isoformat() == received.isoformat())
    cls: Any = type(sent)
    compares_by_identity = cls.__eq__ is object.__eq__
    return compares_by_identity and not isinstance(sent, enum.Enum)


def children(obj: Any) -> dict[str, object] | None:  # noqa: ANN401
    """Return the fields or items of `obj` by path step, or None for a scalar."""
    cls = type(obj)
    if isinstance(obj, dict):
        return {f"[{key!r}]": value for key, value in obj.items()}
    if isinstance(obj, list | tuple):
        return {f"[{index}]": value for index, value in enumerate(obj)}
    if (names := field_names(cls)) is None:
        return None
    if hasattr(cls, "model_fields"):
        names += obj.model_extra or ()
    return {f".{name}": getattr(obj, name, None) for name in names}
