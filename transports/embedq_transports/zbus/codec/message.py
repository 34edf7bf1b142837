"""The zbus message model, decoder limits and decoder events."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from embedq.limits import KIB, LIMITS
from embedq.payload import BYTES

#: Ranges of integer headers, as in the original Java server: `long` for offsets, else `int`.
INT_MAX: Final = (1 << 31) - 1
LONG_MAX: Final = (1 << 63) - 1
_NUMBER: Final = re.compile(r"[+-]?[0-9]{1,19}")


@dataclass(frozen=True, slots=True)
class ZbusLimits:
    """Decoder limits, checked before data is buffered."""

    #: Maximum size of an HTTP request line and headers.
    head_bytes: int = 16 * KIB
    #: Maximum number of headers. Browsers send about 20.
    headers: int = 128
    #: Maximum size of an HTTP request body.
    body_bytes: int = LIMITS.body_bytes
    #: Maximum size of a reassembled WebSocket message: a body and its JSON envelope.
    frame_bytes: int = LIMITS.body_bytes + 64 * KIB
    #: Maximum number of frames per WebSocket message. No size limit bounds empty frames.
    fragments: int = 4096
    #: Maximum number of fields in a URL-encoded or multipart form.
    form_parts: int = 1000


ZBUS_LIMITS: Final = ZbusLimits()


class BadInteger(ValueError):
    """An integer header is invalid. The message matches Java's NumberFormatException."""

    def __init__(self, value: object) -> None:
        super().__init__(f'For input string: "{_abbreviate(value)}"')


class Message(msgspec.Struct, frozen=True, gc=False):
    """A zbus message. `kind` is a body kind from embedq.payload; an empty body means null.

    `headers` has the names as sent, and `fields` the same values under lower-case names. `status`
    is None in requests. `raw` is the original JSON, kept for signature checks.
    """

    headers: dict[str, Any]
    fields: dict[str, Any]
    kind: int = BYTES
    body: bytes = b""
    url: str | None = None
    method: str | None = None
    status: int | None = None
    raw: bytes | None = None

    def text(self, name: str) -> str | None:
        """Return a header as text, or None if it is absent or null. `name` is lower-case."""
        value = self.fields.get(name)
        return value if value is None or type(value) is str else header_text(value)

    def number(self, name: str, limit: int = INT_MAX) -> int | None:
        """Return a header as an integer, or None if it is absent.

        Raises BadInteger unless it is an integer whose magnitude is at most `limit`.
        """
        value = self.fields.get(name)
        if value is None:
            return None
        if type(value) is str and _NUMBER.fullmatch(value):
            value = int(value)
        if type(value) is not int or not -limit <= value <= limit:
            raise BadInteger(value)
        return value

    def flag(self, name: str, *, default: bool) -> bool:
        """Return a header as a boolean. Only true and "true" (in any case) are true."""
        value = self.fields.get(name)
        if value is None:
            return default
        return value is True or (type(value) is str and value.lower() == "true")


def header_text(value: object) -> str:
    """Return a string unchanged, and any other header value as compact JSON."""
    return value if type(value) is str else msgspec.json.encode(value).decode()


def _abbreviate(value: object) -> str:
    text = header_text(value)
    return text if len(text) <= 40 else text[:39] + "…"  # noqa: PLR2004


class Received(msgspec.Struct, frozen=True, gc=False):
    """A message was received. `last`: close after responding. `head_only`: a HEAD request."""

    message: Message
    last: bool = False
    head_only: bool = False


class Write(msgspec.Struct, frozen=True):
    """Protocol-level data to send, such as a pong or 100 Continue."""

    data: bytes


class Upgraded(msgspec.Struct, frozen=True):
    """The connection was upgraded to a WebSocket. Send `data` to complete the handshake."""

    data: bytes


class Malformed(msgspec.Struct, frozen=True):
    """An invalid or forbidden message. Send an error and keep the connection open.

    `last` and `head_only` are as in `Received`. `origin` selects the response's CORS headers.
    """

    text: str = "json format required"
    wire_id: str | None = None
    last: bool = False
    status: int = 400
    head_only: bool = False
    origin: str = ""


class Fault(msgspec.Struct, frozen=True):
    """A protocol violation. Send `response`, which may be empty, then close."""

    code: str
    text: str
    response: bytes = b""


class Closed(msgspec.Struct, frozen=True):
    """The client started the closing handshake. Send `response`, then close."""

    response: bytes = b""


Event = Received | Write | Upgraded | Malformed | Fault | Closed
