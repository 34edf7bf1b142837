"""Redaction, formatting and truncation of message bodies.

Redaction comes first, because a truncated or reformatted secret may no longer match its pattern.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Final, NamedTuple

import msgspec

from embedq.broker.redaction.redactor import Redactor
from embedq.payload import JSON
from embedq.support.humanize import truncate

#: The prefix of a body that is read and redacted for a one-line preview.
PREVIEW_BYTES: Final = 16 << 10
#: The most text that is displayed or can be edited.
TEXT_LIMIT: Final = 64 << 10
_PREVIEW_CHARS: Final = 120
_BINARY_BYTES: Final = 256
_BINARY: Final = re.compile("[\x00\udc80-\udcff]")


class BodyView(NamedTuple):
    """A body prepared for display. `not_editable` says why it cannot be edited, or is empty."""

    text: str
    binary: bool
    truncated: bool
    not_editable: str


def preview(body: bytes, redact: Redactor) -> str:
    """Return the start of a body on one line."""
    text = _redacted(body[:PREVIEW_BYTES], redact)
    with suppress(msgspec.DecodeError, UnicodeError, RecursionError):
        text = redact(msgspec.json.format(text, indent=0))  # the same spacing as in `view`
    text = truncate(text, _PREVIEW_CHARS)
    return "(binary)" if _BINARY.search(text) else " ".join(text.split()) or "(empty)"


def view(body: bytes, kind: int, redact: Redactor) -> BodyView:
    """Return a body as indented JSON, plain text or a hex dump."""
    original = body.decode(errors="surrogateescape")
    text = _redacted(body, redact)
    if _BINARY.search(text, 0, TEXT_LIMIT):
        data = text[: _BINARY_BYTES + 1].encode(errors="surrogateescape")
        dump = _hex_dump(data[:_BINARY_BYTES])
        return BodyView(dump, True, len(data) > _BINARY_BYTES, "it is binary")
    redacted = text != original
    if kind == JSON and len(text) <= TEXT_LIMIT:
        with suppress(msgspec.DecodeError, RecursionError):
            indented = msgspec.json.format(text)
            text = redact(indented)  # a pattern may expect a space after the colon
            redacted = redacted or text != indented
    truncated = len(text) > TEXT_LIMIT
    reason = ""
    if redacted:
        reason = "it contains redacted text"
    elif truncated:
        reason = "it is too large"
    elif "\r" in text:
        reason = "a browser would change its line endings"
    return BodyView(text[:TEXT_LIMIT], False, truncated, reason)


def _redacted(body: bytes, redact: Redactor) -> str:
    # `Redactor.body` takes time in proportion to the number of values in a body.
    shown = redact.body(body) if len(body) <= TEXT_LIMIT else redact.arguments(body)
    return redact.for_body(body)(shown.decode(errors="surrogateescape"))


def _hex_dump(data: bytes) -> str:
    lines = []
    for offset in range(0, len(data), 16):
        row = data[offset : offset + 16]
        characters = re.sub(rb"[^ -~]", b".", row).decode()
        lines.append(f"{offset:04x}  {row.hex(' '):47}  {characters}")
    return "\n".join(lines)
