"""The PHPMQ codec: message types, form detection, decoder and encoder.

The layout is described in docs/protocols/phpmq.md.
"""

from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache
from typing import Final, NoReturn

import msgspec

from embedq.errors import InvalidOption, LimitExceeded
from embedq.limits import LIMITS

HEADER_BYTES: Final = 8

#: Package header widths: of the original programs, their first draft, and the specification.
WIDTHS: Final = (32, 35, 36)
SEPARATORS: Final = (b"", b"\n", b"\r\n")


# Package kinds. Plain integers, because enum member access is slow in Python 3.11.
QUEUE: Final = 1
CONTENT: Final = 2
ID: Final = 3
WINDOW: Final = 4
TTL: Final = 5


@dataclass(frozen=True, slots=True)
class WireLimits:
    """Decoder limits."""

    #: A queue name. Above 999, the header width could not be detected.
    name_bytes: int = LIMITS.name_bytes
    #: A message body. Memory is allocated as data arrives, not when a length is declared.
    content_bytes: int = LIMITS.body_bytes
    id_bytes: int = 255
    #: Digits in a window or TTL.
    number_digits: int = 255
    #: Larger windows are clamped to this.
    window_max: int = 65_535
    #: Larger TTLs are clamped to this.
    ttl_max_s: int = int(LIMITS.delay_max_s)

    def __post_init__(self) -> None:
        if not 1 <= self.name_bytes <= _LONGEST_NAME:
            raise InvalidOption(
                f"PHPMQ name_bytes must be from 1 to {_LONGEST_NAME}, got {self.name_bytes}"
            )


_LONGEST_NAME: Final = 999
WIRE_LIMITS: Final = WireLimits()


@dataclass(frozen=True, slots=True)
class Form:
    """The framing variant, which is fixed for the lifetime of a connection."""

    #: Length of a package header in bytes.
    width: int = WIDTHS[0]
    #: Written after each header and content: nothing, LF or CRLF.
    separator: bytes = SEPARATORS[0]

    def __post_init__(self) -> None:
        if self.width not in WIDTHS or self.separator not in SEPARATORS:
            raise InvalidOption(
                f"invalid PHPMQ form: width {self.width}, separator {self.separator!r}",
                hint="use a width of 32, 35 or 36, and an empty, LF or CRLF separator",
            )


class FaultCode(StrEnum):
    """The kinds of protocol error."""

    HEADER = "header"
    VERSION = "version"
    TYPE = "type"
    COUNT = "count"
    FORM = "form"
    PACKAGE = "package"
    LENGTH = "length"
    NUMBER = "number"
    TRUNCATED = "truncated"


class Publish(msgspec.Struct, frozen=True, gc=False):
    """001: put a message. `ttl` is in seconds, 0 for no expiry, or None if absent."""

    queue: bytes
    content: bytes
    ttl: int | None = None


class Consume(msgspec.Struct, frozen=True, gc=False):
    """002: subscribe to one queue with at most `window` unacked messages. 0 unsubscribes."""

    queue: bytes
    window: int


class Dispatch(msgspec.Struct, frozen=True, gc=False):
    """003: a delivery. `ttl` is sent only to clients that support it."""

    queue: bytes
    content: bytes
    id: bytes
    ttl: int | None = None


class Ack(msgspec.Struct, frozen=True, gc=False):
    """004: acknowledge a message, regardless of which connection holds it."""

    queue: bytes
    id: bytes


class Requeue(msgspec.Struct, frozen=True, gc=False):
    """005 from a client: move a message to the tail with a new TTL (0 for no expiry)."""

    queue: bytes
    id: bytes
    ttl: int = 0


class Receipt(msgspec.Struct, frozen=True, gc=False):
    """005 from a server: confirms a publish. Only versions of July 2017 understand it."""

    queue: bytes
    id: bytes


class DeadLetter(msgspec.Struct, frozen=True, gc=False):
    """006: dead-letter a message."""

    queue: bytes
    id: bytes


