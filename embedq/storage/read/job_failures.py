"""Read the failed attempts of jobs, which outlive retries, redrives and the job's result."""

from __future__ import annotations

import sqlite3
from typing import Final

import msgspec

from embedq.message import ErrorInfo

#: How long a failed attempt is kept: one week.
FAILURE_TTL_MS: Final = 7 * 24 * 3600 * 1000


class FailureRecord(msgspec.Struct, frozen=True):
    """A failed attempt. `origin` is the seq that the job had then, which a redrive changes."""

    origin: int
    attempt: int
    started: int | None
    failed: int
    error: ErrorInfo


def failures_of(db: sqlite3.Connection, seq: int) -> list[FailureRecord]:
    """Return the stored failures of a job, oldest first."""
    rows = db.execute(
        "SELECT origin,attempt,started,failed,CAST(error AS BLOB) FROM job_failure "
        "WHERE seq=? ORDER BY id",
        (seq,),
    )
    return [
        FailureRecord(origin, attempt, started, failed, ErrorInfo.decode(error))
        for origin, attempt, started, failed, error in rows
    ]


def outdated_failures(db: sqlite3.Connection, now: int, limit: int) -> list[int]:
    """Return the ids of failures that are older than `FAILURE_TTL_MS`."""
    query = "SELECT id FROM job_failure WHERE failed<=? LIMIT ?"
    return [id_ for (id_,) in db.execute(query, (now - FAILURE_TTL_MS, limit))]
