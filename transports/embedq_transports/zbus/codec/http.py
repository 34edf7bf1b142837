"""An incremental HTTP/1.1 request parser, built on httptools, that enforces size limits."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from typing import Any, Final, NamedTuple

import httptools

from embedq_transports.zbus.codec.message import Fault, Write, ZbusLimits

#: The longest cached header name, and the size of the cache.
_MAX_CACHED_LENGTH, _CACHE_SIZE = 64, 512
_name_cache: Final[dict[bytes, tuple[str, str]]] = {}

CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"
#: Bytes fed to the parser at once, so that limits are checked while it buffers a long header.
_SLICE: Final = 16 * 1024
_VERSIONS: Final = ("1.0", "1.1")
#: Bytes in a header line besides name and value: ": " and CRLF.
_HEADER_OVERHEAD: Final = 4
_REASONS: Final = {
    400: "Bad Request",
    403: "Forbidden",
    413: "Payload Too Large",
    426: "Upgrade Required",
    431: "Request Header Fields Too Large",
    501: "Not Implemented",
    505: "HTTP Version Not Supported",
}


def read_headers(raw: Sequence[tuple[bytes, bytes]]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the headers keyed by their original names, and keyed by lower-case names.

    As in the original server, a repeated header becomes a list under its first spelling.
    """
    headers: dict[str, Any] = {}
    fields: dict[str, Any] = {}
    for raw_name, raw_value in raw:
        name, lower = _name_cache.get(raw_name) or _decode_name(raw_name)
        try:
            value = raw_value.decode()
        except UnicodeDecodeError:
            value = decode_text(raw_value)
        if lower in fields:
            name = list(headers)[list(fields).index(lower)]  # Both dicts have the same order.
            add_value(headers, name, value)
            fields[lower] = headers[name]
        else:
            headers[name] = fields[lower] = value
    return headers, fields


def _decode_name(raw: bytes) -> tuple[str, str]:
    """Decode and cache a header name and its lower-case form."""
    name = decode_text(raw)
    named = name, name.lower()
    if len(raw) <= _MAX_CACHED_LENGTH:
        if len(_name_cache) >= _CACHE_SIZE:
            _name_cache.clear()
        _name_cache[raw] = named
    return named


def decode_text(raw: bytes) -> str:
    """Decode UTF-8, falling back to Latin-1."""
    try:
        return raw.decode()
    except UnicodeDecodeError:
        return raw.decode("latin-1")


def add_value(attributes: dict[str, Any], name: str, value: str) -> None:
    """Set a value, collecting repeated names into a list."""
    existing = attributes.get(name)
    if existing is None:
        attributes[name] = value
    elif isinstance(existing, list):
        existing.append(value)
    else:
        attributes[name] = [existing, value]


def is_websocket(headers: Sequence[tuple[bytes, bytes]]) -> bool:
    """Return whether the Upgrade header requests a WebSocket."""
    upgrades = (value for name, value in headers if name.lower() == b"upgrade")
    return any(
        b"websocket" in (token.strip().lower() for token in v.split(b",")) for v in upgrades
    )


class Request(NamedTuple):
    """A complete HTTP request.

    `raw` holds the undecoded headers; `headers` and `fields` are the result of read_headers().
    """

    method: str
    target: bytes
    raw: list[tuple[bytes, bytes]]
    headers: dict[str, Any]
    fields: dict[str, Any]
    body: bytes
    keep_alive: bool
    upgrade: bool


def encode_error(status: int, text: str, *extra: str) -> bytes:
    """Encode an error response that closes the connection."""
    lines = (
        f"HTTP/1.1 {status} {_REASONS[status]}",
        "Connection: close",
        "Content-Type: text/plain; charset=utf8",
        *extra,
        f"Content-Length: {len(text.encode())}",
    )
    return ("\r\n".join(lines) + "\r\n\r\n" + text).encode()


