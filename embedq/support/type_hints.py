"""Inspect type annotations: aliases, unions and the fields of records."""

import dataclasses
import inspect
import types
import typing
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any

import msgspec

from embedq.support.imports import imported_module


def is_alias(annotation: object) -> bool:
    """Return whether `annotation` was made by a `type` statement. It may have type arguments."""
    # typing_extensions has its own class.
    return type(typing.get_origin(annotation) or annotation).__name__ == "TypeAliasType"


def resolve_alias(annotation: Any) -> Any:  # noqa: ANN401
    """Return the type behind a `type` statement or a `NewType`."""
    if is_alias(annotation):
        alias = typing.get_origin(annotation) or annotation
        arguments = dict(zip(alias.__type_params__, typing.get_args(annotation), strict=False))
        return resolve_alias(_substitute(_alias_value(alias), arguments))
    if isinstance(annotation, typing.NewType):
        return resolve_alias(annotation.__supertype__)
    return annotation


@lru_cache(maxsize=512)
def _alias_value(alias: Any) -> object:  # noqa: ANN401
    """Return the value of an alias, with its quoted names evaluated if that is possible."""
    value = alias.__value__
    return _evaluate(value, alias.__module__, {alias.__name__: alias}, default=value)


def _evaluate(
    annotation: object, module: str, names: dict[str, object], default: object
) -> object:
    holder = type("holder", (), {"__annotations__": {"value": annotation}})
    namespace = getattr(imported_module(module), "__dict__", {})
    try:
        return typing.get_type_hints(holder, namespace, names, include_extras=True)["value"]
    except (NameError, AttributeError, TypeError, SyntaxError):
        return default


def _substitute(annotation: Any, arguments: Mapping[object, object]) -> object:  # noqa: ANN401
    """Replace the type variables in `annotation`."""
    if isinstance(annotation, typing.TypeVar):
        return arguments.get(annotation, annotation)
    if arguments and typing.get_origin(annotation) and getattr(annotation, "__parameters__", ()):
        return annotation[tuple(arguments.get(each, each) for each in annotation.__parameters__)]
    return annotation


def union_members(annotation: object) -> list[Any]:
    """Return the members of a union with aliases resolved, or the annotation itself."""
    annotation = resolve_alias(annotation)
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin in {typing.Union, types.UnionType}:
        return [member for each in arguments for member in union_members(each)]
    if origin is typing.Annotated and not any(isinstance(a, msgspec.Meta) for a in arguments):
        return union_members(arguments[0])
    return [annotation]


def strip_metadata(annotation: object) -> object:
    """Return the type inside `Annotated`, or the annotation itself."""
    if typing.get_origin(annotation) is typing.Annotated:
        return resolve_alias(typing.get_args(annotation)[0])
    return annotation


def class_of(annotation: object) -> Any:  # noqa: ANN401
    """Return an annotation without its type arguments, such as `list` for `list[int]`."""
    return typing.get_origin(annotation) or annotation


def is_typed_dict(annotation: object) -> bool:
    """Return whether `annotation` is a `TypedDict` of `typing` or `typing_extensions`."""
    return hasattr(class_of(annotation), "__required_keys__")


def field_names(cls: Any) -> list[str] | None:  # noqa: ANN401
    """Return the fields of a dataclass, attrs class, struct or pydantic model, or else None."""
    if not isinstance(cls, type):
        return None
    if dataclasses.is_dataclass(cls):
        return [field.name for field in dataclasses.fields(cls)]
    if issubclass(cls, msgspec.Struct):
        return list(cls.__struct_fields__)
    if hasattr(cls, "model_fields"):
        return list(cls.model_fields)
    if hasattr(cls, "__attrs_attrs__"):
        return [field.name for field in cls.__attrs_attrs__]
    return None


def field_types(annotation: object) -> dict[str, Any] | None:
    """Return the field types of a record, `TypedDict` or named tuple, or None for another type.

    Type arguments are applied. A field whose annotation cannot be evaluated has the type `Any`.
    """
    cls = class_of(annotation)
    if not isinstance(cls, type) or (fields := _declared_types(cls)) is None:
        return None
    parameters = getattr(cls, "__parameters__", ())
    arguments = dict(zip(parameters, typing.get_args(annotation), strict=False))
    return {name: _substitute(hint, arguments) for name, hint in fields.items()}


@lru_cache(maxsize=512)
def _declared_types(cls: Any) -> dict[str, object] | None:  # noqa: ANN401
    if hasattr(cls, "model_fields"):
        return {name: field.annotation for name, field in cls.model_fields.items()}
    names = field_names(cls)
    if names is None and issubclass(cls, tuple):
        names = getattr(cls, "_fields", None)
    if names is None and not is_typed_dict(cls):
        return None
    hints = _class_hints(cls)
    for base in vars(cls).get("__orig_bases__", ()):  # such as `class Orders(Page[Order])`
        for name, hint in (field_types(base) or {}).items():
            if hints.get(name) == (_declared_types(class_of(base)) or {})[name]:
                hints[name] = hint
    return {
        name: _unqualified(hints.get(name, Any)) for name in (hints if names is None else names)
    }


def _class_hints(cls: type) -> dict[str, object]:
    with suppress(NameError, AttributeError, TypeError):
        return typing.get_type_hints(cls, include_extras=True)
    hints = {}
    for base in reversed(cls.__mro__):
        with suppress(NameError):  # Python 3.14 evaluates annotations on access.
            for name, hint in inspect.get_annotations(base).items():
                hints[name] = _evaluate(hint, base.__module__, {cls.__name__: cls}, default=Any)
    return hints


def _unqualified(annotation: object) -> object:
    name = getattr(typing.get_origin(annotation), "_name", None)
    if name in {"Final", "Required", "NotRequired", "ReadOnly"}:
        return _unqualified(typing.get_args(annotation)[0])
    return annotation
