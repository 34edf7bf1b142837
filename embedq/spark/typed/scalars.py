"""Expressions that parse and check single values by the rules of a Python consumer.

Spark's own conversions accept more: they read "1,50" as 150 and "2026" as a timestamp.
"""

from __future__ import annotations

import operator
from collections.abc import Sequence
from typing import Final

from pyspark.sql import Column, functions as f, types as t

from embedq.spark.typed.shapes import Shape

_DATE: Final = r"(?!0000)\d{4}-\d\d-\d\d"
#: Text that may be cast to a date: it has a hyphen after the year, or is only a four-digit year.
_SPARK_DATE: Final = r"\d-|\A\s*\d{4}\s*\z"
_MINUTES: Final = r"(?:[01]\d|2[0-3]):[0-5]\d"
_ZONE: Final = r"(?:[Zz]|[+-](?:[01]\d|2[0-3]):?[0-5]\d)"
_TIME: Final = rf"{_MINUTES}:[0-5]\d(?:\.\d+)?"
_PYDANTIC_TIME: Final = rf"{_MINUTES}(?::[0-5]\d(?:\.\d+)?)?"
_NUMBER: Final = r"[+-]?(?:\d++\.?\d*+|\.\d++)(?:[eE][+-]?\d{1,3})?"
_UUID: Final = r"\p{XDigit}{8}(?:-\p{XDigit}{4}){3}-\p{XDigit}{12}"
#: Only the last component of a duration can have a fraction.
_AMOUNT: Final = r"\d{1,9}(?:\.\d+(?=.\z))?"
_HOURS: Final = rf"(?:T(?=\d)(?:{_AMOUNT}H)?(?:{_AMOUNT}M)?(?:{_AMOUNT}S)?)?"
#: For each string format, the patterns that msgspec and pydantic accept.
_FORMATS: Final = {
    "UUID": (
        rf"{_UUID}|\p{{XDigit}}{{32}}",
        rf"(?:urn:uuid:)?{_UUID}|\{{{_UUID}\}}|\p{{XDigit}}{{32}}",
    ),
    "time": (f"{_TIME}{_ZONE}?", f"{_PYDANTIC_TIME}{_ZONE}?"),
    "duration": (
        rf"(?i)[+-]?P(?=.)(?:{_AMOUNT}D)?{_HOURS}",
        (
            rf"[+-]?(?:P(?=.)(?:{_AMOUNT}[YMWD]){{0,4}}{_HOURS}|\d{{1,6}}:[0-5]\d:[0-5]\d(?:\.\d+)?"
            rf"|{_MINUTES}|\d{{1,9}} ?(?i:d|days?)(?:,? ?[012]?\d:[0-5]\d:[0-5]\d(?:\.\d+)?)?)"
        ),
    ),
}
#: pydantic reads a larger Unix time as milliseconds.
_MAX_EPOCH_S: Final = 2 * 10**10
#: The years 1 to 9999, in days and in seconds since the epoch.
_DAYS: Final = (-719_162, 2_932_896)
_SECONDS: Final = (_DAYS[0] * 86_400, _DAYS[1] * 86_400 + 86_399)
_LENGTH_BOUNDS: Final = {"min_length": operator.ge, "max_length": operator.le}


def any_of(conditions: Sequence[Column]) -> Column:
    """Combine conditions with OR in a balanced tree, because Spark recurses over its depth."""
    if len(conditions) <= 1:
        return conditions[0] if conditions else f.lit(False)
    middle = len(conditions) // 2
    return any_of(conditions[:middle]) | any_of(conditions[middle:])


def members(value: Column, type: t.StructType) -> dict[str, Column]:
    """Return the fields of a struct by name. Spark's own lookup ignores case."""
    if len({name.lower() for name in type.names}) == len(type.names):
        return {name: value.getField(name) for name in type.names}
    numbered = t.StructType([t.StructField(f"_{n}", s.dataType) for n, s in enumerate(type)])
    value = value.cast(numbered)
    return {name: value.getField(f"_{n}") for n, name in enumerate(type.names)}


def _matches(text: Column, pattern: str) -> Column:
    return text.rlike(rf"\A(?:{pattern})\z")


def from_variant(value: Column, shape: Shape) -> Column:
    """Convert a JSON value to a scalar type. The result is NULL if the value does not match."""
    type = shape.type
    if isinstance(type, t.LongType | t.BooleanType):
        return f.when(
            f.schema_of_variant(value) == type.simpleString().upper(), value.try_cast(type)
        )
    if isinstance(type, t.DoubleType):
        number = value.try_cast(type)
        accepted = ~f.schema_of_variant(value).isin("STRING", "BOOLEAN")
        return f.when(accepted | ~is_finite(number) if shape.coerces else accepted, number)
    if isinstance(type, t.DateType) and shape.decoder == "spark":
        text = value.try_cast("binary").cast("string")  # NULL unless the value is a JSON string
        return f.when(text.rlike(_SPARK_DATE), text.try_cast(type))
    is_time = isinstance(type, t.DateType | t.TimestampType | t.TimestampNTZType)
    if isinstance(type, t.DecimalType) or shape.unchecked or (is_time and shape.coerces):
        return from_text(value.try_cast("string"), shape)
    text = value.try_cast("binary").cast("string")  # only a JSON string can be cast to binary
    if shape.format == "duration" and shape.coerces:
        seconds = value.try_cast("string")
        is_seconds = text.isNull() & (f.abs(seconds.try_cast("double")) < _MAX_EPOCH_S)
        return f.when(is_seconds, seconds).otherwise(from_text(text, shape))
    return from_text(text, shape)


