"""Verifies zbus message signatures in the 2018 and 2020 formats.

Clients serialize the same message differently before they sign it, so a signature is accepted if
it matches any known serialization.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import re
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

from embedq.payload import BYTES
from embedq_transports.zbus.codec.bodies import to_json
from embedq_transports.zbus.codec.message import Message
from embedq_transports.zbus.codec.responses import TRANSPORT_HEADERS

#: The fields that newer JavaScript clients sign by default.
_DEFAULT_FIELDS: Final = "url,method,body,h.*"
_JAVA_ESCAPED: Final = re.compile("[\x7f-\x9f\u2028\u2029]")
_CONTROL: Final = re.compile('[\x00-\x1f"\\\\]')
_SHORT_ESCAPES: Final = {
    "\b": "\\b",
    "\t": "\\t",
    "\n": "\\n",
    "\f": "\\f",
    "\r": "\\r",
    '"': '\\"',
    "\\": "\\\\",
}


class Number(str):
    """A JSON number literal, kept as text because signatures cover its exact characters."""

    __slots__ = ()


def verifier(message: Message, *, constant: bool) -> Callable[[bytes], bool]:
    """Return a function that checks whether a secret signed the message.

    `constant` also accepts signatures that cover only the API key. A message whose headers differ
    only in case and have different values is rejected, because the server might use the unsigned
    one.
    """
    fields = message.fields
    if any(fields[name.lower()] != value for name, value in message.headers.items()):
        return lambda _secret: False
    signature = (message.text("signature") or "").lower().encode("ascii", "replace")

    def verify(secret: bytes) -> bool:
        try:
            return any(
                hmac.compare_digest(_sign(secret, text), signature)
                for text in candidates(message, constant=constant)
            )
        except (ValueError, RecursionError):
            return False

    return verify


def _sign(secret: bytes, text: str) -> bytes:
    result = hmac.new(secret, text.encode("utf-8", "surrogatepass"), hashlib.sha256)
    return result.hexdigest().encode()


def candidates(message: Message, *, constant: bool) -> Iterator[str]:
    """Yield each distinct text that a known client might sign for this message."""
    seen = set()
    for chosen in _selections(_unsigned_message(message), message, constant=constant):
        for form in _variants(chosen):
            for text in _serializations(form):
                if text not in seen:
                    seen.add(text)
                    yield text


def _unsigned_message(message: Message) -> dict[str, Any]:
    """Return the message without its signature, preserving number literals."""
    if message.raw is not None:
        found: dict[str, Any] = json.loads(
            message.raw, parse_int=Number, parse_float=Number, parse_constant=Number
        )
        whole: dict[str, Any] = {name: found[name] for name in _MEMBERS if name in found}
    else:
        body = bytes(to_json(message.kind, message.body))
        whole = {
            "url": message.url,
            "method": message.method,
            "body": json.loads(body, parse_int=Number, parse_float=Number),
        }
        if message.kind == BYTES and not message.body:
            del whole["body"]
    headers = found.get("headers") if message.raw is not None else message.headers
    whole["headers"] = {
        name: value for name, value in (headers or {}).items() if name.lower() != "signature"
    }
    return whole


_MEMBERS: Final = ("body", "headers", "method", "status", "url")


def _selections(
    whole: dict[str, Any], message: Message, *, constant: bool
) -> Iterator[dict[str, Any]]:
    """Yield each subset of fields that a client might sign."""
    headers: dict[str, Any] = whole["headers"]
    # HTTP libraries add headers after the client has signed.
    client_headers = headers
    if message.raw is None:
        client_headers = {
            name: value for name, value in headers.items() if name.lower() not in TRANSPORT_HEADERS
        }
    key = next((value for name, value in headers.items() if name.lower() == "apikey"), None)
    fields = message.text("signfields")
    if fields is None:
        yield whole
        yield {"headers": client_headers, **{n: v for n, v in whole.items() if n != "headers"}}
        # An RPC call must sign its URL.
        if message.raw is None and message.text("cmd") is not None:
            yield {
                "headers": client_headers,
                **({"body": whole["body"]} if "body" in whole else {}),
            }
        if constant:
            yield {"headers": {"apiKey": key}}
        return
    base = {"apiKey": key, "signFields": fields}
    field_lists = [fields]
    if not fields:
        field_lists.append(_DEFAULT_FIELDS)
    for named in field_lists:
        names = [word.strip() for word in named.split(",") if word.strip()]
        if not names and not constant:
            continue
        for all_headers in (headers, client_headers):
            yield _select(whole, all_headers, base, names, absent=False)
        yield _select(whole, client_headers, base, names, absent=True)


def _select(
    whole: dict[str, Any],
    headers: dict[str, Any],
    base: dict[str, Any],
    names: list[str],
    *,
    absent: bool,
) -> dict[str, Any]:
    """Select the fields listed in signFields. `absent` includes missing headers as null."""
    signed = dict(base)
    for word in names:
        if word == "h.*":
            signed |= headers
        elif word.startswith("h."):
            name = word[2:]
            if name in headers or absent:
                signed[name] = headers.get(name)
    chosen: dict[str, Any] = {"headers": signed}
    for word in names:
        if word in ("url", "method", "body") and word in whole:
            chosen[word] = whole[word]
    return chosen


def _variants(chosen: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the clients' variants for nulls, non-string headers and JSON string bodies."""
    for each in _null_variants(chosen):
        yield each
        texts = {name: _as_text(value) for name, value in each["headers"].items()}
        yield {**each, "headers": texts}
        body = each.get("body")
        if type(body) is str:
            try:
                parsed = json.loads(body, parse_int=Number, parse_float=Number)
            except (ValueError, RecursionError):
                continue
            yield {**each, "body": parsed}
            yield {**each, "body": parsed, "headers": texts}


