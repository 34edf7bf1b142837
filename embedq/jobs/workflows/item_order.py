"""Detect that a resumed job passes a list with its items in another order to a gather.

The digest of the calls ignores that order, because a list that is built from a set differs between
processes. The order matters if a result has items that the parent can match by position.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Any, Final
from zlib import crc32

import msgspec

from embedq.jobs.encoding.codec import parse_call
from embedq.jobs.workflows.default_fields import record_fields
from embedq.serialization.pydantic_dump import without_marks

if TYPE_CHECKING:
    from embedq.jobs.declaring.job import AnyJob

#: For each parameter with lists: the checksums of its values, without and with their order.
ItemOrders = list[tuple[int, int]]

_split_object: Final = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_split_array: Final = msgspec.json.Decoder(list[msgspec.Raw]).decode
_PARAMETERS_MAX: Final = 200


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
    fields = record_fields(value.__class__)
    return {key: getattr(value, each.attribute) for each in fields for key in each.keys}


def item_orders(bodies: Iterable[bytes], jobs: Mapping[str, AnyJob]) -> ItemOrders:
    """Return the checksums of the lists in the arguments of calls."""
    checksums: dict[tuple[str, int | str], tuple[int, int]] = {}
    for call in map(parse_call, map(without_marks, bodies)):
        arguments: list[tuple[Any, msgspec.Raw]] = [*enumerate(call.args), *call.kwargs.items()]
        with_lists = [(key, raw) for key, raw in arguments if b"[" in bytes(raw)]
        if not with_lists:
            continue
        with suppress(Exception):  # validators are application code
            args, kwargs = jobs[call.job].codec.decode(call)
            for key, raw in with_lists:
                value = kwargs[key] if isinstance(key, str) else args[key]
                content, order = checksums.get((call.job, key), (0, 0))
                checksums[call.job, key] = (
                    crc32(unordered(raw), content),
                    crc32(_with_ordered_lists(value, raw), order),
                )
    return list(islice(checksums.values(), _PARAMETERS_MAX))


def is_reordered(stored: ItemOrders, current: ItemOrders) -> bool:
    """Return whether a parameter has the same items as before, but in another order."""
    contents = {content for content, _ in stored}
    return any(each[0] in contents and each not in stored for each in current)


def has_sequence(value: object) -> bool:
    """Return whether a result contains a list or tuple of several items."""
    if isinstance(value, Mapping):
        return any(map(has_sequence, value.values()))
    if fields := record_fields(value.__class__):
        return any(has_sequence(getattr(value, each.attribute, None)) for each in fields)
    return isinstance(value, list | tuple) and (len(value) > 1 or any(map(has_sequence, value)))
