"""The rows of the outbox table, and the encoding of their messages."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, TypedDict
from zlib import crc32

import msgspec
from msgspec.structs import replace

from embedq.envelope.ids import OUTBOX_ID_HEADER, new_outbox_ids
from embedq.errors import InvalidPayload
from embedq.message import Draft
from embedq.storage.read.outbox import OutboxMessage

#: A stored message is this byte, a CRC-32 of the rest, and an `OutboxMessage` in MessagePack.
_FORMAT: Final = b"\x01"
#: In stored data of releases 0.5.0 to 0.10.0, a debounced call starts with this byte instead.
_DEBOUNCED_FORMAT: Final = b"\x02"
_PREFIX_BYTES: Final = 5
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(OutboxMessage).decode


class NewRow(TypedDict):
    """The values of an INSERT."""

    key: str
    scope: str
    queue: str
    enqueued_at: int
    message: bytes


def new_rows(
    scope: str, queue: str, drafts: Sequence[Draft], now_ms: int, *, is_job: bool
) -> list[NewRow]:
    """Return a row with a new key for each draft."""
    rows: list[NewRow] = []
    for key, draft in zip(new_outbox_ids(now_ms, len(drafts)), drafts, strict=True):
        headers = {**(draft.headers or {}), **({OUTBOX_ID_HEADER: key} if is_job else {})}
        data = _encode(OutboxMessage(key, replace(draft, headers=headers or None), is_job))
        message = _FORMAT + _checksum(data) + data
        rows.append(NewRow(key=key, scope=scope, queue=queue, enqueued_at=now_ms, message=message))
    return rows


def _checksum(data: bytes) -> bytes:
    return crc32(data).to_bytes(4)


def decode_message(key: object, stored: object) -> OutboxMessage:
    """Return the message of a row, or raise InvalidPayload."""
    if isinstance(stored, memoryview):
        stored = bytes(stored)
    if not isinstance(stored, bytes) or stored[:1] not in {_FORMAT, _DEBOUNCED_FORMAT}:
        raise InvalidPayload("the message is damaged, or a newer version of embedq wrote it")
    data = stored[_PREFIX_BYTES:]
    if _checksum(data) != stored[1:_PREFIX_BYTES]:
        raise InvalidPayload("the message does not match its checksum")
    try:
        message = _decode(data)
    except (msgspec.DecodeError, UnicodeError) as error:
        raise InvalidPayload(f"the message cannot be decoded: {error}") from error
    if message.key != key:
        raise InvalidPayload("the message belongs to a row with another key")
    return message
