"""Converts message bodies between HTTP, WebSocket JSON and their stored form."""

from __future__ import annotations

import base64
import binascii
import codecs
from collections.abc import Mapping
from email.message import Message as Mime
from functools import lru_cache
from typing import Any, Final
from urllib.parse import parse_qsl

import msgspec

from embedq.payload import BYTES, JSON, TEXT
from embedq_transports.zbus.codec.http import add_value
from embedq_transports.zbus.codec.message import ZbusLimits

FORM: Final = "application/x-www-form-urlencoded"
MULTIPART: Final = "multipart/form-data"
#: Content types whose bodies are not base64-encoded in JSON.
_TEXT_TYPES: Final = ("text", "application/json", "application/javascript", "application/xml")
_MAX_PART_HEADERS: Final = 8
#: Size of the content type and charset caches, and the longest cached key.
_CACHE_SIZE, _MAX_CACHED_LENGTH = 256, 128


class InvalidBody(ValueError):
    """A body does not match its content type."""


def from_http(data: bytes, content_type: str | None, limits: ZbusLimits) -> tuple[int, bytes]:
    """Return the body kind and bytes of an HTTP request. JSON is kept as text.

    Raises `InvalidBody` for a malformed form, or for text that is invalid in its charset.
    """
    if not data:
        return BYTES, b""
    name, parameters = parse_content_type(content_type)
    if name.startswith(("text/", "application/json")):
        return TEXT, _text(data, parameters.get("charset"))
    if name == FORM:
        # curl sends this type by default. An encoded form is never a JSON object or array.
        if data.lstrip().startswith((b"{", b"[")) and is_json(data):
            return JSON, data
        return JSON, msgspec.json.encode(_form(data, parameters.get("charset"), limits))
    if name == MULTIPART:
        return JSON, msgspec.json.encode(_multipart(data, parameters.get("boundary"), limits))
    return BYTES, data


def from_json(value: msgspec.Raw, content_type: str | None) -> tuple[int, bytes]:
    """Return the body kind and bytes for the raw JSON body of a WebSocket message.

    A string with a non-text content type is decoded as base64 if possible.
    """
    raw = bytes(value)
    if not raw or raw == b"null":
        return BYTES, b""
    if raw[:1] != b'"':
        return JSON, raw
    text = msgspec.json.decode(raw, type=str)
    if content_type and not content_type.startswith(_TEXT_TYPES):
        try:
            return BYTES, base64.b64decode(text.encode("ascii"), validate=True)
        except (binascii.Error, UnicodeEncodeError):
            pass  # Not base64, so keep it as text.
    # Store an empty string as JSON, because an empty body means null.
    return (TEXT, text.encode("utf-8", "surrogatepass")) if text else (JSON, b'""')


def to_json(kind: int, body: bytes) -> msgspec.Raw:
    """Encode a body as JSON: bytes as base64, text as a string, JSON unchanged."""
    if kind == TEXT:
        try:
            return msgspec.Raw(msgspec.json.encode(body.decode()))
        except UnicodeDecodeError:
            kind = BYTES  # The producer labelled invalid UTF-8 as text.
    if kind == JSON:
        return msgspec.Raw(body)
    if not body:
        return msgspec.Raw(b"null")
    return msgspec.Raw(msgspec.json.encode(base64.b64encode(body).decode()))


def to_http(kind: int, body: bytes, content_type: str | None) -> bytes:
    """Encode a body for an HTTP response. Text uses the declared charset.

    Text with a JSON content type becomes a JSON string unless it is already valid JSON, since JSON
    published over HTTP is stored as text.
    """
    if kind != TEXT:
        return body
    name, parameters = parse_content_type(content_type)
    if name.startswith("application/json") and not is_json(body):
        return bytes(to_json(TEXT, body))
    charset = parameters.get("charset")
    codec = _codec(charset) if charset else None
    if codec is None or codec.name == "utf-8":
        return body
    try:
        return codec.encode(body.decode())[0]
    except (UnicodeError, ValueError):
        return body  # The charset cannot represent the text.


def default_type(kind: int) -> str:
    """Return the default content type for a body kind."""
    if kind == TEXT:
        return "text/plain; charset=utf8"
    return "application/json; charset=utf8" if kind == JSON else "application/octet-stream"


def parse_content_type(value: str | None) -> tuple[str, Mapping[str, str]]:
    """Return the lower-case media type and its parameters."""
    if not value:
        return "", {}
    return (
        _cached_content_type(value)
        if len(value) <= _MAX_CACHED_LENGTH
        else _parse_content_type(value)
    )


