"""Encode job calls and results as JSON, and decode them by annotation."""

from __future__ import annotations

import inspect
import typing
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property, lru_cache, partial
from types import NoneType
from typing import Any, Final

import msgspec

from embedq.errors import InvalidPayload
from embedq.payload import JSON, decode, encode, resolve_alias, unsupported_type
from embedq.workers.signature import inspect_signature

#: The maximum encoded size of the result of a job or a step.
RESULT_BYTES_MAX: Final = 1 << 20
_SCALARS: Final = (int, bool, NoneType)


class Call(msgspec.Struct, frozen=True, omit_defaults=True):
    """The body of a job's message. The arguments remain encoded until their types are known."""

    job: str
    args: list[msgspec.Raw] = []
    kwargs: dict[str, msgspec.Raw] = {}


parse_call = msgspec.json.Decoder(Call).decode


class ValueCodec:
    """Converts the values of one annotation. Types that JSON cannot represent count as `Any`."""

    def __init__(self, annotation: Any = Any) -> None:  # noqa: ANN401
        if annotation is object or unsupported_type(list[annotation]) is not None:
            annotation = Any
        self._annotation = annotation
        # `payload` stores a top-level str or bytes verbatim. Inside a list, both become JSON.
        self._list_type = list[annotation]
        self._is_plain = annotation in (Any, str, float, *_SCALARS)
        self._decode_plain = msgspec.json.Decoder(annotation if self._is_plain else Any).decode

    def encode(self, value: object, what: str, *, exact: bool = True) -> bytes:
        """Return `value` as JSON, or raise InvalidPayload if it would be decoded differently.

        Unless `exact` is set, a value of type `Any` may change, as from a tuple to a list.
        """
        untyped = self._annotation is Any
        if type(value) in _SCALARS and (untyped or type(value) is self._annotation):
            return msgspec.json.encode(value)
        try:
            list_type = None if untyped and not exact else self._list_type
            return encode([value], list_type, exact=exact)[1][1:-1]
        except InvalidPayload as error:
            hint = "use JSON values, or annotate the exact type, such as a dataclass"
            if not untyped:
                hint = f"the value must be a valid {inspect.formatannotation(self._annotation)}"
            raise InvalidPayload(f"cannot encode {what}: {_reason(error)}", hint=hint) from None

    def encode_result(self, value: object, what: str) -> bytes:
        """Encode the return value of a job or step and check its size."""
        data = self.encode(value, what, exact=False)
        if len(data) > RESULT_BYTES_MAX:
            raise InvalidPayload(
                f"{what} is {len(data)} bytes; the limit is {RESULT_BYTES_MAX}",
                hint="write the data to a file or a database and return its location",
            )
        return data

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


def _reason(error: Exception) -> str:
    """Describe an error without the list that `ValueCodec` wraps around the value."""
    if not isinstance(error, InvalidPayload):
        return str(error)
    reason = error.message.partition(": ")[2] or error.message
    path = str(error.details.get("field", "")).removeprefix("$").removeprefix("[0]")
    return reason.replace(" - at `$[0]`", "").replace("`$[0]", "`$") + (path and f" (at `{path}`)")


UNTYPED: Final = ValueCodec()


def _codec(
    annotation: object, function: Callable[..., object], *, optional: bool = False
) -> ValueCodec:
    """Return the codec for one of a function's annotations, which may be a string."""
    if annotation is inspect.Parameter.empty:
        return UNTYPED
    while isinstance(function, partial):
        function = function.func
    namespace = getattr(inspect.unwrap(function), "__globals__", {})
    holder = type("holder", (), {"__annotations__": {"value": annotation}})
    try:
        hints = typing.get_type_hints(holder, namespace, {}, include_extras=True)
        hint = resolve_alias(hints["value"])
        return ValueCodec(hint | None if optional and hint not in (Any, object) else hint)
    except (NameError, AttributeError, TypeError, SyntaxError):  # such as TYPE_CHECKING imports
        return UNTYPED


def result_codec(function: Callable[..., object]) -> ValueCodec:
    """Return the codec for a function's return annotation."""
    function = getattr(function, "__func__", function)
    # Caching a closure or a partial would keep the objects that it refers to alive.
    if inspect.isfunction(function) and function.__closure__ is None:
        return _result_codec(function)
    return _result_codec.__wrapped__(function)


@lru_cache(maxsize=512)
def _result_codec(function: Callable[..., object]) -> ValueCodec:
    if isinstance(function, type):
        return ValueCodec(function)
    try:
        return _codec(inspect_signature(function).return_annotation, function)
    except ValueError:  # Some built-in functions have no signature.
        return UNTYPED


class CallCodec:
    """Converts the calls of one job. The worker supplies the parameter named `injected`.

    Annotations are resolved on first use, so they can refer to names that are defined later.
    """

    def __init__(self, name: str, function: Callable[..., object], injected: str | None) -> None:
        self._name = name
        self._function = function
        parameters = inspect_signature(function).parameters.values()
        self.signature = inspect.Signature([each for each in parameters if each.name != injected])
        self._plan = lru_cache(maxsize=64)(self._make_plan)

    @cached_property
    def result(self) -> ValueCodec:
        """The codec for the return value."""
        return result_codec(self._function)

    def _make_plan(self, count: int, *keywords: str) -> dict[int | str, tuple[ValueCodec, str]]:
        """Map each position and keyword of a call to its codec and its name in errors."""
        try:
            bound = self.signature.bind(*range(count), **{key: key for key in keywords})
        except TypeError as error:
            text = f"invalid arguments for job {self._name!r}: {error}"
            if hasattr(self._function, "__wrapped__"):
                text += (
                    "; if a decorator changes the arguments, declare the job on a plain function "
                    "that calls the decorated one"
                )
            raise TypeError(text) from None
        plan = {}
        for name, keys in bound.arguments.items():
            parameter = self.signature.parameters[name]
            codec = _codec(
                parameter.annotation, self._function, optional=parameter.default is None
            )
            for key in keys if isinstance(keys, tuple | dict) else (keys,):
                plan[key] = (codec, f"argument {name!r} of job {self._name!r}")
        return plan

    def encode(self, args: Sequence[object], kwargs: Mapping[str, object]) -> bytes:
        """Return the message body for a call. Raises TypeError or InvalidPayload."""
        plan = self._plan(len(args), *kwargs)

        def raw(key: int | str, value: object) -> msgspec.Raw:
            codec, what = plan[key]
            return msgspec.Raw(codec.encode(value, what))

        positional = [raw(index, value) for index, value in enumerate(args)]
        named = {key: raw(key, value) for key, value in kwargs.items()}
        return msgspec.json.encode(Call(self._name, positional, named))

    def decode(self, call: Call) -> tuple[list[Any], dict[str, Any]]:
        """Return the arguments of a call. Raises TypeError or InvalidPayload."""
        args, kwargs = [], {}
        plan = self._plan(len(call.args), *call.kwargs)
        for index, data in enumerate(call.args):
            codec, what = plan[index]
            args.append(codec.decode(data, what))
        for key, data in call.kwargs.items():
            codec, what = plan[key]
            kwargs[key] = codec.decode(data, what)
        return args, kwargs
