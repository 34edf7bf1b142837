"""Queries that divide the deletion of jobs into batches."""

from __future__ import annotations

from typing import Final

from embedq.storage.database import Connection
from embedq.storage.dialect import among

_SIZE: Final = "SELECT " + "+".join(
    f"(SELECT coalesce(sum({size}),0) FROM {table} WHERE {among('seq', ':seqs')})"
    for table, size in (
        ("job", "(length(body)+length(result))/4096"),
        ("job_step", "1+length(result)/4096"),
        ("job_wait", "1+total"),
    )
)


def size_of(db: Connection, seqs: list[int]) -> int:
    """Return the number of steps, waits, children and pages of large values that jobs have."""
    return int(db.execute(_SIZE, {"seqs": str(seqs)}).fetchone()[0])


def finished_in(db: Connection, queue: str, after: int, upto: int, limit: int) -> list[int]:
    """Return the first finished jobs of a queue in (after, upto]."""
    query = "SELECT seq FROM job WHERE seq>? AND seq<=? AND queue=? ORDER BY seq LIMIT ?"
    return [seq for (seq,) in db.execute(query, (after, upto, queue, limit))]


def keeps_keys(db: Connection, queue: int) -> bool:
    """Return whether a queue may have idempotency keys, which are hashes and outlast it."""
    query = "SELECT 1 FROM dedup WHERE queue=? AND length(key)=32 LIMIT 1"
    return is_job_queue(db, queue) and db.execute(query, (queue,)).fetchone() is not None


def is_job_queue(db: Connection, queue: int) -> bool:
    """Return whether the messages of a queue are jobs."""
    return db.execute("SELECT 1 FROM queue WHERE id=? AND is_job", (queue,)).fetchone() is not None
