"""Operations on the results, steps and progress of jobs.

An unfinished job is an ordinary message, and a failed job is an ordinary dead letter.
"""

from __future__ import annotations

from functools import cache, partial
from typing import Final, cast
from zlib import crc32

import msgspec

from embedq.storage import descendants, statements as sql
from embedq.storage.database import Connection
from embedq.storage.dialect import (
    EMPTY_BLOB,
    JOB_NAME,
    among,
    among_selected,
    exists,
    listed,
    lookup,
    replace,
)
from embedq.storage.ops.base import Op, Transaction
from embedq.storage.ops.debounce import unlink_older_calls
from embedq.storage.ops.job_failures import delete_orphaned_failures, keep_failed_calls
from embedq.storage.ops.job_logs import SaveLogs
from embedq.storage.ops.journal import SaveCode
from embedq.storage.ops.step_runs import EndStep, delete_orphaned_step_runs
from embedq.storage.read import jobs as job_queries, journal
from embedq.storage.read.jobs import DETAIL_TABLES, JOB_GROUP, NEWER
from embedq.storage.workflow_tracker import set_state

#: How long a cancelled job is kept, and how often the old id of a redriven job is checked: a week.
RECORD_TTL_MS: Final = 7 * 24 * 3600 * 1000
#: The `number` of an interrupted call in `job_step_failure`. Those of other calls start at 1.
INTERRUPTED: Final = 0
_insert_job = partial(
    replace,
    "job",
    "seq",
    "state,finished,seq,name,started,expires,attempts,crc,result,successor,worker,queue,enqueued,"
    "priority,headers,body",
)
#: The worker that is running the job of message `m`.
_WORKER: Final = (
    f"(SELECT s.name FROM delivery d {lookup('consumer_group g', 'g.id=d.grp')} "
    f"{lookup('session s', 's.id=d.session')} "
    f"WHERE d.seq=m.seq AND d.ended IS NULL AND g.name='{JOB_GROUP}' LIMIT 1)"
)
_MESSAGE_COLUMNS: Final = "q.name,m.put_at,m.priority,m.headers,m.body"
_RESULT_VALUES: Final = 8
#: The positions of the results in `SaveResults.values`.
_RESULTS: Final = slice(_RESULT_VALUES - 1, None, _RESULT_VALUES)
_DELETE_CHILDREN: Final = (
    f"DELETE FROM job_child WHERE {among_selected('wait', 'SELECT id FROM job_wait WHERE {}')}"
)
_NEEDED_BY_PARENTS: Final = f"""
SELECT DISTINCT c.seq FROM {listed(alias="e")} {lookup("job_child c", "c.seq=e.value")}
{lookup("job j", "j.seq=c.seq")} {lookup("job_wait w", "w.id=c.wait")}
WHERE c.state='failed' AND j.state='succeeded' AND NOT {exists("job WHERE seq=w.seq")}
"""
_SAVE_SIGNATURE: Final = replace("job_signature", "name", "name,parameters")
_SAVE_PROGRESS: Final = replace("job_progress", "seq", "seq,report")
_SAVE_CANCELLATION: Final = _insert_job(
    f"SELECT 'cancelled',?,m.seq,{JOB_NAME},?,?,?,0,{EMPTY_BLOB},NULL,{_WORKER},"
    f"{_MESSAGE_COLUMNS} FROM msg m JOIN queue q ON q.id=m.queue WHERE m.seq=?"
)
_SAVE_REDRIVE: Final = _insert_job(
    f"SELECT 'redriven',?,?,'',NULL,?,0,0,{EMPTY_BLOB},m.seq,NULL,q.name,m.put_at,0,NULL,"
    f"{EMPTY_BLOB} FROM msg m JOIN queue q ON q.id=m.queue WHERE m.seq=? AND q.is_job "
    "AND NOT EXISTS (SELECT 1 FROM job WHERE seq=?)"
)


class MarkJobQueue(Op, msgspec.Struct):
    """Record that the messages of a queue are jobs, if the queue exists."""

    queue: str

    def execute(self, tx: Transaction) -> None:
        tx.execute("UPDATE queue SET is_job=TRUE WHERE name=? AND NOT is_job", (self.queue,))