class Fault(msgspec.Struct, frozen=True, gc=False):
    """A protocol error. No events follow, and the client is not notified.

    `offset` is the stream position of the invalid header or content.
    """

    code: FaultCode
    offset: int
    text: str


Message = Publish | Consume | Dispatch | Ack | Requeue | Receipt | DeadLetter
Event = Message | Fault


@dataclass(frozen=True, slots=True)
class Shape:
    """A message type and the packages that it consists of."""

    kind: int
    packages: tuple[int, ...]
    message: type[Message]

    @property
    def header(self) -> bytes:
        """The eight-byte message header."""
        return b"H01%03d%02d" % (self.kind, len(self.packages))


# The package count distinguishes the two dialects. Packages are accepted in any order.
FROM_CLIENT: Final = (
    Shape(1, (QUEUE, CONTENT), Publish),
    Shape(1, (QUEUE, CONTENT, TTL), Publish),
    Shape(2, (QUEUE, WINDOW), Consume),
    Shape(4, (QUEUE, ID), Ack),
    Shape(5, (QUEUE, ID, TTL), Requeue),
    Shape(6, (QUEUE, ID), DeadLetter),
)
FROM_SERVER: Final = (
    Shape(3, (QUEUE, CONTENT, ID), Dispatch),
    Shape(3, (QUEUE, CONTENT, ID, TTL), Dispatch),
    Shape(5, (QUEUE, ID), Receipt),
)


