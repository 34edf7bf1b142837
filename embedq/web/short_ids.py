"""Finding messages and dead letters by the short ids that the lists display.

A short id is part of a hash, so no index has it. A search computes the id of each stored message.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from embedq.access.view import StoreView
from embedq.clock import SystemClock

_WINDOW: Final = 10_000
_SEARCH_S: Final = 1.0


class FoundMessages(NamedTuple):
    """Whole ids, and the seq after which the search continues, or None if it is complete."""

    ids: list[str]
    after: int | None


def find_messages(reader: StoreView, short_id: str, after: int = 0) -> FoundMessages:
    """Search the messages and dead letters above the seq `after` for about one second."""
    deadline = SystemClock.monotonic() + _SEARCH_S
    found: list[str] = []
    while True:
        seqs = reader.stored_seqs(after, _WINDOW)
        found += map(reader.ids.encode, reader.ids.ending_with(seqs, short_id))
        if len(seqs) < _WINDOW:
            return FoundMessages(found, None)
        after = seqs[-1]
        if SystemClock.monotonic() >= deadline:
            return FoundMessages(found, after)