class SaveJobSignatures(Op, msgspec.Struct):
    """Replace the stored names of the positional parameters of some jobs."""

    parameters: dict[str, list[str]]

    def execute(self, tx: Transaction) -> None:
        for job, names in self.parameters.items():
            tx.execute(_SAVE_SIGNATURE, (job, " ".join(names)))


class SaveDefaultQueues(Op, msgspec.Struct):
    """Replace the stored default queues of some jobs."""

    queues: dict[str, str]

    def execute(self, tx: Transaction) -> None:
        for job, queue in self.queues.items():
            tx.execute(sql.META_SET_TEXT, (f"job_queue:{job}", queue))


class SaveQueueMembers(Op, msgspec.Struct):
    """Replace the stored jobs of some queues. See `queue_members`."""

    members: dict[str, dict[str, bool]]

    def execute(self, tx: Transaction) -> None:
        for queue, jobs in self.members.items():
            encoded = msgspec.json.encode(jobs).decode()
            tx.execute(sql.META_SET_TEXT, (f"job_members:{queue}", encoded))


class SaveJobPriorities(Op, msgspec.Struct):
    """Replace the stored priorities of some jobs."""

    priorities: dict[str, int]

    def execute(self, tx: Transaction) -> None:
        for job, priority in self.priorities.items():
            tx.execute(sql.META_SET, (f"job_priority:{job}", priority))


@cache
def _insert_results(rows: int) -> str:
    values = ",".join(["(?,?,?,?,?,?,?,?)"] * rows)
    return _insert_job(
        f"SELECT 'succeeded',v.*,NULL,?,{_MESSAGE_COLUMNS} FROM (VALUES {values}) v "
        f"{lookup('msg m', 'm.seq=v.column2')} {lookup('queue q', 'q.id=m.queue')}"
    )


class SaveResults(Op, msgspec.Struct):
    """Store the results of jobs that are acknowledged later in the same commit.

    `values` repeats end time, seq, name, start time, expiry time, attempt, CRC-32 and result.
    `pages` estimates the number of pages written. `session` is the worker that ran the jobs.
    """

    values: list[object]
    pages: int
    session: int | None = None
    logs: SaveLogs | None = None

    def execute(self, tx: Transaction) -> None:
        """Copy each call from its message and add the result."""
        if self.logs is not None:
            self.logs.execute(tx)
        count = len(self.values) // _RESULT_VALUES
        are_small = self.pages <= count // 4  # about 1 KB each, so copying them is cheap
        for start, size in sql.split_rows(count):
            values = self.values[_RESULT_VALUES * start : _RESULT_VALUES * (start + size)]
            if are_small:  # sqlite3 looks for an adapter for bytes, but not for a bytearray
                values[_RESULTS] = map(bytearray, cast("list[bytes]", values[_RESULTS]))
            values.insert(0, tx.session_name(self.session))
            tx.execute(_insert_results(size), values)


class SaveCancellation(Op, msgspec.Struct):
    """Record the cancellation of a job whose message is deleted later in the same commit."""

    seq: int
    now: int
    started: int | None
    attempts: int

    def execute(self, tx: Transaction) -> None:
        """Copy the call from its message."""
        tx.execute(
            _SAVE_CANCELLATION,
            (self.now, self.started, self.now + RECORD_TTL_MS, self.attempts, self.seq),
        )
        if not self.attempts:
            unlink_older_calls(tx, self.seq)


class Supersede(Op, msgspec.Struct):
    """Point the id of a call, which is deleted later in the same commit, at a newer call.

    Its record keeps the `failures`, and its key lets `consecutive_failures` find that record.
    """

    old: int
    new: int
    now: int
    failures: int = 0

    def changed_seqs(self) -> list[int]:
        return [self.old]

    def execute(self, tx: Transaction) -> None:
        old, new = self.old, self.new
        if tx.execute(_SAVE_REDRIVE, (self.now, old, self.now + RECORD_TTL_MS, new, old)).rowcount:
            tx.execute("UPDATE job SET attempts=? WHERE seq=?", (self.failures, old))
            tx.execute("UPDATE job_key SET key=? WHERE seq=?", (f"{NEWER}{new}", old))
            for table in ("job_child", "job_failure", "job_log"):
                tx.execute(f"UPDATE {table} SET seq=? WHERE seq=?", (new, old))


