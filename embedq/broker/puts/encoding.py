"""Conversion of drafts to storage rows, with checksums and size limits."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Protocol
from zlib import crc32

import msgspec

from embedq.envelope.headers import counted_header_bytes
from embedq.errors import LimitExceeded, invalid_value
from embedq.limits import LIMITS, MIB, Limits
from embedq.message import Draft
from embedq.storage.rows import Row

_encode_headers = msgspec.msgpack.Encoder().encode
#: More than any stored text, because the host must redact a text before it truncates it.
_TEXT_CHARS: Final = 2 * MIB


class Named(Protocol):
    """A local or remote queue."""

    @property
    def name(self) -> str:
        """The queue name."""


def checksum(headers: bytes | None, body: bytes) -> int:
    """Return the CRC-32 that is stored with a message."""
    return crc32(body) if headers is None else crc32(body, crc32(headers))


def row_from_draft(draft: Draft, now: int) -> Row:
    """Return the storage row for a draft that is put at `now` (ms)."""
    headers = None if draft.headers is None else _encode_headers(dict(draft.headers))
    until = 0 if draft.dedup_key is None else now + draft.dedup_window_ms
    due = draft.available_at_ms
    values = (
        draft.kind,
        crc32(draft.body, crc32(headers or b"")),
        draft.priority,
        due if due is not None and due > now else None,
        draft.expires_at_ms,
        draft.ordering_key,
        draft.max_attempts,
        headers,
        draft.body,
        draft.dedup_key,
        until,
        draft.unique_key,
        draft.unique_until_start,
        draft.max_delay_ms,
        draft.enqueued_by,
    )
    return tuple.__new__(Row, values)  # a third of the cost of `Row(...)`


def plain_row(kind: int, body: bytes) -> Row:
    """Return the storage row for a plain message."""
    return Row(kind, crc32(body), 0, None, None, None, None, None, body)


def body_too_large(queue: Named, size: int, limits: Limits) -> LimitExceeded:
    """Return the error for a body that exceeds `body_bytes`."""
    return LimitExceeded(
        f"queue {queue.name!r}: a body of {size} bytes exceeds body_bytes={limits.body_bytes}",
        limit="body_bytes",
    )


def check_drafts(queue: Named, drafts: Sequence[Draft], limits: Limits) -> None:
    """Raise LimitExceeded if a batch exceeds a limit. A single message may add its headers."""
    if len(drafts) == 1:
        size = len(drafts[0].body)
        if size > limits.body_bytes or size > limits.batch_bytes:
            check_batch(queue, [size], limits)
        return
    headers = sum([counted_header_bytes(draft.headers) for draft in drafts if draft.headers])
    check_batch(queue, [len(draft.body) for draft in drafts], limits, headers)


def check_batch(queue: Named, sizes: Sequence[int], limits: Limits, headers: int = 0) -> None:
    """Raise LimitExceeded if a batch with these body sizes and header bytes exceeds a limit."""
    if len(sizes) > limits.batch_messages:
        raise LimitExceeded(
            f"queue {queue.name!r}: a batch of {len(sizes)} messages exceeds "
            f"batch_messages={limits.batch_messages}",
            hint="split the batch into several calls",
            limit="batch_messages",
        )
    largest = max(sizes, default=0)
    if largest > limits.body_bytes:
        raise body_too_large(queue, largest, limits)
    total = sum(sizes) + headers
    if total > limits.batch_bytes:
        raise LimitExceeded(
            f"queue {queue.name!r}: a batch of {total} bytes in bodies and headers exceeds "
            f"batch_bytes={limits.batch_bytes}",
            hint="split the batch into several calls",
            limit="batch_bytes",
        )


def checked_text(value: object, argument: str, hint: str | None = None) -> str:
    """Return a free-text argument in a form that can be sent and stored. Raises InvalidOption."""
    if not isinstance(value, str):
        raise invalid_value(argument, value, "a str", hint)
    return truncate_text(value, _TEXT_CHARS)


def truncate_text(text: str, limit: int = LIMITS.error_bytes) -> str:
    """Truncate text to `limit` characters and escape any that UTF-8 cannot encode."""
    return text[:limit].encode("utf-8", "backslashreplace").decode()
