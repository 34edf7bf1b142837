"""TMQ frame layout, codes and limits, with encoding and decoding in both byte orders."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import Final, Literal

import msgspec

from embedq.errors import LimitExceeded
from embedq.limits import KIB, LIMITS

ID_BYTES: Final = 255
"""Maximum length of a message id, source or target. Each has a one-byte length field."""

PREAMBLE: Final = b"TMQ/1.01"
HEADER_BYTES: Final = 8
TTL_DEFAULT: Final = 16
TTL_MAX: Final = 63
CONTENT_TYPE_MAX: Final = 0xFFFF

_KIND_BITS: Final = 0x3F
_BIT_7: Final = 0x80  # FA in the first byte, RS in the second
_BIT_6: Final = 0x40  # PR in the first byte, AC in the second
# A length byte below 253 is the payload length. Higher values announce an extended length.
_FIRST_LENGTH_MARKER: Final = 253
_EXTENDED: Final = {253: 2, 254: 4, 255: 8}

Order = Literal["little", "big"]


@dataclass(frozen=True, slots=True)
class TmqLimits:
    """Decoder limits, checked before a payload is buffered."""

    #: Maximum payload of a frame.
    payload_bytes: int = LIMITS.body_bytes
    #: Maximum payload of the Hello, which is read before authentication.
    hello_bytes: int = 64 * KIB


TMQ_LIMITS: Final = TmqLimits()


class Kind(IntEnum):
    """The six-bit frame type. Other values are valid on the wire and are ignored."""

    OTHER = 0x00
    TERMINATE = 0x08
    PING = 0x09
    PONG = 0x0A
    SERVER = 0x10
    CHANNEL = 0x11
    CLIENT = 0x12
    DELIVERY = 0x13  # Called Acknowledge in later versions of the specification.
    RESPONSE = 0x14
    REDIRECT = 0x15  # Specified, but never implemented by Twino.


class Content(IntEnum):
    """Reserved content types: command codes in Server frames, and response statuses."""

    HELLO = 101
    OK = 200
    ACCEPTED = 202
    BAD_REQUEST = 400
    UNAUTHORIZED = 401
    NOT_FOUND = 404
    UNACCEPTABLE = 406
    DUPLICATE = 481
    LIMIT_EXCEEDED = 482
    FAILED = 500
    BUSY = 503
    JOIN = 601
    LEAVE = 602
    CREATE_CHANNEL = 603
    REMOVE_CHANNEL = 604
    CHANNEL_INFORMATION = 605
    CHANNEL_LIST = 606
    CHANNEL_CONSUMERS = 607
    CREATE_QUEUE = 610
    REMOVE_QUEUE = 611
    UPDATE_QUEUE = 612
    QUEUE_INFORMATION = 615
    QUEUE_LIST = 616
    INSTANCE_LIST = 621
    CLIENT_LIST = 631


class Frame(msgspec.Struct, frozen=True, gc=False):
    """A decoded frame. Ids stay bytes so that they can be echoed unchanged.

    `ttl` is the hop count exactly as it appears on the wire.
    """

    kind: int
    content_type: int = 0
    message_id: bytes = b""
    source: bytes = b""
    target: bytes = b""
    payload: bytes = b""
    first_acquirer: bool = False
    priority: bool = False
    response_required: bool = False
    acknowledge: bool = False
    ttl: int = TTL_DEFAULT


class Dialect(msgspec.Struct, frozen=True):
    """The byte orders that one end of a connection uses."""

    content: Order
    length_in: Order
    length_out: Order


# 2.0.8-beta to 2.8.5: little-endian throughout.
LITTLE: Final = Dialect("little", "little", "little")
# Earlier clients write the content type and extended length big-endian but read the extended
# length little-endian, so client and server need different dialects.
BIG_SERVER: Final = Dialect("big", "big", "little")
BIG_CLIENT: Final = Dialect("big", "little", "big")

PING: Final = Frame(
    Kind.PING, first_acquirer=True, response_required=True, acknowledge=True, ttl=TTL_MAX
)
PONG: Final = Frame(
    Kind.PONG, first_acquirer=True, response_required=True, acknowledge=True, ttl=TTL_MAX
)
TERMINATE: Final = Frame(Kind.TERMINATE)


class Header(msgspec.Struct, frozen=True, gc=False):
    """A decoded frame header. `ids` and `payload` are lengths in bytes."""

    kind: int
    flags: int  # the two flag bits of byte 0, then those of byte 1
    ttl: int
    content_type: int
    ids: tuple[int, int, int]
    start: int  # Offset of the ids: 8 plus the size of the extended length.
    payload: int

    @property
    def ids_end(self) -> int:
        """The size of the frame without its payload."""
        return self.start + sum(self.ids)


def header_bytes(buffer: bytes | bytearray, at: int) -> int:
    """Return the size of the header at `at`. Its first eight bytes must be buffered."""
    return HEADER_BYTES + _EXTENDED.get(buffer[at + 7], 0)


def read_header(buffer: bytes | bytearray, at: int, dialect: Dialect) -> Header:
    """Decode the complete header at `at`. Every bit pattern is valid."""
    first, second, *ids = buffer[at : at + 5]
    length = buffer[at + 7]
    start = header_bytes(buffer, at)
    if length >= _FIRST_LENGTH_MARKER:
        length = int.from_bytes(buffer[at + 8 : at + start], dialect.length_in)
    return Header(
        kind=first & _KIND_BITS,
        flags=(first >> 6) << 2 | second >> 6,
        ttl=second & TTL_MAX,
        content_type=int.from_bytes(buffer[at + 5 : at + 7], dialect.content),
        ids=(ids[0], ids[1], ids[2]),
        start=start,
        payload=length,
    )


def read_frame(header: Header, buffer: bytes | bytearray, at: int, *, payload: bool) -> Frame:
    """Decode the frame at `at`. If `payload` is false, the payload is left empty."""
    message_id, source, target = header.ids
    with memoryview(buffer) as view:
        begin = at + header.start
        source_at = begin + message_id
        target_at = source_at + source
        end = target_at + target
        return Frame(
            header.kind,
            header.content_type,
            bytes(view[begin:source_at]),
            bytes(view[source_at:target_at]),
            bytes(view[target_at:end]),
            bytes(view[end : end + header.payload]) if payload else b"",
            bool(header.flags & 8),
            bool(header.flags & 4),
            bool(header.flags & 2),
            bool(header.flags & 1),
            header.ttl,
        )


def encode_frame(frame: Frame, dialect: Dialect = LITTLE) -> bytes:
    """Encode a frame. A `ttl` above 63 is clamped, as Twino does.

    Raises LimitExceeded if a number is out of range or an id exceeds 255 bytes. (Twino wraps the
    id length, which desynchronizes the stream.)
    """
    for what, value in (
        ("message id", frame.message_id),
        ("source id", frame.source),
        ("target id", frame.target),
    ):
        if len(value) > ID_BYTES:
            msg = f"TMQ frame {what} must be at most {ID_BYTES} bytes, got {len(value)}"
            raise LimitExceeded(msg, what=what)
    for what, number, limit in (
        ("type", frame.kind, _KIND_BITS),
        ("content type", frame.content_type, CONTENT_TYPE_MAX),
        ("ttl", min(frame.ttl, TTL_MAX), TTL_MAX),
    ):
        if not 0 <= number <= limit:
            msg = f"TMQ frame {what} must be between 0 and {limit}, got {number}"
            raise LimitExceeded(msg, what=what)
    first, second = frame.kind, min(frame.ttl, TTL_MAX)
    if frame.first_acquirer:
        first |= _BIT_7
    if frame.priority:
        first |= _BIT_6
    if frame.response_required:
        second |= _BIT_7
    if frame.acknowledge:
        second |= _BIT_6
    head = bytes((first, second, len(frame.message_id), len(frame.source), len(frame.target)))
    return b"".join(
        (
            head,
            frame.content_type.to_bytes(2, dialect.content),
            _encode_length(len(frame.payload), dialect.length_out),
            frame.message_id,
            frame.source,
            frame.target,
            frame.payload,
        )
    )


def _encode_length(length: int, order: Order) -> bytes:
    if length < _FIRST_LENGTH_MARKER:
        return bytes((length,))
    marker = next(
        (marker for marker, size in _EXTENDED.items() if length < 1 << 8 * size), max(_EXTENDED)
    )
    return bytes((marker,)) + length.to_bytes(_EXTENDED[marker], order)
