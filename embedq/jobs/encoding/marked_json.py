"""Read the marks in results that 0.10.0 and earlier releases stored.

The marks are valid JSON that msgspec never writes. A tab precedes the base64 string of `bytes`, a
`Decimal` is a number with a capital E, and a tab follows a result that did not match the
annotation of its job.
"""

from __future__ import annotations

import re
from base64 import b64decode
from decimal import Decimal
from typing import Any, Final

import msgspec

from embedq.payload import encode
from embedq.serialization.roundtrip import BINARY_TYPES

MISMATCH_MARK: Final = b"\t"
_MARKED_BYTES: Final = re.compile(rb'\t"[A-Za-z0-9+/]*={0,2}"')
_decode_with_decimals = msgspec.json.Decoder(
    float_hook=lambda text: Decimal(text) if "E" in text else float(text)
).decode


def decode(data: bytes | msgspec.Raw, *, decimals: bool) -> Any:  # noqa: ANN401
    """Decode JSON, and restore its marked `bytes`, and with `decimals` each marked `Decimal`."""
    parse = _decode_with_decimals if decimals else msgspec.json.decode
    blanked, count = _MARKED_BYTES.subn(b"null", bytes(data))
    return _restore_bytes(parse(data), parse(blanked)) if count else parse(data)


def is_stored_as(value: object, data: bytes) -> bool:
    """Return whether `value` has the content of `data`, a result that has the mismatch mark."""
    marked = encode([_mark_bytes(value)])[1][1:-1]
    return bool(decode(marked, decimals=False) == decode(data, decimals=False))


def _mark_bytes(value: object) -> object:
    if isinstance(value, BINARY_TYPES):
        return msgspec.Raw(b"\t" + msgspec.json.encode(bytes(value)))
    if isinstance(value, dict):
        return {key: _mark_bytes(item) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return list(map(_mark_bytes, value))
    return value


def _restore_bytes(value: object, blanked: Any) -> object:  # noqa: ANN401
    """Decode each string in `value` that is None in `blanked`."""
    if isinstance(value, dict):
        return {key: _restore_bytes(item, blanked[key]) for key, item in value.items()}
    if isinstance(value, list):
        return list(map(_restore_bytes, value, blanked))
    return b64decode(value) if isinstance(value, str) and blanked is None else value
