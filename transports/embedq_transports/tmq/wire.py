"""The sans-IO TMQ codec, which turns a byte stream into events for a server or client."""

from __future__ import annotations

from abc import ABC, abstractmethod
from enum import StrEnum
from typing import Final, Literal

import msgspec

from embedq_transports.tmq.frames import (
    BIG_CLIENT,
    BIG_SERVER,
    HEADER_BYTES,
    LITTLE,
    PREAMBLE,
    TMQ_LIMITS,
    Content,
    Dialect,
    Frame,
    Header,
    Kind,
    Order,
    TmqLimits,
    encode_frame,
    header_bytes,
    read_frame,
    read_header,
)
from embedq_transports.tmq.payloads import Hello, read_hello

# Frame types that the server handles. Others are dropped and counted.
_HANDLED_KINDS: Final = frozenset(Kind) - {Kind.OTHER, Kind.REDIRECT}
_FAMILY: Final = b"TMQ"


class FaultCode(StrEnum):
    """Protocol violations that close a connection."""

    BAD_PREAMBLE = "bad_preamble"
    OTHER_VERSION = "other_version"
    NOT_HELLO = "not_hello"
    TOO_LARGE = "too_large"
    TRUNCATED = "truncated"


class Greeted(msgspec.Struct, frozen=True):
    """A valid preamble was received. A server replies with PREAMBLE in a single write."""


class LoggedIn(msgspec.Struct, frozen=True):
    """The Hello was received in `frame`."""

    hello: Hello
    frame: Frame

    @property
    def client_id(self) -> bytes:
        """The requested id: Client-Id, else the frame's source, else b""."""
        return self.hello.client_id or self.frame.source


class Received(msgspec.Struct, frozen=True, gc=False):
    """A frame was received."""

    frame: Frame


class Dropped(msgspec.Struct, frozen=True, gc=False):
    """A frame was ignored. `reason` labels the counter."""

    frame: Frame
    reason: Literal["ttl", "type"]


class Fault(msgspec.Struct, frozen=True):
    """A protocol violation. This is the last event; respond, then close the connection.

    If `status` is 0, write `response`, which may be empty. Otherwise build the response with
    `answers.status_for(request, status)`, or with `answers.refused` if `request` is None (before
    login). `request` is the offending frame without its payload.
    """

    code: FaultCode
    text: str
    response: bytes = b""
    status: int = 0
    request: Frame | None = None


Event = Greeted | LoggedIn | Received | Dropped | Fault


class _Oversize(msgspec.Struct, frozen=True):
    """The header and ids of a frame whose payload exceeds the limit."""

    frame: Frame
    payload: int


class _FrameBuffer:
    """Splits a byte stream into frames in linear time, however it is fragmented."""

    def __init__(self, dialect: Dialect, payload_bytes: int) -> None:
        self.dialect = dialect
        self.payload_bytes = payload_bytes
        self.buffer = bytearray()
        self.at = 0
        self._header: Header | None = None
        self._need = HEADER_BYTES

    @property
    def buffered(self) -> int:
        """The number of buffered bytes that have not been consumed."""
        return len(self.buffer) - self.at

    def compact(self, *, keep: bool) -> None:
        """Discard consumed bytes, or all bytes if `keep` is false."""
        if not keep:
            self.buffer = bytearray()
        elif self.at:
            del self.buffer[: self.at]
        self.at = 0

    def next(self) -> Frame | _Oversize | None:
        """Return the next frame, or None if more data is needed."""
        while self.buffered >= self._need:
            header = self._header
            if header is None:
                size = header_bytes(self.buffer, self.at)
                if self.buffered < size:
                    self._need = size
                    return None
                self._header = header = read_header(self.buffer, self.at, self.dialect)
                # Do not buffer an oversized payload. The error response needs only the ids.
                fits = header.payload <= self.payload_bytes
                self._need = header.ids_end + (header.payload if fits else 0)
                continue
            fits = header.payload <= self.payload_bytes
            frame = read_frame(header, self.buffer, self.at, payload=fits)
            self.at += self._need
            self._header, self._need = None, HEADER_BYTES
            return frame if fits else _Oversize(frame, header.payload)
        return None


