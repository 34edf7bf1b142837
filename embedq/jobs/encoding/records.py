"""Read and replace the fields of records: dataclasses, structs, attrs classes and models."""

from __future__ import annotations

from functools import lru_cache
from typing import Any, Final

import msgspec

from embedq.serialization.pydantic_dump import excluded_fields, has_serializer, serialized_fields
from embedq.support.type_hints import field_names

_field_names: Final = lru_cache(maxsize=512)(field_names)


def is_model(value: object) -> bool:
    """Return whether `value` is an instance of a pydantic model."""
    return hasattr(type(value), "model_fields")


def fields_of(value: Any) -> dict[str, object] | None:  # noqa: ANN401
    """Return the stored fields of a record by name, or None for any other value."""
    cls: Any = type(value)
    if (names := _field_names(cls)) is None:
        return None
    fields = {name: getattr(value, name, None) for name in names}
    if is_model(value):
        fields.update(value.model_extra or ())
        for name in excluded_fields(value):
            del fields[name]
    return fields


@lru_cache(maxsize=512)
def custom_fields(cls: Any) -> frozenset[str]:  # noqa: ANN401
    """Return the fields of a pydantic record that a serializer or an exclusion can hide."""
    fields = getattr(cls, "__pydantic_fields__", None) or getattr(cls, "model_fields", {})
    if getattr(getattr(cls, "__pydantic_decorators__", None), "model_serializers", None):
        return frozenset(fields)
    return frozenset(serialized_fields(cls)).union(
        name for name, field in fields.items() if field.exclude or has_serializer(field.annotation)
    )


def set_field(record: Any, name: str, value: object) -> None:  # noqa: ANN401
    """Replace a field without validation, also in a frozen record."""
    if isinstance(record, msgspec.Struct):
        msgspec.structs.force_setattr(record, name, value)
    elif is_model(record) and name in (record.model_extra or ()):
        record.model_extra[name] = value
    else:
        object.__setattr__(record, name, value)
