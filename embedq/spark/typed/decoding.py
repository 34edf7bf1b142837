"""Parse JSON bodies into columns, and detect the bodies that a consumer would reject.

`from_json` turns any value into a string and cannot distinguish null from a missing key. Values
for which that matters are parsed as VARIANT, which keeps their JSON type, and then converted.
That is slower, so top-level fields are parsed directly, and only doubtful values are parsed again.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Final, NamedTuple, cast

from msgspec import NODEFAULT
from pyspark.sql import Column, DataFrame, functions as f, types as t

from embedq.payload import encode
from embedq.spark.datasource.documents import HAS_ONLY_STRINGS, IS_DOCUMENT
from embedq.spark.typed import scalars
from embedq.spark.typed.scalars import any_of
from embedq.spark.typed.shapes import Field, Shape

_VARIANT: Final = t.VariantType()
_OPTIONS: Final = {"timeZone": "UTC", "allowSingleQuotes": "false"}
_CORRUPT: Final = "_embedq_corrupt_record"
#: How `from_json` renders a number in a string column.
_JSON_NUMBER: Final = r'\A(?:-?\d[\d.eE+-]*+|"?(?:NaN|-?Infinity)"?)\z'
#: Keys that JSON encoders write without escapes.
_PLAIN_KEY: Final = re.compile(r"[\w -]+", re.ASCII)


class Decoded(NamedTuple):
    """A DataFrame, with expressions over it for the fields and for whether a body is malformed."""

    frame: DataFrame
    columns: list[Column]
    malformed: Column


class _Json(NamedTuple):
    """A value as `from_json` parsed it, and the shape that it must have."""

    value: Column
    type: t.DataType
    shape: Shape
    #: Whether the key of a top-level field is absent, given that its value is NULL.
    absent: Column | None = None

    @property
    def is_variant(self) -> bool:
        return self.type == _VARIANT and self.shape.type != _VARIANT

    @property
    def is_container(self) -> bool:
        return isinstance(self.shape.type, t.StructType | t.ArrayType | t.MapType)

    def is_null(self) -> Column:
        """Return whether the value is null or missing."""
        missing = self.value.isNull()
        return missing | f.is_variant_null(self.value) if self.is_variant else missing

    def is_missing(self) -> Column:
        """Return whether the key is missing. If that is unknown, null counts as missing."""
        return (
            self.value.isNull()
            if self.absent is None
            else _and_then(self.value.isNull(), self.absent)
        )

    def unpack(self) -> _Json:
        """Convert a VARIANT to a container of VARIANTs, or to NULL if it is something else."""
        if not self.is_variant:
            return self
        type = _container_type(self.shape, lambda *_: _VARIANT)
        return _Json(self.value.try_cast(type), type, self.shape)

    def fields(self) -> list[tuple[Field, _Json]]:
        """Return the members of a struct, followed by its tag."""
        type = cast("t.StructType", self.type)
        members = scalars.members(self.value, type)
        fields = []
        for field in self.shape.json_fields:
            values = [members[key] for key in field.keys]
            value = f.coalesce(*values) if len(values) > 1 else values[0]
            fields.append((field, _Json(value, type[field.keys[0]].dataType, field.shape)))
        return fields

    def item(self, value: Column) -> _Json:
        """Describe an element of this array or a value of this map."""
        type = cast("t.ArrayType | t.MapType", self.type)
        item_type = type.elementType if isinstance(type, t.ArrayType) else type.valueType
        return _Json(value, item_type, cast("Shape", self.shape.item))


def check_columns(shape: Shape) -> list[t.StructField]:
    """Return the internal source columns that `decode_bodies` needs."""
    keys = [key for field in shape.json_fields if _is_checked_text(field) for key in field.keys]
    metadata = {"keys": keys} if keys and all(map(_PLAIN_KEY.fullmatch, keys)) else {}
    return [
        t.StructField(IS_DOCUMENT, t.BooleanType(), nullable=False),
        t.StructField(HAS_ONLY_STRINGS, t.BooleanType(), nullable=False, metadata=metadata),
    ]


def decode_bodies(messages: DataFrame, shape: Shape) -> Decoded:
    """Parse the `body` column. Each projection computes values that the next one uses twice."""
    text = f.col("body").cast("string")
    type = cast("t.StructType", _container_type(shape, _top_level_type))
    type.add(_CORRUPT, t.StringType())
    options = {**_OPTIONS, "columnNameOfCorruptRecord": _CORRUPT}
    options["allowNonNumericNumbers"] = str(shape.decoder != "msgspec")
    frame = messages.withColumn("parsed", f.from_json(text, type, options))
    root = _Json(f.col("parsed"), type, shape)
    keys = f.json_object_keys(text)  # parses the body again
    checks = [~f.col(IS_DOCUMENT), root.value.isNull(), root.value[_CORRUPT].isNotNull()]
    if shape.closed:
        checks.append(f.size(f.array_except(keys, f.lit(shape.json_keys))) > 0)
    fields = [
        (field, json._replace(absent=_is_absent(text, field)) if _null_differs(field) else json)
        for field, json in root.fields()
    ]
    frame = frame.select("*", *(_convert(j).alias(f"_{n}") for n, (_, j) in enumerate(fields)))
    columns = []
    for number, (field, json) in enumerate(fields):
        value = f.col(f"_{number}")
        checks.append(_is_invalid(json, required=field.required, converted=value))
        columns.append(_with_default(value, json, field))
    if strings := [(field, json) for field, json in fields if _is_checked_text(field)]:
        resembles_json = any_of([_resembles_json(json.value) for _, json in strings])
        doubtful = ~f.col(HAS_ONLY_STRINGS) & resembles_json
        names = [key for field, _ in strings for key in field.keys]
        checks.append(_and_then(doubtful, _has_other_type(text, names)))
    if not any(field.required and not field.shape.nullable for field in shape.fields):
        # An object with none of the keys is another kind of message, not a row of NULLs.
        unrelated = ~f.arrays_overlap(keys, f.lit(shape.json_keys))
        if not any(field.required for field in shape.fields):
            unrelated &= f.size(keys) > 0  # {} is valid if every field has a default
        all_null = ~any_of([json.value.isNotNull() for _, json in fields])
        checks.append(_and_then(all_null, unrelated))
    return Decoded(frame, columns[: len(shape.fields)], any_of(checks))


def _and_then(condition: Column, expensive: Column) -> Column:
    """Like AND, but Spark does not evaluate repeated parts of the second operand in advance."""
    return f.when(condition, expensive).otherwise(False)


def _resembles_json(value: Column) -> Column:
    """Return whether a string could be the text of a number, constant, array or object."""
    # Comparisons rule out most strings, and allocate nothing. Digits, "-" and '"' precede ":".
    is_constant = value.isin("true", "false", "NaN", "Infinity")
    is_container = value.startswith("{") | value.startswith("[")
    return is_constant | is_container | ((value < ":") & value.rlike(_JSON_NUMBER))


def _is_absent(text: Column, field: Field) -> Column:
    """Return whether a body lacks a top-level key. The usual cases avoid parsing it again."""
    absent = ~f.arrays_overlap(f.json_object_keys(text), f.lit(list(field.keys)))
    if not all(map(_PLAIN_KEY.fullmatch, field.keys)):
        return absent
    top_level = f.substring_index(text, "{", 2)  # up to the first nested object
    return ~any_of([text.contains(f'"{key}"') for key in field.keys]) | (
        ~any_of([top_level.contains(f'"{key}":') for key in field.keys]) & absent
    )


def _has_other_type(text: Column, keys: list[str]) -> Column:
    """Return whether one of these top-level keys has a value other than a string or null."""
    body = f.try_parse_json(text)
    strings, binaries = (
        t.StructType([t.StructField(key, type) for key in keys])
        for type in (t.StringType(), t.BinaryType())
    )
    # Every value can be cast to string, but only a string to binary.
    found = f.coalesce(
        body.try_cast(binaries).cast(strings) != body.try_cast(strings), f.lit(True)
    )
    if not all(map(_PLAIN_KEY.fullmatch, keys)):
        return found
    return text.rlike(rf'"(?:{"|".join(keys)})"\s*+:\s*+[^"n]') & found


def _null_differs(field: Field) -> bool:
    """Return whether a consumer treats null differently from a missing key."""
    same = field.required != field.shape.nullable and field.default is NODEFAULT
    return not same and field.shape.decoder != "spark"


def _is_text(shape: Shape) -> bool:
    """Return whether a Python type is always a string in JSON, possibly one such as "5"."""
    is_string = isinstance(shape.type, t.StringType | t.BinaryType)
    return is_string and shape.format != "duration" and shape.decoder != "spark"


def _is_checked_text(field: Field) -> bool:
    return _is_text(field.shape) and not field.shape.unchecked


def _top_level_type(shape: Shape, _: Field | None) -> t.DataType:
    return t.StringType() if _is_text(shape) else _json_type(shape)


def _json_type(shape: Shape, field: Field | None = None) -> t.DataType:
    """Return the type as which `from_json` parses a value."""
    # In a date column, from_json reads "05" as a number of days since 1970.
    is_spark_date = isinstance(shape.type, t.DateType) and shape.decoder == "spark"
    if shape.closed or is_spark_date or isinstance(shape.type, t.DecimalType):
        return _VARIANT
    if isinstance(shape.type, t.DoubleType) and shape.decoder == "strict pydantic":
        return _VARIANT  # it accepts NaN, but not "NaN"
    if field is not None and _null_differs(field):
        return _VARIANT
    if isinstance(shape.type, t.StructType | t.ArrayType | t.MapType):
        return _container_type(shape, _json_type)
    exact = isinstance(shape.type, t.LongType | t.DoubleType | t.BooleanType)
    if exact or shape.decoder == "spark":
        return shape.type
    # The format of a date or timestamp excludes values that are not strings.
    return _VARIANT if isinstance(shape.type, t.StringType | t.BinaryType) else t.StringType()


def _container_type(
    shape: Shape, type_of: Callable[[Shape, Field | None], t.DataType]
) -> t.DataType:
    if shape.item is None:
        return t.StructType(
            [t.StructField(key, type_of(s.shape, s)) for s in shape.json_fields for key in s.keys]
        )
    item = type_of(shape.item, None)
    return t.ArrayType(item) if shape.key is None else t.MapType(t.StringType(), item)


def _convert(json: _Json) -> Column:  # noqa: PLR0911
    """Return a value's column. It never raises, so that a malformed body can be reported."""
    shape = json.shape
    if isinstance(json.type, t.TimestampType | t.TimestampNTZType):
        # from_json reads milliseconds as seconds, and "260308" as a year.
        return f.when(scalars.in_python_range(json.value, json.type), json.value)
    if isinstance(json.type, t.StringType):
        return scalars.from_text(json.value, shape)
    if not json.is_container:
        return scalars.from_variant(json.value, shape) if json.is_variant else json.value
    if json.is_variant:  # the lambda evaluates the cast once
        inner = json.unpack()
        return f.transform(f.array(inner.value), lambda v: _convert(inner._replace(value=v)))[0]
    if shape.item is None:
        fields = json.fields()[: len(shape.fields)]
        columns = [_with_default(_convert(member), member, field) for field, member in fields]
        return f.when(json.value.isNotNull(), f.struct(*columns))
    values = json.value if shape.key is None else f.map_values(json.value)
    items = f.transform(values, lambda value: _convert(json.item(value)))
    if shape.key is None:
        return f.array_distinct(items) if shape.unique else items
    return f.when(~_has_invalid_keys(json), f.map_from_arrays(_keys(json), items))


