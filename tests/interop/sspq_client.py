"""An independent SSPQ client that behaves like the original library, including its defects.

It reads each field with a single `recv`, refuses a second request until `confirm` is called (even
after a timeout or NO_RECEIVE), and sends CONFIRM whether or not it holds a message.
"""

from __future__ import annotations

import socket
from typing import Final

from tests.processes import TIMEOUT_S

HEAD: Final = b"\x55\x99"
SEND, RECEIVE, CONFIRM = 0x5E, 0xEC, 0xC0
DEAD_RECEIVE, NO_RECEIVE = 0xDE, 0x0E


class ServerState(Exception):
    """The original's error for a response other than SEND, or a call in the wrong state."""


class WrongMessage(Exception):
    """The response has the wrong magic number."""


def packet(kind: int, retries: int = 0, payload: bytes = b"") -> bytes:
    return HEAD + bytes([kind, retries]) + len(payload).to_bytes(4, "big") + payload


class Sspq:
    def __init__(self, address: tuple[str, int], timeout: float = TIMEOUT_S) -> None:
        self.socket = socket.create_connection(address, TIMEOUT_S)
        self.socket.settimeout(timeout)
        self.has_received = False
        self.retries = 0

    def send(self, message: bytes, retries: int = 3) -> None:
        self.socket.sendall(packet(SEND, retries, message))

    def receive(self, *, dead: bool = False) -> bytes:
        self.ask(dead=dead)
        return self.answer()

    def ask(self, *, dead: bool = False) -> None:
        if self.has_received:
            raise ServerState("confirm first")
        self.has_received = True
        self.socket.sendall(packet(DEAD_RECEIVE if dead else RECEIVE))

    def answer(self) -> bytes:
        """Read a response with one `recv` per field."""
        magic = self._up_to(2)
        if magic != HEAD:
            raise WrongMessage(magic.hex())
        kind, self.retries = self._up_to(1)[0], self._up_to(1)[0]
        size = int.from_bytes(self._up_to(4), "big")
        payload = self._up_to(size) if size else b""
        if kind != SEND:
            raise ServerState(f"{kind:02x}")
        return payload

    def _up_to(self, count: int) -> bytes:
        part = self.socket.recv(count)
        if not part:
            raise EOFError
        return part

    def confirm(self) -> None:
        self.has_received = False
        self.socket.sendall(packet(CONFIRM))

    def confirm_and_receive(self) -> bytes:
        """Send CONFIRM and RECEIVE in one segment, as the original command-line client does."""
        self.has_received = True
        self.socket.sendall(packet(CONFIRM) + packet(RECEIVE))
        return self.answer()

    def close(self) -> None:
        self.socket.close()


class Whole(Sspq):
    """A client that reassembles packets, for bodies larger than one read."""

    def _up_to(self, count: int) -> bytes:
        parts = bytearray()
        while len(parts) < count:
            parts += super()._up_to(count - len(parts))
        return bytes(parts)
