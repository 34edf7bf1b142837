"""Encode one argument or result as JSON, and decode it by its annotation."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from types import NoneType
from typing import Any, Final

import msgspec

from embedq.errors import InvalidPayload
from embedq.jobs.annotations import resolve
from embedq.payload import JSON, decode, encode, unsupported_type
from embedq.support.roundtrip import MaskedSecretError, children, strip_metadata, union_members
from embedq.workers.signature import inspect_signature

_log = logging.getLogger("embedq.jobs")

#: The maximum encoded size of the result of a job or a step.
RESULT_BYTES_MAX: Final = 1 << 20
_UNTYPED_HINT: Final = "use JSON values, or annotate the exact type, such as a dataclass"
_SCALARS: Final = (int, bool, NoneType)
_encode = msgspec.json.Encoder().encode


class ValueCodec:
    """Converts the values of one annotation, which must be a type that JSON can be decoded to."""

    def __init__(self, annotation: Any = Any) -> None:  # noqa: ANN401
        self._annotation = annotation
        self.is_typed = annotation is not Any
        #: The classes whose instances always arrive unchanged.
        self.scalars = _scalars(annotation)
        # `payload` stores a top-level str or bytes verbatim. Inside a list, both become JSON.
        self._list_type = list[annotation]
        self._is_plain = annotation in (Any, str, float, *_SCALARS)
        self._decode_plain = msgspec.json.Decoder(annotation if self._is_plain else Any).decode

    def encode(self, value: object, what: str, *, exact: bool = True) -> bytes:
        """Return `value` as JSON, or raise InvalidPayload if it would be decoded differently.

        Unless `exact` is set, a value of type `Any` may change, as from a tuple to a list.
        """
        untyped = self._annotation is Any
        if type(value) in self.scalars and type(value) is not str:  # a str can be invalid
            return _encode(value)
        try:
            list_type = None if untyped and not exact else self._list_type
            return encode([value], list_type, exact=exact)[1][1:-1]
        except InvalidPayload as error:
            text = f"cannot encode {what}: {_reason(error)}"
            raise InvalidPayload(text, hint=self._hint(error, value)) from None

    def _hint(self, error: InvalidPayload, value: object, /) -> str:
        if isinstance(error.__cause__, MaskedSecretError):
            return (
                "pass an id and look the secret up in the job, or store it in plain text with a "
                "field_serializer that returns get_secret_value()"
            )
        if self.is_typed and children(value) is not None and error.details.get("field") != "$[0]":
            return str(error.hint)
        if self.is_typed:
            return f"the value must be a valid {inspect.formatannotation(self._annotation)}"
        return _UNTYPED_HINT

    def encode_result(self, value: object, what: str) -> bytes:
        """Encode the return value of a job or step and check its size."""
        data = self.encode(value, what, exact=False)
        if len(data) > RESULT_BYTES_MAX:
            raise InvalidPayload(
                f"{what} is {len(data)} bytes; the limit is {RESULT_BYTES_MAX}",
                hint="write the data to a file or a database and return its location",
            )
        return data

    def encode_step_result(self, value: object, what: str) -> bytes:
        """Like `encode_result`, for a value that the job goes on to use."""
        return self.encode_result(value, what)

    def decode(self, data: bytes | msgspec.Raw, what: str) -> Any:  # noqa: ANN401
        """Return the value in `data`, or raise InvalidPayload."""
        try:
            if self._is_plain:
                return self._decode_plain(data)
            values: Any = decode(JSON, b"[%b]" % data, self._list_type)
        except (InvalidPayload, msgspec.DecodeError) as error:
            raise InvalidPayload(
                f"cannot decode {what}: {_reason(error)}",
                hint="check that the annotation still matches the stored value",
            ) from None
        return values[0]


def _scalars(annotation: object) -> frozenset[type]:
    members = union_members(annotation)
    if members == [Any]:
        members = [*_SCALARS, str]
    return frozenset(members if all(each in (*_SCALARS, str) for each in members) else ())


def _reason(error: Exception) -> str:
    """Describe an error without the list that `ValueCodec` wraps around the value."""
    if not isinstance(error, InvalidPayload):
        return str(error)
    reason = error.message.partition(": ")[2] or error.message
    path = str(error.details.get("field", "")).removeprefix("$").removeprefix("[0]")
    return reason.replace(" - at `$[0]`", "").replace("`$[0]", "`$") + (path and f" (at `{path}`)")


UNTYPED: Final = ValueCodec()


class _LenientCodec(ValueCodec):
    """For an annotation that only type checkers see. JSON values need not match it."""

    def encode(self, value: object, what: str, *, exact: bool = True) -> bytes:
        try:
            return super().encode(value, what, exact=exact)
        except InvalidPayload:
            with suppress(InvalidPayload):
                return UNTYPED.encode(value, what, exact=exact)
            raise

    def decode(self, data: bytes | msgspec.Raw, what: str) -> Any:  # noqa: ANN401
        try:
            return super().decode(data, what)
        except InvalidPayload:
            return UNTYPED.decode(data, what)


class _UnusableCodec(ValueCodec):
    """For an annotation that cannot be resolved or decoded. Values arrive in their JSON form.

    A value that turns into a string is refused, because code can use it without an error.
    """

    def __init__(self, problem: str, *, allows_text: bool) -> None:
        super().__init__()
        self._problem = problem
        self._remedy = f"{problem}; use JSON values, or a module-level type such as a dataclass"
        self._allows_text = allows_text
        self._warned = False

    def _hint(self, _error: InvalidPayload, _value: object, /) -> str:
        return self._remedy

    def encode_result(self, value: object, what: str) -> bytes:
        data = super().encode_result(value, what)
        # Failing a job that has finished its work would be worse, and its result may be unused.
        if not self._warned and (name := _turned_into_text(value, UNTYPED.decode(data, what))):
            self._warned = True
            _log.warning("%s: a %s is stored as a string. %s", what, name, self._remedy)
        return data

    def encode_step_result(self, value: object, what: str) -> bytes:
        data = super().encode_result(value, what)
        if name := _turned_into_text(value, UNTYPED.decode(data, what)):
            text = f"cannot encode {what}: {name} would arrive as str, and {self._problem}"
            raise InvalidPayload(text, hint=_UNTYPED_HINT)
        return data

    def decode(self, data: bytes | msgspec.Raw, what: str) -> Any:  # noqa: ANN401
        value = super().decode(data, what)
        if isinstance(value, str) and not self._allows_text:
            raise InvalidPayload(
                f"cannot decode {what}: it is stored as a string, and {self._problem}",
                hint="annotate the exact type, or read the JSON value from the job's status",
            )
        return value


def _turned_into_text(sent: object, received: object) -> str | None:
    """Return the class name of a value in `sent` that is a string only in `received`."""
    if isinstance(received, str):
        return None if isinstance(sent, str) else type(sent).__qualname__
    if isinstance(sent, set | frozenset):
        sent = list(sent)
    if not isinstance(sent, list | tuple | dict):
        return None  # a record arrives as a dict, which has none of its attributes
    before, after = (children(sent) or {}).values(), (children(received) or {}).values()
    return next(filter(None, map(_turned_into_text, before, after)), None)


def _allows_text(annotation: object) -> bool:
    for member in map(strip_metadata, union_members(annotation)):
        try:
            if isinstance("", member) or issubclass(member, str):  # type: ignore[arg-type]
                return True
        except TypeError:  # not a class
            return True
    return False


def _codec_for(hint: object, *, is_result: bool, is_global: bool = True) -> ValueCodec:
    if hint is object or hint is Any:
        return UNTYPED
    if unsupported_type(list[hint]) is not None:  # type: ignore[valid-type]
        problem = f"JSON cannot be decoded to the annotation {inspect.formatannotation(hint)}"
        return _UnusableCodec(problem, allows_text=not is_result or _allows_text(hint))
    return ValueCodec(hint) if is_global else _LenientCodec(hint)


def annotation_codec(
    annotation: object,
    function: Callable[..., object],
    *,
    optional: bool = False,
    is_result: bool = False,
) -> ValueCodec:
    """Return the codec for one of a function's annotations, which may be a string."""
    if annotation is inspect.Parameter.empty:
        return UNTYPED
    if (resolved := resolve(annotation, function)) is not None:
        hint = resolved.hint
        with suppress(NameError, AttributeError, TypeError):
            hint = hint | None if optional and hint not in (Any, object) else hint
            return _codec_for(hint, is_result=is_result, is_global=resolved.is_global)
    problem = f"the annotation {annotation!r} cannot be resolved at run time"
    return _UnusableCodec(problem, allows_text=True)


def step_codec(function: Callable[..., object]) -> ValueCodec:
    """Return the codec for the result of a step."""
    function = getattr(function, "__func__", function)
    # Caching a closure or a partial would keep the objects that it refers to alive.
    if inspect.isfunction(function) and function.__closure__ is None:
        return _cached_result_codec(function)
    return result_codec(function)


def result_codec(function: Callable[..., object], *, is_job: bool = False) -> ValueCodec:
    """Return the codec for a function's return annotation."""
    if isinstance(function, type):
        return _codec_for(function, is_result=False)
    try:
        return annotation_codec(
            inspect_signature(function).return_annotation, function, is_result=is_job
        )
    except ValueError:  # Some built-in functions have no signature.
        return UNTYPED


_cached_result_codec = lru_cache(maxsize=512)(result_codec)
