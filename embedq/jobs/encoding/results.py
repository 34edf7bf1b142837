"""The stored result of a job, which need not match the job's return annotation.

A tab records such a result. It is JSON whitespace, so any other reader sees the usual value.
"""

from __future__ import annotations

from typing import Any, Final

from embedq.errors import InvalidPayload
from embedq.jobs.encoding.values import UNTYPED, ValueCodec, check_result_size

#: The result of a job whose exception a hook has suppressed. It is None for every annotation.
NO_RESULT: Final = b"\tnull"
_MISMATCH_MARK: Final = b"\t"


def encode_mismatch(value: object, what: str) -> bytes:
    """Encode a value that does not match the annotation, as if there were none."""
    data = UNTYPED.encode(value, what, exact=False)
    check_result_size(data, what)
    return data + _MISMATCH_MARK


def is_mismatch(data: bytes) -> bool:
    """Return whether a result did not match the annotation when the job returned it."""
    return data.endswith(_MISMATCH_MARK)


def decode_result(codec: ValueCodec, data: bytes, what: str) -> Any:  # noqa: ANN401
    """Return the result of a job that has succeeded, or raise InvalidPayload."""
    if data == NO_RESULT:
        return None
    if not is_mismatch(data):
        return codec.decode(data, what)
    what += ", which succeeded but returned a value that does not match its return annotation"
    hint = "correct the annotation, or read the stored value with handle.status().result"
    try:
        value = codec.decode(data, what)
        converted = UNTYPED.decode(codec.encode(value, what, exact=False), what)
    except InvalidPayload as error:
        raise InvalidPayload(error.message, hint=hint) from None
    if converted != UNTYPED.decode(data, what):
        reason = "the annotated type would omit, add or change a part of it"
        raise InvalidPayload(f"cannot decode {what}: {reason}", hint=hint)
    return value
