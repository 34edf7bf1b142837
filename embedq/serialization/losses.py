"""Find the silent losses between a message body and what its consumer receives.

Unlike a job argument, a body may arrive in its JSON form: a date as text, a tuple as a list and a
record as a dict. It must keep its fields, its keys, its bytes and the zone of a `time`. What the
application's validators and serializers do to a value is no loss.
"""

from collections import deque
from collections.abc import Iterator, Mapping
from datetime import time
from enum import Enum, auto
from typing import Any, Final

import msgspec

from embedq.serialization.pydantic_dump import (
    excluded_fields,
    names_by_key,
    reads_other_keys,
    serialized_fields,
)
from embedq.serialization.roundtrip import (
    BINARY_TYPES,
    LostFieldError,
    LostZoneError,
    RoundTripError,
    children,
    has_named_zone,
)
from embedq.support.type_hints import (
    class_of,
    field_names,
    field_types,
    is_typed_dict,
    item_type,
    key_type,
    plain_members,
)

ARRAY_TYPES: Final = (list, tuple, set, frozenset, deque)
_Errors = Iterator[RoundTripError]


class ChangedKeyError(RoundTripError):
    """A dictionary key arrives as a string, or in place of another key."""

    hint = "use str keys, or declare the key type, as in broker.queue(name, dict[int, str])"


class BinaryAsTextError(RoundTripError):
    """Bytes inside a JSON body arrive as text."""

    hint = "annotate the value as bytes, convert it to text first, or put the bytes as the body"

    def __init__(self) -> None:
        super().__init__("", "the bytes would arrive as text")


class LostKeyError(RoundTripError):
    """A key is missing after decoding. That is no loss if a serializer has omitted it."""

    hint = "add the key to the annotated type, or remove it from the body"


class _AmbiguousUnionError(RoundTripError):
    hint = "give each class of the union a field with its own Literal value"


class _Form(Enum):
    """How the received value was made."""

    DECODED = auto()  # decoded to its annotation
    JSON = auto()  # not decoded; a consumer can restore what the annotation declares


def losses(sent: object, received: object, annotation: object, *, is_decoded: bool) -> _Errors:
    """Yield an error for each loss. Unless `is_decoded` is set, `received` is plain JSON."""
    return _losses(sent, received, annotation, _Form.DECODED if is_decoded else _Form.JSON)


def _losses(sent: Any, received: Any, annotation: object, form: _Form) -> _Errors:  # noqa: ANN401
    if isinstance(sent, dict):
        if isinstance(received, dict):
            yield from _dict_losses(sent, received, annotation, form)
        elif field_names(type(received)) is not None:
            yield from _conversion_losses(sent, received)
    elif isinstance(sent, ARRAY_TYPES):
        if isinstance(received, ARRAY_TYPES):
            yield from _array_losses(sent, received, annotation, form)
    elif field_names(type(sent)) is not None:
        yield from _record_losses(sent, received, annotation, form)
    else:
        yield from _scalar_losses(sent, received, annotation, form)


def _scalar_losses(sent: Any, received: object, annotation: object, form: _Form) -> _Errors:  # noqa: ANN401
    if isinstance(sent, BINARY_TYPES) and not isinstance(received, BINARY_TYPES):
        is_declared = form is _Form.JSON and any(
            each in BINARY_TYPES for each in plain_members(annotation)
        )
        if isinstance(received, str) and not is_declared:
            yield BinaryAsTextError()
    elif has_named_zone(sent) and (
        received == sent.isoformat() or (isinstance(received, time) and not received.tzinfo)
    ):
        yield LostZoneError()


def _under(step: str, errors: _Errors) -> _Errors:
    for error in errors:
        error.path = step + error.path
        yield error


def _dict_losses(
    sent: dict[Any, Any], received: dict[Any, Any], annotation: object, form: _Form
) -> _Errors:
    by_position = dict(zip(sent, received, strict=True)) if len(sent) == len(received) else {}
    by_equality = {key: key for key in received}
    keys = key_type(annotation)
    is_declared = form is _Form.JSON and not {Any, str} & set(plain_members(keys))
    for key, value in sent.items():
        step = f"[{key!r}]"
        if key in by_equality or key in by_position:
            new = by_equality[key] if key in by_equality else by_position[key]
            if isinstance(new, str) and not isinstance(key, str) and not is_declared:
                yield ChangedKeyError(step, f"the {type(key).__name__} key would arrive as str")
            yield from _under(step, _losses(key, new, keys, form))
            yield from _under(
                step, _losses(value, received[new], item_type(annotation, key), form)
            )
        elif not all(isinstance(each, str) for each in (key, *received)):
            yield ChangedKeyError(step, "the key would be merged with another one")
        elif form is not _Form.JSON:
            yield LostKeyError(step, "the key would be lost")


