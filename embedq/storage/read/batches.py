"""Read the outcomes of the calls of a batch."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import msgspec

from embedq.storage.database import Connection
from embedq.storage.read.workflows import ChildFailure, ChildPage, child_page, get_wait

#: The name of the only wait of a batch.
BATCH_WAIT: Final = "calls"


def result_page(db: Connection, seq: int, start: int) -> ChildPage | None:
    """Return the results of a batch from position `start` on, or None if it was deleted."""
    wait = get_wait(db, seq, BATCH_WAIT)
    return None if wait is None else child_page(db, wait.id, start)


def first_failure(db: Connection, wait: int) -> tuple[int, int, ChildFailure] | None:
    """Return the position, seq and failure of the first unsuccessful call, if that is readable."""
    row = db.execute(
        "SELECT position,seq,result FROM job_child WHERE wait=? AND state<>'succeeded' "
        "ORDER BY position LIMIT 1",
        (wait,),
    ).fetchone()
    if row is not None:
        with suppress(ValueError):
            return row[0], row[1], msgspec.json.decode(row[2], type=ChildFailure)
    return None
