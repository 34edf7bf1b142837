"""The WebSocket handshake and framing, built on the sans-IO layer of websockets."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from websockets.frames import Close, CloseCode, Frame, Opcode
from websockets.protocol import SERVER, Protocol, State
from websockets.utils import accept_key

from embedq_transports.zbus.codec.http import encode_error
from embedq_transports.zbus.codec.message import Closed, Fault, Upgraded, Write, ZbusLimits

_VERSION: Final = b"13"
#: Length of a Sec-WebSocket-Key: 16 bytes in base64.
_KEY_BYTES: Final = 24
#: Largest payloads that fit the 7-bit and the 16-bit length field.
_MAX_7_BIT, _MAX_16_BIT = 125, 65_535
#: Minimum header of a client frame: two bytes and the mask.
_MIN_HEADER_BYTES: Final = 6
#: The first byte of a close frame.
_CLOSE: Final = b"\x88"


def handshake(
    method: str, headers: Sequence[tuple[bytes, bytes]], extra: Mapping[str, str]
) -> Upgraded | Fault:
    """Respond to a WebSocket upgrade request, adding the `extra` headers."""
    by_name = {name.lower(): value.strip() for name, value in headers}
    key = by_name.get(b"sec-websocket-key", b"")
    if by_name.get(b"sec-websocket-version") != _VERSION:
        response = encode_error(
            426, "Sec-WebSocket-Version must be 13", "sec-websocket-version: 13"
        )
        return Fault("handshake", "Sec-WebSocket-Version must be 13", response)
    if method != "GET" or len(key) != _KEY_BYTES:
        text = "a WebSocket handshake requires GET and a valid Sec-WebSocket-Key"
        return Fault("handshake", text, encode_error(400, text))
    lines = [
        "HTTP/1.1 101 Switching Protocols",
        "upgrade: websocket",
        "connection: upgrade",
        f"sec-websocket-accept: {accept_key(key.decode('latin-1'))}",
        *(f"{name}: {value}" for name, value in extra.items()),
    ]
    return Upgraded(("\r\n".join(lines) + "\r\n\r\n").encode("latin-1"))


class FrameReader:
    """Reassembles messages and responds to ping and close. Stops after Fault or `Closed`."""

    def __init__(self, limits: ZbusLimits) -> None:
        self._protocol = Protocol(SERVER, max_size=limits.frame_bytes)
        self._limits = limits
        self._parts: list[bytes] = []
        self._in_message = False
        self._unread = 0
        self.closed = False

    @property
    def pending(self) -> bool:
        """Whether a partial message is buffered."""
        return not self.closed and (self._in_message or self._unread > 0)

    def feed(self, data: bytes) -> list[bytes | Write | Fault | Closed]:
        """Decode data and return the completed events. Messages are returned as bytes."""
        out: list[bytes | Write | Fault | Closed] = []
        if self.closed:
            return out
        protocol = self._protocol
        protocol.receive_data(data)
        self._unread += len(data)
        for frame in protocol.events_received():
            if isinstance(frame, Frame):
                self._unread -= _size(len(frame.data))
                self._handle_frame(frame, out)
        # Discard the library's pongs: the events already contain them in stream order.
        close_data = b"".join(each for each in protocol.data_to_send() if each[:1] == _CLOSE)
        if any(isinstance(each, Fault) for each in out) or protocol.state is State.OPEN:
            return out
        self.closed = True
        error = protocol.parser_exc
        if protocol.close_rcvd is not None and error is None:
            out.append(Closed(close_data))
        else:
            too_large = (
                protocol.close_sent and protocol.close_sent.code == CloseCode.MESSAGE_TOO_BIG
            )
            out.append(Fault("too_large" if too_large else "frame", str(error), close_data))
        return out

    def _handle_frame(self, frame: Frame, out: list[bytes | Write | Fault | Closed]) -> None:
        if frame.opcode is Opcode.PING and not self.closed:
            out.append(Write(Frame(Opcode.PONG, bytes(frame.data)).serialize(mask=False)))
        if frame.opcode not in (Opcode.TEXT, Opcode.BINARY, Opcode.CONT) or self.closed:
            return
        self._parts.append(bytes(frame.data))
        self._in_message = not frame.fin
        if frame.fin:
            out.append(b"".join(self._parts))
            self._parts = []
        elif len(self._parts) > self._limits.fragments:
            self.closed = True
            self._parts = []
            out.append(Fault("too_large", "too many fragments", close_frame(1009)))


def _size(length: int) -> int:
    """Return the encoded size of a client frame with a payload of `length` bytes."""
    extra = 0 if length <= _MAX_7_BIT else 2 if length <= _MAX_16_BIT else 8
    return _MIN_HEADER_BYTES + extra + length


def text_frame(payload: bytes) -> bytes:
    """Encode an unmasked text frame."""
    return Frame(Opcode.TEXT, payload).serialize(mask=False)


def close_frame(code: int) -> bytes:
    """Encode an unmasked close frame."""
    return Frame(Opcode.CLOSE, Close(code, "").serialize()).serialize(mask=False)
