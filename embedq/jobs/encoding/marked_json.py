"""Keep `bytes` and `Decimal` values in a result whose annotation cannot restore them.

The marks are valid JSON that msgspec never writes, so any other reader sees the usual JSON form.
A tab precedes the base64 string of `bytes`, and a `Decimal` is a number with a capital E.
"""

from __future__ import annotations

import re
from base64 import b64decode
from decimal import Decimal
from typing import Any, Final

import msgspec

from embedq.support.roundtrip import BINARY_TYPES

_MARKED_BYTES: Final = re.compile(rb'\t"[A-Za-z0-9+/]*={0,2}"')
_decode_with_decimals = msgspec.json.Decoder(
    float_hook=lambda text: Decimal(text) if "E" in text else float(text)
).decode


def mark(value: object, *, decimals: bool) -> object:
    """Mark the binary values in built-in containers, and with `decimals` each finite `Decimal`."""
    if isinstance(value, BINARY_TYPES):
        return msgspec.Raw(b"\t" + msgspec.json.encode(bytes(value)))
    if decimals and isinstance(value, Decimal) and value.is_finite():
        sign, digits, exponent = value.as_tuple()
        number = f"{''.join(map(str, digits))}E{exponent}"
        if sign:
            number = f"-{number}"
        return msgspec.Raw(number.encode())
    if isinstance(value, dict):
        return {key: mark(item, decimals=decimals) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [mark(item, decimals=decimals) for item in value]
    return value


def decode(data: bytes | msgspec.Raw, *, decimals: bool) -> Any:  # noqa: ANN401
    """Decode JSON, and restore the values that `mark` has marked."""
    parse = _decode_with_decimals if decimals else msgspec.json.decode
    blanked, count = _MARKED_BYTES.subn(b"null", bytes(data))
    return _restore_bytes(parse(data), parse(blanked)) if count else parse(data)


def _restore_bytes(value: object, blanked: Any) -> object:  # noqa: ANN401
    """Decode each string in `value` that is None in `blanked`."""
    if isinstance(value, dict):
        return {key: _restore_bytes(item, blanked[key]) for key, item in value.items()}
    if isinstance(value, list):
        return list(map(_restore_bytes, value, blanked))
    return b64decode(value) if isinstance(value, str) and blanked is None else value
