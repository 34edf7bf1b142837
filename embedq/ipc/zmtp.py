"""The listening end of a ZeroMQ connection: ZMTP 3.1 without security (rfc.zeromq.org/spec/37)."""

from __future__ import annotations

import struct
from typing import Final

from embedq.ipc.protocol import ProtocolError

#: The flags of a frame.
MORE: Final = 1
_LONG: Final = 2
COMMAND: Final = 4
_SHORT_HEADER: Final = struct.Struct("!BB")
_LONG_HEADER: Final = struct.Struct("!BQ")
_MAX_SHORT_BYTES: Final = 255

#: The signature, the version and the mechanism, padded to the fixed length.
_GREETING: Final = (b"\xff" + bytes(8) + b"\x7f" + b"\x03\x01" + b"NULL").ljust(64, b"\0")
_MECHANISM: Final = slice(12, 32)
_PING: Final = b"\x04PING"
#: The position of a ping's time to live, which is in tenths of a second.
_TTL: Final = slice(5, 7)


def header(size: int, flags: int = 0) -> bytes:
    """Return the bytes that precede a frame of `size` bytes."""
    if size > _MAX_SHORT_BYTES:
        return _LONG_HEADER.pack(flags | _LONG, size)
    return _SHORT_HEADER.pack(flags, size)


def _command(body: bytes) -> bytes:
    return header(len(body), COMMAND) + body


#: A ROUTER's whole side of the handshake, which does not depend on the other side.
HANDSHAKE: Final = _GREETING + _command(b"\x05READY\x0bSocket-Type\0\0\0\x06ROUTER")
PING: Final = _command(_PING + bytes(2))
PONG: Final = _command(b"\x04PONG")


def ping_ttl_s(command: bytes) -> float | None:
    """Return the time to live of a ping, which is 0 if unlimited, or None for another command."""
    return int.from_bytes(command[_TTL]) / 10 if command.startswith(_PING) else None


class FrameDecoder:
    """Splits the input of one connection into frames of at most `max_bytes`."""

    __slots__ = ("_buffer", "_has_greeting", "_max_bytes")

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._buffer = bytearray()
        self._has_greeting = False

    def feed(self, data: bytes | memoryview) -> list[tuple[int, bytes]]:
        """Return the flags and body of each frame that is now complete. Raises ProtocolError."""
        buffer = self._buffer
        buffer += data
        if not (self._has_greeting or self._read_greeting()):
            return []
        frames = []
        position = 0
        with memoryview(buffer) as view:
            while position < len(view):
                layout = _LONG_HEADER if view[position] & _LONG else _SHORT_HEADER
                start = position + layout.size
                if start > len(view):
                    break
                flags, size = layout.unpack_from(view, position)
                if size > self._max_bytes:
                    raise ProtocolError(
                        f"expected a frame of at most {self._max_bytes:,} bytes, got {size:,}"
                    )
                if start + size > len(view):
                    break
                position = start + size
                frames.append((flags & ~_LONG, bytes(view[start:position])))
        del buffer[:position]
        return frames

    def _read_greeting(self) -> bool:
        buffer = self._buffer
        if len(buffer) < len(_GREETING):
            return False
        if buffer[0] != _GREETING[0] or buffer[_MECHANISM] != _GREETING[_MECHANISM]:
            raise ProtocolError("expected the greeting of ZMTP 3 with the mechanism NULL")
        del buffer[: len(_GREETING)]
        self._has_greeting = True
        return True
