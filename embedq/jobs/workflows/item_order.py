"""Detect that a resumed job passes a list with its items in another order to a gather.

The digest of the calls ignores that order, because a list that is built from a set differs between
processes. The order matters if a result has items that the parent can match by position.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple, get_args, get_origin, get_type_hints
from zlib import crc32

import msgspec

from embedq.jobs.encoding.codec import parse_call
from embedq.jobs.workflows.default_fields import record_fields
from embedq.serialization.pydantic_dump import without_marks

if TYPE_CHECKING:
    from embedq.jobs.declaring.job import AnyJob, JobCall

#: For each parameter with lists: the checksums of its values, without and with their order.
ItemOrders = list[tuple[int, int]]
#: The name of a job, and the position or keyword of an argument.
_Parameter = tuple[str, int | str]

_split_object: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_split_array: Final = msgspec.json.Decoder(list[msgspec.Raw]).decode
_PARAMETERS_MAX: Final = 200


class _ListArgument(NamedTuple):
    parameter: _Parameter
    value: object
    raw: msgspec.Raw
    #: The JSON in which only the lists keep their order.
    ordered: bytes


def unordered(value: msgspec.Raw) -> bytes:
    """Sort the items of a value, because the order of a set differs between processes."""
    data = bytes(value)
    if data[0] not in b"[{":
        return data
    if _is_nested(data):
        with suppress(ValueError, RecursionError):
            return _sorted_json(data)
    return data[:1] + b",".join(sorted(data[1:-1].split(b",")))


def _is_nested(data: bytes) -> bool:
    return data.count(b"[") + data.count(b"{") > 1


def _sorted_json(data: bytes) -> bytes:
    if data[:1] == b"[":
        return b"[%b]" % b",".join(sorted(map(_sorted_json, map(bytes, _split_array(data)))))
    if data[:1] == b"{":
        fields = _split_object(data).items()
        return _sorted_object((key, _sorted_json(bytes(each))) for key, each in fields)
    return data


def _sorted_object(members: Iterable[tuple[str, bytes]]) -> bytes:
    return b"{%b}" % b",".join(sorted(b"%a:%b" % member for member in members))


def _with_ordered_lists(value: object, raw: msgspec.Raw) -> bytes:
    """Like `unordered`, but keep the order of the sequences in `value`, which `raw` encodes."""
    data = bytes(raw)
    if b"[" not in data:
        return unordered(raw)
    if data[:1] == b"[" and isinstance(value, list | tuple):
        if not _is_nested(data):
            return data
        return b"[%b]" % b",".join(map(_with_ordered_lists, value, _split_array(data)))
    if data[:1] == b"{":
        members = _split_object(data)
        values = _member_values(value, members)
        return _sorted_object(
            (key, _with_ordered_lists(values.get(key), each)) for key, each in members.items()
        )
    return unordered(raw)


def _member_values(value: object, keys: Iterable[str]) -> dict[str, object]:
    """Return the values of a mapping or a record by the `keys` of its JSON object."""
    if isinstance(value, Mapping):
        return dict(zip(keys, value.values(), strict=True))
    cls: type = type(value)
    fields = record_fields(cls)
    return {key: getattr(value, each.attribute) for each in fields for key in each.keys}


def _list_arguments(body: bytes, jobs: Mapping[str, AnyJob]) -> Iterator[_ListArgument]:
    """Yield the arguments of a call that can contain a list."""
    call = parse_call(without_marks(body))
    arguments: list[tuple[Any, msgspec.Raw]] = [*enumerate(call.args), *call.kwargs.items()]
    with_lists = [(key, raw) for key, raw in arguments if b"[" in bytes(raw)]
    if not with_lists:
        return
    with suppress(Exception):  # validators are application code
        args, kwargs = jobs[call.job].codec.decode(call)
        for key, raw in with_lists:
            value = kwargs[key] if isinstance(key, str) else args[key]
            yield _ListArgument((call.job, key), value, raw, _with_ordered_lists(value, raw))


def _checksums(
    bodies: Iterable[bytes], jobs: Mapping[str, AnyJob]
) -> dict[_Parameter, tuple[int, int]]:
    checksums: dict[_Parameter, tuple[int, int]] = {}
    for body in bodies:
        for argument in _list_arguments(body, jobs):
            content, order = checksums.get(argument.parameter, (0, 0))
            checksums[argument.parameter] = (
                crc32(unordered(argument.raw), content),
                crc32(argument.ordered, order),
            )
    return dict(islice(checksums.items(), _PARAMETERS_MAX))


def item_orders(bodies: Iterable[bytes], jobs: Mapping[str, AnyJob]) -> ItemOrders:
    """Return the checksums of the lists in the arguments of calls."""
    return list(_checksums(bodies, jobs).values())


def has_reordered_result(
    stored: ItemOrders, calls: Sequence[JobCall[Any]], results: Iterable[tuple[int, object]]
) -> bool:
    """Return whether a result has a sequence as long as a list of its call in another order.

    `results` contains the position of each call that has a result, and that result.
    """
    with_sequences = [
        (calls[position], lengths)
        for position, result in results
        if (lengths := {*_lengths(result, calls[position].job.result_codec.annotation)})
    ]
    if not with_sequences:
        return False
    jobs = {call.job.name: call.job for call in calls}
    contents = {content for content, _ in stored}
    reordered = {
        parameter
        for parameter, current in _checksums((call.body for call in calls), jobs).items()
        if current[0] in contents and current not in stored
    }
    return bool(reordered) and any(
        argument.parameter in reordered
        and argument.parameter[1] not in call._set_arguments  # noqa: SLF001
        and not lengths.isdisjoint(_lengths(argument.value, Any))
        for call, lengths in with_sequences
        for argument in _list_arguments(call.body, jobs)
    )


def _lengths(value: object, annotation: object) -> Iterator[int]:
    """Yield the length of each sequence of several items in a value, unless its type fixes it."""
    cls: type = type(value)
    if isinstance(value, Mapping):
        for item in value.values():
            yield from _lengths(item, annotation)
    elif fields := record_fields(cls):
        for field in fields:
            item = getattr(value, field.attribute, None)
            yield from _lengths(item, _field_types(cls).get(field.attribute))
    elif isinstance(value, list | tuple):
        is_fixed = isinstance(value, tuple) and (
            hasattr(value, "_fields") or _has_fixed_tuple(annotation, len(value))
        )
        if len(value) > 1 and not is_fixed:
            yield len(value)
        for item in value:
            yield from _lengths(item, annotation)


@lru_cache(maxsize=256)
def _field_types(cls: type) -> dict[str, Any]:
    with suppress(Exception):  # evaluating an annotation runs application code
        return get_type_hints(cls)
    return {}


def _has_fixed_tuple(annotation: object, length: int) -> bool:
    """Return whether an annotation contains a tuple type of exactly `length` items."""
    members = get_args(annotation)
    if get_origin(annotation) is tuple and len(members) == length and members[-1] is not ...:
        return True
    return any(_has_fixed_tuple(each, length) for each in members)
