"""The SSPQ codec. A packet is an eight-byte header followed by a payload.

The layout is described in docs/protocols/sspq.md.
"""

import struct
from dataclasses import dataclass
from enum import IntEnum, StrEnum
from typing import Final

import msgspec

from embedq.errors import InvalidOption, LimitExceeded
from embedq.limits import LIMITS, MIB

MAGIC: Final = b"\x55\x99"
HEADER_BYTES: Final = 8

#: The retry byte for unlimited retries.
ENDLESS: Final = 255

#: The default of the original client library and command line.
USUAL_RETRIES: Final = 3

# Magic, type, retries and payload size.
_HEADER: Final = struct.Struct(">2sBBI")
_LARGEST_SIZE: Final = 0xFFFF_FFFF
_LARGEST_BYTE: Final = 0xFF
_SEND: Final = 0x5E  # a plain integer, because enum member access is slow in Python 3.11
_EVIDENCE_BYTES: Final = 64


class PacketType(IntEnum):
    """The defined packet types.

    The original uses 0xFF only internally. Its first versions reserved 0x90 and 0x91 for a ping
    that was never implemented.
    """

    SEND = _SEND
    RECEIVE = 0xEC
    CONFIRM = 0xC0
    DEAD_RECEIVE = 0xDE
    NO_RECEIVE = 0x0E


@dataclass(frozen=True, slots=True)
class WireLimits:
    """Decoder limits."""

    #: Also applies to skipped payloads. Memory is allocated as data arrives.
    payload_bytes: int = LIMITS.body_bytes


WIRE_LIMITS: Final = WireLimits()


class FaultCode(StrEnum):
    """The kinds of protocol error."""

    MAGIC = "magic"
    SIZE = "size"
    TRUNCATED = "truncated"


class Send(msgspec.Struct, frozen=True, gc=False):
    """A put or a delivery. `retries` is the number of attempts left after this one."""

    payload: bytes
    retries: int = USUAL_RETRIES


class Receive(msgspec.Struct, frozen=True, gc=False):
    """A request for the next message."""


class Confirm(msgspec.Struct, frozen=True, gc=False):
    """An acknowledgement of the held message or dead letter."""


class DeadReceive(msgspec.Struct, frozen=True, gc=False):
    """A request for the next dead letter."""


class NoReceive(msgspec.Struct, frozen=True, gc=False):
    """The server's refusal of a request. It is never sent because a queue is empty."""


class Unknown(msgspec.Struct, frozen=True, gc=False):
    """A skipped packet whose type is not valid in this direction. Decoding continues."""

    type: int
    size: int


class Fault(msgspec.Struct, frozen=True, gc=False):
    """A protocol error in the packet at stream position `offset`. No events follow."""

    code: FaultCode
    offset: int
    text: str


Packet = Send | Receive | Confirm | DeadReceive | NoReceive
Event = Packet | Unknown | Fault

# The payload and retry byte of these packets are ignored.
_FROM_CLIENT: Final[dict[int, Packet]] = {
    PacketType.RECEIVE: Receive(),
    PacketType.CONFIRM: Confirm(),
    PacketType.DEAD_RECEIVE: DeadReceive(),
}
_FROM_SERVER: Final[dict[int, Packet]] = {PacketType.NO_RECEIVE: NoReceive()}
_TYPE: Final[dict[type[Packet], PacketType]] = {
    Receive: PacketType.RECEIVE,
    Confirm: PacketType.CONFIRM,
    DeadReceive: PacketType.DEAD_RECEIVE,
    NoReceive: PacketType.NO_RECEIVE,
}


