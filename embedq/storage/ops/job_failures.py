"""Operations on the failed attempts of jobs.

The operations that close a delivery record the failure in the same commit. When the result of a
job with failures expires, its outcome moves to `expired_job` until the last is deleted, and
`DeleteArguments` follows.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

import msgspec

from embedq.envelope.lifecycle import Outcome
from embedq.message import AttemptRecord, ErrorInfo
from embedq.storage.dialect import NO_LIMIT, RETURNING_ID, among, among_selected, replace
from embedq.storage.ops.base import Op, Transaction
from embedq.storage.read.jobs import JOB_GROUP, LISTED_BYTES
from embedq.storage.rows import DeadRow
from embedq.storage.statements import is_in

#: The most failures in a database. The oldest are deleted first.
FAILURES_MAX: Final = 20_000
#: The most failures of one job, so that endless retries do not displace those of other jobs.
FAILURES_PER_JOB: Final = 20
#: `FAILURES_MAX` is enforced once per this many failures.
_TRIM_EVERY: Final = 100

_INSERT: Final = "INSERT INTO job_failure(seq,origin,attempt,started,failed,error,worker)"
_RECORD: Final = f"""
{_INSERT} SELECT d.seq,d.seq,d.attempt,d.started,?,?,(SELECT name FROM session WHERE id=d.session)
FROM queue q CROSS JOIN delivery d
WHERE q.id=? AND q.is_job AND d.seq=? AND d.grp=? AND d.attempt BETWEEN ? AND ? AND d.ended IS NULL
{RETURNING_ID}"""
_KEPT: Final = "seq,state,name,queue,enqueued,started,finished,attempts,priority"
_KEEP_FAILED_CALLS: Final = replace(
    "expired_job",
    "seq",
    f"{_KEPT},body",
    f"SELECT {_KEPT},CASE WHEN length(body)<=? THEN body END FROM job WHERE "
    + among_selected("seq", f"SELECT seq FROM job_failure WHERE {among('seq')}"),
)
_LAST_ATTEMPT: Final = 1 << 62
_WITHOUT_ERROR: Final = {
    Outcome.TIMED_OUT: ErrorInfo("timed_out", "the lease expired before the attempt ended"),
    Outcome.CRASHED: ErrorInfo("crashed", "the process died during the attempt"),
}
_NO_ERROR: Final = ErrorInfo("failed", "no error was recorded")


def record_failure(
    tx: Transaction,
    group: int,
    seq: int,
    now: int,
    cause: bytes | Outcome,
    attempts: tuple[int, int] = (1, _LAST_ATTEMPT),
) -> bool:
    """Record that a job's open delivery has failed. Call it before the delivery is closed.

    `cause` is the encoded error, or the outcome if there is none. Nothing is recorded for other
    messages, or if the number of the open attempt is outside the inclusive range `attempts`.
    Returns whether a failure was recorded.
    """
    row = tx.catalogue.groups.get(group)
    if row is None or row.name != JOB_GROUP:
        return False
    error = _WITHOUT_ERROR.get(cause, _NO_ERROR).encode() if isinstance(cause, int) else cause
    cursor = tx.execute(_RECORD, (now, error, row.queue, seq, group, *attempts))
    if not cursor.rowcount:
        return False
    _trim(tx, seq, cursor.lastrowid or 0)
    return True


def move_failures(tx: Transaction, letter: DeadRow, new: int) -> None:
    """Give a redriven job the failures of its dead letter.

    The last one is missing if the job expired in its queue or an earlier release ran it.
    """
    tx.execute("UPDATE job_failure SET seq=? WHERE seq=?", (new, letter.seq))
    known = "SELECT 1 FROM job_failure WHERE seq=? AND origin=? AND failed=?"
    if tx.execute(known, (new, letter.seq, letter.died)).fetchone():
        return
    attempt, started, error = 0, None, ErrorInfo.capped(letter.reason, letter.detail)
    with suppress(msgspec.DecodeError, UnicodeError, IndexError, TypeError):
        last = msgspec.msgpack.decode(letter.attempts or b"", type=list[AttemptRecord])[-1]
        if last.ended_ms == letter.died:
            attempt, started, error = last.attempt, last.started_ms, last.error or error
        elif last.ended_ms is None and last.outcome is not None:  # imported without its times
            attempt, error = last.attempt, last.error or error
    values = (new, letter.seq, attempt, started, letter.died, error.encode())
    cursor = tx.execute(f"{_INSERT} VALUES (?,?,?,?,?,?,NULL){RETURNING_ID}", values)
    _trim(tx, new, cursor.lastrowid or 0)


def _trim(tx: Transaction, seq: int, newest: int) -> None:
    older = f"SELECT id FROM job_failure WHERE seq=? ORDER BY +id DESC LIMIT {NO_LIMIT} OFFSET ?"
    tx.execute(
        f"DELETE FROM job_failure WHERE {among_selected('id', older)}", (seq, FAILURES_PER_JOB)
    )
    if newest % _TRIM_EVERY == 0:
        excess = tx.execute("SELECT count(*) FROM job_failure").fetchone()[0] - FAILURES_MAX
        oldest = tx.execute("SELECT id FROM job_failure ORDER BY failed LIMIT ?", [max(excess, 0)])
        DeleteFailures([id_ for (id_,) in oldest]).execute(tx)


def keep_failed_calls(tx: Transaction, seqs: list[int]) -> None:
    """Copy those of the finished jobs that have failures to `expired_job`, without the result."""
    tx.execute(_KEEP_FAILED_CALLS, (LISTED_BYTES, str(seqs)))


def delete_orphaned_failures(tx: Transaction, seqs: list[int]) -> None:
    """Delete the failures of those among `seqs` whose job was purged."""
    gone = f"NOT {is_in(('expired_job', 'job', 'msg', 'dead'), 'job_failure.seq')}"
    tx.execute(f"DELETE FROM job_failure WHERE {among('seq')} AND {gone}", (str(seqs),))


class DeleteArguments(Op, msgspec.Struct):
    """Replace the calls of expired jobs with `body`, and the `errors` of failures by id."""

    seqs: list[int]
    body: bytes
    errors: dict[int, bytes]

    def execute(self, tx: Transaction) -> None:
        for id_, error in self.errors.items():
            tx.execute("UPDATE job_failure SET error=? WHERE id=?", (error, id_))
        tx.execute(
            f"UPDATE expired_job SET body=? WHERE {among('seq')}",
            (self.body, str(self.seqs)),
        )


class DeleteFailures(Op, msgspec.Struct):
    """Delete failures by id, and the expired jobs that have no others."""

    ids: list[int]

    def execute(self, tx: Transaction) -> None:
        jobs = tx.execute(f"SELECT seq FROM job_failure WHERE {among('id')}", (str(self.ids),))
        seqs = [seq for (seq,) in jobs]
        tx.execute(f"DELETE FROM job_failure WHERE {among('id')}", (str(self.ids),))
        tx.execute(
            f"DELETE FROM expired_job WHERE {among('seq')} "
            f"AND NOT {is_in(['job_failure'], 'expired_job.seq')}",
            (str(seqs),),
        )
