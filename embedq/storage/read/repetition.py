"""Decide which children of a gather run again after a redrive or a salvage."""

from __future__ import annotations

from embedq.storage.database import Connection
from embedq.storage.read import jobs as job_queries, queries
from embedq.storage.read.workflows import WaitRecord, children_of, earliest_signal
from embedq.storage.rows import DeadRow


def has_winner(db: Connection, seq: int, wait: WaitRecord) -> bool:
    """Return whether a signal or a successful child ends a reopened `first` of the job `seq`."""
    if wait.signals is None:
        return False
    has_succeeded = any(state == "succeeded" for _, state in children_of(db, wait.id).values())
    return has_succeeded or earliest_signal(db, seq, wait.signals) is not None


def plan(db: Connection, wait: WaitRecord) -> tuple[list[int], dict[int, int], list[DeadRow]]:
    """Return the positions to enqueue again, the other children to wait for, and dead letters."""
    children = children_of(db, wait.id)
    missing: list[int] = []
    existing: dict[int, int] = {}
    letters: dict[int, DeadRow] = {}
    for position in range(wait.total):
        seq, state = children.get(position, (0, None))
        if state == "succeeded":
            continue
        job = job_queries.locate(db, seq, 0)
        if job is None or job.state == "cancelled":
            missing.append(position)
            continue
        existing[position] = job.seq
        group = job_queries.failed_group(db, job.seq)
        if group is not None and (letter := queries.dead_letter(db, job.seq, group)):
            letters[letter.id] = letter
    return missing, existing, list(letters.values())
