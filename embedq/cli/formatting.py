"""Formatting of tables, durations, timestamps, sizes and messages."""

from __future__ import annotations

import unicodedata
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Final

import msgspec

from embedq.cli.output import json_body
from embedq.ids import MessageIds
from embedq.payload import content_type
from embedq.printable import escape_controls
from embedq.storage.rows import Stored

#: Shown for a missing or unknown value.
ABSENT: Final = "–"

_PREVIEW: Final = 60
_UNITS: Final = (("d", 86_400), ("h", 3_600), ("m", 60), ("s", 1))
_EXACT_BELOW_S: Final = 10


def body_text(body: bytes) -> str:
    """Return a body as text, escaping control characters and invalid UTF-8."""
    return escape_controls(body.decode("utf-8", "backslashreplace"))


def preview(body: bytes, limit: int = _PREVIEW) -> str:
    """Return the first `limit` characters of a body on one line."""
    # Decode only a prefix of a large body. A UTF-8 character has at most four bytes.
    text = body_text(body[: 4 * limit + 4])
    return truncate(text, limit) if len(body) <= 4 * limit + 4 else f"{text[: limit - 1]}…"


def truncate(text: str, limit: int = _PREVIEW) -> str:
    """Shorten `text` to `limit` characters, ending with an ellipsis."""
    return text if len(text) <= limit else f"{text[: limit - 1]}…"


def age(seconds: float | None) -> str:
    """Format a duration with its two largest units: "3d 4h", "1m 5s", "0.4s"."""
    if seconds is None:
        return ABSENT
    if seconds < _EXACT_BELOW_S:
        return f"{max(0.0, seconds):.1f}s"
    left = int(seconds)
    parts: list[str] = []
    for unit, size in _UNITS:
        count, left = divmod(left, size)
        if count or parts:
            parts.append(f"{count}{unit}")
    return " ".join(parts[:2])


def iso(ms: int | None) -> str | None:
    """Format a timestamp as ISO 8601 in UTC, with milliseconds."""
    if ms is None:
        return None
    try:
        moment = datetime.fromtimestamp(ms / 1000, UTC)
    except (OverflowError, ValueError, OSError):  # out of range, as in a corrupt row
        return f"{ms} ms"
    return f"{moment:%Y-%m-%dT%H:%M:%S}.{ms % 1000:03d}Z"


def timestamp(ms: int | None) -> str:
    """Format a timestamp for display, in UTC."""
    text = iso(ms)
    return ABSENT if text is None else text.replace("T", " ", 1)


def size(count: float) -> str:
    """Format a byte count: "512 B", "3.4 MiB"."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if abs(count) < 1024:  # noqa: PLR2004
            return f"{count:.0f} B" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1024
    return f"{count:.1f} TiB"


def number(count: int | None) -> str:
    """Format a count with thousands separators."""
    return ABSENT if count is None else f"{count:,}"


def pluralize(count: int, noun: str) -> str:
    """Format a count with its noun: "1 message", "2,000 messages"."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def width(text: str) -> int:
    """Return how many columns a text takes on a terminal."""
    if text.isascii():
        return len(text)
    return sum(
        0 if unicodedata.combining(c) else 1 + (unicodedata.east_asian_width(c) in "WF")
        for c in text
    )


def table(head: Sequence[str], rows: Sequence[Sequence[str]], right: str = "") -> str:
    """Format a table, escaping its cells. `right` names the right-aligned columns."""
    lines = [head, *[[escape_controls(cell) for cell in row] for row in rows]]
    widths = [max(map(width, column)) for column in zip(*lines, strict=True)]
    numbers = {index for index, name in enumerate(head) if name in right.split()}
    return "\n".join(
        "  ".join(
            _padded(cell, columns, right=index in numbers)
            for index, (cell, columns) in enumerate(zip(line, widths, strict=True))
        ).rstrip()
        for line in lines
    )


def _padded(cell: str, columns: int, *, right: bool) -> str:
    space = " " * (columns - width(cell))
    return space + cell if right else cell + space


def fields(pairs: Sequence[tuple[str, str]]) -> str:
    """Format name and value pairs as two aligned columns, escaping the values."""
    columns = max((len(name) for name, _ in pairs), default=0)
    return "\n".join(
        f"{name:{columns}}  {escape_controls(value)}".rstrip() for name, value in pairs
    )


_decode_headers = msgspec.msgpack.Decoder(dict[str, str]).decode


def _headers(data: bytes | None) -> dict[str, str] | None:
    """Decode stored headers, or return None if they are corrupt."""
    if data is None:
        return {}
    try:
        return _decode_headers(data)
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return None  # corrupt headers must not hide the message


def json_message(ids: MessageIds, queue: str, message: Stored) -> dict[str, object]:
    """Return the JSON representation of a message."""
    return {
        "id": ids.encode(message.seq),
        "seq": message.seq,
        "queue": queue,
        "put_at": iso(message.put_at),
        "available_at": iso(message.due),
        "expires_at": iso(message.expires),
        "priority": message.priority,
        "ordering_key": message.key,
        "headers": _headers(message.headers),
        "content_type": content_type(message.kind),
        **json_body(message.body),
    }
