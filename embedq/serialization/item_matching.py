"""Match the items of a decoded list to their JSON, after a validator may have reordered them."""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

import msgspec

#: The JSON of each field of an item, by name or index.
_Fields = dict[str | int, bytes]

_split: Final = msgspec.json.Decoder(dict[str, msgspec.Raw] | list[msgspec.Raw]).decode
_encode: Final = msgspec.json.Encoder(enc_hook=lambda obj: getattr(obj, "__dict__", None)).encode


def in_stored_order(
    items: Collection[object], stored: Sequence[bytes], names: Mapping[str, str]
) -> Collection[object]:
    """Return the item for each JSON value in `stored`, or None where it cannot be identified.

    Items are identified by the fields that validation has not changed. Those that are equal in
    these fields are assumed to have kept their order. If the fields contradict each other, `items`
    is returned unchanged. `names` has the field name of each JSON key that is an alias.
    """
    try:
        received = [_fields(_encode(item), names) for item in items]
    except (TypeError, ValueError, RecursionError):  # a validator can return any object
        return items
    sent = [_fields(data, names) for data in stored]
    unchanged = [
        name
        for name in {name for fields in received for name in fields}
        if _count(received, name) <= _count(sent, name)
    ]
    positions = defaultdict(list)
    for position, fields in enumerate(sent):
        positions[tuple(map(fields.get, unchanged))].append(position)
    groups = defaultdict(list)
    for item, fields in zip(items, received, strict=True):
        groups[tuple(map(fields.get, unchanged))].append(item)
    if any(len(group) > len(positions[key]) for key, group in groups.items()):
        return items
    found: dict[int, object] = {}
    for key, group in groups.items():
        if len(group) == len(positions[key]):
            found.update(zip(positions[key], group, strict=True))
    return list(map(found.get, range(len(stored))))


def _fields(data: bytes, names: Mapping[str, str]) -> _Fields:
    if data[:1] not in b"[{":
        return {"": data}
    level: Any = _split(data)
    if type(level) is list:
        return dict(enumerate(map(bytes, level)))
    return {names.get(key, key): bytes(value) for key, value in level.items()}


def _count(items: list[_Fields], name: str | int) -> Counter[bytes | None]:
    return Counter(fields.get(name) for fields in items)
