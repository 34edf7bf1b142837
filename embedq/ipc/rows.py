"""The wire form of messages with options.

A request may be resent to a host of another version, so one form serves them all: a unique key
travels in the `unique` field of `PutRows`, and also as the dedup key that a 0.2.0 host expects.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NamedTuple

from embedq.storage import rows as storage
from embedq.storage.format2 import UNIQUE_PREFIX


class Row(NamedTuple):
    """The leading fields of a storage row. Released hosts reject a longer tuple."""

    kind: int
    crc: int
    priority: int
    due: int | None
    expires: int | None
    key: str | None
    max_attempts: int | None
    headers: bytes | None
    body: bytes
    dedup_key: str | None = None
    dedup_until: int = 0


#: By row index: the unique key, whether it holds only until the start, and the real dedup key.
UniqueKeys = dict[int, tuple[str, bool, str | None]]
#: The `max_delay_ms` of debounced calls, by row index.
Debounced = dict[int, int]

_WIDTH: Final = len(Row._fields)


def rows_to_wire(rows: Sequence[storage.Row]) -> tuple[list[Row], UniqueKeys, Debounced]:
    """Return the `rows`, `unique` and `debounced` fields of a request."""
    sent = [Row._make(row[:_WIDTH]) for row in rows]
    unique: UniqueKeys = {}
    debounced: Debounced = {}
    for index, row in enumerate(rows):
        if row.unique_key is not None:
            unique[index] = (row.unique_key, row.unique_until_start, row.dedup_key)
            sent[index] = sent[index]._replace(dedup_key=UNIQUE_PREFIX + row.unique_key)
            if row.max_delay_ms is not None:
                debounced[index] = row.max_delay_ms
    return sent, unique, debounced


def rows_from_wire(
    rows: Sequence[Row], unique: UniqueKeys | None, debounced: Debounced | None = None
) -> list[storage.Row]:
    """Return the storage rows of a request. `unique` is None if a released client sent it."""
    if unique is None:
        unique = {
            index: (key, False, None)
            for index, row in enumerate(rows)
            if row.dedup_key
            and row.dedup_key.startswith(UNIQUE_PREFIX)
            and (key := row.dedup_key.removeprefix(UNIQUE_PREFIX))
        }
    received = [storage.Row(*row) for row in rows]
    for index, (key, until_start, dedup_key) in unique.items():
        if 0 <= index < len(received):
            received[index] = received[index]._replace(
                unique_key=key,
                unique_until_start=until_start,
                dedup_key=dedup_key,
                max_delay_ms=(debounced or {}).get(index),
            )
    return received
