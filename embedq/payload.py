"""Encode message bodies as bytes, text or JSON, and decode them to annotated types.

Bodies are never pickled. pydantic is optional, so its models are recognized by their methods.
"""

import dataclasses
import enum
import inspect
import math
import re
import types
import typing
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from functools import lru_cache, partial
from typing import Any, Final, TypeVar, overload

import msgspec

from embedq.errors import InvalidPayload

BYTES: Final = 0
TEXT: Final = 1
JSON: Final = 2
#: The content type of each kind. The numbers are stored and must never change.
CONTENT_TYPES: Final = {
    BYTES: "application/octet-stream",
    TEXT: "text/plain;charset=utf-8",
    JSON: "application/json",
}

_T = TypeVar("_T")
# Exceptions that encoders and validators raise for invalid data.
_BAD_DATA: Final = (TypeError, ValueError, OverflowError, RecursionError, msgspec.MsgspecError)
_NO_TYPE: Final = (None, object, Any)
# The MessagePack prefixes of infinity and NaN.
_NON_FINITE: Final = (b"\xcb\x7f\xf0", b"\xcb\xff\xf0", b"\xcb\x7f\xf8", b"\xcb\xff\xf8")
_SHOWN: Final = 200
_BINARY: Final = (bytes, bytearray, memoryview)
#: Queue types that say nothing about the values inside a body.
_UNVERIFIED: Final = (*_NO_TYPE, dict, list)
#: Arguments for `model_dump_json`, tried in order until the model round-trips.
_DUMP_OPTIONS: Final[tuple[dict[str, bool], ...]] = (
    {},
    {"round_trip": True, "by_alias": False},
    {"round_trip": True, "by_alias": True},
)
_ERROR_PATH: Final = re.compile(r" - at `\$([^`]*)`")


class _RoundTripError(ValueError):
    """A value changes when it is encoded and decoded. `path` is relative to that value."""

    def __init__(self, path: str, reason: str) -> None:
        super().__init__(reason)
        self.path = path


def encode(obj: object, type: object = None) -> tuple[int, bytes]:
    """Encode a message body.

    Bytes-like objects are stored unchanged, `str` as UTF-8 and everything else as JSON. A typed
    body is decoded again and compared with the original.

    Args:
        obj: The body.
        type: The type that consumers decode to. For a dataclass, msgspec struct or pydantic model
            it defaults to the object's class.

    Returns:
        The content kind (`BYTES`, `TEXT` or `JSON`) and the encoded bytes.

    Raises:
        InvalidPayload: The object has no JSON form or would arrive changed. `details["field"]`
            is the path of the offending value.
    """
    if isinstance(obj, _BINARY):
        encoded = BYTES, bytes(obj)
        if type is None or type is bytes:
            return encoded
    elif isinstance(obj, str):
        encoded = TEXT, _encode_text(obj)
        if type is None or type is str:
            return encoded
    else:
        encoded = JSON, _encode_json(obj)
    cls: Any = obj.__class__
    try:
        decoder = _cached_verifier(cls, type)
    except TypeError:  # The annotation is not hashable.
        decoder = _verifier(cls, type)
    if decoder is not None:
        try:
            _check_round_trip(obj, decoder, *encoded)
        except _RoundTripError as error:
            raise _encode_error(obj, error, "") from None
    return encoded


@overload
def decode(kind: int, body: bytes) -> object: ...
@overload
def decode(kind: int, body: bytes, type: type[_T]) -> _T: ...
@overload
def decode(kind: int, body: bytes, type: object) -> object: ...
def decode(kind: int, body: bytes, type: object = None) -> object:
    """Decode a message body.

    Args:
        kind: The content kind that was stored with the body.
        body: The stored bytes.
        type: The type to return. By default `kind` selects `bytes`, `str` or plain JSON values.
            `bytes` and `str` return the body itself. Other types are parsed from JSON or plain
            text regardless of `kind`, because some protocols carry no content type.

    Returns:
        The decoded object.

    Raises:
        InvalidPayload: The body is not a valid value of `type`.
    """
    if type is bytes or (type is None and kind == BYTES):
        return bytes(body)
    try:
        decoder = _cached_decoder(type)
    except TypeError:  # The annotation is not hashable.
        decoder = _Decoder(type)
    return decoder.decode(kind, body)


def resolve_alias(annotation: Any) -> Any:  # noqa: ANN401
    """Return the type behind a `type` statement or a `NewType`."""
    if type(annotation).__name__ == "TypeAliasType":  # typing_extensions has its own class.
        return resolve_alias(annotation.__value__)
    if isinstance(annotation, typing.NewType):
        return resolve_alias(annotation.__supertype__)
    return annotation


