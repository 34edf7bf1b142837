"""The sans-IO zbus codec, which turns HTTP requests and WebSocket frames into events."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any, Final
from urllib.parse import parse_qsl, unquote_plus

import msgspec

from embedq.payload import TEXT
from embedq_transports.zbus.codec.bodies import InvalidBody, from_http, from_json
from embedq_transports.zbus.codec.http import (
    HttpReader,
    Request,
    decode_text,
    encode_error,
    is_websocket,
)
from embedq_transports.zbus.codec.message import (
    ZBUS_LIMITS,
    Event,
    Fault,
    Malformed,
    Message,
    Received,
    Upgraded,
    ZbusLimits,
    header_text,
)
from embedq_transports.zbus.codec.origins import OriginPolicy
from embedq_transports.zbus.codec.websocket import FrameReader, handshake

#: Maps an origin to additional handshake response headers.
ExtraHeaders = Callable[[str], Mapping[str, str]]
#: The values of Host, Origin and Sec-Fetch-Site.
OriginHeaders = tuple[object, object, object]

#: The query parameter of `/` that supplies the body. Other parameters become headers.
_BODY: Final = "body"
#: An absolute-form request target, which HTTP/1.1 servers must accept.
_ABSOLUTE: Final = re.compile(rb"(?i:https?)://([^/?]*)(.*)", re.DOTALL)
#: Maximum nesting of a header value, which is decoded again for each consumer.
_MAX_DEPTH: Final = 32
#: The integer range that the JSON encoder supports.
_MIN_INT, _MAX_INT = -(1 << 63), (1 << 64) - 1


class ServerWire:
    """Server-side codec. No events follow a Fault or `Closed`.

    Without an `origin_policy`, every origin is allowed. `keep_raw` retains each message's
    JSON for signature checks. `extra` supplies additional handshake response headers.
    """

    def __init__(
        self,
        limits: ZbusLimits = ZBUS_LIMITS,
        *,
        origin_policy: OriginPolicy | None = None,
        keep_raw: bool = False,
        extra: ExtraHeaders = lambda _origin: {},
    ) -> None:
        self._limits = limits
        self._origin_policy = origin_policy
        self._keep_raw = keep_raw
        self._extra = extra
        self._http: HttpReader | None = HttpReader(limits)
        self._frames: FrameReader | None = None
        #: The last accepted origin headers, which rarely change within a connection.
        self._accepted: OriginHeaders | None = None
        #: True after Fault, `Closed`, or a request without keep-alive.
        self.closed = False

    @property
    def is_websocket(self) -> bool:
        """Whether the connection has been upgraded."""
        return self._frames is not None

    @property
    def pending(self) -> bool:
        """Whether a partial message is buffered."""
        reader = self._frames or self._http
        return not self.closed and reader is not None and reader.pending

    def feed(self, data: bytes) -> list[Event]:
        """Decode data and return the completed events in order."""
        events: list[Event] = []
        while data and not self.closed:
            if self._frames is not None:
                self._feed_frames(data, events)
                data = b""
            else:
                data = self._feed_http(data, events)
        return events

    def end(self) -> list[Event]:
        """Signal EOF. A partial message yields a Fault."""
        truncated = self.pending
        self.closed = True
        text = "connection closed in the middle of a message"
        return [Fault("truncated", text)] if truncated else []

    def close(self) -> None:
        """Stop decoding and discard buffered data."""
        self.closed = True
        if self._http is not None:
            self._http.close()
        self._http = self._frames = None

    def _feed_http(self, data: bytes, events: list[Event]) -> bytes:
        reader = self._http
        assert reader is not None  # noqa: S101  # checked by feed
        found, rest = reader.feed(data)
        for each in found:
            if isinstance(each, Request):
                self._request(each, events)
            else:
                events.append(each)
            if self.closed:
                return b""
        self.closed = reader.closed
        return rest

    def _request(self, request: Request, events: list[Event]) -> None:
        if request.upgrade and is_websocket(request.raw):
            response = self._handshake(request)
            events.append(response)
            if isinstance(response, Upgraded):
                self._http, self._frames = None, FrameReader(self._limits)
            else:
                self.closed = True
            return
        last, head_only = not request.keep_alive, request.method == "HEAD"
        try:
            message = parse_http_message(
                request.method,
                request.target,
                request.headers,
                request.fields,
                request.body,
                self._limits,
            )
        except InvalidMessage as error:
            fields = request.fields
            wire_id, origin = (
                None if (value := fields.get(name)) is None else header_text(value)
                for name in ("id", "origin")
            )
            events.append(
                Malformed(str(error), wire_id, last=last, head_only=head_only, origin=origin or "")
            )
            return
        fields = message.fields
        origin_headers = (fields.get("host"), fields.get("origin"), fields.get("sec-fetch-site"))
        if origin_headers != self._accepted:
            reason = self._check_origin(origin_headers, websocket=False)
            if reason is not None:
                wire_id = message.text("id")
                events.append(
                    Malformed(reason, wire_id, last=last, status=403, head_only=head_only)
                )
                return
            self._accepted = origin_headers
        events.append(Received(message, last=last, head_only=head_only))

    def _handshake(self, request: Request) -> Upgraded | Fault:
        headers = {name.lower(): value.decode("latin-1") for name, value in request.raw}
        origin = headers.get(b"origin")
        effective_origin = headers.get(b"sec-websocket-origin") if origin is None else origin
        origin_headers = (headers.get(b"host"), effective_origin, headers.get(b"sec-fetch-site"))
        reason = self._check_origin(origin_headers, websocket=True)
        if reason is not None:
            return Fault("origin", reason, encode_error(403, reason))
        return handshake(request.method, request.raw, self._extra(origin or ""))

    def _check_origin(self, origin_headers: OriginHeaders, *, websocket: bool) -> str | None:
        policy = self._origin_policy
        return None if policy is None else policy.check(*origin_headers, websocket=websocket)

    def _feed_frames(self, data: bytes, events: list[Event]) -> None:
        reader = self._frames
        assert reader is not None  # noqa: S101  # checked by feed
        for each in reader.feed(data):
            if not isinstance(each, bytes):
                events.append(each)
                continue
            try:
                events.append(Received(parse_json_message(each, keep_raw=self._keep_raw)))
            except InvalidMessage as error:
                events.append(Malformed(str(error)))
        self.closed = reader.closed


class InvalidMessage(ValueError):
    """The input is not a valid zbus message."""


class _Json(msgspec.Struct):
    headers: dict[str, Any] | None = None
    body: msgspec.Raw = msgspec.Raw(b"")
    url: str | None = None
    method: str | None = None
    status: int | str | None = None


_decode: Final = msgspec.json.Decoder(_Json).decode


def parse_http_message(
    method: str,
    target: bytes,
    headers: dict[str, Any],
    fields: dict[str, Any],
    body: bytes,
    limits: ZbusLimits,
) -> Message:
    """Convert an HTTP request to a message. Raises `InvalidMessage` for an invalid body.

    The message takes ownership of `headers` and `fields`.
    """
    if not target.startswith(b"/"):
        target = _from_absolute(target, fields)
    path, _, query = target.partition(b"?")
    parameters: dict[str, str] = {}
    query_body = None
    if query and path == b"/" and "cmd" not in fields:
        parameters = _command_parameters(query, limits)
        query_body = parameters.pop(_BODY, None)
        original_names = {name.lower(): name for name in headers}
        for name, value in parameters.items():
            lower = name.lower()
            headers[original_names.setdefault(lower, name)] = fields[lower] = value
    if query_body is not None:
        kind, data = (TEXT, query_body.encode("utf-8", "surrogatepass"))
    else:
        content_type = fields.get("content-type")
        try:
            kind, data = from_http(
                body, content_type if type(content_type) is str else None, limits
            )
        except InvalidBody as error:
            raise InvalidMessage(str(error)) from error
    # Drop a query that became headers: it may contain a signature, which must not be stored.
    url = "/" if parameters or target == b"/" else unquote_plus(target.decode("utf-8", "replace"))
    return Message(headers, fields, kind, data, url, method)


def _from_absolute(target: bytes, fields: dict[str, Any]) -> bytes:
    """Return the path and query of an absolute-form target, whose host overrides Host."""
    found = _ABSOLUTE.fullmatch(target)
    if found is None:
        return target
    fields["host"] = decode_text(found[1])
    rest = found[2]
    return rest if rest.startswith(b"/") else b"/" + rest


def _command_parameters(query: bytes, limits: ZbusLimits) -> dict[str, str]:
    """Return the query parameters if they include `cmd`, otherwise an empty dict."""
    try:
        pairs = parse_qsl(
            query.decode("utf-8", "replace"),
            keep_blank_values=True,
            max_num_fields=limits.form_parts,
        )
    except ValueError as error:
        raise InvalidMessage(f"the query has more than {limits.form_parts} parameters") from error
    found = dict(pairs)
    return found if any(name.lower() == "cmd" for name in found) else {}


def parse_json_message(data: bytes, *, keep_raw: bool) -> Message:
    """Parse a WebSocket message. Raises `InvalidMessage`.

    `keep_raw` retains the JSON, because a signature covers numbers exactly as they were written.
    """
    try:
        found = _decode(data)
        headers = found.headers or {}
        for value in headers.values():
            _check_header(value, _MAX_DEPTH)
        content_type = _field(headers, "content-type")
        kind, body = from_json(found.body, content_type if isinstance(content_type, str) else None)
    except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
        raise InvalidMessage("json format required") from error
    fields = {name.lower(): value for name, value in headers.items()}
    raw = data if keep_raw else None
    status = found.status
    if isinstance(status, str):
        status = int(status) if status.isascii() and status.isdecimal() else None
    if status is not None and not 100 <= status <= 999:  # noqa: PLR2004
        status = None
    return Message(headers, fields, kind, body, found.url, found.method, status, raw)


def _check_header(value: object, depth: int) -> None:
    """Reject a header value that could not be encoded again for consumers."""
    if isinstance(value, dict | list):
        if not depth:
            raise InvalidMessage(f"a header value is nested more than {_MAX_DEPTH} levels deep")
        if isinstance(value, dict):
            value = value.values()
        for each in value:
            _check_header(each, depth - 1)
    elif type(value) is int and not _MIN_INT <= value <= _MAX_INT:
        raise InvalidMessage("an integer in a header must fit in 64 bits")


def _field(headers: Mapping[str, Any], wanted: str) -> object:
    return next((value for name, value in headers.items() if name.lower() == wanted), None)
