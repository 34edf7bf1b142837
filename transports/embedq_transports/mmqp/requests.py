"""MMQP requests and their encoding, in the layouts of the specification and the original."""

from typing import Final

import msgspec

from embedq_transports.mmqp.protocol import encode_string

MAGIC: Final = b"MMQP"
BINARY_VERSION: Final = b"\x00.\x01"
TEXT_VERSION: Final = b"0.1"
HTTP: Final = b"GET "

# The default group. The original server reports it for every message.
MAIN_GROUP: Final = "main"


class Send(msgspec.Struct, frozen=True, gc=False):
    """Store a message. Success has no response. `group` is None if the field is absent."""

    queue: str
    body: bytes
    group: str | None = None
    user: str = ""
    password: str = ""

    @property
    def ordering_group(self) -> str:
        """The message group, or "main" if it is absent or empty."""
        return self.group or MAIN_GROUP


class Poll(msgspec.Struct, frozen=True, gc=False):
    """Take up to `count` messages of any group."""

    queue: str
    count: int
    user: str = ""
    password: str = ""


class GroupPoll(msgspec.Struct, frozen=True, gc=False):
    """Take at most one message of a group. This is the poll of the specification.

    `second` is the ignored field after the group: None for the character 0, otherwise a string.
    """

    queue: str
    group: str
    second: str | None = None
    user: str = ""
    password: str = ""

    @property
    def any_group(self) -> bool:
        """Whether the group is a wildcard (empty or "0")."""
        return self.group in {"", "0"}

    @property
    def differs(self) -> bool:
        """Whether the ignored second field names a different group."""
        return self.second not in {None, "", "0", self.group}


class Ping(msgspec.Struct, frozen=True):
    """A health check: an HTTP GET with any path."""


Request = Send | Poll | GroupPoll | Ping


def encode_request(
    request: Request, *, text_version: bool = False, ending: bytes | None = None
) -> bytes:
    """Encode a request.

    `ending` follows the last field. It defaults to a zero byte for Send (as in the original
    client), a bar for GroupPoll (as in the specification), and nothing for Poll.
    """
    if isinstance(request, Ping):
        return b"GET /ping HTTP/1.1\r\nHost: x\r\n\r\n"
    if isinstance(request, Send):
        command, default = b"M", b"\0"
        rest = encode_string(request.body)
        if request.group is not None:
            rest = encode_string(request.group.encode()) + b"|" + rest
    elif isinstance(request, Poll):
        command, default = b"P", b""
        rest = bytes((request.count,))
    else:
        command, default = b"P", b"|"
        second = b"0" if request.second is None else encode_string(request.second.encode())
        rest = encode_string(request.group.encode()) + b"|" + second
    names = b":".join(encode_string(text.encode()) for text in (request.user, request.password))
    version = TEXT_VERSION if text_version else BINARY_VERSION
    queue = encode_string(request.queue.encode())
    ending = default if ending is None else ending
    return b"|".join((MAGIC, version, command, names, queue, rest + ending))
