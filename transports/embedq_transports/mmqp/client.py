"""The client-side MMQP decoder.

A record list ends with a zero byte. An error line or a pong ends at EOF.
"""

from typing import Final

import msgspec

from embedq_transports.mmqp.answers import (
    COUNT_BYTES,
    END,
    ERROR,
    FIXED_BYTES,
    ID_BYTES,
    PONG,
    RECORDS,
    TIME_BYTES,
    Record,
)
from embedq_transports.mmqp.protocol import (
    MMQP_LIMITS,
    BadField,
    Code,
    MmqpLimits,
    Span,
    find_string,
    read_utf8,
)

_ERROR_FIELDS: Final = 2


class EndOfRecords(msgspec.Struct, frozen=True):
    """The end of a poll response."""


class ErrorLine(msgspec.Struct, frozen=True):
    """An error response. The code is usually, but not necessarily, a member of Code."""

    code: str
    detail: str


class Pong(msgspec.Struct, frozen=True):
    """The reply to a health check."""


class Silence(msgspec.Struct, frozen=True):
    """The connection closed without a response, which means that the message was stored."""


class BadAnswer(msgspec.Struct, frozen=True):
    """A malformed or truncated response. No events follow."""

    text: str


Answer = Record | EndOfRecords | ErrorLine | Pong | Silence | BadAnswer

_HEADS: Final = (RECORDS, ERROR, PONG)


class ClientWire:
    """Decodes the responses on one connection."""

    def __init__(self, limits: MmqpLimits = MMQP_LIMITS) -> None:
        self._limits = limits
        self._buffer = bytearray()
        self._head = b""  # header of the current response
        self._need = 1
        self._silent = True
        self._closed = False

    def feed(self, data: bytes | bytearray | memoryview) -> list[Answer]:
        """Decode more input and return the completed events. Bad input never raises."""
        if self._closed or not data:
            return []
        self._silent = False
        self._buffer += data
        events: list[Answer] = []
        try:
            while len(self._buffer) >= self._need and self._step(events):
                pass
        except BadField as error:
            events.append(self._fail(error.text))
        return events

    def end(self) -> list[Answer]:
        """Signal EOF and return the remaining events."""
        if self._closed:
            return []
        self._closed = True
        if self._silent:
            return [Silence()]
        rest = bytes(self._buffer)
        if self._head == PONG and rest == PONG:
            return [Pong()]
        if self._head == ERROR:
            return [self._error_line(rest[len(ERROR) :])]
        if self._head or rest:
            return [self._fail("the connection closed in the middle of a response")]
        return []

    def _fail(self, text: str) -> BadAnswer:
        self._closed = True
        self._buffer = bytearray()
        return BadAnswer(text)

    def _step(self, events: list[Answer]) -> bool:
        if self._head == RECORDS:
            return self._record(events)
        if self._head:
            # An error line or a pong is buffered until EOF.
            if len(self._buffer) > self._limits.http_bytes:
                raise BadField(Code.TOO_LARGE, "unterminated response is too long")
            self._need = len(self._buffer) + 1
            return False
        for head in _HEADS:
            if self._buffer.startswith(head[: len(RECORDS)]):
                self._head = head
                if head == RECORDS:
                    self._consume(len(RECORDS))
                return True
            if head.startswith(self._buffer):
                self._need = len(self._buffer) + 1
                return False
        raise BadField(Code.BAD_REQUEST, "expected an MMQP response header")

    def _consume(self, count: int) -> None:
        del self._buffer[:count]
        self._need = 1

    def _record(self, events: list[Answer]) -> bool:
        if self._buffer.startswith(END):
            self._consume(len(END))
            self._head = b""
            events.append(EndOfRecords())
            return True
        span = find_string(self._buffer, 0, self._limits.answer_bytes, "record")
        if span is None or span.end > len(self._buffer):
            self._need = max(span.end if span else 0, len(self._buffer) + 1)
            return False
        events.append(_read_record(bytes(self._buffer[span.start : span.end])))
        self._consume(span.end)
        return True

    def _error_line(self, line: bytes) -> Answer:
        fields = line.decode("utf-8", "replace").split("|", 1)
        if len(fields) != _ERROR_FIELDS or not fields[1].endswith("|0"):
            return self._fail("expected an error line of the form CODE|detail|0")
        return ErrorLine(fields[0], fields[1][: -len("|0")])


def _read_record(data: bytes) -> Record:
    at = FIXED_BYTES
    texts: list[bytes] = []
    for field in ("group", "body"):
        span: Span | None = find_string(data, at, len(data), field)
        if span is None or span.end > len(data):
            raise BadField(Code.BAD_REQUEST, f"the {field} extends past the end of its record")
        texts.append(read_utf8(data, span, field))
        at = span.end
    if data[at:] != END:
        raise BadField(Code.BAD_REQUEST, "record size does not match its contents")
    received = data[ID_BYTES : ID_BYTES + TIME_BYTES]
    available = data[ID_BYTES + TIME_BYTES : FIXED_BYTES - COUNT_BYTES]
    return Record(
        body=texts[1],
        group=texts[0].decode(),
        received=int.from_bytes(received, "big"),
        available=int.from_bytes(available, "big"),
        receive_count=int.from_bytes(data[FIXED_BYTES - COUNT_BYTES : FIXED_BYTES], "big"),
        message_id=data[:ID_BYTES],
    )
