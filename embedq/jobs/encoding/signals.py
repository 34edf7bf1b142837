"""Store the value of a signal in the form of a result, so that it keeps its standard types."""

from __future__ import annotations

import msgspec

from embedq.errors import InvalidPayload
from embedq.jobs.encoding.restoring import MismatchError
from embedq.jobs.encoding.results import encode_untyped
from embedq.jobs.encoding.type_tree import TypeTree
from embedq.jobs.encoding.value_codec import ValueCodec
from embedq.jobs.encoding.zones import NO_KEY, zone_of
from embedq.support.stored_result import Trailer, join, split


def encode_signal(value: object, what: str) -> bytes:
    """Return the stored form of a value, or raise InvalidPayload."""
    try:
        tree = TypeTree(value)
    except RecursionError:
        raise InvalidPayload(
            f"cannot encode {what}: the value is nested too deeply or contains itself",
            hint="flatten the value",
        ) from None
    if NO_KEY in map(zone_of, tree.moments):
        raise InvalidPayload(
            f"cannot encode {what}: the tzinfo of a time has no IANA key",
            hint="use a ZoneInfo or a fixed offset",
        )
    try:
        json = encode_untyped(value, tree, None, what)
    except msgspec.DecodeError as error:
        raise InvalidPayload(
            f"cannot encode {what}: {error}",
            hint="use valid JSON in each msgspec.Raw and custom serializer",
        ) from None
    return json if tree.root is None else join(json, Trailer(tree.root))


def decode_signal(codec: ValueCodec, data: bytes, what: str) -> object:
    """Return a stored value as the type that a wait expects, or raise InvalidPayload."""
    json, trailer = split(data)
    types = trailer and trailer.types
    # The sender does not know the type, which can add or remove items.
    for only_zones in (False, True):
        try:
            return codec.decode_tree(json, types, what, only_zones=only_zones)
        except InvalidPayload as error:
            if not isinstance(error.__cause__, MismatchError):
                raise
    return codec.construct(json, types, what)[0]