def _keys(json: _Json) -> Column:
    key = cast("Shape", json.shape.key)
    return f.transform(f.map_keys(json.value), lambda text: scalars.from_text(text, key))


def _has_invalid_keys(json: _Json) -> Column:
    shape = cast("Shape", json.shape.key)
    valid = f.filter(_keys(json), lambda key: ~any_of([key.isNull(), *_violations(key, shape)]))
    return f.size(f.array_distinct(valid)) != f.size(json.value)


def _has_unknown_keys(json: _Json) -> Column:
    keys = f.map_keys(json.value.try_cast(t.MapType(t.StringType(), _VARIANT)))
    return f.size(f.array_except(keys, f.lit(json.shape.json_keys))) > 0


def _violations(value: Column, shape: Shape) -> list[Column]:
    violations = [~condition for condition in scalars.constraints(value, shape).values()]
    if isinstance(shape.type, t.DoubleType) and shape.decoder == "msgspec":
        violations.append(~scalars.is_finite(value))
    return violations


def _is_invalid(json: _Json, *, required: bool = True, converted: Column | None = None) -> Column:
    """Return whether a value, or its absence, does not match its shape."""
    shape = json.shape
    if not json.is_container:
        value = _convert(json) if converted is None else converted
        checks = [value.isNull(), *_violations(value, shape)]
    elif json.is_variant:
        inner = json.unpack()
        checks = [f.exists(f.array(inner.value), lambda v: _has_invalid(inner._replace(value=v)))]
        checks += [_has_unknown_keys(json)] if shape.closed else []
    else:
        checks = [_has_invalid(json)]
    invalid = any_of(checks)  # also true for null and for a missing key
    if required and not shape.nullable:
        return invalid
    if not required and not shape.nullable and not shape.unchecked:
        return invalid & ~json.is_missing()
    if required and not shape.unchecked and (json.is_variant or json.absent is not None):
        return invalid & (~json.is_null() | json.is_missing())
    return invalid & ~json.is_null()


