"""The stored body of a batch, and the outcomes of its calls."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import msgspec

from embedq.storage.database import Connection
from embedq.storage.read.workflows import ChildFailure, child_page, get_wait

#: The name of the only wait of a batch.
BATCH_WAIT: Final = "calls"
#: The job name of every batch.
BATCH_JOB: Final = "embedq.batch"


class BatchArguments(msgspec.Struct, frozen=True):
    """What lists display of a batch: the number of its calls by job name."""

    calls: dict[str, int]


class BatchBody(msgspec.Struct, frozen=True):
    """The message body of a batch, which has the form of a job call."""

    job: str
    kwargs: BatchArguments
    result_ttl_ms: int
    #: For each call, the index of its job in `kwargs.calls`. It is empty if there is only one job.
    order: list[int]

    def job_at(self, position: int) -> int:
        """Return the index of a call's job in `kwargs.calls`."""
        return self.order[position] if self.order else 0


class BatchPage(msgspec.Struct, frozen=True):
    """The stored results of consecutive calls of a batch, and the seqs of those calls."""

    results: list[bytes]
    seqs: list[int]


def result_page(db: Connection, seq: int, start: int) -> BatchPage | None:
    """Return the results of a batch from position `start` on, or None if it was deleted."""
    if (wait := get_wait(db, seq, BATCH_WAIT)) is None:
        return None
    results = child_page(db, wait.id, start).results
    rows = db.execute(
        "SELECT seq FROM job_child WHERE wait=? AND position>=? ORDER BY position LIMIT ?",
        (wait.id, start, len(results)),
    )
    return BatchPage(results, [call for (call,) in rows])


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