def _null_variants(chosen: dict[str, Any]) -> Iterator[dict[str, Any]]:
    yield chosen
    outer = {name: value for name, value in chosen.items() if value is not None}
    headers = {name: v for name, v in chosen["headers"].items() if v is not None}
    yield {**outer, "headers": headers}
    yield {**{name: _without_nulls(value) for name, value in outer.items()}, "headers": headers}


def _without_nulls(value: Any) -> Any:  # noqa: ANN401  # any JSON
    """Remove null object members recursively. Nulls in arrays are kept."""
    if isinstance(value, dict):
        return {n: _without_nulls(v) for n, v in value.items() if v is not None}
    return [_without_nulls(each) for each in value] if isinstance(value, list) else value


def _as_text(value: Any) -> Any:  # noqa: ANN401  # any JSON
    """Convert a header value to a string as the Java client does."""
    if type(value) is Number:
        return str(value)
    if isinstance(value, bool):
        return "true" if value else "false"
    return value


def _serializations(form: dict[str, Any]) -> Iterator[str]:
    """Yield the JSON with minimal escapes, with Java's escapes, and as ASCII."""
    raw = _write(form, _quote_raw)
    yield raw
    java = _write(form, _quote_java)
    if java != raw:
        yield java
    if not raw.isascii():
        yield _write(form, json.dumps)


def _write(value: Any, quote: Callable[[str], str]) -> str:  # noqa: ANN401  # any JSON
    """Return compact JSON with sorted keys."""
    if type(value) is Number:
        return str(value)
    if isinstance(value, str):
        return quote(value)
    if isinstance(value, dict):
        names = sorted(value, key=_code_units)
        return "{" + ",".join(f"{quote(n)}:{_write(value[n], quote)}" for n in names) + "}"
    if isinstance(value, list):
        return "[" + ",".join(_write(each, quote) for each in value) + "]"
    return json.dumps(value)


def _code_units(name: str) -> bytes:
    return name.encode("utf-16-be", "surrogatepass")


def _quote_raw(text: str) -> str:
    return '"' + _CONTROL.sub(partial(_escape, "04x"), text) + '"'


def _quote_java(text: str) -> str:
    result = _CONTROL.sub(partial(_escape, "04X"), text)
    return '"' + _JAVA_ESCAPED.sub(lambda match: f"\\u{ord(match[0]):04X}", result) + '"'


def _escape(hex_format: str, match: re.Match[str]) -> str:
    char = match[0]
    return _SHORT_ESCAPES.get(char) or f"\\u{ord(char):{hex_format}}"
