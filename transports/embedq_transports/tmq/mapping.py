"""Maps TMQ channels and frames to broker queues and messages.

The queue with content type 101 in channel `ch-1` is the broker queue `ch-1/101`.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from typing import Final

from embedq.errors import InvalidName
from embedq.limits import LIMITS
from embedq.message import Draft, draft
from embedq.names import check_queue_name, from_wire, to_wire
from embedq.net import Delivery
from embedq_transports.tmq.frames import (
    CONTENT_TYPE_MAX,
    ID_BYTES,
    TTL_DEFAULT,
    TTL_MAX,
    Frame,
    Kind,
)

#: The queue that holds the metadata log. Channel names cannot start with "@".
METADATA_QUEUE: Final = "@tmq"
_LONGEST_TYPE: Final = len(f"/{CONTENT_TYPE_MAX}")
_RANDOM_ID_BYTES: Final = 16

WIRE_ID: Final = "wire-id"
SOURCE: Final = "tmq-source"
TARGET: Final = "tmq-target"
FLAGS: Final = "tmq-flags"
TTL: Final = "tmq-ttl"
#: Broker priority of messages with the PR flag. Other messages have priority 0.
HIGH_PRIORITY: Final = 9
_RESPONSE: Final = "rs"


def generate_id() -> bytes:
    """Generate a message or client id: 32 hexadecimal digits, like Twino's GUIDs."""
    return secrets.token_hex(_RANDOM_ID_BYTES).encode()


def channel_name(target: bytes) -> str | None:
    """Return the channel name for a frame target, or None if it is invalid."""
    name = from_wire(target)
    if not target or name.startswith("@"):
        return None
    return name if len(name.encode()) + _LONGEST_TYPE <= LIMITS.name_bytes else None


def queue_name(channel: str, content_type: int) -> str:
    """Return the name of the broker queue for a channel and content type."""
    return f"{channel}/{content_type}"


def split_queue_name(name: str) -> tuple[str, int] | None:
    """Split a broker queue name into channel and content type, or return None."""
    channel, _, digits = name.rpartition("/")
    if not channel or channel.startswith("@") or not (digits.isascii() and digits.isdigit()):
        return None
    content_type = int(digits[: len(str(CONTENT_TYPE_MAX)) + 1])
    if content_type > CONTENT_TYPE_MAX or str(content_type) != digits:
        return None
    return channel, content_type


def channel_key(channel: str) -> str:
    """Return a channel's case-insensitive lookup key."""
    return channel.casefold()


def channel_target(channel: str) -> bytes | None:
    """Return the frame target for a channel name, or None if it cannot be encoded."""
    try:
        return to_wire(check_queue_name(channel))
    except InvalidName:
        return None


def to_draft(push: Frame, target: bytes, expires_at_ms: int | None) -> Draft:
    """Convert a normalized push to a draft. `target` is the channel's canonical name.

    Raises EmbedqError if the message exceeds a broker limit.
    """
    headers = {}
    if push.message_id:
        headers[WIRE_ID] = from_wire(push.message_id)
    if push.source:
        headers[SOURCE] = from_wire(push.source)
    if push.target != target:
        headers[TARGET] = from_wire(push.target)
    if push.response_required:
        headers[FLAGS] = _RESPONSE
    if push.ttl != TTL_DEFAULT:
        headers[TTL] = str(push.ttl)
    return draft(
        push.payload,
        headers=headers or None,
        priority=HIGH_PRIORITY if push.priority else 0,
        expires_at_ms=expires_at_ms,
    )


def to_frame(delivery: Delivery, target: bytes, content_type: int, *, generate_ids: bool) -> Frame:
    """Convert a delivery to a Channel frame.

    Other producers can set any header, so values that do not fit in a frame are ignored.
    """
    headers = delivery.headers
    message_id = _id_header(headers, WIRE_ID)
    if not message_id and generate_ids:
        message_id = delivery.id.encode()
    return Frame(
        Kind.CHANNEL,
        content_type,
        message_id,
        _id_header(headers, SOURCE),
        _id_header(headers, TARGET) or target,
        delivery.body,
        priority=delivery.priority > 0,
        response_required=bool(message_id) and headers.get(FLAGS) == _RESPONSE,
        ttl=_ttl(headers.get(TTL, "")),
    )


def _id_header(headers: Mapping[str, str], name: str) -> bytes:
    text = headers.get(name)
    if not text:
        return b""
    try:
        value = to_wire(text)
    except InvalidName:
        return b""
    return value if len(value) <= ID_BYTES else b""


def _ttl(text: str) -> int:
    if not (text.isascii() and text.isdigit() and len(text) <= len(str(TTL_MAX))):
        return TTL_DEFAULT
    return min(int(text), TTL_MAX)
