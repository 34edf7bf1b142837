"""The server-side MMQP decoder.

docs/protocols/mmqp.md describes how the ambiguous request forms are distinguished.
"""

from collections.abc import Callable
from typing import Final

from embedq_transports.mmqp.answers import encode_error
from embedq_transports.mmqp.protocol import (
    MAX_LENGTH_BYTES,
    MMQP_LIMITS,
    BadField,
    Code,
    Fault,
    FaultCode,
    MmqpLimits,
    NotMmqp,
    find_string,
    is_utf8,
    read_utf8,
)
from embedq_transports.mmqp.requests import (
    BINARY_VERSION,
    HTTP,
    MAGIC,
    TEXT_VERSION,
    GroupPoll,
    Ping,
    Poll,
    Request,
    Send,
)

HEADER_BYTES: Final = 11
HEADERS: Final = frozenset(
    b"|".join((MAGIC, version, command, b""))
    for version in (BINARY_VERSION, TEXT_VERSION)
    for command in (b"M", b"P")
)
_BAR: Final = ord("|")
_SEPARATORS: Final = {4: _BAR, 6: ord("."), 8: _BAR, 10: _BAR}
_MAJOR: Final = 5
_MINOR: Final = 7
# The minor version byte for each major one: binary (original programs) or text (specification).
_MINOR_OF: Final = {0x00: 0x01, 0x30: 0x31}


def check_header(head: bytes) -> None:
    """Raise BadField at the first invalid byte of a complete or partial header."""
    for offset, byte in enumerate(head):
        if byte != _SEPARATORS.get(offset, byte):
            text = f"expected a separator at header byte {offset}, got 0x{byte:02x}"
            raise BadField(Code.BAD_REQUEST, text)
        wrong_major = offset == _MAJOR and byte not in _MINOR_OF
        if wrong_major or (offset == _MINOR and byte != _MINOR_OF[head[_MAJOR]]):
            text = "expected version 0.1, in binary or text form"
            raise BadField(Code.BAD_VERSION, text)
    if len(head) == HEADER_BYTES and head not in HEADERS:
        text = f"expected command M or P, got 0x{head[9]:02x}"
        raise BadField(Code.UNKNOWN_COMMAND, text)


def magic_at(buffer: bytes | bytearray, at: int) -> bool | None:
    """Return whether a request starts at an offset, or None if more input is needed."""
    prefix = buffer[at : at + len(MAGIC)]
    if not MAGIC.startswith(prefix):
        return False
    return True if len(prefix) == len(MAGIC) else None


def next_magic(buffer: bytes | bytearray, at: int) -> int:
    """Return the offset of the next request, or the first offset where one could still start."""
    found = buffer.find(MAGIC, at)
    if found >= 0:
        return found
    last = max(at, len(buffer) - len(MAGIC) + 1)
    return next(
        begin for begin in range(last, len(buffer) + 1) if MAGIC.startswith(buffer[begin:])
    )


_COLON: Final = ord(":")
# Error lines spell these out, because a literal bar would end the field.
_NAMES: Final = {_BAR: "a bar", _COLON: "a colon"}
_NUL: Final = 0
_ZERO: Final = ord("0")
_ANY_SIZE: Final = 1 << 8 * MAX_LENGTH_BYTES

Event = Request | Fault


def _closed_step() -> None:
    """Stand in for the parser state of a closed decoder."""