def _has_invalid(json: _Json) -> Column:
    """Return whether an unpacked container is NULL or has invalid contents."""
    shape, checks = json.shape, [json.value.isNull()]
    if shape.item is None:
        checks += [_is_invalid(member, required=s.required) for s, member in json.fields()]
        return any_of(checks)
    values = json.value if shape.key is None else f.map_values(json.value)
    checks.append(f.exists(values, lambda value: _is_invalid(json.item(value))))
    if shape.key is not None:
        checks.append(_has_invalid_keys(json))
    if shape.bounds:
        checks += _violations(_convert(json) if shape.unique else json.value, shape)
    return any_of(checks)


def _with_default(value: Column, json: _Json, field: Field) -> Column:
    if field.default is not NODEFAULT:
        missing = json.is_missing() if field.shape.nullable else json.is_null()
        value = f.when(missing, _default(field)).otherwise(value)
    return value.alias(field.name)


def _default(field: Field) -> Column:
    default, shape = field.default, field.shape
    if type(default) in {bytes, float, int, bool} or (
        type(default) is str and isinstance(shape.type, t.StringType)
    ):
        return f.lit(default).try_cast(shape.type)
    _, text = encode([default])
    return _convert(_Json(f.parse_json(f.lit(text[1:-1].decode())), _VARIANT, shape))