def from_text(text: Column, shape: Shape) -> Column:  # noqa: PLR0911
    """Convert a JSON string or object key. The result is NULL if the text does not match."""
    type = shape.type
    if shape.format in _FORMATS:
        return f.when(_matches(text, _FORMATS[shape.format][shape.decoder != "msgspec"]), text)
    if isinstance(type, t.TimestampType | t.TimestampNTZType):
        return _timestamp(text, shape)
    if isinstance(type, t.DateType):
        midnight = rf"(?:[T ]00:00(?::00(?:\.0+)?)?{_ZONE}?)?" if shape.coerces else ""
        suffix = "(?:[T ].*)?" if shape.unchecked else midnight
        return f.when(_matches(text, _DATE + suffix), text.try_cast(type))
    if isinstance(type, t.BinaryType) and shape.decoder != "spark":
        return _binary(text, shape.encoding)
    if isinstance(type, t.DecimalType) and shape.unchecked:
        grouped = _matches(text, r"-?[1-9]\d{0,2}(?:,\d{3}){1,12}(?:\.\d+)?")
        text = f.when(grouped, f.translate(text, ",", "")).otherwise(text)
    if isinstance(type, t.FractionalType):
        return f.when(_matches(text, _NUMBER), text.try_cast(type))
    if isinstance(type, t.LongType) and shape.decoder == "msgspec":
        return f.when(_matches(text, r"-?(?:0|[1-9]\d*)"), text.try_cast(type))
    return text.try_cast(type)


def _binary(text: Column, encoding: str | None) -> Column:
    if encoding == "utf8":
        return text.cast("binary")
    if encoding == "hex":
        return f.when(f.length(text) % 2 == 0, f.unhex(text))
    if encoding == "base64":  # pydantic also accepts the URL-safe alphabet and missing padding
        valid = _matches(text, r"[\w+/-]*+={0,2}")
        text = f.translate(text, "-_", "+/")
    else:
        valid = _matches(text, r"[\p{Alnum}+/]*+={0,2}") & (f.octet_length(text) % 4 == 0)
    return f.when(valid, f.try_to_binary(text, f.lit("base64")))


def _timestamp(text: Column, shape: Shape) -> Column:
    """Parse a timestamp regardless of the session's time zone. A naive value is read as UTC."""
    naive = isinstance(shape.type, t.TimestampNTZType)
    zone = "" if naive else _ZONE if shape.format == "aware" else f"{_ZONE}?"
    pattern = f"{_DATE}[Tt ]{_TIME if shape.decoder == 'msgspec' else _PYDANTIC_TIME}{zone}"
    full = f.upper(text)
    if shape.decoder != "msgspec":
        if shape.coerces and shape.format != "aware":
            pattern += f"|{_DATE}"
        full = f.regexp_replace(full, r"\A(.{10})\z", "$1T00:00")
        full = f.regexp_replace(full, r"\A(.{16})(?!:)", "$1:00")
    if not naive:
        full = f.regexp_replace(full, r"\A(.{19}[.\d]*)\z", "$1Z")
    value = full.try_cast(shape.type)
    if shape.decoder == "msgspec":  # it rounds to microseconds, whereas Spark truncates
        value = f.timestamp_add("MICROSECOND", text.rlike(r"\.\d{6}[5-9]").cast("int"), value)
    # The form that embedq writes needs only one pattern match.
    usual = rf"{_DATE}T\d\d:\d\d:\d\d(?:\.\d{{1,6}})?" + ("" if naive else r"(?:Z|[+-]\d\d:\d\d)")
    result = f.when(_matches(text, usual), text.try_cast(shape.type))
    result = result.when(_matches(text, pattern), value)
    if naive or not shape.coerces:
        return result
    number = text.try_cast("decimal(21,6)")
    micros = number * f.when(f.abs(number) > _MAX_EPOCH_S, 1000).otherwise(10**6)
    is_epoch = _matches(text, r"-?\d++(?:\.\d++(?:E\d\d?)?)?") & (micros / 10**6).between(
        *_SECONDS
    )
    return result.when(is_epoch, f.timestamp_micros(f.round(micros).try_cast("long")))


def is_finite(value: Column) -> Column:
    """Return whether a float is neither infinite nor NaN, which Spark orders above infinity."""
    return f.abs(value) < float("inf")


def in_python_range(value: Column, type: t.DataType) -> Column:
    """Return whether a date or timestamp is in the years 1 to 9999."""
    if isinstance(type, t.TimestampType):
        return f.unix_seconds(value).between(*_SECONDS)
    return f.unix_date(value.cast("date")).between(*_DAYS)


def constraints(value: Column, shape: Shape) -> dict[str, Column]:
    """Return the conditions that a converted value must meet, by their descriptions."""
    conditions = {}
    if shape.choices:
        conditions[f"must be one of {list(shape.choices)!r}"] = value.isin(*shape.choices)
    for name, bound in shape.bounds:
        if name in _LENGTH_BOUNDS:
            length = f.length(value) if shape.item is None else f.size(value)
            condition = _LENGTH_BOUNDS[name](length, bound)
        else:
            condition = getattr(operator, name)(value, f.lit(bound))
        conditions[f"must satisfy {name}={bound}"] = condition
    return conditions
