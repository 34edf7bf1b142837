"""Formatting of tables, durations, timestamps, sizes and messages."""

from __future__ import annotations

import unicodedata
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from embedq.access.records import Stored
from embedq.cli.output import json_body
from embedq.envelope.headers import decode_headers
from embedq.envelope.ids import MessageIds
from embedq.payload import content_type
from embedq.serialization.pydantic_dump import without_marks
from embedq.support.humanize import ABSENT, age, iso, number, pluralize, size, truncate
from embedq.support.printable import escape_controls

if TYPE_CHECKING:
    from embedq.message import ErrorInfo
from embedq.support.spark_errors import has_spark_format, headline

__all__ = [
    "ABSENT",
    "age",
    "body_text",
    "error_summary",
    "fields",
    "iso",
    "json_message",
    "number",
    "pluralize",
    "preview",
    "size",
    "stored_headers",
    "table",
    "timestamp",
    "truncate",
    "width",
]

_PREVIEW: Final = 60


def body_text(body: bytes) -> str:
    """Return a body as text, escaping control characters and invalid UTF-8."""
    return escape_controls(without_marks(body).decode("utf-8", "backslashreplace"))


def preview(body: bytes, limit: int = _PREVIEW) -> str:
    """Return the first `limit` characters of a body on one line."""
    # Decode only a prefix of a large body. A UTF-8 character has at most four bytes.
    text = body_text(body[: 4 * limit + 4])
    return truncate(text, limit) if len(body) <= 4 * limit + 4 else f"{text[: limit - 1]}…"


def error_summary(error: ErrorInfo) -> str:
    """Return an error's type and message, without the tracebacks of Spark or a child job."""
    if has_spark_format(error.type, error.message):
        return f"{error.type}: {headline(error.type, error.message)}"
    if error.type == "embedq.errors.JobFailed":
        lines = [
            line for line in error.message.splitlines() if not line.startswith((" ", "hint:"))
        ]
        return ": ".join([error.type, *lines])
    return f"{error.type}: {error.message}"


def timestamp(ms: int | None) -> str:
    """Format a timestamp for display, in UTC."""
    text = iso(ms)
    return ABSENT if text is None else text.replace("T", " ", 1)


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


def stored_headers(data: bytes | None) -> dict[str, str] | None:
    """Decode stored headers, or return None if they are corrupt."""
    if data is None:
        return {}
    try:
        return decode_headers(data)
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
        "headers": stored_headers(message.headers),
        "content_type": content_type(message.kind),
        **json_body(message.body),
    }
