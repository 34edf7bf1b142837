"""Describe message types: their Spark types, and the JSON that their consumers accept."""

from __future__ import annotations

import enum
from collections.abc import Iterable
from dataclasses import dataclass, replace
from decimal import Decimal
from typing import Any, Final, Literal, NamedTuple, get_args

import msgspec
from msgspec import NODEFAULT, inspect as mi
from pyspark.sql import types as t

from embedq.errors import InvalidOption

#: What decides which JSON is valid. "spark" is a DDL schema, which has no consumer. "validator" is
#: a pydantic field whose input passes through user code first.
Decoder = Literal["spark", "msgspec", "pydantic", "strict pydantic", "validator"]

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
_FORMATS: Final[dict[type, str]] = {
    mi.UUIDType: "UUID",
    mi.TimeType: "time",
    mi.TimeDeltaType: "duration",
}
_INPUT_VALIDATORS: Final = ("BeforeValidator", "WrapValidator", "PlainValidator", "SkipValidation")
_INPUT_SETTINGS: Final = ("coerce_numbers_to_str", "str_strip_whitespace", "strip_whitespace")
#: Default factories with a constant result. Others, such as uuid4, have no Spark equivalent.
_EMPTY_FACTORIES: Final = (list, dict, set, frozenset, tuple)


@dataclass(frozen=True)
class Shape:
    """A value's Spark type and JSON form.

    Attributes:
        fields: The fields of a struct.
        tag: The tag of a msgspec struct, which has no column.
        closed: The struct forbids unknown keys.
        key: The keys of a map.
        item: The elements of an array or the values of a map.
        unique: The array is a set.
        encoding: For the bytes fields of pydantic models: "utf8", "base64" or "hex".
        format: "UUID", "time" or "duration" for a string; "aware" for a timestamp.
        choices: The values of an Enum or Literal.
        bounds: Constraints by name, such as `("ge", 0)` and `("max_length", 9)`.
    """

    type: t.DataType
    nullable: bool = False
    fields: tuple[Field, ...] = ()
    decoder: Decoder = "spark"
    tag: Field | None = None
    closed: bool = False
    key: Shape | None = None
    item: Shape | None = None
    unique: bool = False
    encoding: str | None = None
    format: str | None = None
    choices: tuple[Any, ...] = ()
    bounds: tuple[tuple[str, Any], ...] = ()

    @property
    def unchecked(self) -> bool:
        """Whether the valid input is unknown, so that anything convertible is accepted."""
        return self.decoder in {"spark", "validator"}

    @property
    def coerces(self) -> bool:
        """Whether alternative forms are valid, such as a Unix time for a timestamp."""
        return self.decoder not in {"msgspec", "strict pydantic"}

    @property
    def json_fields(self) -> tuple[Field, ...]:
        """The fields, followed by the tag."""
        return self.fields if self.tag is None else (*self.fields, self.tag)

    @property
    def json_keys(self) -> list[str]:
        """All keys that the struct reads."""
        return [key for field in self.json_fields for key in field.keys]


@dataclass(frozen=True)
class Field:
    """A struct field. Any of its JSON `keys` is read, and the first one is written."""

    name: str
    keys: tuple[str, ...]
    shape: Shape
    required: bool = True
    default: object = NODEFAULT


class _Context(NamedTuple):
    """A position in a type: its path for errors, the enclosing classes and the decoder."""

    path: str = "$"
    parents: tuple[Any, ...] = ()
    decoder: Decoder = "msgspec"

    def child(self, step: str) -> _Context:
        return self._replace(path=self.path + step)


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
        key, item = from_spark_type(type.keyType), from_spark_type(type.valueType)
        return Shape(type, nullable, key=key, item=item)
    return Shape(type, nullable)


def from_python_type(annotation: object) -> Shape:
    """Describe a Python type. Raises InvalidOption if a field has no Spark equivalent."""
    return _shape(_inspect(annotation, "$"), _Context())


def _inspect(annotation: object, path: str) -> mi.Type:
    try:
        return mi.type_info(annotation)
    except (TypeError, NameError) as error:
        raise _unsupported(path, str(error)) from error


def _shape(info: mi.Type, context: _Context) -> Shape:
    if isinstance(info, mi.Metadata):
        return _shape(info.type, context)
    if isinstance(info, mi.UnionType):
        members = [member for member in info.types if not isinstance(member, mi.NoneType)]
        if len(members) != 1:
            raise _unsupported(context.path, "a union of several types")
        return replace(_shape(members[0], context), nullable=True)
    if isinstance(info, mi.CollectionType):
        item = _shape(info.item_type, context.child("[]"))
        unique = isinstance(info, mi.SetType | mi.FrozenSetType)
        shape = Shape(t.ArrayType(item.type), item=item, unique=unique)
    elif isinstance(info, mi.DictType):
        key = _shape(info.key_type, context.child("[]"))
        item = _shape(info.value_type, context.child("[]"))
        shape = Shape(t.MapType(key.type, item.type), key=key, item=item)
    elif isinstance(info, mi.BytesType):
        configs = [cls.model_config for cls in context.parents if hasattr(cls, "model_config")]
        setting = "ser_json_bytes" if context.decoder == "validator" else "val_json_bytes"
        shape = Shape(
            t.BinaryType(), encoding=configs[-1].get(setting, "utf8") if configs else None
        )
    elif (scalar := _scalar_type(info)) is None:
        return _struct(info, context)
    elif context.decoder == "validator":
        shape = Shape(scalar)
    else:
        shape = Shape(scalar, format=_format(info), choices=_choices(info))
    shape = replace(shape, decoder=context.decoder)
    return _with_bounds(shape, [info]) if context.decoder == "msgspec" else shape