def unsupported_type(annotation: object) -> str | None:
    """Return the name of a type in `annotation` that cannot be decoded, or None."""
    try:
        parsed = _Decoder(annotation).parsed_type
        if parsed in _NO_TYPE or hasattr(parsed, "model_validate"):
            return None
        info = msgspec.inspect.type_info(parsed)
    except (TypeError, NameError) as error:
        return f"{_name(annotation)} ({error})"
    return _find_custom_type(info, set())


def _find_custom_type(info: object, seen: set[int]) -> str | None:
    if id(info) in seen:
        return None
    seen.add(id(info))
    if isinstance(info, msgspec.inspect.CustomType):
        return (
            None if info.cls is object or hasattr(info.cls, "model_validate") else _name(info.cls)
        )
    if isinstance(info, list | tuple):
        parts = list(info)
    elif isinstance(info, msgspec.inspect.Type | msgspec.inspect.Field):
        parts = [
            getattr(info, name)
            for name in info.__struct_fields__
            if name not in {"cls", "default", "default_factory"}
        ]
    else:
        return None
    return next((found for part in parts if (found := _find_custom_type(part, seen))), None)


def content_type(kind: int) -> str:
    """Return the content type of `kind`. Unknown kinds are treated as bytes."""
    return CONTENT_TYPES.get(kind, CONTENT_TYPES[BYTES])


