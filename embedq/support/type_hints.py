"""Inspect type annotations: aliases, unions and the fields of records."""

import dataclasses
import inspect
import types
import typing
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final

import msgspec

from embedq.support.imports import imported_module

_UNRESOLVED: Final = (NameError, AttributeError, TypeError, SyntaxError)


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


def _alias_value(alias: Any) -> object:  # noqa: ANN401
    """Return the value of an alias, with its quoted names evaluated if that is possible."""
    with suppress(*_UNRESOLVED):
        return _evaluate_alias(alias)
    return alias.__value__


@lru_cache(maxsize=512)  # A failure is not cached, because the name may be defined later.
def _evaluate_alias(alias: Any) -> object:  # noqa: ANN401
    return _evaluate(alias.__value__, alias)


def _evaluate(annotation: object, owner: Any) -> object:  # noqa: ANN401
    """Evaluate the quoted names in an annotation of a class or an alias."""
    holder = type("holder", (), {"__annotations__": {"value": annotation}})
    namespace = getattr(imported_module(owner.__module__), "__dict__", {})
    names = {owner.__name__: owner}
    return typing.get_type_hints(holder, namespace, names, include_extras=True)["value"]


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


def plain_members(annotation: object) -> list[Any]:
    """Return the members of a union without metadata. One that allows every value is `Any`."""
    members = []
    for each in union_members(annotation):
        if (inner := strip_metadata(each)) is not each:
            members += plain_members(inner)
        else:
            members.append(Any if each is object or isinstance(each, typing.TypeVar) else each)
    return members


def key_type(annotation: object) -> object:
    """Return the type of the keys of a dict that has the given annotation."""
    mappings = [each for each in plain_members(annotation) if is_kind(each, Mapping)]
    return _union(
        [(typing.get_args(each) or (Any,))[0] for each in mappings if not is_typed_dict(each)]
    )


def item_type(annotation: object, key: Any) -> object:  # noqa: ANN401
    """Return the type of the item at a key or index of a container with the given annotation."""
    found = []
    for member in plain_members(annotation):
        arguments = typing.get_args(member)
        if (fields := field_types(member)) is not None:
            by_index: Any = dict(enumerate(fields.values())) if is_kind(member, tuple) else {}
            found += [each[key] for each in (fields, by_index) if key in each]
        elif tuple_length(member) is not None:
            found += [each for index, each in enumerate(arguments) if index == key]
        elif arguments and is_kind(member, Iterable):
            is_mapping = is_kind(member, Mapping)  # `Counter[str]` has no argument for its values
            found += arguments[1:] if is_mapping else arguments[:1]
    return _union(found)


def tuple_length(annotation: object) -> int | None:
    """Return the number of items of a named tuple or an annotation like `tuple[int, str]`."""
    if not is_kind(annotation, tuple):
        return None
    items = field_types(annotation) or typing.get_args(annotation)
    return len(items) if items and ... not in items else None


def is_kind(annotation: object, base: type) -> bool:
    """Return whether the class of an annotation is a subclass of `base`."""
    return isinstance(cls := class_of(annotation), type) and issubclass(cls, base)


def _union(members: list[Any]) -> object:
    return typing.Union[tuple(members)] if members else Any  # noqa: UP007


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


_cached_hints = lru_cache(maxsize=512)(typing.get_type_hints)


def _class_hints(cls: type) -> dict[str, object]:
    with suppress(*_UNRESOLVED):
        return dict(_cached_hints(cls, include_extras=True))
    hints: dict[str, object] = {}
    for base in reversed(cls.__mro__):
        with suppress(NameError):  # Python 3.14 evaluates annotations on access.
            for name, hint in inspect.get_annotations(base).items():
                hints[name] = Any
                with suppress(*_UNRESOLVED):
                    hints[name] = _evaluate(hint, base)
    return hints


def _unqualified(annotation: object) -> object:
    name = getattr(typing.get_origin(annotation), "_name", None)
    if name in {"Final", "Required", "NotRequired", "ReadOnly"}:
        return _unqualified(typing.get_args(annotation)[0])
    return annotation
