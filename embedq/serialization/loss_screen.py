"""Rule out a silent loss from the classes of the values in a body, without decoding it.

The screen is conservative: `losses` decides about every body that it does not clear. It examines
all values at one position of an annotation together, across bodies, so that its loops run in C.
"""

import gc
import os
import sys
import types
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from datetime import time
from enum import Enum, IntEnum, auto
from functools import cache, lru_cache, partial, reduce
from itertools import chain, permutations
from operator import attrgetter, iadd
from typing import Any, Final, Literal, NamedTuple, get_args

import msgspec

from embedq.serialization.losses import ARRAY_TYPES
from embedq.serialization.pydantic_dump import may_lose_fields, names_by_key, reads_other_keys
from embedq.serialization.roundtrip import BINARY_TYPES, SCALARS, has_named_zone
from embedq.support.type_hints import (
    class_of,
    field_names,
    field_types,
    is_kind,
    is_typed_dict,
    item_type,
    key_type,
    plain_members,
    tuple_length,
)

_NUMBERS: Final = (int, float, bool)
_CLASSES_MAX: Final = 256  # per screen, because classes can be generated from data
#: From this number of values, a function that checks all of them is worth its fixed cost.
_MANY: Final = 64
_JSON_SCALARS: Final = list[str | int | float | bool | None]
#: A column that no screen clears.
_DOUBTFUL: Final = (object(),)


class Verdict(IntEnum):
    """The result of a screen, in the order of the work that remains."""

    CLEAR = auto()
    #: A union can choose another class, or a model can read other keys. There is no loss if the
    #: decoded body is equal.
    AMBIGUOUS = auto()
    UNKNOWN = auto()


#: Returns the values at one position inside the given values, which all have the same class.
_Select = Callable[[Sequence[Any]], Collection[object]]


class _Plan(NamedTuple):
    """How to screen the instances of one class at one position."""

    parts: Sequence[tuple[_Select, "Screen"]] = ()
    verdict: Verdict = Verdict.CLEAR


_UNKNOWN: Final = _Plan(verdict=Verdict.UNKNOWN)


class Screen:
    """Screens the values at one position. This class accepts only instances of `leaves`."""

    def __init__(self, leaves: Iterable[object] = ()) -> None:
        self.leaves = frozenset(leaves)
        self.plans: dict[type, _Plan] = {}

    def assess(self, values: Sequence[object]) -> Verdict:
        """Return the verdict for all of `values`. They must not contain themselves."""
        verdict = Verdict.CLEAR
        pending: list[tuple[Screen, Any]] = [(self, values)]
        while pending:
            screen, column = pending.pop()
            classes = {type(*column)} if len(column) == 1 else set(map(type, column))
            for cls in classes:
                if cls in screen.leaves:
                    continue
                parts, own = screen.plans.get(cls) or screen.add_plan(cls)
                if own > verdict and (verdict := own) is Verdict.UNKNOWN:
                    return verdict
                is_whole = len(classes) == 1 and type(column) is list
                group = column if is_whole else [v for v in column if type(v) is cls]
                try:
                    for select, inner in parts:
                        selected = select(group)
                        if len(selected) >= _MANY and inner.has_only_json_scalars(selected):
                            continue
                        if not inner.leaves.issuperset(map(type, selected)):
                            pending.append((inner, selected))
                except (AttributeError, IndexError):  # an unset field, or a short tuple
                    return Verdict.UNKNOWN
        return verdict

    def has_only_json_scalars(self, _values: Collection[object], /) -> bool:
        """Return whether a fast check clears the values as strings, numbers, booleans or None."""
        return False

    def add_plan(self, cls: type) -> _Plan:
        """Make and cache the plan for the instances of `cls`."""
        if len(self.plans) >= _CLASSES_MAX:
            self.plans.clear()
        plan = self.plans[cls] = self._plan(cls)
        return plan

    def _plan(self, cls: type) -> _Plan:
        return _Plan() if issubclass(cls, str) and str in self.leaves else _UNKNOWN


_NOTHING: Final = Screen()


