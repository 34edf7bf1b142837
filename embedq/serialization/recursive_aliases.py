"""Decode JSON to annotations that contain a recursive `type` alias.

msgspec expands aliases eagerly, and overflows the stack on one that contains itself. Such an
annotation is therefore replaced with a `Deferred` class, which msgspec passes to its `dec_hook`.
The hook decodes one level of the value, in which the nested annotations are deferred in turn.
"""

import dataclasses
import typing
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from typing import Any

import msgspec

from embedq.support.type_hints import (
    class_of,
    field_types,
    is_alias,
    is_typed_dict,
    resolve_alias,
    union_members,
)

_Hook = Callable[[type, object], object]


def defer_recursion(annotation: object) -> Any:  # noqa: ANN401
    """Return `annotation`, or a `Deferred` class for it if it contains a recursive alias."""
    if not _is_recursive(annotation, (), set()):
        return annotation
    with suppress(TypeError):  # The annotation is not hashable.
        return _cached_deferred(annotation)
    return _deferred(annotation)


def _is_recursive(annotation: object, aliases: tuple[object, ...], records: set[type]) -> bool:
    """`aliases` are being expanded. msgspec supports a cycle that passes through a record."""
    cls, arguments = class_of(annotation), typing.get_args(annotation)
    if cls is typing.Literal or hasattr(cls, "model_validate"):  # pydantic decodes its models
        return False
    if is_alias(annotation):
        if cls in aliases or _is_recursive(resolve_alias(cls), (*aliases, cls), records):
            return True
    elif isinstance(annotation, typing.NewType):
        arguments = (annotation.__supertype__,)
    elif cls is typing.Annotated:
        arguments = arguments[:1]
    elif isinstance(cls, type) and cls not in records and (fields := field_types(cls)):
        records.add(cls)
        if any(_is_recursive(each, (), records) for each in fields.values()):
            return True
    return any(_is_recursive(each, aliases, records) for each in arguments)


class Deferred(type):
    """The metaclass of the classes that stand for an annotation with a recursive alias."""

    annotation: object
    _level: Any = None
    _parse: Callable[[bytes], object] | None = None

    def __instancecheck__(cls, instance: object) -> bool:
        return True  # msgspec requires the result of a hook to be an instance

    def first_level(cls) -> Any:  # noqa: ANN401
        """Return the annotation in a form that msgspec supports, with deferred parts."""
        if cls._level is None:
            cls._level = typing.Union[tuple(map(_expand, union_members(cls.annotation)))]  # noqa: UP007
        return cls._level

    def decode(cls, value: object, hook: _Hook) -> object:
        """Convert a plain JSON value to the annotation. `hook` is the `dec_hook` of the caller."""
        if cls._parse is None:
            cls._parse = msgspec.json.Decoder(cls.first_level(), dec_hook=hook).decode
        try:
            decoded = cls._parse(msgspec.json.encode(value))
        except msgspec.ValidationError as error:
            raise ValueError(str(error)) from error  # msgspec then appends the outer path
        return _built(decoded)

    def convert(cls, value: object, hook: _Hook) -> object:
        """A slower `decode` for a value in which objects such as datetimes have replaced text."""
        return _built(msgspec.convert(value, cls.first_level(), str_keys=True, dec_hook=hook))


def _built(decoded: object) -> object:
    return decoded.build() if isinstance(decoded, _Fields) else decoded


def _deferred(annotation: object) -> Deferred:
    return Deferred("Recursive", (), {"annotation": annotation})


_cached_deferred = lru_cache(maxsize=512)(_deferred)


def _expand(member: Any) -> object:  # noqa: ANN401
    """Return a member of a union with the annotations inside it deferred."""
    if not _is_recursive(member, (), set()):
        return member
    origin, arguments = class_of(member), typing.get_args(member)
    if origin is typing.Annotated:
        return typing.Annotated[(_expand(resolve_alias(arguments[0])), *arguments[1:])]
    if (fields := field_types(member)) is not None:
        return _fields_struct(origin, fields)
    return origin[tuple(map(defer_recursion, arguments))]


class _Fields(msgspec.Struct):
    """The decoded fields of a record. msgspec cannot analyze the record's own annotations."""

    record: typing.ClassVar[Any]
    names: typing.ClassVar[list[str]]

    def build(self) -> object:
        values = zip(self.names, msgspec.structs.astuple(self), strict=True)
        fields = {name: value for name, value in values if value is not msgspec.UNSET}
        if not dataclasses.is_dataclass(self.record):
            return self.record(**fields)
        # Like msgspec, bypass `__init__`, which need not accept every field.
        record = object.__new__(self.record)  # type: ignore[arg-type]
        for field in dataclasses.fields(record):
            if field.name in fields or field.default_factory is dataclasses.MISSING:
                value = fields.get(field.name, field.default)
            else:
                value = field.default_factory()
            object.__setattr__(record, field.name, value)
        if hasattr(record, "__post_init__"):
            record.__post_init__()
        return record


def _fields_struct(cls: Any, fields: dict[str, Any]) -> type:  # noqa: ANN401
    """Return a `_Fields` class that accepts the same JSON as the record class `cls`."""
    keys = list(fields)
    options: dict[str, Any] = {"array_like": issubclass(cls, tuple)}
    if issubclass(cls, msgspec.Struct):
        keys = list(cls.__struct_encode_fields__)
        copied = ("tag", "tag_field", "array_like", "forbid_unknown_fields")
        options = {name: getattr(cls.__struct_config__, name) for name in copied}
    optional = _optional_fields(cls)
    specs: list[tuple[str, Any, Any]] = []
    for (name, hint), key in zip(fields.items(), keys, strict=True):
        default = msgspec.UNSET if name in optional else msgspec.NODEFAULT
        field = msgspec.field(default=default, name=key)
        specs.append((f"field{len(specs)}", defer_recursion(hint), field))
    namespace = {"record": cls, "names": list(fields)}
    return msgspec.defstruct(
        cls.__name__, specs, bases=(_Fields,), namespace=namespace, kw_only=True, **options
    )


def _optional_fields(cls: Any) -> set[str]:  # noqa: ANN401
    if is_typed_dict(cls):
        # `__optional_keys__` ignores `Required` and `NotRequired` in quoted annotations.
        hints = typing.get_type_hints(cls, include_extras=True)
        marked = {name: typing.get_origin(hint) for name, hint in hints.items()}
        optional = {name for name in cls.__optional_keys__ if marked[name] is not typing.Required}
        return optional | {name for name in marked if marked[name] is typing.NotRequired}
    if issubclass(cls, tuple):
        return set(cls._field_defaults)
    if issubclass(cls, msgspec.Struct):
        return {field.name for field in msgspec.structs.fields(cls) if not field.required}
    if not dataclasses.is_dataclass(cls):
        raise TypeError(f"the attrs class {cls.__name__} cannot have a recursive alias")
    missing = (dataclasses.MISSING, dataclasses.MISSING)
    fields = dataclasses.fields(cls)
    return {field.name for field in fields if (field.default, field.default_factory) != missing}