def _encode_text(text: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError as error:
        raise InvalidPayload(
            f"the str has a lone surrogate at position {error.start}, which UTF-8 cannot carry",
            hint='put bytes instead, for instance text.encode("utf-8", "surrogateescape")',
        ) from None


def _encode_json(obj: object) -> bytes:
    try:
        return _to_json(obj)
    except RecursionError as error:
        raise InvalidPayload(
            f"{_name(type(obj))} is nested too deeply or contains itself",
            hint="flatten the object, or put bytes",
        ) from error
    except _BAD_DATA as error:
        raise _encode_error(obj, error, _unencodable_path(obj, error)) from error


def _to_json(obj: object) -> bytes:
    body = _ENCODER.encode(obj)
    if b"null" in body:
        _check_finite(obj)
    return body


def _check_finite(obj: object) -> None:
    # msgspec and pydantic silently write NaN and infinity as null.
    if _has_non_finite(obj):
        raise ValueError("JSON cannot represent a float that is infinite or not a number")


def _encode_model(obj: Any) -> msgspec.Raw:  # noqa: ANN401
    cls: Any = type(obj)
    if not hasattr(cls, "model_dump_json"):
        raise TypeError(f"{_name(cls)} is not JSON serializable")
    failures = []
    for options in _DUMP_OPTIONS:
        body = obj.model_dump_json(**options).encode()
        try:
            _check_round_trip(obj, _cached_decoder(cls), JSON, body)
        except _RoundTripError as error:
            _check_finite(obj)
            failures.append(error)
        else:
            return msgspec.Raw(body)
    raise failures[0]


_ENCODER: Final = msgspec.json.Encoder(enc_hook=_encode_model)


def _unencodable_path(obj: object, error: Exception) -> str:
    """Return the path of the innermost value whose encoding raises `error`."""
    for step, value in (_children(obj) or {}).items():
        try:
            _to_json(value)
        except _BAD_DATA as inner:
            if inner.args == error.args:
                is_model = isinstance(error, _RoundTripError) and hasattr(obj, "model_dump_json")
                with suppress(RecursionError):
                    return "" if is_model else step + _unencodable_path(value, error)
    return ""


def _encode_error(obj: object, error: Exception, path: str) -> InvalidPayload:
    hint = "convert the value to a type that JSON supports, or put bytes"
    if isinstance(error, _RoundTripError):
        path += error.path
        hint = (
            "make the value match its annotation exactly; secret fields need a serializer that "
            "reveals the value (see docs/message-bodies.md)"
        )
    field = _shorten(f"${path}")
    where = f" at `{field}`" if path else ""
    return InvalidPayload(
        f"cannot encode {_name(type(obj))}{where}: {_shorten(str(error))}", hint=hint, field=field
    )


def _verifier(cls: type, declared: object) -> "_Decoder | None":
    """Return the decoder that instances of `cls` must round-trip through, if any."""
    if declared is cls and (cls in {int, float, bool} or hasattr(cls, "model_dump_json")):
        return None  # Numbers always round-trip, and `_encode_model` verifies models.
    if declared not in _UNVERIFIED and unsupported_type(declared) is None:
        return _Decoder(declared)
    is_record = dataclasses.is_dataclass(cls) or issubclass(cls, msgspec.Struct)
    # The field types of a generic class are unknown without its type arguments.
    if is_record and not getattr(cls, "__parameters__", ()) and unsupported_type(cls) is None:
        return _Decoder(cls)
    return None


_cached_verifier = lru_cache(maxsize=512)(_verifier)


def _check_round_trip(obj: object, decoder: "_Decoder", kind: int, body: bytes) -> None:
    try:
        _compare(obj, decoder.decode(kind, body), "")
    except InvalidPayload as error:
        cause = error.__cause__
        reason = _error_text(cause) if isinstance(cause, Exception) else error.message
        reason = reason.partition("; ")[0]
        path = "".join(reversed(_ERROR_PATH.findall(reason)))
        raise _RoundTripError(path, _ERROR_PATH.sub("", reason)) from None
    except RecursionError:
        raise _RoundTripError("", "the value is nested too deeply") from None


def _compare(sent: Any, received: Any, path: str) -> None:  # noqa: ANN401
    """Raise `_RoundTripError` at the first difference. Values may be secret and are not shown."""
    try:
        if sent == received:
            return
    except (ValueError, ArithmeticError):  # Arrays have no truth value, for example.
        if repr(sent) == repr(received):
            return
    before, after = _children(sent), _children(received)
    if before is not None and after is not None:
        for step, value in before.items():
            if step not in after:
                raise _RoundTripError(path + step, "the field or key would be lost")
            _compare(value, after[step], path + step)
    if type(sent) is not type(received):
        raise _RoundTripError(path, f"{_name(type(sent))} would arrive as {_name(type(received))}")
    if not _is_equivalent(sent, received):
        raise _RoundTripError(path, f"the {_name(type(sent))} would arrive with a different value")


def _is_equivalent(sent: Any, received: Any) -> bool:  # noqa: ANN401
    """Whether two unequal objects of one type, with matching children, carry the same data."""
    children = _children(sent)
    if children is not None:
        return len(children) == len(_children(received) or ())
    if isinstance(sent, datetime):
        # During a DST transition, times in different tzinfo objects never compare equal.
        return bool(sent.isoformat() == received.isoformat())
    cls: Any = type(sent)
    compares_by_identity = cls.__eq__ is object.__eq__
    return compares_by_identity and not isinstance(sent, enum.Enum)


def _children(obj: Any) -> dict[str, object] | None:  # noqa: ANN401
    """Return the fields or items of `obj` by path step, or None for a scalar."""
    cls = type(obj)
    if isinstance(obj, dict):
        return {f"[{key!r}]": value for key, value in obj.items()}
    if isinstance(obj, list | tuple):
        return {f"[{index}]": value for index, value in enumerate(obj)}
    if dataclasses.is_dataclass(cls):
        names = [field.name for field in dataclasses.fields(cls)]
    elif isinstance(obj, msgspec.Struct):
        names = list(obj.__struct_fields__)
    elif hasattr(cls, "model_fields"):
        names = [*cls.model_fields, *(obj.model_extra or ()), *(obj.__pydantic_private__ or ())]
    else:
        return None
    return {f".{name}": getattr(obj, name, None) for name in names}


def _to_probe(obj: object) -> object:
    # Mode "python" preserves NaN and infinity. Other unknown types contain no floats.
    dump = getattr(type(obj), "model_dump", None)
    plain: object = None if dump is None else dump(obj, mode="python")
    return plain


def _has_non_finite(obj: object) -> bool:
    try:
        probe = msgspec.msgpack.encode(obj, enc_hook=_to_probe)
    except OverflowError:
        # MessagePack cannot encode integers beyond 64 bits, although JSON can.
        return _walk_finds_non_finite(obj)
    # The prefixes can also occur inside other values, so confirm a match.
    return any(mark in probe for mark in _NON_FINITE) and _walk_finds_non_finite(obj)


def _walk_finds_non_finite(obj: object) -> bool:
    pending = [msgspec.to_builtins(obj, enc_hook=_to_probe)]
    while pending:
        value = pending.pop()
        if isinstance(value, float):
            if not math.isfinite(value):
                return True
        elif isinstance(value, dict):
            pending.extend(value.values())
        elif isinstance(value, list | tuple | set | frozenset):
            pending.extend(value)
    return False


def _decode_text(body: bytes) -> str:
    try:
        return body.decode()
    except UnicodeDecodeError as error:
        raise InvalidPayload(
            f"the body is not UTF-8: {error.reason} at byte {error.start}",
            hint="annotate the body as bytes and decode it in the handler",
        ) from None


class _Decoder:
    """Decodes bodies to one annotation."""

    def __init__(self, annotation: object) -> None:
        members = _union_members(annotation)
        others = tuple(each for each in members if _strip_metadata(each) not in _BINARY)
        #: The bytes-like member of the annotation. msgspec would expect base64 for it.
        self._binary = next((each for each in members if each not in others), None)
        self._accepts_text = str in others
        #: The rest of the annotation, which is parsed from text or JSON.
        self.parsed_type: Any = others[0] if others else None
        if len(others) > 1:
            self.parsed_type = typing.Union[others]  # noqa: UP007
        self._untyped = self.parsed_type in _NO_TYPE
        self._parse_json: Callable[[bytes], object] | None = None

    def decode(self, kind: int, body: bytes) -> object:
        try:
            if self._binary is None:
                return self._parse(kind, body)
            is_text = kind == TEXT and self.parsed_type is not types.NoneType
            if not self._untyped and (kind == JSON or is_text):
                with suppress(InvalidPayload, *_BAD_DATA):
                    return self._parse(kind, body)
            return msgspec.convert(body, self._binary)
        except _BAD_DATA as error:
            if kind == BYTES and self._accepts_text and self._binary is None:
                return _decode_text(body)
            name = (
                _name(self._binary or self.parsed_type)
                if self._binary or not self._untyped
                else "JSON"
            )
            raise InvalidPayload(
                f"the body of {len(body)} bytes is not {name}: {_shorten(_error_text(error))}",
                hint="check that the annotation matches the producer; use bytes for the raw body",
            ) from error

    def _parse(self, kind: int, body: bytes) -> object:
        if self.parsed_type is str or (kind == TEXT and self._untyped):
            return _decode_text(body)
        if kind == TEXT:
            # The text form of an enum or a date is not JSON, so try a direct conversion first.
            with suppress(*_BAD_DATA):
                return msgspec.convert(
                    _decode_text(body), self.parsed_type, dec_hook=_decode_model
                )
        elif kind == BYTES:
            if self._untyped:
                return body
        elif kind != JSON:
            raise InvalidPayload(
                f"content kind {kind} is unknown to this version of embedq",
                hint="annotate the body as bytes, or upgrade embedq",
                kind=kind,
            )
        if self._parse_json is None:
            self._parse_json = _json_parser(Any if self._untyped else self.parsed_type)
        return self._parse_json(body)


_cached_decoder = lru_cache(maxsize=512)(_Decoder)


def _union_members(annotation: object) -> list[Any]:
    annotation = resolve_alias(annotation)
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin in {typing.Union, types.UnionType}:
        return [member for each in arguments for member in _union_members(each)]
    if origin is typing.Annotated and not any(isinstance(a, msgspec.Meta) for a in arguments):
        return _union_members(arguments[0])
    return [annotation]


def _strip_metadata(annotation: object) -> object:
    if typing.get_origin(annotation) is typing.Annotated:
        return resolve_alias(typing.get_args(annotation)[0])
    return annotation


def _json_parser(annotation: Any) -> Callable[[bytes], object]:  # noqa: ANN401
    if hasattr(annotation, "model_validate_json"):
        return _model_validator(annotation, "model_validate_json")
    return msgspec.json.Decoder(annotation, dec_hook=_decode_model).decode


@lru_cache(maxsize=512)
def _model_validator(cls: type, method: str) -> Callable[[object], object]:
    """Return a validator that accepts field names as well as aliases (pydantic 2.11 and later)."""
    validate: Callable[..., object] = getattr(cls, method)
    if "by_name" in inspect.signature(validate).parameters:
        return partial(validate, by_name=True)
    return validate


def _decode_model(cls: type, value: object) -> object:
    if cls is object:
        return value
    if not hasattr(cls, "model_validate"):
        raise TypeError(f"{_name(cls)} cannot be decoded from JSON")
    try:
        return _model_validator(cls, "model_validate")(value)
    except ValueError as error:
        with suppress(ValueError):  # Strict models accept dates and tuples only in JSON mode.
            return _model_validator(cls, "model_validate_json")(msgspec.json.encode(value))
        raise ValueError(_error_text(error)) from error


def _error_text(error: Exception) -> str:
    """Format a validation error as one line, without the input values that pydantic includes."""
    if not hasattr(error, "error_count"):
        return f"{error}"
    rows = error.errors(include_url=False, include_context=False, include_input=False)  # type: ignore[attr-defined]
    return "; ".join(f"{row['msg']} - at `{_path(row['loc'])}`" for row in rows)


def _path(parts: tuple[object, ...]) -> str:
    steps = (f"[{part}]" if isinstance(part, int) else f".{part}" for part in parts)
    return f"${''.join(steps)}"


def _name(kind: object) -> str:
    return _shorten(kind.__qualname__ if isinstance(kind, type) else repr(kind))


def _shorten(text: str) -> str:
    return text if len(text) <= _SHOWN else f"{text[:_SHOWN]}…"