class SaveStep(Op, msgspec.Struct):
    """Store the result of a step and end its run. An existing result is kept."""

    seq: int
    name: str
    finished: int
    result: bytes
    duration: int | None = None
    turn: int | None = None
    parent: str | None = None

    def execute(self, tx: Transaction) -> None:
        result = (crc32(self.result), self.result)
        tx.execute(
            "INSERT INTO job_step(seq,name,finished,crc,result,duration,turn,parent) "
            "VALUES (?,?,?,?,?,?,?,?) ON CONFLICT DO NOTHING",
            (self.seq, self.name, self.finished, *result, self.duration, self.turn, self.parent),
        )
        EndStep(self.seq, self.name, self.finished, failed=False).execute(tx)


class SaveLateStep(Op, msgspec.Struct):
    """Store a step of an attempt that has no lease, if it is still the job's latest attempt."""

    step: SaveStep
    attempt: int
    continuations: int
    code: journal.StoredCode | None = None

    def execute(self, tx: Transaction) -> None:
        step = self.step
        if journal.get_state(tx.connection, step.seq).continuations != self.continuations:
            return
        if job_queries.last_failed_attempt(tx.connection, step.seq) == self.attempt:
            step.execute(tx)
            if self.code is not None:
                SaveCode(step.seq, self.code).execute(tx)
            tx.execute(
                "UPDATE step_run SET ended=? "
                "WHERE seq=? AND name=? AND attempt=? AND ended IS NULL",
                (step.finished, step.seq, step.name, self.attempt),
            )
            tx.execute(
                "DELETE FROM job_step_failure WHERE seq=? AND attempt=? AND name=? AND number=?",
                (step.seq, self.attempt, step.name, INTERRUPTED),
            )


class SaveProgress(Op, msgspec.Struct):
    """Replace the progress report of a job."""

    seq: int
    progress: job_queries.JobProgress

    def execute(self, tx: Transaction) -> None:
        report = msgspec.json.encode(self.progress)
        tx.execute(_SAVE_PROGRESS, (self.seq, report))


class DeleteJobs(Op, msgspec.Struct):
    """Delete the results, steps, progress and unique keys of jobs.

    Retained history is kept, as are the failures of finished jobs and the outcomes of schedules.
    """

    seqs: list[int]

    def execute(self, tx: Transaction) -> None:
        descendants.pass_to_parents(tx.connection, self.seqs)
        keep_failed_calls(tx, self.seqs)
        for seq in job_queries.predecessors(tx.connection, self.seqs):
            unlink_older_calls(tx, seq)
        _keep_schedule_outcomes(tx, among("seq"), str(self.seqs))
        for size, part in sql.in_chunks(self.seqs):
            tx.execute(_DELETE_CHILDREN.format(f"seq IN ({sql.placeholders(size)})"), part)
            for table in ("job", *DETAIL_TABLES):
                tx.execute(f"DELETE FROM {table} WHERE seq IN ({','.join('?' * size)})", part)
            delete_orphaned_step_runs(tx, part)
            where = f"WHERE seq IN ({sql.placeholders(size)})"
            tx.execute(f"DELETE FROM outbox_key {where} AND relayed IS NULL", part)
            tx.execute(f"UPDATE outbox_key SET seq=NULL {where}", part)  # until it is released
        delete_orphaned_failures(tx, self.seqs)


class ExpireJobs(Op, msgspec.Struct):
    """Delete expired jobs, but keep the earlier ids of a redriven job that is still stored.

    A child that has succeeded after its parent saw it fail is kept until the parent has finished,
    because a redrive of the parent would otherwise run it again.
    """

    seqs: list[int]
    now: int

    def execute(self, tx: Transaction) -> None:
        db, expired = tx.connection, set(self.seqs)
        for (seq,) in tx.execute(_NEEDED_BY_PARENTS, (str(self.seqs),)).fetchall():
            self._keep(tx, seq)
            expired.remove(seq)
        query = f"SELECT seq FROM {listed()} {lookup('job', 'seq=value')} WHERE state='redriven'"
        for (seq,) in tx.execute(query, (str(self.seqs),)).fetchall():
            job = job_queries.locate(db, seq, self.now)
            if job is not None and job.seq not in expired:
                self._keep(tx, seq)
                expired.remove(seq)
        DeleteJobs(sorted(expired)).execute(tx)

    def _keep(self, tx: Transaction, seq: int) -> None:
        tx.execute("UPDATE job SET expires=? WHERE seq=?", (self.now + RECORD_TTL_MS, seq))


