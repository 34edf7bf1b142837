"""The stored form of the result of a job or a step, or of a signal: JSON, and an optional trailer.

The trailer holds what a Python reader needs besides the JSON. It can describe hidden values, so
nothing displays it. It follows an ASCII record separator, which JSON cannot contain.
"""

from __future__ import annotations

from typing import Any, Final, Literal

import msgspec

SEPARATOR: Final = 0x1E
#: The maximum size of a value with its marks and its trailer.
STORED_BYTES_MAX: Final = 8 << 20
#: What status reports show for a result that `is_unstored`.
UNSTORED_MESSAGE: Final = "the job succeeded, but its result could not be stored"


class Trailer(msgspec.Struct, omit_defaults=True, gc=False):
    """The facts about a result that its JSON does not show.

    Attributes:
        types: The type tree of the value. See `embedq.jobs.encoding.type_tree`.
        form: "annotation" if the return annotation has accepted the JSON. Otherwise "standard" for
            a value that has only standard types, and "classes" for any other.
        unreadable: Whether reading the result failed under the annotation that it was stored with.
        error: Why the value could not be stored. The JSON is then null.
    """

    types: Any = None
    form: Literal["annotation", "standard", "classes"] = "annotation"
    unreadable: bool = False
    error: str | None = None


_encode: Final = msgspec.json.Encoder().encode
_decode: Final = msgspec.json.Decoder(Trailer).decode


def join(json: bytes, trailer: Trailer) -> bytes:
    """Return the stored form of a result."""
    return b"%b%c%b" % (json, SEPARATOR, _encode(trailer))


def split(data: bytes) -> tuple[bytes, Trailer | None]:
    """Return the JSON and the trailer of a stored result."""
    if (end := data.find(SEPARATOR)) < 0:
        return data, None
    return data[:end], _decode(data[end + 1 :])


def plain_json(data: bytes) -> bytes:
    """Return the JSON of a stored result."""
    return data if (end := data.find(SEPARATOR)) < 0 else data[:end]


def unstored(reason: str) -> bytes:
    """Return the stored form of a result whose value cannot be stored."""
    text = reason.encode(errors="backslashreplace").decode()
    return join(b"null", Trailer(unreadable=True, error=text))


def is_unstored(data: bytes | None) -> bool:
    """Return whether `data` only records that the value could not be stored."""
    if data is None or not data.startswith(b"null"):
        return False
    trailer = split(data)[1]
    return trailer is not None and trailer.error is not None
