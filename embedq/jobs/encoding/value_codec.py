"""Encode one argument or result as JSON, and decode it by its annotation."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from functools import cached_property, partial
from types import NoneType
from typing import TYPE_CHECKING, Any, Final, Literal

import msgspec

from embedq.errors import InvalidPayload
from embedq.payload import JSON, decode, encode
from embedq.support.lazy_modules import lazy_module
from embedq.support.roundtrip import MaskedSecretError, children, union_members

if TYPE_CHECKING:
    from embedq.jobs.encoding import contents, marked_json, restoring, type_tree, untyped
else:
    marked_json = lazy_module("embedq.jobs.encoding.marked_json", globals())
    contents = lazy_module("embedq.jobs.encoding.contents", globals())
    restoring = lazy_module("embedq.jobs.encoding.restoring", globals())
    type_tree = lazy_module("embedq.jobs.encoding.type_tree", globals())
    untyped = lazy_module("embedq.jobs.encoding.untyped", globals())

_UNTYPED_HINT: Final = "use JSON values, or annotate the exact type, such as a dataclass"
_SCALARS: Final = (int, bool, NoneType)
_encode = msgspec.json.Encoder().encode

Role = Literal["argument", "result", "step"]


class ValueCodec:
    """Converts the values of one annotation, which must be a type that JSON can be decoded to."""

    def __init__(self, annotation: Any = Any) -> None:  # noqa: ANN401
        self.annotation = annotation
        self.is_typed = annotation is not Any
        #: The classes whose instances always arrive unchanged.
        self.scalars = _scalars(annotation)
        # `payload` stores a top-level str or bytes verbatim. Inside a list, both become JSON.
        self._list_type = list[annotation]
        self._is_plain = annotation in (Any, str, float, *_SCALARS)
        decoder = msgspec.json.Decoder(annotation if self._is_plain else Any)
        self._decode_plain: Callable[[bytes | msgspec.Raw], Any] = decoder.decode

    @property
    def plain_decoder(self) -> Callable[[msgspec.Raw], Any] | None:
        """A faster `decode` that raises `msgspec.DecodeError`, or None if there is none."""
        return self._decode_plain if self._is_plain and type(self) is ValueCodec else None

    def encode(self, value: object, what: str, *, exact: bool = True) -> bytes:
        """Return `value` as JSON, or raise InvalidPayload if it would be decoded differently.

        Unless `exact` is set, a value of type `Any` may change, as from a tuple to a list.
        """
        untyped = self.annotation is Any
        if type(value) in self.scalars and type(value) is not str:  # a str can be invalid
            return _encode(value)
        try:
            list_type = None if untyped and not exact else self._list_type
            return encode([value], list_type, exact=exact)[1][1:-1]
        except InvalidPayload as error:
            text = f"cannot encode {what}: {_reason(error)}"
            raise InvalidPayload(text, hint=self._hint(error, value)) from None

    @cached_property
    def contents(self) -> contents.Contents:
        """What the values of the annotation can contain."""
        return contents.Contents(self.annotation)

    def zones(self, value: object, data: bytes, what: str) -> type_tree.Node:
        """Return the type tree of the time zones that `data`, the JSON of `value`, lacks.

        Raises InvalidPayload if the tree would not restore them.
        """
        if self._is_plain or not self.contents.has_times:
            return None
        tree = type_tree.TypeTree(value, "zones")
        if tree.root is None:
            return None
        reason = "a datetime would arrive without its time zone"
        try:
            received = restoring.restore(self.decode(data, what), tree.root)
            if not tree.loses_zone(received):
                return tree.root
        except ValueError as error:
            reason = str(error)
        hint = "use ZoneInfo, in containers and classes of exactly the annotated types"
        raise InvalidPayload(f"cannot encode {what}: {reason}", hint=hint)

    def is_instance(self, value: object) -> bool:
        """Return whether a value of standard types already has the annotated type."""
        try:
            converted = msgspec.convert(value, self.annotation)
            return bool(converted is value or converted == value)
        except (TypeError, ValueError, ArithmeticError, RecursionError, msgspec.MsgspecError):
            return False

    def normalize(self, value: object) -> object:
        """Convert the untyped tuples and the lazy strings in an argument, if `encode` fails."""
        with suppress(InvalidPayload):
            self.encode(value, "an argument")
            return value
        try:
            return untyped.normalize(value, self.annotation)
        except (RecursionError, ValueError):  # `encode` reports an invalid value
            return value

    def _hint(self, error: InvalidPayload, value: object, /) -> str:
        if isinstance(error.__cause__, MaskedSecretError):
            return (
                "pass an id and look the secret up in the job, or store it in plain text with a "
                "field_serializer that returns get_secret_value()"
            )
        if self.is_typed and children(value) is not None and error.details.get("field") != "$[0]":
            return str(error.hint)
        if self.is_typed:
            return f"the value must be a valid {inspect.formatannotation(self.annotation)}"
        return _UNTYPED_HINT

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


def with_zones(value: object, zones: object, what: str) -> object:
    """Apply the result of `ValueCodec.zones` to a decoded argument, or raise InvalidPayload."""
    try:
        return restoring.restore(value, zones)
    except ValueError as error:
        raise InvalidPayload(f"cannot decode {what}: {error}") from None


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


def is_json(value: Any) -> bool:  # noqa: ANN401
    """Return whether `value` consists only of the classes that plain JSON is decoded to."""
    with suppress(RecursionError):
        if type(value) is dict:
            return all(type(key) is str and is_json(item) for key, item in value.items())
        if type(value) is list:
            return all(map(is_json, value))
    return type(value) in (*_SCALARS, str, float)


class DeferredCodec(ValueCodec):
    """For an annotation that uses names from outside its module, such as a TYPE_CHECKING import.

    The names are looked up only when a value needs them. JSON values need not match the type.
    """

    def __init__(self, make_codec: Callable[[], ValueCodec]) -> None:
        super().__init__()
        self._make_codec = make_codec

    @cached_property
    def resolved(self) -> ValueCodec:
        """The codec of the annotation. The first access imports the names that it needs."""
        return self._make_codec()

    def normalize(self, value: object) -> object:
        """See `ValueCodec.normalize`."""
        if is_json(value):
            return value
        return self.resolved.normalize(value)

    def encode_argument(self, value: object, what: str) -> tuple[bytes, bool]:
        """Return `value` as JSON, and whether it must be decoded by the annotation."""
        if is_json(value):
            return UNTYPED.encode(value, what), False
        try:
            return self.resolved.encode(value, what), True
        except InvalidPayload:
            with suppress(InvalidPayload):
                return UNTYPED.encode(value, what), False
            raise

    def decode(self, data: bytes | msgspec.Raw, what: str) -> Any:  # noqa: ANN401
        """Decode by the annotation if that converts something, and otherwise as plain JSON."""
        plain = UNTYPED.decode(data, what)
        if plain is None or isinstance(plain, bool):
            return plain
        try:
            value = self.resolved.decode(data, what)
        except InvalidPayload:
            return plain
        return plain if is_json(value) else value  # a TypedDict would drop undeclared keys


class UnusableCodec(ValueCodec):
    """For an annotation that cannot be resolved or decoded. Values arrive in their JSON form.

    A result of an earlier release can have marks. See `marked_json`.
    """

    def __init__(self, problem: str, role: Role, *, text_is_decimal: bool = False) -> None:
        super().__init__()
        self._problem = problem
        self._text_is_decimal = text_is_decimal
        if role != "argument":  # any producer can write an argument
            self._decode_plain = partial(marked_json.decode, decimals=role == "step")

    def _hint(self, _error: InvalidPayload, _value: object, /) -> str:
        remedy = "use JSON values, or annotate one type, such as bytes or a module-level dataclass"
        return f"{self._problem}; {remedy}"

    def decode(self, data: bytes | msgspec.Raw, what: str) -> Any:  # noqa: ANN401
        """See `ValueCodec.decode`."""
        value = super().decode(data, what)
        if self._text_is_decimal and isinstance(value, str):
            with suppress(ArithmeticError):
                return Decimal(value)
        return value