def _format(info: mi.Type) -> str | None:
    if isinstance(info, mi.DateTimeType):
        return "aware" if info.tz else None
    if isinstance(info, mi.CustomType):
        return "aware" if info.cls.__name__ == "AwareDatetime" else None
    return _FORMATS.get(type(info))


def _choices(info: mi.Type) -> tuple[Any, ...]:
    if isinstance(info, mi.EnumType):
        # Flags, and other enums that override `_missing_`, accept more than their members.
        owner = next(cls for cls in info.cls.__mro__ if "_missing_" in vars(cls))
        values = tuple(member.value for member in info.cls) if owner is enum.Enum else ()
    else:
        values = info.values if isinstance(info, mi.LiteralType) else ()
    return values if all(type(value) in {str, int, float, bool} for value in values) else ()


def _with_bounds(shape: Shape, sources: Iterable[object]) -> Shape:
    """Add the numeric or length constraints of msgspec types or pydantic metadata."""
    if shape.unchecked or shape.format or shape.fields:
        return shape
    if isinstance(shape.type, t.NumericType):
        names = ["gt", "ge", "lt", "le"]
    else:
        names = ["min_length", "max_length"]
    bounds = [
        (name, float(bound) if isinstance(bound, int) and abs(bound) >= 1 << 63 else bound)
        for source in sources
        for name in names
        if isinstance(bound := getattr(source, name, None), int | float | Decimal)
    ]
    return replace(shape, bounds=tuple(bounds))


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


def _struct(info: mi.Type, context: _Context) -> Shape:
    cls: Any = getattr(info, "cls", None)
    if cls in context.parents:
        raise _unsupported(context.path, "a recursive type")
    context = context._replace(parents=(*context.parents, cls))
    tag, closed = None, False
    if hasattr(cls, "model_fields") and not cls.__pydantic_root_model__:
        validators = cls.__pydantic_decorators__.model_validators.values()
        custom = context.decoder == "validator" or any(v.info.mode != "after" for v in validators)
        context = context._replace(decoder="validator" if custom else "pydantic")
        fields = [_pydantic_field(name, context.child(f".{name}")) for name in cls.model_fields]
        closed = not custom and cls.model_config.get("extra") == "forbid"
    elif getattr(info, "array_like", False) or not isinstance(
        info, mi.StructType | mi.DataclassType | mi.TypedDictType
    ):
        name = cls.__name__ if cls else type(info).__name__.removesuffix("Type")
        raise _unsupported(context.path, name)
    else:
        fields = [
            Field(
                name=field.name,
                keys=(field.encode_name,),
                shape=_shape(field.type, context.child(f".{field.name}")),
                required=field.required,
                default=_default(field),
            )
            for field in info.fields
        ]
    if isinstance(info, mi.StructType):
        closed = info.forbid_unknown_fields
        if info.tag_field is not None:
            values: Any = (info.tag,)
            shape = _shape(mi.LiteralType(values), context)
            tag = Field(info.tag_field, (info.tag_field,), shape, required=False)
    struct = t.StructType([t.StructField(field.name, field.shape.type) for field in fields])
    return Shape(struct, fields=tuple(fields), decoder=context.decoder, tag=tag, closed=closed)


def _pydantic_decoder(model: Any, name: str) -> Decoder:  # noqa: ANN401
    field, config = model.model_fields[name], model.model_config
    validators = [v.info for v in model.__pydantic_decorators__.field_validators.values()]
    validators += [v.info for v in model.__pydantic_decorators__.validators.values()]
    if (
        any(v.mode != "after" and {name, "*"} & set(v.fields) for v in validators)
        or any(map(_changes_input, (field.annotation, *field.metadata)))
        or (_contains(field.annotation, str) and any(map(config.get, _INPUT_SETTINGS)))
    ):
        return "validator"
    settings = [config.get("strict"), *(getattr(m, "strict", None) for m in field.metadata)]
    strict = next((value for value in reversed(settings) if value is not None), False)
    return "strict pydantic" if strict else "pydantic"


def _contains(annotation: object, cls: type) -> bool:
    return annotation is cls or any(_contains(arg, cls) for arg in get_args(annotation))


def _changes_input(annotation: object) -> bool:
    return (
        type(annotation).__name__ in _INPUT_VALIDATORS
        or any(getattr(annotation, name, None) is True for name in _INPUT_SETTINGS)
        or any(map(_changes_input, get_args(annotation)))
    )


def _pydantic_field(name: str, context: _Context) -> Field:
    model, path = context.parents[-1], context.path
    fields = model.model_fields
    field = fields[name]
    if context.decoder != "validator":
        context = context._replace(decoder=_pydantic_decoder(model, name))
    key = field.validation_alias or name
    if not isinstance(key, str):
        raise _unsupported(path, type(key).__name__)
    # put() writes whichever of the name and the alias the model accepts.
    aliases = [other.validation_alias for other in fields.values()]
    return Field(
        name=name,
        keys=(key,) if key == name or name in aliases else (key, name),
        shape=_with_bounds(_shape(_inspect(field.annotation, path), context), field.metadata),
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
