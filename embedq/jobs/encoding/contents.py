"""Find what an annotation can contain, so that most values need no inspection."""

from __future__ import annotations

from collections.abc import Mapping, MutableMapping, MutableSequence, Sequence
from datetime import datetime, time
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Literal, NewType, TypeVar, Union, get_args

from embedq.support.type_hints import class_of, field_names, field_types, is_alias, resolve_alias

_MAPPINGS: Final = (dict, Mapping, MutableMapping)
_JSON: Final = (
    *(Any, object, NoneType, bool, int, float, str, Union, UnionType),
    *(list, Sequence, MutableSequence, *_MAPPINGS),
)


def is_datetime_marker(cls: type) -> bool:
    """Return whether `cls` is a class like `AwareDatetime`, which is no subclass of `datetime`."""
    return cls.__module__.startswith("pydantic") and "Datetime" in cls.__name__


class Contents:
    """What the values of an annotation can contain. `Any` counts as JSON.

    Attributes:
        has_times: Whether they can have a datetime or a time.
        is_json: Whether they have only JSON types and string keys outside of records.
        has_unions: Whether a union allows a type that JSON lacks, and another besides None.
    """

    def __init__(self, annotation: object) -> None:
        self.has_times = self.has_unions = False
        self.is_json = True
        self._seen: set[tuple[object, bool, bool]] = set()
        self._visit(annotation, in_record=False)

    def _visit(self, annotation: Any, *, in_record: bool, in_union: bool = False) -> None:  # noqa: ANN401
        origin, arguments = class_of(annotation), get_args(annotation)
        if origin is Literal:
            return
        if origin in (Union, UnionType):
            in_union |= len(arguments) - (NoneType in arguments) > 1
        elif origin is Annotated:
            arguments = arguments[:1]
        elif isinstance(origin, TypeVar):
            arguments = (origin.__bound__, *origin.__constraints__)
        elif origin in _MAPPINGS and arguments and arguments[0] not in (str, Any):
            self.is_json &= in_record
        elif origin not in _JSON and (origin, in_record, in_union) not in self._seen:
            self._seen.add((origin, in_record, in_union))
            self._visit_definition(origin, in_record=in_record, in_union=in_union)
        for each in arguments:
            self._visit(each, in_record=in_record, in_union=in_union)

    def _visit_definition(self, origin: object, *, in_record: bool, in_union: bool) -> None:
        if is_alias(origin) or isinstance(origin, NewType):
            self._visit(resolve_alias(origin), in_record=in_record, in_union=in_union)
        if not isinstance(origin, type):
            return
        fields = field_types(origin)
        if fields is None or issubclass(origin, tuple):
            self.is_json &= in_record
            self.has_unions |= in_union
        self.has_times |= is_datetime_marker(origin) or issubclass(origin, datetime | time)
        for each in (fields or {}).values():
            self._visit(each, in_record=in_record or field_names(origin) is not None)
