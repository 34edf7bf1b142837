"""Detect the faults in JSON bodies that `from_json` ignores.

These are trailing text, invalid UTF-8 and other values in place of strings. Testing a whole Arrow
batch is several times cheaper than testing each row in Spark.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

#: The internal source column with the result of `is_document`.
IS_DOCUMENT: Final = "_is_document"
#: The internal source column with the result of `has_only_strings`. Its metadata has the `keys`.
HAS_ONLY_STRINGS: Final = "_has_only_strings"
_WORD: Final = 8
_check_syntax: Final = msgspec.json.Decoder(msgspec.Raw).decode


def is_document(bodies: pa.Array) -> pa.Array:
    """Return false for bodies with one of the faults. Other syntax errors give either result."""
    with suppress(pa.ArrowInvalid):
        closed = pc.ends_with(bodies.cast(pa.string()), "}")
        braces = np.count_nonzero(np.frombuffer(bodies.buffers()[2], np.uint8) == ord("}"))
        if closed.true_count == braces == len(bodies):  # each body ends at its only closing brace
            return closed
    return pa.array(list(map(_is_valid, bodies.to_numpy(zero_copy_only=False))), pa.bool_())


def has_only_strings(bodies: pa.Array, keys: Sequence[str] = ()) -> pa.Array:
    """Return true for bodies in which these keys certainly have no value but a string or null.

    A key is recognized by its last bytes, and only if it is written without escapes.
    """
    data = np.frombuffer(bodies.buffers()[2] or b"", np.uint8)
    if len(data) < _WORD or not keys:
        return pa.repeat(False, len(bodies))
    colons = np.flatnonzero(data == ord(":"))
    spaced = data.take(colons + 1, mode="clip") == ord(" ")
    following = data.take(colons + 1 + spaced, mode="clip")
    colons = colons[(following != ord('"')) & (following != ord("n"))]
    words = np.ndarray(len(data) - _WORD + 1, ">u8", data, strides=1)
    preceding = words[np.maximum(colons - _WORD, 0)]
    doubtful = (colons < _WORD) | (data[colons - 1] <= ord(" "))
    endings = [f'"{key}"'.encode()[-_WORD:] for key in keys]
    for size in set(map(len, endings)):
        numbers = [int.from_bytes(ending) for ending in endings if len(ending) == size]
        doubtful |= np.isin(preceding & np.uint64(256**size - 1), np.array(numbers, np.uint64))
    offsets = np.frombuffer(bodies.buffers()[1], np.int32)[bodies.offset :][: len(bodies) + 1]
    return pa.array(np.diff(np.searchsorted(colons[doubtful], offsets)) == 0)


def _is_valid(body: bytes) -> bool:
    try:
        text = body.decode()
        try:
            _check_syntax(body)
        except msgspec.DecodeError:
            json.loads(text)  # accepts NaN and Infinity, as pydantic does
    except (ValueError, RecursionError):
        return False
    return True
