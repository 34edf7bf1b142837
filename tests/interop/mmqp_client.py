"""Independent MMQP clients.

`Mack` behaves like the only original client: it sends a group and a final zero byte, never
half-closes, reads until EOF, and fails on a reset or invalid UTF-8. `Poller` uses the poll layout
of the original server, and `Reader` that of the specification.
"""

from __future__ import annotations

import socket
from dataclasses import dataclass, field
from typing import Final

BAR: Final = b"|"
#: Requests use the binary version, and responses the text version.
HEAD: Final = b"MMQP|\x00.\x01|"


def string(text: str | bytes) -> bytes:
    """Encode a length-prefixed string."""
    data = text.encode() if isinstance(text, str) else text
    size = len(data)
    digits = size.to_bytes((size.bit_length() + 7) // 8, "big")
    return bytes([len(digits)]) + digits + data


@dataclass(frozen=True)
class Message:
    """One record of a poll response."""

    id: bytes
    received_ms: int
    available_ms: int
    receive_count: int
    group: str
    body: str


class Cursor:
    """Reads the fields of a response in order."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.at = 0

    def take(self, count: int) -> bytes:
        part = self.data[self.at : self.at + count]
        assert len(part) == count, f"truncated response: {self.data!r}"
        self.at += count
        return part

    def number(self, count: int) -> int:
        return int.from_bytes(self.take(count), "big")

    def size(self) -> int:
        return self.number(self.number(1))

    def string(self) -> str:
        return self.take(self.size()).decode()


class Refused(Exception):
    """The server sent an error line."""


def messages(answer: bytes) -> list[Message]:
    """Decode a poll response. Raises Refused for an error line."""
    if answer.startswith(b"MMQP|0.1|R|"):
        raise Refused(answer.decode().split("|", 3)[3])
    cursor = Cursor(answer)
    assert cursor.take(11) == b"MMQP|0.1|M|"
    found = []
    while size := cursor.size():
        begin = cursor.at
        found.append(
            Message(
                cursor.take(64),
                cursor.number(16),
                cursor.number(16),
                cursor.number(4),
                cursor.string(),
                cursor.string(),
            )
        )
        assert cursor.take(1) == b"\0"
        assert cursor.at - begin == size, "wrong record size"
    assert cursor.at == len(answer), "unexpected data after the list"
    return found


@dataclass
class Client:
    """Opens a connection for each request, like the original programs."""

    address: tuple[str, int]
    user: str = ""
    password: str = ""
    timeout: float = 30.0
    opened: int = field(default=0, init=False)

    def ask(self, request: bytes) -> bytes:
        """Send a request and read until EOF, without half-closing."""
        with socket.create_connection(self.address, self.timeout) as sock:
            self.opened += 1
            sock.sendall(request)
            parts = []
            while part := sock.recv(65_536):
                parts.append(part)
        return b"".join(parts)

    def head(self, command: bytes, queue: str) -> bytes:
        names = string(self.user) + b":" + string(self.password)
        return HEAD + command + BAR + names + BAR + string(queue) + BAR


class Mack(Client):
    """The original client, which can only send."""

    def request(self, queue: str, text: str, group: str = "mg1") -> bytes:
        return self.head(b"M", queue) + string(group) + BAR + string(text) + b"\0"

    def send(self, queue: str, text: str, group: str = "mg1") -> str:
        """Send a message and return the response, which is empty on success."""
        return self.ask(self.request(queue, text, group)).decode()


class Poller(Client):
    """Polls by count."""

    def poll(self, queue: str, count: int) -> list[Message]:
        return messages(self.ask(self.head(b"P", queue) + bytes([count])))


class Reader(Client):
    """Polls by group."""

    def poll(self, queue: str, group: str) -> list[Message]:
        return messages(self.ask(self.head(b"P", queue) + string(group) + BAR + b"0" + BAR))