class _AnnotationScreen(Screen):
    """Plans are made on first use, so an annotation can be recursive."""

    def __init__(self, annotation: object, *, is_decoded: bool) -> None:
        super().__init__(SCALARS)

        self._members = plain_members(annotation)
        self._is_open = Any in self._members
        self._is_decoded = is_decoded and not self._is_open

    def has_only_json_scalars(self, values: Collection[object], /) -> bool:
        try:
            msgspec.convert(values, _JSON_SCALARS)  # faster than a call of `type` for each
        except (ValueError, msgspec.ValidationError):  # a Decimal is converted to a float
            return False
        return True

    def _plan(self, cls: type) -> _Plan:
        if issubclass(cls, Enum | str | int | float | os.PathLike):
            return _Plan()
        if cls is time:
            return _Plan([(lambda times: list(filter(has_named_zone, times)), _NOTHING)])
        if cls in BINARY_TYPES:
            members = [each for each in self._members if each is not types.NoneType]
            return _Plan() if all(each in BINARY_TYPES for each in members) else _UNKNOWN
        if issubclass(cls, dict):
            plan = self._dict_plan(cls)
        elif issubclass(cls, ARRAY_TYPES):
            plan = self._array_plan()
        else:
            plan = self._record_plan(cls)
        if plan is not _UNKNOWN and self._is_decoded and self._is_ambiguous():
            return plan._replace(verdict=Verdict.AMBIGUOUS)
        return plan

    def _is_ambiguous(self) -> bool:
        """Return whether pydantic chooses the member of a union by trying each of them."""
        records = [each for each in self._members if field_names(class_of(each)) is not None]
        mappings = self._containers(Mapping)
        if len(records) + len(mappings) <= 1:
            return False
        return bool(mappings) or not (_are_tagged(records) or _have_own_keys(records))

    def _containers(self, base: type) -> list[Any]:
        """Return the members that are a kind of `base`."""
        return [each for each in self._members if is_kind(each, base)]

    def _inner(self, annotation: object) -> Screen:
        return screen_for(annotation, is_decoded=self._is_decoded)

    def _dict_plan(self, cls: type) -> _Plan:
        members = [Any] if self._is_open else self._containers(Mapping)
        if len(members) != 1 or (self._is_decoded and self._is_ambiguous()):
            return _UNKNOWN
        if is_typed_dict(members[0]):
            fields = field_types(members[0]) or {}
            undeclared = (lambda dicts: set(_keys(dicts)).difference(fields), _NOTHING)
            parts = [(partial(_values_at, key), self._inner(each)) for key, each in fields.items()]
            return _Plan([undeclared, *parts])
        keys = plain_members(key_type(members[0]))
        is_exact = len(keys) == 1 and class_of(keys[0]) not in (Any, time, Literal)
        key_screen = Screen(keys if is_exact else [str])
        inner = self._inner(item_type(members[0], None))
        if cls is dict and str in key_screen.leaves and _can_use_referents():
            return _Plan([(partial(_values_of_text_keys, key_screen), inner)])
        return _Plan([(_keys, key_screen), (_values, inner)])

    def _array_plan(self) -> _Plan:
        not_arrays = [*self._containers(Mapping), str, *BINARY_TYPES]
        members = [each for each in self._containers(Iterable) if each not in not_arrays]
        if self._is_open:
            return _Plan([(_items, self)])
        if len(members) != 1 or field_names(class_of(members[0])) is not None:
            return _UNKNOWN
        if (length := tuple_length(members[0])) is None:
            return _Plan([(_items, self._inner(item_type(members[0], 0)))])
        other_length = (lambda arrays: [each for each in arrays if len(each) != length], _NOTHING)
        inner = (self._inner(item_type(members[0], index)) for index in range(length))
        parts = [(partial(_items_at, index), screen) for index, screen in enumerate(inner)]
        return _Plan([other_length, *parts])

    def _record_plan(self, cls: Any) -> _Plan:  # noqa: ANN401
        declared = [each for each in self._members if class_of(each) is cls]
        if field_names(cls) is None or not (self._is_open or len(declared) == 1):
            return _UNKNOWN
        parts: list[tuple[_Select, Screen]] = [
            (partial(_attributes, attrgetter(name)), self._inner(hint))
            for name, hint in (field_types(cls if self._is_open else declared[0]) or {}).items()
            # Any other value in a number field fails to decode, which is not silent.
            if not (self._is_decoded and hint in _NUMBERS)
        ]
        if getattr(cls, "model_config", {}).get("extra") == "allow":
            parts.append((partial(_attributes, attrgetter("model_extra")), self._inner(Any)))
        is_doubtful = self._is_decoded and may_lose_fields(cls)
        return _Plan(parts, Verdict.AMBIGUOUS if is_doubtful else Verdict.CLEAR)


