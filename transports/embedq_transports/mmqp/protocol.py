"""MMQP limits, error codes and length-prefixed strings, shared by encoders and decoders."""

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

import msgspec

from embedq.limits import KIB, LIMITS, MIB


@dataclass(frozen=True, slots=True)
class MmqpLimits:
    """Size limits, checked before a field is buffered."""

    #: A message body.
    body_bytes: int = LIMITS.body_bytes
    #: Each of user, password, queue and group.
    text_bytes: int = LIMITS.name_bytes
    #: The headers of an HTTP health check.
    http_bytes: int = 8 * KIB
    #: One poll response. The server adds no records beyond it.
    answer_bytes: int = LIMITS.body_bytes + MIB


MMQP_LIMITS: Final = MmqpLimits()


class FaultCode(StrEnum):
    """The kinds of protocol error."""

    BAD_MAGIC = "bad_magic"
    BAD_REQUEST = "bad_request"
    BAD_VERSION = "bad_version"
    TOO_LARGE = "too_large"
    UNKNOWN_COMMAND = "unknown_command"
    TRUNCATED = "truncated"


class Fault(msgspec.Struct, frozen=True):
    """A protocol error. The session sends `answer`, which may be empty, and closes."""

    code: FaultCode
    text: str
    answer: bytes = b""


class NotMmqp(Exception):
    """An error that gets no error line, because the peer does not speak MMQP."""

    def __init__(self, code: FaultCode, text: str) -> None:
        super().__init__(text)
        self.code = code
        self.text = text


MAX_LENGTH_BYTES: Final = 8


class Code(StrEnum):
    """The code in an error line. The original server only sends QUEUE_NOT_FOUND."""

    QUEUE_NOT_FOUND = "QUEUE_NOT_FOUND"
    AUTH_FAILED = "AUTH_FAILED"
    BAD_REQUEST = "BAD_REQUEST"
    BAD_VERSION = "BAD_VERSION"
    TOO_LARGE = "TOO_LARGE"
    QUEUE_FULL = "QUEUE_FULL"
    UNKNOWN_COMMAND = "UNKNOWN_COMMAND"
    SHUTTING_DOWN = "SHUTTING_DOWN"


class BadField(Exception):
    """An invalid field. The decoders convert it to an event."""

    def __init__(self, code: Code, text: str) -> None:
        super().__init__(text)
        self.code = code
        self.text = text


class Span(msgspec.Struct, frozen=True, gc=False):
    """The offsets of a string's content. `end` may lie beyond the received data."""

    start: int
    end: int
    shortest: bool


def encode_size(size: int) -> bytes:
    """Encode a length in its shortest form: 0 is 00, and 65,536 is 03 01 00 00."""
    count = (size.bit_length() + 7) // 8
    return bytes((count,)) + size.to_bytes(count, "big")


def encode_string(text: bytes) -> bytes:
    """Encode a string as the size of its length, the length, and the content."""
    return encode_size(len(text)) + text


def find_string(buffer: bytes | bytearray, at: int, limit: int, field: str) -> Span | None:
    """Locate the string at an offset, or return None if its length is incomplete.

    Leading zeros in the length are valid. Raises BadField if the length takes more than eight
    bytes or exceeds `limit`.
    """
    if at >= len(buffer):
        return None
    count = buffer[at]
    if count > MAX_LENGTH_BYTES:
        text = (
            f"the length field of the {field} has {count} bytes; the limit is {MAX_LENGTH_BYTES}"
        )
        raise BadField(Code.BAD_REQUEST, text)
    start = at + 1 + count
    if len(buffer) < start:
        return None
    size = int.from_bytes(buffer[at + 1 : start], "big")
    if size > limit:
        raise BadField(Code.TOO_LARGE, f"the {field} has {size} bytes; the limit is {limit}")
    return Span(start, start + size, shortest=not count or buffer[at + 1] != 0)


def read_utf8(buffer: bytes | bytearray, span: Span, field: str) -> bytes:
    """Return the content of a complete string. Raises BadField if it is not UTF-8."""
    with memoryview(buffer) as view:
        data = bytes(view[span.start : span.end])
    if not data.isascii():
        try:
            data.decode()
        except UnicodeDecodeError as error:
            text = f"the {field} is not UTF-8 at byte {error.start}"
            raise BadField(Code.BAD_REQUEST, text) from None
    return data


def is_utf8(buffer: bytes | bytearray, span: Span) -> bool:
    """Return whether a complete string is valid UTF-8."""
    try:
        buffer[span.start : span.end].decode()
    except UnicodeDecodeError:
        return False
    return True
