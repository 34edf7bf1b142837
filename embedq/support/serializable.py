"""JSON conversion for result types, including support for FastAPI and pydantic."""

import math
from collections.abc import Iterator, Mapping
from functools import cache
from typing import Any, Final, get_type_hints

import msgspec

#: A value that exceeds the recursion limit is cut off after this many levels.
_SHOWN_LEVELS: Final = 100
_TOO_DEEP: Final = "<nested too deeply to be shown>"


class Serializable:
    """A mixin for structs that web frameworks can return as JSON."""

    __slots__ = ()

    @classmethod
    def _json_types(cls) -> Mapping[str, Any]:
        """Return the keys of `to_dict` and their types."""
        struct: Any = cls  # mypy does not always treat a class as hashable
        return _field_types(struct)

    def _json_value(self, name: str) -> object:
        return getattr(self, name)

    def to_dict(self) -> dict[str, Any]:
        """Return the fields as a JSON-compatible dictionary."""
        return {name: _field_to_json(self._json_value(name)) for name in self._json_types()}

    def __iter__(self) -> Iterator[tuple[str, Any]]:
        # FastAPI calls dict() on the result of a route that has no return annotation.
        return iter(self.to_dict().items())

    @classmethod
    def __get_pydantic_core_schema__(cls, _source: object, handler: Any) -> Any:  # noqa: ANN401
        from pydantic_core import core_schema  # noqa: PLC0415  # optional dependency

        fields = {
            name: core_schema.typed_dict_field(handler.generate_schema(annotation))
            for name, annotation in cls._json_types().items()
        }
        return core_schema.is_instance_schema(
            cls,
            ref=f"{cls.__module__}.{cls.__name__}",
            serialization=core_schema.plain_serializer_function_ser_schema(
                _fields, return_schema=core_schema.typed_dict_schema(fields)
            ),
        )

    @property
    def __pydantic_serializer__(self) -> object:
        # pydantic uses this for an instance inside an untyped container, such as a plain dict.
        try:
            return _pydantic_serializer()
        except ImportError as error:
            raise AttributeError("__pydantic_serializer__") from error


def _fields(record: Serializable) -> dict[str, object]:
    return {name: record._json_value(name) for name in record._json_types()}  # noqa: SLF001


@cache
def _field_types(struct: Any) -> Mapping[str, Any]:  # noqa: ANN401
    types = get_type_hints(struct)
    return {name: types[name] for name in struct.__struct_fields__}


@cache
def _pydantic_serializer() -> object:
    from pydantic_core import SchemaSerializer, core_schema  # noqa: PLC0415  # optional dependency

    serialization = core_schema.plain_serializer_function_ser_schema(dict)
    return SchemaSerializer(core_schema.any_schema(serialization=serialization))


def _field_to_json(value: object) -> object:
    try:
        return _to_json(value, math.inf)
    except RecursionError:  # the encoder of a job's arguments accepts more levels
        return _to_json(value, _SHOWN_LEVELS)


def _to_json(value: object, levels: float) -> object:
    if isinstance(value, Serializable):
        return value.to_dict()
    if isinstance(value, Mapping | list | tuple) and levels <= 0:
        return _TOO_DEEP
    if isinstance(value, Mapping):
        return {key: _to_json(item, levels - 1) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_to_json(item, levels - 1) for item in value]
    return msgspec.to_builtins(value)