def seconds_left(left_ms: int | None) -> int:
    """Return the TTL of a dispatch: seconds rounded up to at least 1, or 0 for no expiry."""
    return 0 if left_ms is None else max(1, -(-left_ms // 1000))


_PREFIX_BYTES: Final = 3  # "P" and the two digits of the type
_DIGITS_32: Final = WIDTHS[0] - _PREFIX_BYTES
_DIGITS_35: Final = WIDTHS[1] - _PREFIX_BYTES
_DIGITS_36: Final = WIDTHS[2] - _PREFIX_BYTES

# The package expected after the queue name, by message type. If another package comes first, the
# queue name is expected second.
_SECOND_PACKAGE: Final = {1: b"P02", 2: b"P04", 3: b"P02", 4: b"P03", 5: b"P03", 6: b"P03"}
_QUEUE_PACKAGE: Final = b"P01"

# A plausible length is below 10^9, so it starts with 23 zeros.
_ZEROS: Final = b"0" * (_DIGITS_35 - 9)


def detect_separator(data: bytes, position: int) -> bytes | None:
    """Detect the separator that follows the message header at `position`.

    Returns None if more input is needed. Raises _DecodeError.
    """
    following = data[position : position + 2]
    if following[:1] == b"P":
        return b""
    if following[:1] == b"\n":
        return b"\n"
    if following == b"\r\n":
        return b"\r\n"
    if following in {b"", b"\r"}:
        return None
    raise _DecodeError(FaultCode.FORM, "expected P, LF or CRLF after the message header")


def detect_form(
    data: bytes, position: int, separator: bytes, message: int, limits: WireLimits
) -> Form | None:
    """Detect the form from the first package header, which starts at `position`.

    Returns None if more input is needed, but never waits beyond the first message. Raises
    _DecodeError.
    """
    if separator:
        width = _width_of_line(data, position, separator)
    else:
        width = _width_of_bare(data, position, message, limits)
    return None if width is None else Form(width, separator)


def _width_of_line(data: bytes, position: int, separator: bytes) -> int | None:
    """Return the width of a separated form, which is the length of the header's line."""
    end = data.find(separator, position, position + WIDTHS[-1] + len(separator))
    if end < 0 and len(data) - position < WIDTHS[-1] + len(separator):
        return None
    if end < 0 or end - position not in WIDTHS:
        raise _DecodeError(FaultCode.FORM, "expected a package header line of 32, 35 or 36 bytes")
    return end - position


def _width_of_bare(data: bytes, position: int, message: int, limits: WireLimits) -> int | None:
    """Infer the width from the length digits, relying on names being under 1,000 bytes.

    Read with the smallest width, the wider forms appear to have length 0.
    """
    digits = data[position + _PREFIX_BYTES : position + _PREFIX_BYTES + _DIGITS_36]
    leading, following = digits[:_DIGITS_32], digits[_DIGITS_32:]
    if len(leading) < _DIGITS_32:
        return None
    if leading.strip(b"0") or following[:1] == b"P":
        # The digits are validated when the header is parsed.
        return WIDTHS[0]
    in_both = following[: _DIGITS_35 - _DIGITS_32]
    if in_both and not in_both.isdigit():
        raise _DecodeError(
            FaultCode.FORM, "expected more digits or the next package after 29 zeros"
        )
    if len(following) < _DIGITS_36 - _DIGITS_32:
        return None
    if not following[-1:].isdigit():
        return WIDTHS[1]
    return _width_by_second(data, position, int(in_both), message, limits)


def _width_by_second(
    data: bytes, position: int, length: int, message: int, limits: WireLimits
) -> int | None:
    """Choose 35 if a second package header is where that width puts it, otherwise 36.

    Only a crafted queue name can mislead this. The comparison stops at the first mismatch, so it
    never waits for bytes that a client of width 36 will not send.
    """
    is_first = data[position : position + _PREFIX_BYTES] == _QUEUE_PACKAGE
    if is_first and length > limits.name_bytes:
        return WIDTHS[1]  # the name is too long in either width
    expected = (_SECOND_PACKAGE[message] if is_first else _QUEUE_PACKAGE) + _ZEROS
    start = position + _PREFIX_BYTES + _DIGITS_35 + length
    found = data[start : start + WIDTHS[1]]
    digits = found[len(expected) :]
    if not expected.startswith(found[: len(expected)]) or (digits and not digits.isdigit()):
        return WIDTHS[2]
    return WIDTHS[1] if len(found) == WIDTHS[1] else None


_EVIDENCE_BYTES: Final = 64
_DEFAULT_FORM: Final = Form()
_BREAKS: Final = frozenset((b"\r", b"\n"))
_P: Final = ord("P")
_NO_PACKAGE: Final = "expected a package header starting with P"
_FROM_CLIENT: Final = {shape.header: shape for shape in FROM_CLIENT}
_FROM_SERVER: Final = {shape.header: shape for shape in FROM_SERVER}
_KIND_OF: Final = {b"P%02d" % kind: kind for kind in (QUEUE, CONTENT, ID, WINDOW, TTL)}


class Wire:
    """Decodes one direction of a connection, buffering at most one incomplete message.

    The events do not depend on how the input is split, and decoding takes linear time.
    """

    def __init__(self, shapes: dict[bytes, Shape], form: Form | None, limits: WireLimits) -> None:
        """Accept the messages in `shapes`. If `form` is None, detect it from the first one."""
        self._shapes = shapes
        self._limits = limits
        self._max_length = {
            QUEUE: limits.name_bytes,
            CONTENT: limits.content_bytes,
            ID: limits.id_bytes,
            WINDOW: limits.number_digits,
            TTL: limits.number_digits,
        }
        #: The connection's form, or None until it has been detected.
        self.form = form
        self._separator = form.separator if form else b""
        # The current message: its shape, its complete packages, and the package being read.
        self._shape: Shape | None = None
        self._contents: dict[int, bytes] = {}
        self._package = 0
        self._length = 0
        self._separator_allowed = False
        # `_rest` starts at stream offset `_offset`. Decoding resumes when it has `_need` bytes.
        self._rest = bytearray()
        self._need = 1
        self._offset = self._position = self._start = 0
        #: Whether the client has used the 2018 dialect, and so accepts a TTL in dispatches.
        self.speaks_ttl = False
        #: Whether `end` was called or a fault occurred.
        self.closed = False
        #: Up to 64 bytes of the input that caused the fault, for logging.
        self.evidence = b""

    @property
    def pending(self) -> bool:
        """Whether a message is incomplete."""
        return bool(self._rest) or self._shape is not None

    def feed(self, data: bytes | bytearray | memoryview) -> list[Event]:
        """Decode more input and return the completed events. Bad input never raises.

        Input after a `Fault` is ignored, because the protocol cannot resynchronize.
        """
        data = bytes(data)
        if self.closed:
            return []
        if self._rest:
            self._rest += data
            if len(self._rest) < self._need:
                return []
            data, self._rest = bytes(self._rest), bytearray()
        events: list[Event] = []
        self._position = 0
        try:
            while self._step(data, events):
                pass
        except _DecodeError as error:
            position = self._position
            self.evidence = data[position : position + _EVIDENCE_BYTES]
            self._close()
            events.append(Fault(error.code, self._offset + position, str(error)))
            return events
        self._offset += self._position
        self._rest += data[self._position :]
        return events

    def end(self) -> list[Event]:
        """Signal EOF. An incomplete message is dropped and produces a `Fault`."""
        truncated = self.pending and not self.closed
        self.evidence = self.evidence or bytes(self._rest[:_EVIDENCE_BYTES])
        start = self._start if self._shape else self._offset
        self._close()
        text = "the connection closed in the middle of a message, which was dropped"
        text += _expected_length(self.form or _DEFAULT_FORM)
        return [Fault(FaultCode.TRUNCATED, start, text)] if truncated else []

    def _step(self, data: bytes, events: list[Event]) -> bool:
        shape = self._shape
        return self._packages(data, shape, events) if shape else self._header(data)

    def _close(self) -> None:
        self.closed = True
        self._rest, self._shape, self._contents = bytearray(), None, {}

    def _header(self, data: bytes) -> bool:
        """Read a message header and its separator. Return False if more input is needed."""
        position = self._position
        shape = self._shapes.get(data[position : position + HEADER_BYTES])
        if shape is None:
            # Line breaks before a header are ignored in every form.
            while data[position : position + 1] in _BREAKS:
                position += 1
            self._position = position
            head = data[position : position + HEADER_BYTES]
            shape = self._shapes.get(head)
            if shape is None:
                self._need = self._check_header(head)
                return False
        position += HEADER_BYTES
        separator = self._separator
        if self.form is None:
            found = detect_separator(data, position)
            if found is None:
                self._need = len(data) - self._position + 1
                return False
            self._separator = separator = found
        elif separator and not self._has_separator(separator, data, position):
            self._need = HEADER_BYTES + len(separator)
            return False
        self._start = self._offset + self._position
        self._position = position + len(separator)
        self._shape, self._contents, self._separator_allowed = shape, {}, False
        return True

    def _check_header(self, head: bytes) -> int:
        """Return the length needed to continue with a partial header, or raise if invalid."""
        if head[:1] not in {b"", b"H"} or not (head[1:2] or b"0").isdigit():
            raise _DecodeError(FaultCode.HEADER, "expected a message starting with H and a digit")
        if len(head) < HEADER_BYTES:
            return HEADER_BYTES if len(head) > 1 else len(head) + 1
        if not head[1:].isdigit():
            raise _DecodeError(FaultCode.HEADER, "expected a header of H and seven digits")
        if head[1:3] != b"01":
            text = f"expected version 01, got {head[1:3].decode()}"
            raise _DecodeError(FaultCode.VERSION, text)
        kind = head[3:6].decode()
        counts = " or ".join(each[6:].decode() for each in self._shapes if each[:6] == head[:6])
        if not counts:
            kinds = " or ".join(sorted({each[3:6].decode() for each in self._shapes}))
            raise _DecodeError(FaultCode.TYPE, f"unexpected message type {kind}; expected {kinds}")
        text = f"invalid package count {head[6:].decode()} for message type {kind}"
        raise _DecodeError(FaultCode.COUNT, f"{text}; expected {counts}")

    def _packages(self, data: bytes, shape: Shape, events: list[Event]) -> bool:
        """Read the packages of a message. Return False if more input is needed."""
        contents, count = self._contents, len(shape.packages)
        while len(contents) < count:
            kind = self._package or self._package_header(data, shape)
            if not kind:
                return False
            start = self._position
            stop = start + self._length
            if stop > len(data):
                self._need = self._length
                return False
            content = data[start:stop]
            if kind >= WINDOW and content and not content.isdigit():
                raise _DecodeError(
                    FaultCode.NUMBER, f"package {kind:02d} must contain only digits"
                )
            contents[kind] = content
            self._package, self._position, self._separator_allowed = 0, stop, True
        self._shape = None
        events.append(self._message(shape.message, contents))
        return True

    def _package_header(self, data: bytes, shape: Shape) -> int:
        """Read a package header and return its kind, or 0 if more input is needed."""
        separator = self._separator
        if separator and self._separator_allowed and not self._skip_separator(data):
            return 0
        position = self._position
        form = self.form or self._find_form(data, shape)
        end = position + form.width if form else len(data)
        if form is None or len(data) < end + len(separator):
            return self._wait_for_package(data, form)
        kind, length = _parse_package_header(data[position:end])
        if kind not in shape.packages or kind in self._contents:
            if data[position] != _P:
                raise _DecodeError(FaultCode.PACKAGE, _NO_PACKAGE)
            text = f"unexpected or duplicate package in message type {shape.kind:03d}"
            packages = ", ".join(f"P{each:02d}" for each in shape.packages)
            raise _DecodeError(FaultCode.PACKAGE, f"{text}; expected one each of {packages}")
        if length < 0:
            text = f"the length of package {kind:02d} is not a number"
            raise _DecodeError(FaultCode.NUMBER, text + _expected_length(form))
        if length > self._max_length[kind] or (kind == ID and not length):
            text = f"invalid length {length} of package {kind:02d}"
            text += f"; the limit is {self._max_length[kind]}"
            raise _DecodeError(FaultCode.LENGTH, text)
        if separator:
            self._has_separator(separator, data, end)
        self._position, self._package, self._length = end + len(separator), kind, length
        return kind

    def _wait_for_package(self, data: bytes, form: Form | None) -> int:
        """Wait for the first byte of a package header, check it, then wait for the rest."""
        available = len(data) - self._position
        if form is None or not available:
            self._need = available + 1
        else:
            self._need = form.width + len(form.separator)
        if available and data[self._position] != _P:
            raise _DecodeError(FaultCode.PACKAGE, _NO_PACKAGE)
        return 0

    def _skip_separator(self, data: bytes) -> bool:
        """Skip the optional separator after a content. Return False if more input is needed."""
        separator, position = self._separator, self._position
        if separator and data.startswith(separator, position):
            self._position += len(separator)
        elif separator[:1] == b"\r" and data[position:] == b"\r":
            self._need = 2
            return False
        elif separator and position == len(data):
            self._need = 1
            return False
        self._separator_allowed = False
        return True

    def _find_form(self, data: bytes, shape: Shape) -> Form | None:
        if not data.startswith(b"P", self._position):
            return None
        self.form = detect_form(data, self._position, self._separator, shape.kind, self._limits)
        return self.form

    def _has_separator(self, separator: bytes, data: bytes, position: int) -> bool:
        """Return whether the separator is complete. Raise if other bytes are in its place."""
        found = data[position : position + len(separator)]
        if not separator.startswith(found):
            text = "expected the same separator and header width as in the first message"
            raise _DecodeError(FaultCode.FORM, text)
        return len(found) == len(separator)

    def _message(self, message: type[Message], contents: dict[int, bytes]) -> Message:
        queue = contents[QUEUE]
        id = contents.get(ID, b"")
        content = contents.get(CONTENT, b"")
        if message is Consume:
            window = int(contents[WINDOW] or b"0")
            return Consume(queue, min(window, self._limits.window_max))
        if message is Ack or message is DeadLetter or message is Receipt:
            self.speaks_ttl |= message is DeadLetter
            return message(queue, id)
        ttl = None
        if TTL in contents:
            self.speaks_ttl = True
            ttl = min(int(contents[TTL] or b"0"), self._limits.ttl_max_s)
        if message is Publish:
            return Publish(queue, content, ttl)
        if message is Dispatch:
            return Dispatch(queue, content, id, ttl)
        return Requeue(queue, id, ttl or 0)


def _expected_length(form: Form) -> str:
    return f"; expected each length in bytes, zero-padded to {form.width - _PREFIX_BYTES} digits"


@lru_cache(maxsize=1024)
def _parse_package_header(head: bytes) -> tuple[int, int]:
    """Return the kind (0 if invalid) and length (-1 if invalid) of a package header.

    Cached because the same headers recur, and parsing the length dominates decoding time.
    """
    digits = head[3:]
    return _KIND_OF.get(head[:3], 0), int(digits) if digits.isdigit() else -1


class ServerWire(Wire):
    """Decodes client messages, detecting the form unless one is given."""

    def __init__(self, *, form: Form | None = None, limits: WireLimits = WIRE_LIMITS) -> None:
        super().__init__(_FROM_CLIENT, form, limits)


class ClientWire(Wire):
    """Decodes server messages in the given form."""

    def __init__(self, *, form: Form = _DEFAULT_FORM, limits: WireLimits = WIRE_LIMITS) -> None:
        super().__init__(_FROM_SERVER, form, limits)


class _DecodeError(Exception):
    """Invalid input. `Wire.feed` converts it to a Fault."""

    def __init__(self, code: FaultCode, text: str) -> None:
        super().__init__(text)
        self.code = code


# Keyed by message type and presence of a TTL, which changes the package count.
_HEADERS: Final[dict[tuple[type[Message], bool], bytes]] = {
    (shape.message, TTL in shape.packages): shape.header for shape in FROM_CLIENT + FROM_SERVER
}


def encode(
    message: Message, form: Form = _DEFAULT_FORM, limits: WireLimits = WIRE_LIMITS
) -> bytes:
    """Encode a message. Send it in one write: the original client cannot reassemble headers.

    Raises:
        LimitExceeded: The name, content or id is too long, or the id is empty.
        InvalidOption: A number is negative or too long.
    """
    packages = _packages(message)
    header = _HEADERS[type(message), packages[-1][0] == TTL]
    separator, digits = form.separator, form.width - 3
    parts = [header, separator]
    for kind, content in packages:
        _check_package(message, kind, content, limits)
        parts += (_package_header(kind, digits, len(content)), separator, content, separator)
    return b"".join(parts)


@lru_cache(maxsize=1024)
def _package_header(kind: int, digits: int, length: int) -> bytes:
    return b"P%02d%0*d" % (kind, digits, length)


def _packages(message: Message) -> list[tuple[int, bytes]]:
    """Return the packages in the order that the original programs use."""
    packages = [(QUEUE, message.queue)]
    if isinstance(message, Consume):
        packages.append((WINDOW, b"%d" % message.window))
        return packages
    if isinstance(message, (Publish, Dispatch)):
        packages.append((CONTENT, message.content))
    if not isinstance(message, Publish):
        packages.append((ID, message.id))
    if isinstance(message, (Publish, Dispatch, Requeue)) and message.ttl is not None:
        packages.append((TTL, b"%d" % message.ttl))
    return packages


def _check_package(message: Message, kind: int, content: bytes, limits: WireLimits) -> None:
    """Reject a package that the peer's decoder would reject."""
    length = len(content)
    if kind >= WINDOW:
        if not content.isdigit() or length > limits.number_digits:
            raise InvalidOption(
                f"invalid number {content[:40].decode()} in PHPMQ {type(message).__name__}",
                hint=f"a window or TTL must consist of 1 to {limits.number_digits} digits",
            )
    elif kind == QUEUE and length > limits.name_bytes:
        _raise_length_error(message, "queue name", length, limits.name_bytes)
    elif kind == CONTENT and length > limits.content_bytes:
        _raise_length_error(message, "content", length, limits.content_bytes)
    elif kind == ID and not 1 <= length <= limits.id_bytes:
        _raise_length_error(message, "id", length, limits.id_bytes)


def _raise_length_error(message: Message, field: str, length: int, limit: int) -> NoReturn:
    name = type(message).__name__
    raise LimitExceeded(
        f"the {field} of a PHPMQ {name} has {length} bytes; "
        + (f"the limit is {limit}" if length else "it must not be empty")
    )
