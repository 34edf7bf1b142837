"""The stored result of a job, which need not match the job's return annotation.

A tab records such a result. It is JSON whitespace, so any other reader sees the usual value.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from embedq.errors import InvalidPayload
from embedq.jobs.encoding import marked_json
from embedq.jobs.encoding.values import UNTYPED, ValueCodec, check_result_size

#: The result of a job whose exception a hook has suppressed. It is None for every annotation.
NO_RESULT: Final = b"\tnull"
_MISMATCH_MARK: Final = b"\t"


def encode_mismatch(value: object, what: str) -> bytes:
    """Encode a value that does not match the annotation, as if there were none."""
    with suppress(RecursionError):  # reported by the encoder
        value = marked_json.mark(value, decimals=False)  # so that bytes are never read as text
    data = UNTYPED.encode(value, what, exact=False)
    check_result_size(data, what)
    return data + _MISMATCH_MARK


def is_mismatch(data: bytes) -> bool:
    """Return whether a result did not match the annotation when the job returned it."""
    return data.endswith(_MISMATCH_MARK)


def decode_result(codec: ValueCodec, data: bytes, what: str, redact: Callable[[str], str]) -> Any:  # noqa: ANN401
    """Return the result of a job that has succeeded, or raise InvalidPayload.

    `redact` hides secrets in the description of a mismatch, which can quote the value.
    """
    if data == NO_RESULT:
        return None
    if not is_mismatch(data):
        return codec.decode(data, what)
    what += ", which succeeded but returned a value that does not match its return annotation"
    try:
        value = codec.decode(data, what)
        if _stored_value(encode_mismatch(value, what)) == _stored_value(data):
            return value
        message = (
            f"cannot decode {what}: the annotated type would omit, add or change a part of it"
        )
    except InvalidPayload as error:
        message = redact(error.message)
    hint = "correct the annotation, or read the stored value with handle.status().result"
    raise InvalidPayload(message, hint=hint)


def _stored_value(data: bytes) -> object:
    return marked_json.decode(data, decimals=False)
