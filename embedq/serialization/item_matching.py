"""Match the items of a decoded list to their JSON, after a validator may have reordered them."""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

import msgspec

#: The JSON of each field of an item, by name or index.
_Fields = dict[str | int, bytes]

_split: Final = msgspec.json.Decoder(dict[str, msgspec.Raw] | list[msgspec.Raw]).decode


def _attributes(value: object) -> object:
    """Return the fields of a model, or the text that is the JSON of a value such as a URL."""
    try:
        return vars(value) if hasattr(value, "model_fields_set") else str(value)
    except Exception:  # noqa: BLE001  # application code; the other fields identify the item
        return None


_encode: Final = msgspec.json.Encoder(enc_hook=_attributes).encode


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
    received_values = Counter(field for fields in received for field in fields.items())
    sent_values = Counter(field for fields in sent for field in fields.items())
    changed = {name for name, _ in received_values - sent_values}
    unchanged = {name for name, _ in received_values} - changed

    def identity(fields: _Fields) -> frozenset[tuple[str | int, bytes]]:
        return frozenset(field for field in fields.items() if field[0] in unchanged)

    positions = defaultdict(list)
    for position, fields in enumerate(sent):
        positions[identity(fields)].append(position)
    groups = defaultdict(list)
    for item, fields in zip(items, received, strict=True):
        groups[identity(fields)].append(item)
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
