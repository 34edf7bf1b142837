"""Converts between zbus messages and broker messages."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

import msgspec

from embedq.envelope.headers import CREDENTIAL_HEADERS
from embedq.errors import InvalidName, LimitExceeded
from embedq.limits import LIMITS
from embedq.message import Draft, draft
from embedq.names import to_wire
from embedq.net import Delivery
from embedq.payload import BYTES
from embedq_transports.zbus.codec.message import Message, header_text
from embedq_transports.zbus.codec.responses import TRANSPORT_HEADERS, Response

#: Broker headers that store the publisher's message id and the zbus-specific fields.
WIRE_ID: Final = "wire-id"
ZBUS_HEADER: Final = "zbus"
#: Headers that are not stored: credentials, and those that the server sets on each delivery.
_NOT_STORED: Final = TRANSPORT_HEADERS | {
    "acknowledge",
    "apikey",
    "attempt",
    "channel",
    "cmd",
    "id",
    "mq",
    "offset",
    "remote-addr",
    "signature",
    "signfields",
    "source",
    "target",
    "window",
}
#: Messages that releases up to 0.5.0 have stored contain the credentials of zbus publishers.
_NOT_DELIVERED: Final = _NOT_STORED | CREDENTIAL_HEADERS


class ZbusFields(msgspec.Struct, omit_defaults=True):
    """The JSON value of the `zbus` header. `source` identifies the session for replies.

    `credentials` is the key under which the listener holds the credentials of a call in memory.
    """

    source: str = ""
    peer: str = ""
    url: str | None = None
    method: str | None = None
    status: int | None = None
    headers: dict[str, Any] = {}
    credentials: str = ""


_decode: Final = msgspec.json.Decoder(ZbusFields).decode


def to_draft(
    message: Message,
    wire_id: str,
    source: str,
    peer: str,
    hold: Callable[[dict[str, Any]], str] | None = None,
) -> Draft:
    """Convert a message to a draft. Raises LimitExceeded or InvalidName for bad headers.

    Credentials are passed to `hold`, which returns their key, or else are discarded.
    """
    headers, others, credentials = {}, {}, {}
    for name, value in message.headers.items():
        lower = name.lower()
        if lower in _NOT_STORED:
            continue
        if lower in CREDENTIAL_HEADERS:
            credentials[name] = value
        elif isinstance(value, str) and name and lower not in (WIRE_ID, ZBUS_HEADER):
            headers[name] = value
        else:
            others[name] = value
    fields = ZbusFields(source, peer, message.url, message.method, message.status, others)
    if credentials and hold is not None:
        if len(msgspec.json.encode(credentials)) > LIMITS.headers_bytes:
            text = f"credential headers exceed the limit of {LIMITS.headers_bytes} bytes"
            raise LimitExceeded(text, limit="headers_bytes")
        fields.credentials = hold(credentials)
    headers[WIRE_ID] = wire_id
    headers[ZBUS_HEADER] = msgspec.json.encode(fields).decode()
    return draft(message.body, message.kind, headers)


def stored_headers(delivery: Delivery) -> tuple[dict[str, Any], ZbusFields]:
    """Return the publisher's headers and the zbus-specific fields, if any."""
    headers: dict[str, Any] = dict(delivery.headers)
    raw = headers.pop(ZBUS_HEADER, None)
    fields = ZbusFields()
    if raw is not None:
        # Ignore an unrelated `zbus` header from another producer.
        with suppress(msgspec.MsgspecError, UnicodeError, RecursionError):
            fields = _decode(raw.encode("utf-8", "surrogatepass"))
    return fields.headers | headers, fields  # Broker headers take precedence.


def to_message(
    delivery: Delivery,
    mq: str,
    channel: str | None = None,
    window: int | None = None,
    *,
    credentials: Mapping[str, bytes],
) -> Response:
    """Convert a delivery to the message that a consumer receives.

    `offset` and `window` are strings because the JavaScript and .NET clients mishandle numbers.
    """
    headers, fields = stored_headers(delivery)
    omitted = _NOT_DELIVERED if fields.source else _NOT_STORED
    for name in [name for name in headers if name.lower() in omitted]:
        del headers[name]
    if fields.credentials in credentials:
        headers.update(msgspec.json.decode(credentials[fields.credentials]))
    wire_id = headers.pop(WIRE_ID, None)
    headers["id"] = delivery.id if wire_id is None else header_text(wire_id)
    headers["mq"] = mq
    headers["offset"] = str(delivery.seq)
    headers["source"] = fields.source
    headers["remote-addr"] = fields.peer
    if delivery.kind == BYTES and not fields.source and delivery.body:
        # The message came from Python or another protocol; mark its body as base64.
        headers.setdefault("Content-Type", "application/octet-stream")
    if channel is not None:
        headers["channel"] = channel
        if fields.url is not None and delivery.body:
            # zbuspy 1.0.20 services require this header in lower case.
            headers.setdefault("content-type", _content_type(headers))
    if window is not None:
        headers["window"] = str(window)
    return Response(
        headers, delivery.kind, delivery.body, fields.status, fields.url, fields.method
    )


def _content_type(headers: dict[str, Any]) -> str:
    """Return the Content-Type header, matched case-insensitively, or an empty string."""
    found = (value for name, value in headers.items() if name.lower() == "content-type")
    return next((value for value in found if isinstance(value, str)), "")


def client_name(name: str) -> str:
    """Convert a broker name to the name that clients use."""
    try:
        return to_wire(name).decode()
    except (InvalidName, UnicodeDecodeError):
        return name
