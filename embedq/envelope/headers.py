"""Validation and decoding of message headers."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Final

import msgspec

from embedq.errors import InvalidName, InvalidOption, LimitExceeded
from embedq.limits import KIB, LIMITS, Limits
from embedq.names import check_header_name, plain_str

#: Decodes the stored form of headers.
decode_headers = msgspec.msgpack.Decoder(dict[str, str]).decode
#: HTTP headers that zbus does not store, in lowercase.
CREDENTIAL_HEADERS = frozenset({"authorization", "cookie", "proxy-authorization"})
#: The header bytes of each message that do not count toward `batch_bytes`. A caller that fills a
#: batch cannot know the size of the headers that embedq adds, such as the trace context.
UNCOUNTED_HEADER_BYTES: Final = KIB


def without_credentials(headers: Mapping[str, str]) -> dict[str, str]:
    """Omit the credentials that the zbus listener of 0.5.0 or earlier has stored in a message."""
    if "zbus" not in headers:
        return dict(headers)
    kept = {name: each for name, each in headers.items() if name.lower() not in CREDENTIAL_HEADERS}
    with suppress(ValueError, LookupError, TypeError, AttributeError, RecursionError):
        fields = msgspec.json.decode(kept["zbus"])  # It has the values that are not strings.
        for name in [name for name in fields["headers"] if name.lower() in CREDENTIAL_HEADERS]:
            del fields["headers"][name]
            kept["zbus"] = msgspec.json.encode(fields).decode()
    return kept


def checked_headers(headers: object, limits: Limits) -> dict[str, str] | None:
    """Return a validated copy of the headers, or None if they are empty.

    Raises InvalidOption, InvalidName or LimitExceeded.
    """
    if not isinstance(headers, Mapping):
        msg = f"headers must be a mapping of str to str, got {type(headers).__name__}"
        raise InvalidOption(msg, argument="headers")
    checked = dict(headers)
    if len(checked) > limits.headers_count:
        msg = f"message has {len(checked)} headers; the limit is {limits.headers_count}"
        raise LimitExceeded(msg, limit="headers_count")
    if not _are_short_ascii(checked, limits):
        _check_each(checked, limits)
    for name, value in checked.items():
        if type(name) is not str or type(value) is not str:
            return {plain_str(name): plain_str(value) for name, value in checked.items()}
    return checked or None


def counted_header_bytes(headers: Mapping[str, str] | None) -> int:
    """Return how many bytes of a message's header names and values count toward `batch_bytes`."""
    if not headers:
        return 0
    text = "".join(headers) + "".join(headers.values())
    size = len(text) if text.isascii() else len(text.encode(errors="surrogatepass"))
    return max(0, size - UNCOUNTED_HEADER_BYTES)


def _are_short_ascii(headers: dict[str, str], limits: Limits) -> bool:
    """Fast path: if the concatenated headers are valid as one header, each is valid."""
    try:
        names, values = "".join(headers), "".join(headers.values())
    except TypeError:
        return False
    size = len(names) + len(values)
    return (
        len(names) <= LIMITS.name_bytes
        and size <= limits.header_bytes
        and size <= limits.headers_bytes
        and names.isascii()
        and values.isascii()
        and names.isprintable()
        and "" not in headers
    )


def _check_each(headers: dict[str, str], limits: Limits) -> None:
    total = 0
    for name, value in headers.items():
        check_header_name(name)
        size = _header_size(name, value)
        if size > limits.header_bytes:
            msg = f"header {name!r} is {size} bytes; the limit is {limits.header_bytes}"
            raise LimitExceeded(msg, limit="header_bytes")
        total += size
    if total > limits.headers_bytes:
        msg = f"headers total {total} bytes; the limit is {limits.headers_bytes}"
        raise LimitExceeded(msg, limit="headers_bytes")


def _header_size(name: str, value: object) -> int:
    if not isinstance(value, str):
        msg = f"header {name!r} must be str, got {type(value).__name__}"
        raise InvalidOption(msg, argument="headers")
    try:
        return len(name.encode()) + len(value.encode())
    except UnicodeEncodeError:
        msg = f"header {name!r} must be valid Unicode, but contains a lone surrogate"
        raise InvalidName(msg, hint="encode binary values, for instance as base64") from None