class Wire:
    """Decodes one direction of a connection, buffering at most one incomplete packet.

    The events do not depend on how the input is split, and decoding takes linear time.
    """

    def __init__(self, expected: dict[int, Packet], limits: WireLimits) -> None:
        """Accept SEND and the `expected` types. All others are reported as Unknown."""
        self._expected = expected
        self._limit = limits.payload_bytes
        self._rest = bytearray()
        self._need = 1
        self._offset = 0
        self._skip = self._skip_start = 0
        self._skipped: Event = Unknown(0, 0)
        #: Whether `end` was called or a fault occurred.
        self.closed = False
        #: Up to 64 bytes of the packet that caused the fault, for logging.
        self.evidence = b""

    @property
    def pending(self) -> bool:
        """Whether a packet is incomplete."""
        return bool(self._rest) or self._skip > 0

    def feed(self, data: bytes | bytearray | memoryview) -> list[Event]:
        """Decode more input and return the completed events. Bad input never raises.

        Input after a `Fault` is ignored, because the protocol cannot resynchronize.
        """
        data = bytes(data)
        if self.closed or not data:
            return []
        events: list[Event] = []
        if self._skip:
            data = self._skip_payload(data, events)
        if self._rest:
            self._rest += data
            if len(self._rest) < self._need:
                return events
            data, self._rest = bytes(self._rest), bytearray()
        position = self._read(data, events)
        self._offset += position
        if not self.closed:
            self._rest += data[position:]
        return events

    def end(self) -> list[Event]:
        """Signal EOF. An incomplete packet is dropped and produces a `Fault`."""
        if self.closed:
            return []
        events: list[Event] = []
        if self.pending:
            self.evidence = bytes(self._rest[:_EVIDENCE_BYTES])
            start = self._skip_start if self._skip else self._offset
            text = "the connection closed in the middle of a packet, which was dropped"
            self._fail(FaultCode.TRUNCATED, start, text, events)
        self.closed = True
        return events

    def _read(self, data: bytes, events: list[Event]) -> int:
        position, end = 0, len(data)
        while end - position >= HEADER_BYTES:
            magic, kind, retries, size = _HEADER.unpack_from(data, position)
            if magic != MAGIC or size > self._limit:
                break
            start = position + HEADER_BYTES
            if kind == _SEND:
                if start + size > end:
                    self._need = HEADER_BYTES + size
                    return position
                events.append(Send(data[start : start + size], retries))
            else:
                event = self._expected.get(kind) or Unknown(kind, size)
                if start + size > end:
                    # Skip the payload as it arrives instead of buffering it.
                    self._skip, self._skipped = start + size - end, event
                    self._skip_start = self._offset + position
                    return end
                events.append(event)
            position = start + size
        self._check_head(data, position, events)
        return position

    def _check_head(self, data: bytes, position: int, events: list[Event]) -> None:
        """Report an invalid magic number or size as soon as it has arrived."""
        head = data[position : position + HEADER_BYTES]
        if not MAGIC.startswith(head[:2]):
            # Show only up to the first wrong byte, so that the text is independent of splits.
            wrong = head[:2] if head[:1] == MAGIC[:1] else head[:1]
            text = f"expected a packet starting with 55 99, got {wrong.hex(' ')}"
        elif len(head) == HEADER_BYTES:
            text = self._oversize(head)
        else:
            # Check again after the second magic byte, then after the whole header.
            self._need = HEADER_BYTES if len(head) > 1 else 2
            return
        code = FaultCode.SIZE if head[:2] == MAGIC else FaultCode.MAGIC
        self.evidence = data[position : position + _EVIDENCE_BYTES]
        self._fail(code, self._offset + position, text, events)

    def _skip_payload(self, data: bytes, events: list[Event]) -> bytes:
        count = min(self._skip, len(data))
        self._skip -= count
        self._offset += count
        if not self._skip:
            events.append(self._skipped)
        return data[count:]

    def _oversize(self, head: bytes) -> str:
        size = int.from_bytes(head[4:], "big")
        text = f"payload of {size} bytes exceeds the limit of {self._limit}"
        if size & 0xFFFF == 0:
            # Both mistakes shift a small size into the upper half of the field.
            text += "; the client may be using the 10-byte header of versions 0.1 and 0.2, "
            text += "or a little-endian size, which are not supported"
        return text

    def _fail(self, code: FaultCode, offset: int, text: str, events: list[Event]) -> None:
        events.append(Fault(code, offset, text))
        self.closed = True
        self._rest, self._skip = bytearray(), 0


class ServerWire(Wire):
    """Decodes client packets."""

    def __init__(self, limits: WireLimits = WIRE_LIMITS) -> None:
        super().__init__(_FROM_CLIENT, limits)


class ClientWire(Wire):
    """Decodes server packets."""

    def __init__(self, limits: WireLimits = WIRE_LIMITS) -> None:
        super().__init__(_FROM_SERVER, limits)


def encode(packet: Packet) -> bytes:
    """Encode a packet. Send it in one write: the original client cannot reassemble packets.

    Raises:
        InvalidOption: The retry byte is not between 0 and 255.
        LimitExceeded: The payload does not fit the size field.
    """
    if isinstance(packet, Send):
        return raw(PacketType.SEND, packet.retries, packet.payload)
    return raw(_TYPE[type(packet)])


def raw(kind: int, retries: int = 0, payload: bytes = b"") -> bytes:
    """Encode a packet with any type and payload. Raises the same errors as `encode`."""
    for field, value in (("type", kind), ("retry byte", retries)):
        if not 0 <= value <= _LARGEST_BYTE:
            raise InvalidOption(f"SSPQ {field} must be from 0 to 255, got {value}")
    if len(payload) > _LARGEST_SIZE:
        size = f"{len(payload) // MIB} MiB"
        raise LimitExceeded(f"SSPQ payload must be smaller than 4 GiB, got {size}")
    return _HEADER.pack(MAGIC, kind, retries, len(payload)) + payload


def attempts_allowed(retries: int) -> int | None:
    """Convert a retry byte to `max_attempts`, where None means unlimited."""
    return None if retries == ENDLESS else retries + 1


def retries_left(max_attempts: int | None, attempt: int) -> int:
    """Return the retry byte for a delivery. `attempt` starts at 1.

    A message with an attempt limit never gets 255, which would mean unlimited.
    """
    if max_attempts is None:
        return ENDLESS
    return max(0, min(max_attempts - attempt, ENDLESS - 1))
