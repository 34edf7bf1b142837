"""Encode one argument or result as JSON, and decode it by its annotation."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from decimal import Decimal
from functools import cached_property, partial
from types import NoneType
from typing import Any, Final, Literal, NoReturn

import msgspec

from embedq.errors import InvalidPayload
from embedq.jobs.encoding import (
    contents,
    marked_json,
    restoring,
    type_tree,
    union_json,
    untyped,
    zoned_json,
)
from embedq.payload import JSON, converter, decode, encode
from embedq.serialization.roundtrip import MaskedSecretError, children, differences, union_members

_UNTYPED_HINT: Final = "use JSON values, or annotate the exact type, such as a dataclass"
_SCALARS: Final = (int, bool, NoneType)
_ZONE_NODE: Final = re.compile(rb'\["(?:date)?time",')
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
            try:
                return _encode(value)
            except ValueError:  # an integer with too many digits
                pass  # reported below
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

    def encode_zoned(self, value: object, what: str) -> tuple[bytes, type_tree.Node] | None:
        """Return the JSON of `value` and the type tree of its time zones, or None if it has none.

        Raises InvalidPayload if `decode_tree` would not restore the value from them.
        """
        if self._is_plain or not self.contents.has_times:
            return None
        try:
            tree = type_tree.TypeTree(value, "zones")
        except RecursionError:  # `encode` reports it
            return None
        if tree.root is None:
            return None
        with suppress(InvalidPayload):
            return self._verified(value, UNTYPED.encode(value, what, exact=False), tree, what)
        # `encode` tries the other JSON forms of a model, and explains most refusals.
        return self._verified(value, self.encode(value, what), tree, what)

    def _verified(
        self, value: object, data: bytes, tree: type_tree.TypeTree, what: str
    ) -> tuple[bytes, type_tree.Node]:
        try:
            received, has_zones = self.construct(data, tree.root, what)
            if not has_zones:
                received = restoring.restore(received, tree.root, NoReturn, has_zones=False)
                if tree.loses_zone(received):
                    raise ValueError("a datetime would arrive without its time zone")  # noqa: TRY301
            if (
                error := next(differences(value, received, self.annotation, exact=True), None)
            ) is None:
                return data, tree.root
            reason = f"{error} (at `{error.path}`)" if error.path else str(error)
            hint = error.hint
        except ValueError as failure:
            reason = str(failure)
            hint = "use ZoneInfo, in containers and classes of exactly the annotated types"
        raise InvalidPayload(f"cannot encode {what}: {reason}", hint=hint)

    def decode_tree(
        self, data: bytes | msgspec.Raw, tree: object, what: str, *, only_zones: bool = False
    ) -> Any:  # noqa: ANN401
        """Return the value in `data` with the types and zones of a tree. Raises InvalidPayload."""
        if tree is None or (only_zones and not _has_zone(tree)):
            return self.decode(data, what)
        value, has_zones = self.construct(data, tree, what)
        if has_zones and only_zones:
            return value
        annotation = NoReturn if only_zones else self._annotation_of(value)
        try:
            return restoring.restore(value, tree, annotation, has_zones=has_zones)
        except ValueError as error:
            raise InvalidPayload(f"cannot decode {what}: {error}") from error

    def _annotation_of(self, _value: object, /) -> object:
        """Return the annotation by which `decode` has made a value."""
        return self.annotation

    def construct(self, data: bytes | msgspec.Raw, tree: object, what: str) -> tuple[object, bool]:
        """Decode `data`, and return whether its constructors have received all zones of a tree."""
        if not self._is_plain and tree is not None:
            # A validator can expect text, and `decode` reports invalid data.
            if self.contents.has_unions:
                with suppress(Exception):
                    return self._edited(data, union_json.UnionJson(tree, self.annotation))
            if self.contents.has_times and _has_zone(tree):
                with suppress(Exception):
                    return self._edited(data, zoned_json.ZonedJson(tree, self.annotation))
        return self.decode(data, what), False

    def _edited(
        self, data: bytes | msgspec.Raw, editor: zoned_json.ZonedJson
    ) -> tuple[object, bool]:
        values = self._convert(b"[%b]" % data, lambda items: [editor.apply(items[0])])
        return values[0], editor.is_complete

    @cached_property
    def _convert(self) -> Callable[[bytes, Callable[[Any], object]], Any]:
        return converter(self._list_type)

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

    def restore_tuples(self, value: object, node: object) -> object:
        """Return a decoded argument with the tuples that `find_tuples` has recorded."""
        return untyped.restore_tuples(value, node, self.annotation)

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


def find_tuples(
    values: Mapping[Any, object], normalized: Mapping[Any, object]
) -> list[tuple[int | str, Any]]:
    """Return `Call.tuples`, given the arguments by position or keyword and their normal forms."""
    return [
        (key, node)
        for key, value in values.items()
        if value is not normalized[key] and (node := untyped.find_tuples(value, normalized[key]))
    ]


def _has_zone(tree: object) -> bool:
    """Return False if a type tree has no time zone."""
    return _ZONE_NODE.search(_encode(tree)) is not None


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

    def restore_tuples(self, value: object, node: object) -> object:
        """See `ValueCodec.restore_tuples`."""
        return self.resolved.restore_tuples(value, node)

    def encode_argument(self, value: object, what: str) -> tuple[bytes, type_tree.Node, bool]:
        """Return the JSON and the zones of `value`, and whether the annotation must decode it."""
        if is_json(value):
            return UNTYPED.encode(value, what), None, False
        codec = self.resolved
        try:
            data, zones = codec.encode_zoned(value, what) or (codec.encode(value, what), None)
        except InvalidPayload:
            with suppress(InvalidPayload):
                return UNTYPED.encode(value, what), None, False
            raise
        return data, zones, True

    def _annotation_of(self, value: object, /) -> object:
        return Any if is_json(value) else self.resolved.annotation

    def construct(self, data: bytes | msgspec.Raw, tree: object, what: str) -> tuple[object, bool]:
        """See `ValueCodec.construct`."""
        if tree is not None:
            with suppress(InvalidPayload):
                value, has_zones = self.resolved.construct(data, tree, what)
                if not is_json(value):
                    return value, has_zones
        return self.decode(data, what), False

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
