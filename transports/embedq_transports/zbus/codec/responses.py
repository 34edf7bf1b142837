"""Builds zbus responses and pushes, and encodes them for HTTP or WebSocket."""

from __future__ import annotations

import re
import struct
from collections.abc import Iterable, Mapping
from functools import lru_cache
from http import HTTPStatus
from operator import itemgetter
from typing import Any, Final

import msgspec

from embedq.payload import JSON, TEXT
from embedq_transports.zbus.codec.bodies import default_type, to_http, to_json
from embedq_transports.zbus.codec.websocket import text_frame

#: Content types of server-generated bodies.
TEXT_TYPE: Final = "text/plain; charset=utf8"
#: The response header with the broker's id of a published message.
MESSAGE_ID: Final = "message-id"
#: Status of a `take` from an empty channel.
NO_MESSAGES: Final = 604
#: HTTP connection and framing headers, which are never part of a message.
TRANSPORT_HEADERS: Final = frozenset(
    {
        "connection",
        "content-length",
        "expect",
        "host",
        "http2-settings",
        "keep-alive",
        "proxy-authenticate",
        "proxy-authorization",
        "proxy-connection",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
    }
)
#: Statuses whose HTTP responses cannot have a body.
_BODILESS: Final = (HTTPStatus.NO_CONTENT, HTTPStatus.NOT_MODIFIED)
_TOKEN: Final = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
_CONTROL: Final = re.compile(r"[\x00-\x08\x0a-\x1f\x7f]")

#: The favicon: one transparent pixel in ICO format.
_ICON_BITMAP: Final = struct.pack("<IiiHHIIiiII", 40, 1, 2, 1, 32, 0, 8, 0, 0, 0, 0) + bytes(8)
_ICON_ENTRY: Final = struct.pack("<BBBBHHII", 1, 1, 0, 0, 1, 32, len(_ICON_BITMAP), 22)
ICON: Final = struct.pack("<HHH", 0, 1, 1) + _ICON_ENTRY + _ICON_BITMAP


class Response(msgspec.Struct, frozen=True):
    """A response or pushed message, independent of its encoding. A push has no status."""

    headers: dict[str, Any]
    kind: int = TEXT
    body: bytes = b""
    status: int | None = None
    url: str | None = None
    method: str | None = None

    def as_json(self) -> dict[str, Any]:
        """Return the JSON object with the five message fields."""
        return {
            "body": to_json(self.kind, self.body),
            "headers": self.headers,
            "method": self.method,
            "status": self.status,
            "url": self.url,
        }


def text_response(status: int, text: str, wire_id: str | None) -> Response:
    """Build a response with a plain text body."""
    headers: dict[str, Any] = {"Content-Type": TEXT_TYPE}
    if wire_id is not None:
        headers["id"] = wire_id
    return Response(headers, TEXT, text.encode("utf-8", "replace"), status)


def json_response(
    value: object, wire_id: str | None, status: int = 200, **headers: str
) -> Response:
    """Build a response with a JSON body."""
    all_headers: dict[str, Any] = dict(headers)
    if wire_id is not None:
        all_headers["id"] = wire_id
    return Response(all_headers, JSON, msgspec.json.encode(value, order="deterministic"), status)


def message_list(messages: Iterable[Response]) -> list[dict[str, Any]]:
    """Build the body of a `take` response."""
    return [each.as_json() for each in messages]


def encode_websocket(response: Response) -> bytes:
    """Encode a WebSocket text frame: compact JSON with sorted keys and explicit nulls."""
    return text_frame(msgspec.json.encode(response.as_json(), order="deterministic"))


def encode_http(
    response: Response,
    *,
    keep_alive: bool = True,
    head_only: bool = False,
    extra: Mapping[str, str] | None = None,
) -> bytes:
    """Encode an HTTP response. A push without a status gets 200.

    `head_only` omits the body, for HEAD. `extra` holds additional headers, such as those for CORS.
    """
    declared_type, sent = "", []
    for name, value in response.headers.items():
        lower = name.lower()
        if lower == "content-type":
            declared_type = value if isinstance(value, str) and value else declared_type
        elif lower not in TRANSPORT_HEADERS:
            sent.append((lower, name, value))
    if len(sent) > 1:
        sent.sort(key=itemgetter(0))
    content_type = declared_type or default_type(response.kind)
    body = to_http(response.kind, response.body, declared_type or None)
    status = _http_status(response.status, body)
    lines = [_status_line(status)]
    for _, name, value in sent:
        lines += _header(name, value)
    if extra:
        lines += [f"{name}: {value}" for name, value in extra.items()]
    lines.append("Connection: Keep-Alive" if keep_alive else "Connection: close")
    if status != HTTPStatus.NO_CONTENT:
        lines += _header("Content-Type", content_type)
        lines.append(f"Content-Length: {len(body)}")
    head = ("\r\n".join(lines) + "\r\n\r\n").encode("utf-8", "replace")
    return head if head_only else head + body


def _http_status(status: int | None, body: bytes) -> int:
    """Replace a client-supplied status that would break HTTP framing with 200.

    After 1xx a client expects another response, and after 204 or 304 it would parse the body as
    the next response.
    """
    if status is None or status < HTTPStatus.OK or (body and status in _BODILESS):
        return HTTPStatus.OK
    return status


def encode_http_text(
    status: int, text: str, wire_id: str, lines: str = "", *, keep_alive: bool
) -> bytes:
    """Encode a text response with additional header `lines`. A fast path for encode_http()."""
    body = text.encode("utf-8", "replace")
    safe_id = wire_id if wire_id.isprintable() else _CONTROL.sub(" ", wire_id)
    head = (
        f"{_status_line(status)}\r\nid: {safe_id}\r\n{lines}"
        f"Connection: {'Keep-Alive' if keep_alive else 'close'}\r\n"
        f"Content-Type: {TEXT_TYPE}\r\nContent-Length: {len(body)}\r\n\r\n"
    )
    return head.encode("utf-8", "replace") + body


def _header(name: str, value: object) -> list[str]:
    """Return one header line per value, or none if the name is not valid in HTTP."""
    if value is None or not _TOKEN.fullmatch(name):
        return []
    if isinstance(value, list | tuple):
        return [line for each in value for line in _header(name, each)]
    text = value if isinstance(value, str) else msgspec.json.encode(value).decode()
    return [f"{name}: {text if text.isprintable() else _CONTROL.sub(' ', text)}"]


@lru_cache
def _status_line(status: int) -> str:
    try:
        reason = HTTPStatus(status).phrase
    except ValueError:
        reason = f"Unknown Status ({status})"
    return f"HTTP/1.1 {status} {reason}"
