"""Detect the faults in JSON bodies that `from_json` ignores: trailing text and invalid UTF-8.

Testing a whole Arrow batch is several times cheaper than testing each row in Spark.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Final

import msgspec
import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

#: The internal source column with the result of `is_document`.
IS_DOCUMENT: Final = "_is_document"
_check_syntax: Final = msgspec.json.Decoder(msgspec.Raw).decode


def is_document(bodies: pa.Array) -> pa.Array:
    """Return false for bodies with one of the faults. Other syntax errors give either result."""
    with suppress(pa.ArrowInvalid):
        closed = pc.ends_with(bodies.cast(pa.string()), "}")
        braces = np.count_nonzero(np.frombuffer(bodies.buffers()[2], np.uint8) == ord("}"))
        if closed.true_count == braces == len(bodies):  # each body ends at its only closing brace
            return closed
    return pa.array(list(map(_is_valid, bodies.to_numpy(zero_copy_only=False))), pa.bool_())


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