class _Wire(ABC):
    """Preamble, framing and EOF handling shared by client and server."""

    def __init__(self, dialect: Dialect, payload_bytes: int) -> None:
        self._frames = _FrameBuffer(dialect, payload_bytes)
        self._has_preamble = False
        #: Whether a Fault has occurred. Further data is discarded.
        self.closed = False

    @property
    def pending(self) -> bool:
        """Whether a partial frame or preamble is buffered."""
        return self._frames.buffered > 0

    @property
    def dialect(self) -> Dialect:
        """The byte orders of this connection."""
        return self._frames.dialect

    def encode(self, frame: Frame) -> bytes:
        """Encode a frame in this connection's byte order. Raises LimitExceeded."""
        return encode_frame(frame, self._frames.dialect)

    def feed(self, data: bytes | bytearray | memoryview) -> list[Event]:
        """Decode data and return the completed events. Invalid data yields a Fault."""
        if self.closed:
            return []
        frames = self._frames
        frames.buffer += data
        events: list[Event] = []
        if self._has_preamble or self._read_preamble(events):
            self._read(events)
        frames.compact(keep=not self.closed)
        return events

    def end(self) -> list[Event]:
        """Signal EOF. A partial frame yields a Fault."""
        if self.closed or not self._frames.buffered:
            return []
        self.closed = True
        text = f"connection closed {self._frames.buffered} bytes into a frame"
        return [Fault(FaultCode.TRUNCATED, text)]

    def _fault(
        self,
        code: FaultCode,
        text: str,
        response: bytes = b"",
        *,
        status: int = 0,
        request: Frame | None = None,
    ) -> Fault:
        self.closed = True
        return Fault(code, text, response, status, request)

    def _read_preamble(self, events: list[Event]) -> bool:
        frames = self._frames
        prefix = bytes(frames.buffer[: len(PREAMBLE)])
        if not PREAMBLE.startswith(prefix):
            events.append(self._wrong_preamble(prefix))
            return False
        if len(prefix) < len(PREAMBLE):
            return False
        frames.at = len(PREAMBLE)
        self._has_preamble = True
        events.append(Greeted())
        return True

    def _wrong_preamble(self, prefix: bytes) -> Fault:
        # Report the supported version to TMQ clients only.
        if prefix.startswith(_FAMILY):
            text = "unsupported TMQ version: expected TMQ/1.01"
            return self._fault(FaultCode.OTHER_VERSION, text, self._version_response())
        text = "invalid preamble: expected TMQ/1.01"
        return self._fault(FaultCode.BAD_PREAMBLE, text)

    def _version_response(self) -> bytes:
        return b""

    def _too_large(self, frame: _Oversize, status: int = 0, request: Frame | None = None) -> Fault:
        limit = self._frames.payload_bytes
        text = f"payload of {frame.payload} bytes exceeds the limit of {limit}"
        return self._fault(FaultCode.TOO_LARGE, text, status=status, request=request)

    @abstractmethod
    def _read(self, events: list[Event]) -> None:
        """Append the events for the buffered frames that follow the preamble."""


class ServerWire(_Wire):
    """Server-side codec: decodes a preamble, a Hello, then frames.

    With `order="auto"`, the Hello's content type (101) determines the byte order: 65 00 is
    little-endian and 00 65 is big-endian.
    """

    def __init__(
        self,
        limits: TmqLimits = TMQ_LIMITS,
        *,
        order: Literal["auto", "little", "big"] = "auto",
    ) -> None:
        super().__init__(BIG_SERVER if order == "big" else LITTLE, limits.hello_bytes)
        self._limits = limits
        self._auto = order == "auto"
        self._checked = False
        self._logged_in = False

    def _version_response(self) -> bytes:
        return PREAMBLE

    def _read(self, events: list[Event]) -> None:
        frames = self._frames
        if not self._logged_in and not self._log_in(events):
            return
        while (frame := frames.next()) is not None:
            if isinstance(frame, _Oversize):
                events.append(self._too_large(frame, Content.LIMIT_EXCEEDED, frame.frame))
                return
            if not frame.ttl:
                events.append(Dropped(frame, "ttl"))
            elif frame.kind in _HANDLED_KINDS:
                events.append(Received(frame))
            else:
                events.append(Dropped(frame, "type"))

    def _log_in(self, events: list[Event]) -> bool:
        frames = self._frames
        if not self._checked:
            if frames.buffered < HEADER_BYTES:
                return False
            self._checked = True
            if not self._is_hello(bytes(frames.buffer[frames.at : frames.at + HEADER_BYTES])):
                text = "the first frame must be a Hello"
                status = Content.BAD_REQUEST
                events.append(self._fault(FaultCode.NOT_HELLO, text, status=status))
                return False
        frame = frames.next()
        if frame is None:
            return False
        if isinstance(frame, _Oversize):
            events.append(self._too_large(frame, Content.BAD_REQUEST))
            return False
        self._logged_in = True
        frames.payload_bytes = self._limits.payload_bytes
        events.append(LoggedIn(read_hello(frame.payload), frame))
        return True

    def _is_hello(self, head: bytes) -> bool:
        if self._auto and int.from_bytes(head[5:7], "big") == Content.HELLO:
            self._frames.dialect = BIG_SERVER
        header = read_header(head[:7] + b"\0", 0, self._frames.dialect)
        return (
            header.kind == Kind.SERVER and header.content_type == Content.HELLO and header.ttl > 0
        )


class ClientWire(_Wire):
    """Client-side codec: decodes a preamble, then frames of any type."""

    def __init__(self, limits: TmqLimits = TMQ_LIMITS, *, order: Order = "little") -> None:
        super().__init__(BIG_CLIENT if order == "big" else LITTLE, limits.payload_bytes)

    def _read(self, events: list[Event]) -> None:
        while (frame := self._frames.next()) is not None:
            if isinstance(frame, _Oversize):
                events.append(self._too_large(frame))
                return
            events.append(Received(frame) if frame.ttl else Dropped(frame, "ttl"))