def _keep_schedule_outcomes(tx: Transaction, condition: str, *values: object) -> None:
    """Copy the states of finished jobs that are about to be deleted to their schedules."""
    tx.execute(
        "UPDATE schedule SET last_state=(SELECT state FROM job WHERE seq=last_seq) "
        f"WHERE last_seq IN (SELECT seq FROM job WHERE {condition})",
        values,
    )


class MakeDue(Op, msgspec.Struct):
    """Set the due time of a delayed message, or of the retry of a `group`, to `now`.

    Result: `moved`, which is None if it was already due, and otherwise its priority, ordering key,
    attempt limit, attempts and crashes.
    """

    seq: int
    now: int
    group: int | None = None
    moved: tuple[int, str | None, int | None, int, int] | None = None

    def execute(self, tx: Transaction) -> None:
        self.moved = None
        values = {"seq": self.seq, "now": self.now, "grp": self.group}
        update = "UPDATE msg SET due=:now WHERE seq=:seq AND due>:now"
        if self.group is not None:
            update = "UPDATE delivery SET due=:now WHERE seq=:seq AND grp=:grp AND +due>:now"
        if tx.execute(update, values).rowcount:
            self.moved = tx.execute(
                "SELECT priority,okey,max_attempts,coalesce(attempt,0),coalesce(crashes,0) "
                "FROM msg m LEFT JOIN delivery d ON d.seq=m.seq AND d.grp=:grp WHERE m.seq=:seq "
                "ORDER BY attempt DESC LIMIT 1",
                values,
            ).fetchone()


def delete_jobs_of_queue(tx: Transaction, queue: int, after: int, upto: int) -> None:
    """Delete the jobs in (after, upto] of a queue that has no messages or dead letters."""
    name = tx.execute("SELECT name FROM queue WHERE id=? AND is_job", (queue,)).fetchone()
    if name is not None:
        window, values = "seq>? AND seq<=?", (after, upto)
        _keep_schedule_outcomes(tx, f"{window} AND queue=?", *values, *name)
        for table in ("job", "expired_job"):
            tx.execute(f"DELETE FROM {table} WHERE {window} AND queue=?", (*values, *name))
        # These rows do not name their queue, and their jobs may have been purged earlier.
        owners = ("job", "msg", "dead", "expired_job")
        orphaned = f"{window} AND NOT {sql.is_in(owners, '{0}.seq')}"
        tx.execute(_DELETE_CHILDREN.format(orphaned.format("job_wait")), values)
        for table in (*DETAIL_TABLES, "job_failure"):
            tx.execute(f"DELETE FROM {table} WHERE {orphaned.format(table)}", values)


def record_redrive(db: Connection, old: int, new: int, now: int, *, resume: bool) -> bool:
    """Point a redriven job's id at its new message. With `resume`, it also keeps its steps.

    Returns whether the message is a job.
    """
    if job_queries.is_pending(db, old):  # the dead letter is another group's
        return False
    is_job = db.execute(
        _SAVE_REDRIVE,
        (now, old, now + RECORD_TTL_MS, new, old),
    ).rowcount
    if is_job:
        db.execute("UPDATE outbox_key SET seq=? WHERE seq=?", (new, old))
        origin = journal.get_state(db, old).origin or old
        tables: tuple[str, ...] = ("job_key", "job_log")
        if resume:
            tables = DETAIL_TABLES
        for table in tables:
            db.execute(f"UPDATE {table} SET seq=? WHERE seq=?", (new, old))
        set_state(db, new, "origin", origin)
        set_state(db, new, "started", None)
        db.execute("UPDATE schedule SET last_seq=? WHERE last_seq=?", (new, old))
    return bool(is_job)