def _parse_content_type(value: str) -> tuple[str, Mapping[str, str]]:
    name, _, rest = value.partition(";")
    if not rest:
        return name.strip().lower(), {}
    mime = Mime()
    mime["Content-Type"] = value.replace("\r", " ").replace("\n", " ")
    parameters = {key.lower(): given for key, given in (mime.get_params(failobj=[]) or [])[1:]}
    return name.strip().lower(), parameters


_cached_content_type: Final = lru_cache(_CACHE_SIZE)(_parse_content_type)


def is_json(body: bytes) -> bool:
    """Return whether the body is valid JSON."""
    try:
        msgspec.json.decode(body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return False
    return True


def _codec(charset: str | None) -> codecs.CodecInfo | None:
    """Return the text codec for a charset, or None if there is none."""
    return _find_codec(charset) if charset is None or len(charset) <= _MAX_CACHED_LENGTH else None


@lru_cache(_CACHE_SIZE)
def _find_codec(charset: str | None) -> codecs.CodecInfo | None:
    try:
        codec = codecs.lookup(charset or "utf-8")
        codec.decode(b"")[0].upper()
        if not isinstance(codec.encode("")[0], bytes):
            return None
    except (LookupError, ValueError, AttributeError, TypeError):
        return None
    return codec


def _text(data: bytes, charset: str | None) -> bytes:
    """Transcode text from `charset` to UTF-8."""
    codec = _codec(charset)
    if codec is None:
        raise InvalidBody(f"unknown charset {charset!r}")
    try:
        text = codec.decode(data)[0]
        return data if codec.name == "utf-8" else text.encode()
    except (UnicodeError, ValueError) as error:
        raise InvalidBody(f"the body is not valid {codec.name}") from error


def _form(data: bytes, charset: str | None, limits: ZbusLimits) -> dict[str, Any]:
    attributes: dict[str, Any] = {}
    codec = _codec(charset)
    try:
        pairs = parse_qsl(
            data.decode("utf-8"),
            keep_blank_values=True,
            max_num_fields=limits.form_parts,
            encoding="utf-8" if codec is None else codec.name,
            errors="replace",
        )
    except ValueError as error:  # Includes UnicodeDecodeError.
        raise InvalidBody(
            f"a form must be UTF-8 with at most {limits.form_parts} fields"
        ) from error
    for name, value in pairs:
        add_value(attributes, name, value)
    return {"attributes": attributes, "files": {}}


def _multipart(data: bytes, boundary: str | None, limits: ZbusLimits) -> dict[str, Any]:
    """Parse a multipart form into field values and base64-encoded files."""
    if not boundary or not boundary.isascii():
        raise InvalidBody("a multipart Content-Type requires an ASCII boundary")
    attributes: dict[str, Any] = {}
    files: dict[str, list[dict[str, str]]] = {}
    delimiter = b"--" + boundary.encode()
    pieces = (b"\r\n" + data).split(b"\r\n" + delimiter, limits.form_parts + 1)
    if len(pieces) < 2 or not pieces[-1].startswith(b"--"):  # noqa: PLR2004  # preamble, end
        raise InvalidBody(
            f"expected the closing multipart boundary within {limits.form_parts} parts"
        )
    for piece in pieces[1:-1]:
        head, found, content = piece.partition(b"\r\n\r\n")
        if not found:
            raise InvalidBody("expected an empty line after the headers of a form part")
        name, file_name, content_type = _parse_part_headers(head)
        if file_name is None:
            add_value(attributes, name, content.decode("utf-8", "replace"))
        else:
            entry = {
                "fileName": file_name,
                "contentType": content_type,
                "data": base64.b64encode(content).decode(),
            }
            files.setdefault(name, []).append(entry)
    return {"attributes": attributes, "files": files}


def _parse_part_headers(head: bytes) -> tuple[str, str | None, str]:
    """Return the field name, file name and content type of a form part."""
    lines = head.decode("utf-8", "replace").split("\r\n")[1:]
    if len(lines) > _MAX_PART_HEADERS:
        raise InvalidBody(f"a form part may have at most {_MAX_PART_HEADERS} headers")
    mime = Mime()
    for line in lines:
        key, found, value = line.partition(":")
        key = key.strip().lower()
        if found and key in ("content-disposition", "content-type") and key not in mime:
            mime[key] = value.strip().replace("\r", " ").replace("\n", " ")
    name = mime.get_param("name", header="content-disposition")
    if not isinstance(name, str):
        raise InvalidBody("a form part requires a name in Content-Disposition")
    return name, mime.get_filename(), mime.get("content-type", "application/octet-stream")