def _array_losses(sent: Any, received: Any, annotation: object, form: _Form) -> _Errors:  # noqa: ANN401
    if hasattr(sent, "_fields") and plain_members(annotation) == [Any]:
        annotation, form = type(sent), _Form.JSON  # A named tuple is like a record.
    if isinstance(received, set | frozenset):
        yield from _set_losses(sent, received, item_type(annotation, 0), form)
    elif len(sent) == len(received):
        for index, pair in enumerate(zip(sent, received, strict=True)):
            yield from _under(f"[{index}]", _losses(*pair, item_type(annotation, index), form))


def _set_losses(sent: Any, received: Any, annotation: object, form: _Form) -> _Errors:  # noqa: ANN401
    """A set has no order, so an item without an equal one may correspond to any other item."""
    members = {each: each for each in received}
    for item in sent:
        try:
            candidates = [members[item]]
        except (KeyError, TypeError):
            candidates = received
        error: RoundTripError | None = None
        for candidate in candidates:
            if (error := next(_losses(item, candidate, annotation, form), None)) is None:
                break
        if error is not None:
            yield error


def _fields(record: object) -> dict[str, object]:
    return {step[1:]: value for step, value in (children(record) or {}).items()}


def _record_losses(sent: Any, received: Any, annotation: object, form: _Form) -> _Errors:  # noqa: ANN401
    cls = type(sent)
    members = plain_members(annotation)
    declared = next((each for each in members if class_of(each) is cls), None)
    if field_names(type(received)) is None:
        form, found = _Form.JSON, _written_fields(sent, received)
        expected = _expected_fields(cls, members)
    else:
        found, expected = _fields(received), set()
        if declared is not None and not isinstance(received, cls):
            reason = f"{cls.__qualname__} would arrive as {type(received).__qualname__}"
            yield _AmbiguousUnionError("", reason)
    if found is None:
        return
    types, excluded = field_types(declared or cls) or {}, excluded_fields(sent)
    serialized = serialized_fields(cls)
    for name, value in _fields(sent).items():
        if name in excluded or value is msgspec.UNSET or (name in serialized and name in found):
            continue
        if name in found:
            yield from _under(f".{name}", _losses(value, found[name], types.get(name, Any), form))
        elif expected is not None and name not in expected:
            yield LostFieldError(f".{name}", "the field would be lost")


def _written_fields(record: Any, written: object) -> Mapping[Any, object] | None:  # noqa: ANN401
    """Return the JSON form of a record by field name, or None if a serializer has replaced it."""
    if getattr(record, "__pydantic_root_model__", False):
        return {"root": written}
    if isinstance(written, dict):
        names = names_by_key(record.__class__)
        return {names.get(key, key): value for key, value in written.items()}
    if isinstance(record, msgspec.Struct) and isinstance(written, list):
        has_tag = record.__struct_config__.tag is not None
        return dict(zip(record.__struct_fields__, written[has_tag:], strict=False))
    return None


def _expected_fields(cls: type, members: list[Any]) -> set[str] | None:
    """Return the only fields that the annotation keeps of a record's JSON form, or None for all.

    A `TypedDict` drops other keys, and pydantic writes a subclass as the annotated class.
    """
    classes = [class_of(each) for each in members]
    if cls in classes or Any in classes or issubclass(cls, msgspec.Struct):
        classes = [each for each in classes if is_typed_dict(each)]
    for each in classes:
        if is_typed_dict(each) or (field_names(each) is not None and issubclass(cls, each)):
            names = names_by_key(cls)
            return {names.get(key, key) for key in field_types(each) or ()}
    return None


def _conversion_losses(sent: dict[Any, Any], record: Any) -> _Errors:  # noqa: ANN401
    """Compare a dict with the record that it is decoded to."""
    cls = record.__class__
    types = field_types(cls) or {}
    if getattr(record, "__pydantic_root_model__", False):
        yield from _losses(sent, record.root, types["root"], _Form.DECODED)
        return
    fields, names = _fields(record), names_by_key(cls)
    is_struct = isinstance(record, msgspec.Struct)
    ignored = {record.__struct_config__.tag_field} if is_struct else set()
    ignored.update(getattr(cls, "model_computed_fields", ()))
    for key, value in sent.items():
        name = names.get(key, None if is_struct else key)
        if name in fields:
            errors = _losses(value, fields[name], types.get(name, Any), _Form.DECODED)
            yield from _under(f".{key}", errors)
        elif key not in ignored and not reads_other_keys(cls):
            yield LostFieldError(f".{key}", "the key would be lost")
