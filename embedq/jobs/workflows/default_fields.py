"""Omit the fields of a call's arguments that only have their default."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from enum import Enum
from functools import lru_cache
from typing import Any, Final, NamedTuple

import msgspec

from embedq.jobs.encoding.codec import Call, CallCodec
from embedq.support.imports import imported_module

_split_object: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_split_array: Final = msgspec.json.Decoder(list[msgspec.Raw]).decode
_NO_DEFAULT: Final = object()


#: Decides whether to omit a field that has its default, given its class and its name.
Omits = Callable[[type, str], bool]


class _Field(NamedTuple):
    attribute: str
    keys: tuple[str, ...]
    default: object


def without_defaults(codec: CallCodec, call: Call, omits: Omits) -> bytes:
    """Return a call's body without those of such fields that `omits` selects."""
    with suppress(Exception):  # validators and comparisons are application code
        args, kwargs = codec.decode(call)
        call = msgspec.structs.replace(
            call,
            args=[_strip(*pair, omits) for pair in zip(args, call.args, strict=True)],
            kwargs={key: _strip(kwargs[key], data, omits) for key, data in call.kwargs.items()},
        )
    return msgspec.json.encode(call)


def _strip(value: object, data: msgspec.Raw, omits: Omits) -> msgspec.Raw:
    """Return `data`, which is the JSON form of `value`, without the defaults."""
    bracket = bytes(memoryview(data)[:1])
    cls: Any = type(value)
    parts: object
    if bracket == b"{" and (fields := record_fields(cls)):
        parts = members = _split_object(data)
        for field, item, is_default in _values(value, fields, omits):
            for key in members.keys() & field.keys:
                if is_default:
                    del members[key]
                else:
                    members[key] = _strip(item, members[key], omits)
    elif bracket == b"[" and (fields := record_fields(cls)):
        pairs = [*zip(_values(value, fields, omits), _split_array(data), strict=False)]
        while pairs and pairs[-1][0][2]:
            pairs.pop()
        parts = [_strip(item, each, omits) for (_, item, _), each in pairs]
    elif bracket == b"{" and isinstance(value, Mapping):
        items = zip(value.values(), _split_object(data).items(), strict=True)
        parts = {key: _strip(item, each, omits) for item, (key, each) in items}
    elif bracket == b"[" and isinstance(value, list | tuple):
        parts = [_strip(*pair, omits) for pair in zip(value, _split_array(data), strict=True)]
    else:
        return data
    return msgspec.Raw(msgspec.json.encode(parts))


def _values(
    record: object, fields: tuple[_Field, ...], omits: Omits
) -> Iterator[tuple[_Field, object, bool]]:
    """Yield each field, its value, and whether to omit it."""
    for field in fields:
        value = getattr(record, field.attribute)
        is_default = _is_default(value, field.default)
        yield field, value, is_default and omits(type(record), field.attribute)


def _is_default(value: object, default: object) -> bool:
    """Compare a decoded value with a default, which can have another type, as in `float = 0`."""
    if isinstance(default, Enum) and not isinstance(value, Enum):
        default = default.value
    if isinstance(default, tuple) and type(value) is list:
        default = list(default)
    return bool(value == default) and isinstance(value, bool) == isinstance(default, bool)


@lru_cache(maxsize=1_000)
def record_fields(cls: type[Any]) -> tuple[_Field, ...]:
    """Return the fields of a data class of any supported library, or none for another class."""
    if issubclass(cls, msgspec.Struct):
        return tuple(
            _Field(each.name, (each.encode_name,), _default(each.default, each.default_factory))
            for each in msgspec.structs.fields(cls)
        )
    if dataclasses.is_dataclass(cls):
        return tuple(
            _Field(each.name, (each.name,), _default(each.default, each.default_factory))
            for each in dataclasses.fields(cls)
        )
    if attributes := getattr(cls, "__attrs_attrs__", None):
        return tuple(
            _Field(
                each.name,
                (each.name,),
                _default(each.default, getattr(each.default, "factory", None)),
            )
            for each in attributes
        )
    if issubclass(cls, tuple) and (names := getattr(cls, "_fields", None)):
        defaults = getattr(cls, "_field_defaults", {})
        return tuple(_Field(name, (), defaults.get(name, _NO_DEFAULT)) for name in names)
    if (pydantic := imported_module("pydantic")) and issubclass(cls, pydantic.BaseModel):
        return tuple(
            _Field(
                name,
                (name, each.alias or name, each.serialization_alias or name),
                _default(each.default, each.default_factory),
            )
            for name, each in cls.model_fields.items()
        )
    return ()


def _default(value: object, factory: Callable[[], object] | object) -> object:
    """Return a field's default. Each library's marker for a missing one equals no value."""
    if not callable(factory):
        return value
    with suppress(TypeError):  # it depends on other fields
        return factory()
    return _NO_DEFAULT
