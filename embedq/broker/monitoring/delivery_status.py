"""The attempts and last error of stored messages, as shown by `peek`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import groupby

import msgspec

from embedq.envelope.lifecycle import FINAL, Outcome
from embedq.message import ErrorInfo
from embedq.storage.rows import EXCLUDED, SUSPENDED, DeliveryRow


class DeliveryStatus(msgspec.Struct, frozen=True):
    """The deliveries of one message to one group.

    Attributes:
        seq: The message's sequence number.
        group: The group name.
        attempts: The number of attempts started, including a running one.
        state: "running", "waiting", "acked" or "dead".
        last_error: The most recent error that was recorded, or None.
        retry_at_ms: When the next attempt may start, if a retry is scheduled.
    """

    seq: int
    group: str
    attempts: int
    state: str
    last_error: ErrorInfo | None = None
    retry_at_ms: int | None = None


def summarize_deliveries(
    deliveries: Iterable[DeliveryRow], groups: Mapping[int, str]
) -> Iterator[DeliveryStatus]:
    """Summarize rows sorted by seq, group and attempt. `groups` maps the wanted ids to names."""
    for (seq, group), found in groupby(deliveries, lambda row: (row.seq, row.group)):
        if group not in groups:
            continue
        rows = list(found)
        last = rows[-1]
        outcome = max(row.outcome or 0 for row in rows)
        if outcome == EXCLUDED:
            continue
        if outcome >= FINAL:
            state = "acked" if outcome == Outcome.ACKED else "dead"
        else:
            state = "running" if last.ended is None else "waiting"
        error = next((ErrorInfo.decode(row.error) for row in reversed(rows) if row.error), None)
        # A negative value is a place at the tail.
        retry_at = last.due if 0 < (last.due or 0) < SUSPENDED else None
        yield DeliveryStatus(seq, groups[group], last.attempt, state, error, retry_at)
