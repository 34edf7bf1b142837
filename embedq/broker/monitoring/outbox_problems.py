"""The problems that the report of an outbox shows, for `doctor` and the dashboard."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from embedq.storage.read.outbox import OutboxStatus

#: Rows that had waited longer than this at the time of the report are a problem.
_LATE_MS: Final = 60_000


def outbox_problems(status: OutboxStatus, now_ms: int) -> Iterator[tuple[str, str]]:
    """Yield a description and a remedy for each problem."""
    name = f"outbox {status.name!r}"
    if status.is_stale(now_ms):
        minutes = (now_ms - status.at_ms) // 60_000
        yield (
            (
                f"no relay has reported on {name} for {minutes:,} minutes, "
                "so rows committed since then are neither relayed nor counted"
            ),
            "start a broker that declares the outbox",
        )
    if status.error is not None:
        yield (
            f"the relay of {name} is failing: {status.error}",
            "committed rows are kept, and the relay continues when the cause is fixed",
        )
    for each in status.queues:
        where = f"for queue {each.queue!r}"
        if each.full:
            yield (
                f"{name} has {_rows(each.pending, 'pending')} {where}, which is full",
                "add consumers, or increase max_length",
            )
        elif each.oldest_ms is not None and status.at_ms - each.oldest_ms > _LATE_MS:
            yield (
                (
                    f"{name} has {_rows(each.pending, 'pending')} {where}, the oldest for "
                    f"{(status.at_ms - each.oldest_ms) // 1000:,} seconds"
                ),
                "check that the number falls; a relay needs time for a large backlog",
            )
        if each.unreadable:
            yield (
                f"{name} has {_rows(each.unreadable, 'unreadable')} {where}",
                (
                    "the error column of the table embedq_outbox has the reason; upgrade embedq "
                    "in the relay's process. Deleting a row discards its message"
                ),
            )


def _rows(count: int, kind: str) -> str:
    return f"{count:,} {kind} row{'' if count == 1 else 's'}"