def _are_tagged(records: list[Any]) -> bool:
    """Return whether the JSON of each record has a value that no other one accepts."""
    if all(is_kind(each, msgspec.Struct) for each in records):
        return True  # msgspec supports only tagged unions
    fields = [field_types(each) or {} for each in records]
    for name in fields[0]:
        hints = [each.get(name) for each in fields]
        if all(class_of(hint) is Literal for hint in hints):
            tags = [tag for hint in hints for tag in get_args(hint)]
            if len(set(tags)) == len(tags):
                return True
    return False


def _have_own_keys(records: list[Any]) -> bool:
    """Return whether each model requires a key that the JSON of each other one lacks."""
    if not all(map(_has_plain_keys, records)):
        return False
    return all(
        any(
            field.is_required()
            for name, field in reader.model_fields.items()
            if name not in writer.model_fields
        )
        for reader, writer in permutations(records, 2)
    )


def _has_plain_keys(cls: Any) -> bool:  # noqa: ANN401
    """Return whether `cls` is a model that reads and writes only the names of its fields."""
    return (
        hasattr(cls, "model_fields")
        and names_by_key(cls).keys() == cls.model_fields.keys()
        and cls.model_config.get("extra") != "allow"
        and not (cls.__pydantic_root_model__ or cls.model_computed_fields)
        and not (cls.__pydantic_decorators__.model_serializers or reads_other_keys(cls))
    )


def screen_for(annotation: object, *, is_decoded: bool) -> Screen:
    """Return the screen for an annotation. `is_decoded` is that of `losses`."""
    try:
        return _cached_screen(annotation, is_decoded=is_decoded)
    except TypeError:  # The annotation is not hashable.
        return _AnnotationScreen(annotation, is_decoded=is_decoded)


_cached_screen = lru_cache(maxsize=1024)(_AnnotationScreen)


def _keys(dicts: Sequence[dict[object, object]]) -> Collection[object]:
    return dicts[0] if len(dicts) == 1 else set().union(*dicts)


def _values(dicts: Sequence[dict[object, object]]) -> Collection[object]:
    if len(dicts) == 1:
        return dict.values(dicts[0])
    return list(chain.from_iterable(map(dict.values, dicts)))


def _values_of_text_keys(
    keys: Screen, dicts: Sequence[dict[object, object]]
) -> Collection[object]:
    """Return the values of built-in dicts, or `_DOUBTFUL` unless `keys` clears their keys."""
    if len(dicts) >= _MANY:
        values = gc.get_referents(*dicts)  # several times faster than iterating over each dict
        if len(values) == sum(map(len, dicts)):
            return values
    found = _keys(dicts)
    if keys.leaves.issuperset(map(type, found)) or keys.assess([*found]) is Verdict.CLEAR:
        return _values(dicts)
    return _DOUBTFUL


@cache
def _can_use_referents() -> bool:
    """Return whether the referents of a dict are its values, and its keys if one is not a str.

    This depends on the interpreter. The dict of an instance has a layout of its own.
    Without the GIL, `gc.get_referents` stops every thread, and waits for those in a long C call.
    """
    if not getattr(sys, "_is_gil_enabled", lambda: True)():
        return False
    instance = type("Probe", (), {})()
    instance.a = b""
    probes = [vars(instance), {"a": b""}, {"a": b"", 1: b""}]
    return [len(gc.get_referents(each)) for each in probes] == [1, 1, 4]


def _values_at(key: str, dicts: Sequence[dict[str, object]]) -> list[object]:
    return [each.get(key) for each in dicts]


def _items(arrays: Sequence[Iterable[object]]) -> list[object]:
    return reduce(iadd, arrays, [])


def _items_at(index: int, arrays: Sequence[Iterable[object]]) -> list[object]:
    return [tuple(each)[index] for each in arrays]


def _attributes(get: Callable[[object], object], records: Sequence[object]) -> list[object]:
    return [get(records[0])] if len(records) == 1 else list(map(get, records))
