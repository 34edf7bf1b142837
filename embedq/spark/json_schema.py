"""Map Python message types to Spark types, and convert columns to and from their JSON form."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import reduce
from operator import or_
from typing import Any, Final

import msgspec
from msgspec import NODEFAULT, inspect as mi
from pyspark.sql import Column, functions as f, types as t

from embedq.errors import InvalidOption, InvalidPayload
from embedq.payload import encode

#: Without these options Spark drops NULL fields and truncates timestamps to milliseconds.
WRITE_OPTIONS: Final = {
    "ignoreNullFields": "false",
    "timeZone": "UTC",
    "timestampFormat": "yyyy-MM-dd'T'HH:mm:ss.SSSSSSXXX",
    "timestampNTZFormat": "yyyy-MM-dd'T'HH:mm:ss.SSSSSS",
}
READ_OPTIONS: Final = {"timeZone": "UTC", "allowSingleQuotes": "false"}

_SCALARS: Final[dict[type, t.DataType]] = {
    mi.BoolType: t.BooleanType(),
    mi.IntType: t.LongType(),
    mi.FloatType: t.DoubleType(),
    mi.DecimalType: t.DecimalType(38, 18),
    mi.DateType: t.DateType(),
    **dict.fromkeys((mi.BytesType, mi.ByteArrayType), t.BinaryType()),
    **dict.fromkeys((mi.StrType, mi.UUIDType, mi.TimeType, mi.TimeDeltaType), t.StringType()),
}
_PYDANTIC_SCALARS: Final = {
    "AwareDatetime": t.TimestampType(),
    "NaiveDatetime": t.TimestampNTZType(),
}
#: Column types that can be written to a field of another Spark type.
_COMPATIBLE: Final[dict[type, tuple[type, ...]]] = {
    t.LongType: (t.IntegralType,),
    t.DoubleType: (t.NumericType,),
    t.DecimalType: (t.NumericType,),
    t.TimestampType: (t.TimestampNTZType,),
}
#: Default factories with a constant result. Others, such as uuid4, have no Spark equivalent.
_EMPTY_FACTORIES: Final = (list, dict, set, frozenset, tuple)


@dataclass(frozen=True)
class Shape:
    """A value's Spark type and JSON form.

    `fields` describes a struct, and `item` the elements of an array or the values of a map.
    `encoding` is set for the bytes fields of pydantic models: "utf8", "base64" or "hex".
    """

    type: t.DataType
    nullable: bool = False
    fields: tuple[Field, ...] = ()
    item: Shape | None = None
    encoding: str | None = None


@dataclass(frozen=True)
class Field:
    """A struct field. Any of its JSON `keys` is read, and the first one is written."""

    name: str
    keys: tuple[str, ...]
    shape: Shape
    required: bool = True
    default: object = NODEFAULT


def from_spark_type(type: t.DataType, *, nullable: bool = True) -> Shape:
    """Describe a Spark type whose JSON keys are its field names."""
    if isinstance(type, t.StructType):
        fields = [
            Field(s.name, (s.name,), from_spark_type(s.dataType, nullable=s.nullable))
            for s in type
        ]
        return Shape(type, nullable, tuple(fields))
    if isinstance(type, t.ArrayType):
        return Shape(type, nullable, item=from_spark_type(type.elementType))
    if isinstance(type, t.MapType):
        return Shape(type, nullable, item=from_spark_type(type.valueType))
    return Shape(type, nullable)


def from_python_type(annotation: object) -> Shape:
    """Describe a Python type. Raises InvalidOption if a field has no Spark equivalent."""
    return _shape(_inspect(annotation, "$"), "$", ())


def _inspect(annotation: object, path: str) -> mi.Type:
    try:
        return mi.type_info(annotation)
    except (TypeError, NameError) as error:
        raise _unsupported(path, str(error)) from error


def _shape(info: mi.Type, path: str, parents: tuple[Any, ...]) -> Shape:  # noqa: PLR0911
    if isinstance(info, mi.Metadata):
        return _shape(info.type, path, parents)
    if isinstance(info, mi.UnionType):
        members = [member for member in info.types if not isinstance(member, mi.NoneType)]
        if len(members) != 1:
            raise _unsupported(path, "a union of several types")
        return replace(_shape(members[0], path, parents), nullable=True)
    if isinstance(info, mi.CollectionType):
        item = _shape(info.item_type, f"{path}[]", parents)
        return Shape(t.ArrayType(item.type), item=item)
    if isinstance(info, mi.DictType):
        key = _shape(info.key_type, f"{path}[]", parents)
        item = _shape(info.value_type, f"{path}[]", parents)
        return Shape(t.MapType(key.type, item.type), item=item)
    if isinstance(info, mi.BytesType):
        configs = [cls.model_config for cls in parents if hasattr(cls, "model_config")]
        encoding = configs[-1].get("ser_json_bytes", "utf8") if configs else None
        return Shape(t.BinaryType(), encoding=encoding)
    if (scalar := _scalar_type(info)) is not None:
        return Shape(scalar)
    fields = _fields(info, path, parents)
    return Shape(
        t.StructType([t.StructField(s.name, s.shape.type) for s in fields]), fields=tuple(fields)
    )


def _scalar_type(info: mi.Type) -> t.DataType | None:
    if isinstance(info, mi.DateTimeType):
        return t.TimestampNTZType() if info.tz is False else t.TimestampType()
    if isinstance(info, mi.EnumType | mi.LiteralType):
        values = [m.value for m in info.cls] if isinstance(info, mi.EnumType) else info.values
        types = {_SCALARS.get(type(mi.type_info(type(value)))) for value in values}
        return types.pop() if len(types) == 1 else None
    if isinstance(info, mi.CustomType) and info.cls.__module__.startswith("pydantic."):
        return _PYDANTIC_SCALARS.get(info.cls.__name__)
    return _SCALARS.get(type(info))


def _fields(info: mi.Type, path: str, parents: tuple[Any, ...]) -> list[Field]:
    cls: Any = getattr(info, "cls", None)
    if cls in parents:
        raise _unsupported(path, "a recursive type")
    parents = (*parents, cls)
    if hasattr(cls, "model_fields") and not cls.__pydantic_root_model__:
        return [_pydantic_field(name, f"{path}.{name}", parents) for name in cls.model_fields]
    if getattr(info, "array_like", False) or not isinstance(
        info, mi.StructType | mi.DataclassType | mi.TypedDictType
    ):
        raise _unsupported(path, cls.__name__ if cls else type(info).__name__.removesuffix("Type"))
    return [
        Field(
            name=field.name,
            keys=(field.encode_name,),
            shape=_shape(field.type, f"{path}.{field.name}", parents),
            required=field.required,
            default=_default(field),
        )
        for field in info.fields
    ]


def _pydantic_field(name: str, path: str, parents: tuple[Any, ...]) -> Field:
    fields = parents[-1].model_fields
    field = fields[name]
    key = field.validation_alias or name
    if not isinstance(key, str):
        raise _unsupported(path, type(key).__name__)
    # put() writes whichever of the name and the alias the model accepts.
    aliases = [other.validation_alias for other in fields.values()]
    return Field(
        name=name,
        keys=(key,) if key == name or name in aliases else (key, name),
        shape=_shape(_inspect(field.annotation, path), path, parents),
        required=field.is_required(),
        default=NODEFAULT if field.is_required() else _default(field),
    )


def _default(field: Any) -> object:  # noqa: ANN401 - a msgspec or pydantic field
    if field.default_factory in (None, NODEFAULT):
        return (
            NODEFAULT if field.default is None or field.default is msgspec.UNSET else field.default
        )
    return field.default_factory() if field.default_factory in _EMPTY_FACTORIES else NODEFAULT


def _unsupported(path: str, description: str) -> InvalidOption:
    return InvalidOption(
        f"the message type has no Spark equivalent at `{path}`: {description}",
        hint='pass schema=, for example schema="id long, name string"',
        argument="schema",
    )


def json_type(shape: Shape) -> t.DataType:
    """Return the schema for `from_json`."""
    if isinstance(shape.type, t.StructType):
        return t.StructType(
            [t.StructField(key, json_type(s.shape)) for s in shape.fields for key in s.keys]
        )
    if shape.item is not None:
        item = json_type(shape.item)
        return (
            t.ArrayType(item)
            if isinstance(shape.type, t.ArrayType)
            else t.MapType(t.StringType(), item)
        )
    return t.StringType() if shape.encoding else shape.type


def is_incomplete(value: Column, shape: Shape, *, required: bool = True) -> Column:
    """Return whether a parsed value lacks a part that its type requires."""
    checks = [is_incomplete(_member(value, s), s.shape, required=s.required) for s in shape.fields]
    if (item := shape.item) is not None:
        items = value if isinstance(shape.type, t.ArrayType) else f.map_values(value)
        checks.append(f.exists(items, lambda element: is_incomplete(element, item)))
    inside = reduce(or_, checks, f.lit(False))
    return (
        value.isNull() | inside if required and not shape.nullable else value.isNotNull() & inside
    )


def decode_fields(value: Column, shape: Shape, keys: Column | None = None) -> list[Column]:
    """Return the columns of a parsed struct, with defaults for missing fields.

    `from_json` returns NULL both for null and for a missing key, so the default of a nullable
    field applies only if the object's `keys` are available.
    """
    columns = []
    for field in shape.fields:
        column = _decode(_member(value, field), field.shape)
        if field.default is not NODEFAULT and not field.shape.nullable:
            column = f.coalesce(column, _default_column(field))
        elif field.default is not NODEFAULT and keys is not None:
            absent = ~f.arrays_overlap(keys, f.lit(list(field.keys)))
            column = f.coalesce(column, f.when(absent, _default_column(field)))
        columns.append(column.alias(field.name))
    return columns


def _member(value: Column, field: Field) -> Column:
    return f.coalesce(*(value.getField(key) for key in field.keys))


def _default_column(field: Field) -> Column:
    if isinstance(field.default, bytes):
        return f.lit(field.default)
    _, text = encode({"value": field.default})
    schema = t.StructType().add("value", json_type(field.shape))
    return _decode(f.from_json(f.lit(text.decode()), schema, READ_OPTIONS)["value"], field.shape)


def _decode(value: Column, shape: Shape) -> Column:
    if shape.fields:
        return f.when(value.isNotNull(), f.struct(*decode_fields(value, shape)))
    if (item := shape.item) is not None:
        if not isinstance(shape.type, t.MapType):
            return f.transform(value, lambda element: _decode(element, item))
        key_type = shape.type.keyType
        value = f.transform_keys(value, lambda key, _: key.cast(key_type))
        return f.transform_values(value, lambda _, element: _decode(element, item))
    if shape.encoding == "base64":  # pydantic uses the URL-safe alphabet
        return f.unbase64(f.translate(value, "-_", "+/"))
    return f.to_binary(value, f.lit(shape.encoding)) if shape.encoding else value


def encode_value(value: Column, type: t.DataType, shape: Shape, path: str = "$") -> Column:
    """Convert a column of `type` to the input for `to_json`.

    Raises InvalidPayload if the type does not match `shape`. Invalid values fail the Spark job.
    """
    expected = shape.type.__class__
    if not isinstance(type, (expected, t.NullType, *_COMPATIBLE.get(expected, ()))):
        raise _mismatch(
            f"column `{path}` must be {shape.type.simpleString()}, got {type.simpleString()}"
        )
    item = shape.item
    if isinstance(type, t.StructType):
        result = f.when(value.isNotNull(), _encode_struct(value, type, shape, path))
    elif isinstance(type, t.ArrayType) and item is not None:
        result = f.transform(value, lambda v: encode_value(v, type.elementType, item, f"{path}[]"))
    elif isinstance(type, t.MapType) and item is not None:
        # to_json would write the internal representation of keys such as dates.
        result = f.transform_keys(value, lambda key, _: key.cast("string"))
        result = f.transform_values(
            result, lambda _, v: encode_value(v, type.valueType, item, f"{path}[]")
        )
    else:
        result = _encode_scalar(value, type, shape, path)
    return result if shape.nullable else _fail_if(value.isNull(), path, "must not be NULL", result)


def _encode_struct(value: Column, type: t.StructType, shape: Shape, path: str) -> Column:
    fields = {field.name: field for field in shape.fields}
    for name in type.names:
        if name not in fields:
            raise _mismatch(f"column `{path}.{name}` is not one of the fields {', '.join(fields)}")
    for field in shape.fields:
        if field.required and field.name not in type.names:
            raise _mismatch(f"the required column `{path}.{field.name}` is missing")
    columns = []
    for column in type:
        name, field = column.name, fields[column.name]
        encoded = encode_value(
            value.getField(name), column.dataType, field.shape, f"{path}.{name}"
        )
        columns.append(encoded.alias(field.keys[0]))
    return f.struct(*columns)


def _encode_scalar(value: Column, type: t.DataType, shape: Shape, path: str) -> Column:
    if isinstance(type, t.FloatType | t.DoubleType):
        invalid = f.isnan(value) | (f.abs(value) == float("inf"))
        return _fail_if(invalid, path, "must be a finite number", value)
    if isinstance(shape.type, t.DecimalType):  # pydantic would read a JSON number as a float
        return value.cast("string")
    if shape.encoding == "utf8":
        text = value.cast("string")
        return _fail_if(~f.is_valid_utf8(text), path, "must be UTF-8 for this model", text)
    if shape.encoding == "base64":
        return f.translate(f.base64(value), "+/\r\n", "-_")
    return f.hex(value) if shape.encoding == "hex" else value


def _fail_if(condition: Column, path: str, requirement: str, value: Column) -> Column:
    error = f.raise_error(f.lit(f"InvalidPayload: column `{path}` {requirement}"))
    return f.when(condition, error).otherwise(value)


def _mismatch(message: str) -> InvalidPayload:
    return InvalidPayload(message, hint="select and cast the columns to match the message type")