class ServerWire:
    """Decodes the requests on one connection.

    Some request forms are complete only if nothing follows them. While `waits_for_quiet` is true,
    the session must call `quiet` after a short time without input.
    """

    def __init__(self, limits: MmqpLimits = MMQP_LIMITS) -> None:
        self._limits = limits
        self._buffer = bytearray()
        self._at = 0
        self._need = 1  # buffer length at which the current step can make progress
        self._step: Callable[[], Request | None] = self._start
        self._tail = b""  # optional trailing bytes of the last request, in order
        self._if_quiet: Request | None = None
        self._quiet_at = 0
        #: Whether further input is discarded.
        self.closed = False
        #: Whether a request was discarded behind input that is not MMQP, which gets no error line.
        self.has_lost_request = False
        self._queue = self._user = self._password = ""
        self._command = b""
        self._counted = Poll("", 0)  # the current poll, unless a group follows
        self._body = b""
        self._first = b""  # the first string: a group, or the body of a Send without one
        self._scanned = 0

    @property
    def pending(self) -> bool:
        """Whether a request is incomplete."""
        return not self.closed and (self._step != self._start or self._at < len(self._buffer))

    @property
    def waits_for_quiet(self) -> bool:
        """Whether quiet() would complete a request."""
        return self._if_quiet is not None

    def feed(self, data: bytes | bytearray | memoryview) -> list[Event]:
        """Decode more input and return the completed events. Bad input never raises."""
        if self.closed:
            return []
        self._buffer += data
        return self._advance()

    def quiet(self) -> list[Event]:
        """Signal a pause in the input, which completes a request that may end here."""
        return self._paused(is_end=False)

    def end(self) -> list[Event]:
        """Signal EOF. An incomplete request produces a Fault."""
        events = self._paused(is_end=True)
        if self.pending:
            text = "the connection closed in the middle of a request"
            events.append(Fault(FaultCode.TRUNCATED, text))
        self._close()
        return events

    def _paused(self, *, is_end: bool) -> list[Event]:
        events: list[Event] = []
        while (request := self._if_quiet) is not None:
            self._at = self._quiet_at
            if isinstance(request, Poll) and self._at < len(self._buffer):
                # Bytes after a count are ignored up to the next request.
                self._at = next_magic(self._buffer, self._at)
                if is_end and not magic_at(self._buffer, self._at):
                    self._at = len(self._buffer)
            self._done(b"")
            events.append(request)
            if isinstance(request, Ping):
                self._close()
            events += self._advance()
        return events

    def _advance(self) -> list[Event]:
        events: list[Event] = []
        try:
            while not self.closed and len(self._buffer) >= self._need:
                self._if_quiet = None
                request = self._step()
                if request is not None:
                    events.append(request)
        except BadField as error:
            code = FaultCode[error.code.name]
            events.append(Fault(code, error.text, encode_error(error.code, error.text)))
            self._close()
        except NotMmqp as error:
            events.append(Fault(error.code, error.text))
            self.has_lost_request = self._buffer.find(MAGIC, self._at) >= 0
            self._close()
        self._compact()
        return events

    def _compact(self) -> None:
        used = self._at
        if used:
            del self._buffer[:used]
            self._at = 0
            self._need -= used
            self._quiet_at -= used

    def _close(self) -> None:
        self.closed = True
        self._if_quiet = None
        self._buffer = bytearray()
        self._at = 0
        self._step = _closed_step  # a bound method would form a reference cycle

    def _wait(self, need: int = 0) -> None:
        """Wait for at least one more byte, and for a buffer length of `need`."""
        self._need = max(need, len(self._buffer) + 1)

    def _wait_or_quiet(self, request: Request, at: int) -> None:
        """Wait for one more byte. After a pause, `request` is complete and ends at `at`."""
        self._if_quiet = request
        self._quiet_at = at
        self._wait()

    def _enter(self, step: Callable[[], Request | None], used: int) -> None:
        self._at += used
        self._need = self._at + 1
        self._step = step

    def _done(self, tail: bytes) -> None:
        self._tail = tail
        self._first = self._body = b""
        self._if_quiet = None
        self._enter(self._start, 0)

    def _peek(self, offset: int = 0) -> int | None:
        at = self._at + offset
        return self._buffer[at] if at < len(self._buffer) else None

    def _text(self, limit: int, field: str) -> bytes | None:
        """Consume and return the next string, or return None if it is incomplete."""
        span = find_string(self._buffer, self._at, limit, field)
        if span is None or span.end > len(self._buffer):
            self._wait(span.end if span else 0)
            return None
        data = read_utf8(self._buffer, span, field)
        self._at = span.end
        return data

    def _text_before(self, separator: int, field: str) -> str | None:
        """Like `_text`, for a name that must be followed by `separator`."""
        span = find_string(self._buffer, self._at, self._limits.text_bytes, field)
        if span is None or span.end >= len(self._buffer):
            self._wait(span.end + 1 if span else 0)
            return None
        text = read_utf8(self._buffer, span, field).decode()
        found = self._buffer[span.end]
        if found != separator:
            text = f"expected {_NAMES[separator]} after the {field}, got 0x{found:02x}"
            raise BadField(Code.BAD_REQUEST, text)
        self._at = span.end + 1
        return text

    # Parser states, in the order of a request's fields.

    def _start(self) -> Request | None:
        while self._tail and (byte := self._peek()) is not None:
            index = self._tail.find(byte)
            self._at += index >= 0
            self._tail = self._tail[index + 1 :] if index >= 0 else b""
        head = self._buffer[self._at : self._at + len(MAGIC)]
        if head == MAGIC:
            self._enter(self._header, 0)
            self._need = self._at + len(MAGIC) + 1
        elif head == HTTP:
            self._scanned = 0
            self._enter(self._http, 0)
        elif MAGIC.startswith(head) or HTTP.startswith(head):
            self._wait()
        else:
            text = "expected an MMQP request or an HTTP GET"
            raise NotMmqp(FaultCode.BAD_MAGIC, text)
        return None

    def _header(self) -> None:
        head = bytes(self._buffer[self._at : self._at + HEADER_BYTES])
        if head not in HEADERS:
            check_header(head)
        if len(head) < HEADER_BYTES:
            self._wait()
            return
        self._command = head[9:10]
        self._enter(self._user_text, HEADER_BYTES)

    def _user_text(self) -> None:
        text = self._text_before(_COLON, "user name")
        if text is not None:
            self._user = text
            self._enter(self._password_text, 0)

    def _password_text(self) -> None:
        text = self._text_before(_BAR, "password")
        if text is not None:
            self._password = text
            self._enter(self._queue_text, 0)

    def _queue_text(self) -> None:
        text = self._text_before(_BAR, "queue name")
        if text is not None:
            self._queue = text
            self._enter(self._send_first if self._command == b"M" else self._poll, 0)

    # Command M: a group and a body, or only a body.

    def _send_first(self) -> None:
        data = self._text(self._limits.body_bytes, "message")
        if data is not None:
            self._first = data
            self._enter(self._after_first, 0)
            self._complete_on_pause(self._send(data))

    def _after_first(self) -> Request | None:
        if self._buffer[self._at] == _BAR:
            if len(self._first) > self._limits.text_bytes:
                limit = self._limits.text_bytes
                text = f"the group has {len(self._first)} bytes; the limit is {limit}"
                raise BadField(Code.TOO_LARGE, text)
            self._enter(self._send_body, 1)
            return None
        return self._complete(self._send(self._first), b"\0")

    def _send_body(self) -> None:
        data = self._text(self._limits.body_bytes, "message")
        if data is not None:
            self._body = data
            self._enter(self._after_body, 0)
            self._complete_on_pause(self._send(data, self._first.decode()))

    def _after_body(self) -> Request | None:
        return self._complete(self._send(self._body, self._first.decode()), b"|\0")

    def _send(self, body: bytes, group: str | None = None) -> Send:
        return Send(self._queue, body, group, self._user, self._password)

    def _complete_on_pause(self, request: Request) -> None:
        """Allow a pause to complete the request if no further byte has arrived."""
        if self._at == len(self._buffer):
            self._wait_or_quiet(request, self._at)

    def _complete(self, request: Request, tail: bytes) -> Request | None:
        """Complete a request that is followed by a byte of `tail` or by the next request."""
        byte = self._buffer[self._at]
        if byte in tail:
            self._done(tail)
            return request
        magic = magic_at(self._buffer, self._at)
        if magic is None:
            self._wait_or_quiet(request, self._at)
            return None
        if magic:
            self._done(b"")
            return request
        text = f"expected the end of the request after the message, got 0x{byte:02x}"
        raise BadField(Code.BAD_REQUEST, text)

    # Command P: a count, or a group and a second field.

    def _poll(self) -> Request | None:
        count = self._buffer[self._at]
        self._counted = Poll(self._queue, count, self._user, self._password)
        if count > MAX_LENGTH_BYTES:
            return self._count(1, b"|\0")
        # This byte is a count or starts a group string. The following bytes decide.
        bar = self._peek(1) == _BAR
        is_empty = bar and not count  # an empty group, or a count of 0 and a trailing bar
        following = self._at + 1 + bar
        byte = self._peek(1 + bar)
        magic = None if byte is None else magic_at(self._buffer, following)
        if magic or (byte == _NUL and not is_empty):
            return self._count(1, b"|\0")
        if magic is None:
            if is_empty and byte is not None:
                self._wait()
            else:
                self._wait_or_quiet(self._counted, following)
        elif is_empty:
            self._enter(self._second, 2)
        elif count:
            self._enter(self._poll_group, 0)
        else:
            self._enter(self._skip_after_count, 1)
        return None

    def _count(self, used: int, tail: bytes) -> Poll:
        self._at += used
        self._done(tail)
        return self._counted

    def _poll_group(self) -> Request | None:
        """Read a group. Without a bar after it, the bytes were a count and ignored data."""
        buffer, at = self._buffer, self._at
        span = find_string(buffer, at, _ANY_SIZE, "group")
        if span is not None and span.end - span.start > self._limits.text_bytes:
            self._enter(self._skip_after_count, 1)
            return None
        if span is None or span.end >= len(buffer):
            self._wait_or_quiet(self._counted, at + 1)
            self._need = max(self._need, span.end + 1 if span else at + 1 + buffer[at])
            return None
        byte = buffer[span.end]
        if byte == _BAR:
            self._first = read_utf8(buffer, span, "group")
            self._enter(self._second, span.end + 1 - at)
        elif byte == _NUL and is_utf8(buffer, span) and buffer.find(MAGIC, at, span.end) < 0:
            return self._count(span.end + 1 - at, b"")
        else:
            self._enter(self._skip_after_count, 1)
        return None

    def _skip_after_count(self) -> Request | None:
        """Discard the bytes that follow a count."""
        self._at = next_magic(self._buffer, self._at)
        if magic_at(self._buffer, self._at):
            return self._count(0, b"")
        self._wait_or_quiet(self._counted, self._at)
        return None

    def _second(self) -> Request | None:
        group = self._first.decode()
        if self._buffer[self._at] == _ZERO:
            self._at += 1
            second = None
        else:
            data = self._text(self._limits.text_bytes, "second group")
            if data is None:
                return None
            second = data.decode()
        self._done(b"|\0")
        return GroupPoll(self._queue, group, second, self._user, self._password)

    # HTTP health check.

    def _http(self) -> Request | None:
        # Read the whole request before replying. Closing with unread input would send a reset.
        begin, end = self._at + max(0, self._scanned - 3), self._at + self._limits.http_bytes
        if any(self._buffer.find(mark, begin, end) >= 0 for mark in (b"\r\n\r\n", b"\n\n")):
            self._close()
            return Ping()
        if len(self._buffer) >= end:
            text = f"an HTTP request is longer than {self._limits.http_bytes} bytes"
            raise NotMmqp(FaultCode.TOO_LARGE, text)
        self._scanned = len(self._buffer) - self._at
        self._wait_or_quiet(Ping(), len(self._buffer))
        return None