class HttpReader:
    """Parses pipelined requests until a Fault, an upgrade or a request without keep-alive."""

    def __init__(self, limits: ZbusLimits) -> None:
        self._limits = limits
        self._parser = httptools.HttpRequestParser(self)
        self._out: list[Request | Write | Fault] = []
        self._target = b""
        self._raw: list[tuple[bytes, bytes]] = []
        self._headers: dict[str, Any] = {}
        self._fields: dict[str, Any] = {}
        #: One buffer rather than a list, because each tiny chunk would cost about 50 bytes.
        self._body: bytes | bytearray = b""
        self._in_head = self._in_body = False
        # Size of the head so far, headers counted in it, and bytes of an incomplete header.
        self._head = self._measured = self._unfinished = 0
        #: The head to parse again, after httptools has stopped at an ignored upgrade offer.
        self._plain_head = b""
        self.closed = False

    def close(self) -> None:
        """Stop parsing and break the reference cycle with the parser."""
        self.closed = True
        del self._parser

    @property
    def pending(self) -> bool:
        """Whether a partial request is buffered."""
        return self._in_head or self._in_body

    def feed(self, data: bytes) -> tuple[list[Request | Write | Fault], bytes]:
        """Return the completed events, and the data that remains after an upgrade request."""
        self._out = []
        rest = b""
        at = 0
        while at < len(data) and not self.closed:
            piece = data[at : at + _SLICE]
            at += len(piece)
            head = len(self._raw) if self._in_head else -1
            try:
                self._parser.feed_data(piece)
            except httptools.HttpParserUpgrade as upgrade:
                self._parser = httptools.HttpRequestParser(self)
                rest = self._plain_head + piece[upgrade.args[0] :] + data[at:]
                self._plain_head = b""
                break
            except httptools.HttpParserError as error:
                self._refuse(400, "malformed", f"invalid HTTP request: {error}")
            self._check_head_size(head, len(piece))
        return self._out, rest

    def _check_head_size(self, head: int, size: int) -> None:
        """Enforce the head limit, including an incomplete header that the parser buffers."""
        if not self._in_head:
            self._unfinished = 0
            return
        self._measure_head()
        self._unfinished = self._unfinished + size if head == len(self._raw) else 0
        if self._unfinished > self._limits.head_bytes:
            self._refuse_head()

    def _measure_head(self) -> bool:
        """Count new headers. Reject the request and return False if a limit is exceeded."""
        new = self._raw[self._measured :]
        self._measured += len(new)
        self._head += sum(map(len, chain.from_iterable(new))) + _HEADER_OVERHEAD * len(new)
        if self._head > self._limits.head_bytes or self._measured > self._limits.headers:
            self._refuse_head()
            return False
        return True

    def _refuse(self, status: int, code: str, text: str) -> None:
        if not self.closed:
            self.closed = True
            self._in_head = self._in_body = False
            self._out.append(Fault(code, text, encode_error(status, text)))

    def on_message_begin(self) -> None:
        """Reset the per-request state (httptools callback)."""
        if self.closed:
            return
        self._in_head = True
        self._target = b""
        self._raw = []
        self._body = b""
        self._head = self._measured = self._unfinished = 0

    def on_url(self, part: bytes) -> None:
        """Append to the request target (httptools callback)."""
        self._target += part
        self._head += len(part)
        if self._head > self._limits.head_bytes:
            self._refuse_head()

    def on_header(self, name: bytes, value: bytes) -> None:
        """Collect a header, or count and discard a trailer (httptools callback)."""
        if self._in_head:
            self._raw.append((name, value))  # Counted later by _measure_head().
        elif self._in_body:
            self._head += len(name) + len(value) + _HEADER_OVERHEAD
            if self._head > self._limits.head_bytes:
                self._refuse_head()

    def _refuse_head(self) -> None:
        self._refuse(
            431,
            "too_large",
            f"headers exceed {self._limits.head_bytes} bytes or {self._limits.headers} lines",
        )

    def on_headers_complete(self) -> None:
        """Validate the head before the body arrives (httptools callback)."""
        if self.closed:
            return
        self._in_head, self._in_body = False, True
        version = self._parser.get_http_version()
        if not self._measure_head():
            return
        if version not in _VERSIONS:
            self._refuse(505, "malformed", "the HTTP version must be 1.0 or 1.1")
            return
        self._headers, self._fields = read_headers(self._raw)
        fields = self._fields
        coding = fields.get("transfer-encoding")
        if coding is not None and (type(coding) is not str or coding.lower() != "chunked"):
            self._refuse(501, "malformed", "the only supported Transfer-Encoding is chunked")
        elif int(fields.get("content-length", 0)) > self._limits.body_bytes:
            self._refuse(413, "too_large", f"the body exceeds {self._limits.body_bytes} bytes")
        elif version == "1.1" and str(fields.get("expect")).lower() == "100-continue":
            self._out.append(Write(CONTINUE))

    def _is_body_announced(self) -> bool:
        fields = self._fields
        return "transfer-encoding" in fields or int(fields.get("content-length", 0)) > 0

    def _head_without_upgrade(self) -> bytes:
        """Encode the head without Upgrade, and without Expect, which has been answered."""
        method, version = self._parser.get_method(), self._parser.get_http_version().encode()
        kept = (each for each in self._raw if each[0].lower() not in {b"upgrade", b"expect"})
        headers = b"".join(b"%b: %b\r\n" % each for each in kept)
        return b"%b %b HTTP/%b\r\n%b\r\n" % (method, self._target, version, headers)

    def on_body(self, part: bytes) -> None:
        """Append to the body (httptools callback)."""
        if self.closed:
            return
        body = self._body
        if len(body) + len(part) > self._limits.body_bytes:
            self._body = b""
            self._refuse(413, "too_large", f"the body exceeds {self._limits.body_bytes} bytes")
        elif not body:
            self._body = part
        elif isinstance(body, bytearray):
            body += part
        else:
            self._body = bytearray(body) + part

    def on_message_complete(self) -> None:
        """Emit the request (httptools callback)."""
        if self.closed:
            return
        self._in_body = False
        upgrade = self._parser.should_upgrade()
        if upgrade and self._is_body_announced():
            # httptools leaves this body unparsed, so it would be read as another request.
            if "upgrade" in self._fields and not is_websocket(self._raw):
                self._plain_head = self._head_without_upgrade()
            else:
                text = "a WebSocket handshake or CONNECT request must not have a body"
                self._refuse(501, "malformed", text)
            return
        keep_alive = self._parser.should_keep_alive() or (upgrade and is_websocket(self._raw))
        method = self._parser.get_method().decode("ascii")
        request = Request(
            method,
            self._target,
            self._raw,
            self._headers,
            self._fields,
            bytes(self._body),
            keep_alive,
            upgrade,
        )
        self._body = b""
        self._out.append(request)
        self.closed = not keep_alive
