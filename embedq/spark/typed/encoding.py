"""Encode rows as JSON bodies, and refuse the values that a consumer would reject."""

from __future__ import annotations

from typing import Final

from pyspark.sql import Column, functions as f, types as t

from embedq.errors import InvalidPayload
from embedq.spark.typed import scalars
from embedq.spark.typed.shapes import Shape

#: Without these options Spark drops NULL fields and truncates timestamps to milliseconds.
_OPTIONS: Final = {
    "ignoreNullFields": "false",
    "timeZone": "UTC",
    "timestampFormat": "yyyy-MM-dd'T'HH:mm:ss.SSSSSSXXX",
    "timestampNTZFormat": "yyyy-MM-dd'T'HH:mm:ss.SSSSSS",
}
#: Column types that can be written to a field of another Spark type.
_COMPATIBLE: Final[dict[type, tuple[type, ...]]] = {
    t.LongType: (t.IntegralType,),
    t.DoubleType: (t.NumericType,),
    t.DecimalType: (t.NumericType,),
    t.TimestampType: (t.TimestampNTZType,),
}
_TIMESTAMPS: Final = (t.TimestampType, t.TimestampNTZType)


def encode_body(columns: dict[str, Column], type: t.StructType, shape: Shape) -> Column:
    """Return the JSON text of a row whose columns are described by `type`.

    Raises InvalidPayload if the type does not match `shape`. Invalid values fail the Spark job.
    """
    return f.to_json(_encode_struct(columns, type, shape, "$"), _OPTIONS)


def _encode(value: Column, type: t.DataType, shape: Shape, path: str) -> Column:
    expected = shape.type.__class__
    compatible = () if shape.format == "aware" else _COMPATIBLE.get(expected, ())
    if not isinstance(type, (expected, t.NullType, *compatible)):
        raise _mismatch(
            f"column `{path}` must be {shape.type.simpleString()}, got {type.simpleString()}"
        )
    key, item, inner = shape.key, shape.item, f"{path}[]"
    if isinstance(type, t.StructType):
        result = _encode_struct(scalars.members(value, type), type, shape, path)
        result = f.when(value.isNotNull(), result)
    elif isinstance(type, t.ArrayType) and item is not None:
        result = f.transform(value, lambda v: _encode(v, type.elementType, item, inner))
    elif isinstance(type, t.MapType) and key is not None and item is not None:
        result = f.transform_keys(value, lambda k, _: _encode_key(k, type.keyType, key, inner))
        result = f.transform_values(result, lambda _, v: _encode(v, type.valueType, item, inner))
    else:
        result = _encode_scalar(value, type, shape, path)
    conditions = {} if shape.nullable else {"must not be NULL": value.isNotNull()}
    if not isinstance(type, t.NullType):
        checked = f.array_distinct(value) if shape.unique else value
        for requirement, condition in scalars.constraints(checked, shape).items():
            conditions[requirement] = value.isNull() | condition
    return _require(conditions, path, result)


def _encode_struct(
    columns: dict[str, Column], type: t.StructType, shape: Shape, path: str
) -> Column:
    fields = {field.name: field for field in shape.fields}
    if len(columns) < len(type.names):
        raise _mismatch(f"the columns of `{path}` must have distinct names, got {type.names}")
    for name in type.names:
        if name not in fields:
            raise _mismatch(f"column `{path}.{name}` is not one of the fields {', '.join(fields)}")
    for field in shape.fields:
        if field.required and field.name not in columns:
            raise _mismatch(f"the required column `{path}.{field.name}` is missing")
    tag = shape.tag
    encoded = [] if tag is None else [f.lit(tag.shape.choices[0]).alias(tag.name)]
    for column in type:
        name, field = column.name, fields[column.name]
        value = _encode(columns[name], column.dataType, field.shape, f"{path}.{name}")
        encoded.append(value.alias(field.keys[0]))
    return f.struct(*encoded)


def _encode_key(key: Column, type: t.DataType, shape: Shape, path: str) -> Column:
    """Format a map key, for which `to_json` would write Spark's internal representation."""
    text = key.cast("string")
    is_bytes = isinstance(type, t.BinaryType) and type == shape.type and shape.decoder != "spark"
    if is_bytes or (isinstance(type, _TIMESTAMPS) and isinstance(shape.type, _TIMESTAMPS)):
        array = f.to_json(f.array(_encode(key, type, shape, path)), _OPTIONS)
        text = f.get_json_object(array, "$[0]")
    if shape.unchecked:
        return text
    parsed = scalars.from_text(text, shape)
    valid = {f"must have {shape.format or shape.type.simpleString()} keys": parsed.isNotNull()}
    return _require(valid | scalars.constraints(parsed, shape), path, text)


def _encode_scalar(value: Column, type: t.DataType, shape: Shape, path: str) -> Column:
    conditions = {}
    if isinstance(type, t.FloatType | t.DoubleType):
        conditions["must be a finite number"] = scalars.is_finite(value)
    elif isinstance(type, (t.DateType, *_TIMESTAMPS)) and shape.decoder != "spark":
        conditions["must be in the years 1 to 9999"] = scalars.in_python_range(value, type)
    elif isinstance(type, t.StringType) and shape.format is not None:
        valid = scalars.from_text(value, shape).eqNullSafe(value)
        conditions[f"must be a valid {shape.format}"] = valid
    elif isinstance(shape.type, t.DecimalType):  # pydantic would read a JSON number as a float
        value = value.cast("string")
    elif shape.encoding == "utf8":
        value = value.cast("string")
        conditions["must be UTF-8 for this model"] = f.is_valid_utf8(value)
    elif shape.encoding == "base64":
        value = f.translate(f.base64(value), "+/\r\n", "-_")
    elif shape.encoding == "hex":
        value = f.hex(value)
    return _require(conditions, path, value)


def _require(conditions: dict[str, Column], path: str, value: Column) -> Column:
    """Return `value`, or fail the job if a condition is false."""
    for requirement, condition in conditions.items():
        error = f"InvalidPayload: column `{path}` {requirement}; correct or filter out such rows"
        value = f.when(~condition, f.raise_error(f.lit(error))).otherwise(value)
    return value


def _mismatch(message: str) -> InvalidPayload:
    return InvalidPayload(message, hint="select and cast the columns to match the message type")
