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


class Contents:
    """What the values of an annotation can contain. `Any` counts as JSON.

    Attributes:
        has_times: Whether they can have a datetime or a time.
        is_json: Whether they have only JSON types and string keys outside of records.
    """

    def __init__(self, annotation: object) -> None:
        self.has_times = False
        self.is_json = True
        self._seen: set[tuple[object, bool]] = set()
        self._visit(annotation, in_record=False)

    def _visit(self, annotation: Any, *, in_record: bool) -> None:  # noqa: ANN401
        origin, arguments = class_of(annotation), get_args(annotation)
        if origin is Literal:
            return
        if origin is Annotated:
            arguments = arguments[:1]
        elif isinstance(origin, TypeVar):
            arguments = (origin.__bound__, *origin.__constraints__)
        elif origin in _MAPPINGS and arguments and arguments[0] not in (str, Any):
            self.is_json &= in_record
        elif origin not in _JSON and (origin, in_record) not in self._seen:
            self._seen.add((origin, in_record))
            self._visit_definition(origin, in_record=in_record)
        for each in arguments:
            self._visit(each, in_record=in_record)

    def _visit_definition(self, origin: object, *, in_record: bool) -> None:
        if is_alias(origin) or isinstance(origin, NewType):
            self._visit(resolve_alias(origin), in_record=in_record)
        if not isinstance(origin, type):
            return
        fields = field_types(origin)
        if fields is None or issubclass(origin, tuple):
            self.is_json &= in_record
        # Such as `AwareDatetime`, which is not a subclass of `datetime`.
        is_marker = origin.__module__.startswith("pydantic") and "Datetime" in origin.__name__
        self.has_times |= is_marker or issubclass(origin, datetime | time)
        for each in (fields or {}).values():
            self._visit(each, in_record=in_record or field_names(origin) is not None)
