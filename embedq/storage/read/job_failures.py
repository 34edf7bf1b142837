"""Read the failed attempts of jobs, which outlive retries, redrives and the job's result."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import msgspec

from embedq.message import ErrorInfo
from embedq.storage.database import Connection
from embedq.storage.dialect import as_blob, listed, lookup

#: How long a failed attempt is kept: one week.
FAILURE_TTL_MS: Final = 7 * 24 * 3600 * 1000
_REDACTED_PREFIX: Final = b'{"redacted_args":'


class FailureRecord(msgspec.Struct, frozen=True):
    """A failed attempt. `origin` is the seq that the job had then, which a redrive changes."""

    origin: int
    attempt: int
    started: int | None
    failed: int
    error: ErrorInfo


def failures_of(db: Connection, seqs: list[int]) -> dict[int, list[FailureRecord]]:
    """Return the stored failures of each job, oldest first."""
    found: dict[int, list[FailureRecord]] = {seq: [] for seq in seqs}
    rows = db.execute(
        f"SELECT seq,origin,attempt,started,failed,{as_blob('error')} FROM {listed()} "
        f"{lookup('job_failure f', 'f.seq=j.value')} ORDER BY f.id",
        (str(list(found)),),
    )
    for seq, origin, attempt, started, failed, error in rows:
        found[seq].append(FailureRecord(origin, attempt, started, failed, ErrorInfo.decode(error)))
    return found


def failed_call(db: Connection, queue: int, seq: int) -> tuple[bytes, int | None]:
    """Return a job's call and the milliseconds that its latest failed attempt took, if known.

    For a workflow, they count from its start.
    The call is b"" unless the message or dead letter is in a job queue.
    """
    body, ms = db.execute(
        "SELECT coalesce((SELECT body FROM msg WHERE seq=:seq),"
        "(SELECT body FROM dead WHERE seq=:seq LIMIT 1)),"
        "(SELECT failed-coalesce((SELECT s.started FROM job_state s WHERE s.seq=:seq),started) "
        "FROM job_failure WHERE seq=:seq ORDER BY +id DESC LIMIT 1) "
        "FROM queue WHERE id=:queue AND is_job",
        {"seq": seq, "queue": queue},
    ).fetchone() or (None, None)
    return body or b"", max(0, ms) if type(ms) is int else None


def outdated_failures(db: Connection, now: int, limit: int) -> list[int]:
    """Return the ids of failures that are older than `FAILURE_TTL_MS`."""
    query = "SELECT id FROM job_failure WHERE failed<=? LIMIT ?"
    return [id_ for (id_,) in db.execute(query, (now - FAILURE_TTL_MS, limit))]


def expired_calls(db: Connection, after: int, limit: int) -> list[tuple[int, bytes]]:
    """Return the seqs and bodies of the next expired jobs that still have their arguments."""
    return db.execute(
        f"SELECT seq,{as_blob('body')} FROM expired_job "
        f"WHERE seq>? AND substr(body,1,{len(_REDACTED_PREFIX)})<>? ORDER BY seq LIMIT ?",
        (after, _REDACTED_PREFIX, limit),
    ).fetchall()


def stored_errors(db: Connection, seq: int) -> dict[int, ErrorInfo]:
    """Return the errors of a job's failures by id."""
    rows = db.execute(f"SELECT id,{as_blob('error')} FROM job_failure WHERE seq=?", (seq,))
    return {id_: ErrorInfo.decode(error) for id_, error in rows}


def encode_redacted_names(names: Iterable[str]) -> bytes:
    """Return what replaces an expired job's call: the arguments that its errors do not reveal."""
    return b"%b%b}" % (_REDACTED_PREFIX, msgspec.json.encode(sorted(names)))


def redacted_names(body: bytes) -> set[str] | None:
    """Return the names from `encode_redacted_names`, or None if `body` is a call."""
    if body.startswith(_REDACTED_PREFIX):
        with suppress(ValueError):
            return msgspec.json.decode(body[len(_REDACTED_PREFIX) : -1], type=set[str])
    return None
