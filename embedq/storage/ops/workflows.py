"""Operations on the waits, children and signals of jobs.

A suspended job is an unsettled message whose latest delivery has the due time `SUSPENDED`.
Resuming a job too early is harmless: it runs up to its open wait and is suspended again.
"""

from __future__ import annotations

from zlib import crc32

import msgspec

from embedq.errors import UsageError
from embedq.storage import statements as sql
from embedq.storage.dialect import EMPTY_BLOB, ENUMERATED, replace
from embedq.storage.ops.base import Op, Transaction
from embedq.storage.ops.deliveries import postpone
from embedq.storage.ops.messages import PutRows
from embedq.storage.read import (
    jobs as job_queries,
    journal,
    reopening,
    workflows as workflow_queries,
)
from embedq.storage.read.workflows import StoredWaitKind
from embedq.storage.rows import SUSPENDED

NO_OUTCOME = f"state=NULL,crc=0,result={EMPTY_BLOB}"
_ADD_CHILDREN = replace(
    "job_child",
    "wait,position",
    "wait,position,seq",
    f"SELECT ?,value,?+key FROM {ENUMERATED}",
    omitted="owned,state,crc,result",
)
_SAVE_SIGNAL = replace("job_signal", "seq,name", "seq,name,sent,crc,result", omitted="id")


class OpenWait(Op, msgspec.Struct):
    """Store a wait of the job `seq`, or reopen one that must be repeated. Result: `id`.

    An existing deadline is kept. `queues` contain the job and its children.
    """

    seq: int
    name: str
    kind: StoredWaitKind
    now: int
    deadline: int | None
    total: int
    digest: str
    queues: list[int]
    position: int | None = None
    id: int = 0

    def execute(self, tx: Transaction) -> None:
        tx.workflows.queues.update(self.queues)
        for queue in self.queues:  # the next host finds the queues by this flag
            tx.execute("UPDATE queue SET is_job=TRUE WHERE id=? AND NOT is_job", (queue,))
        if self.position is None and self.total:
            # A worker of release 0.3.0 sees the id of the latest redrive, and the calls of its
            # gather may contain that id. Later runs must see the same one.
            tx.execute(
                "UPDATE job_state SET origin=NULL WHERE seq=:seq "
                "AND NOT EXISTS (SELECT 1 FROM job_wait WHERE seq=:seq AND name=:name)",
                {"seq": self.seq, "name": self.name},
            )
        tx.execute(
            "INSERT INTO job_wait"
            "(seq,name,kind,state,started,deadline,total,digest,position,steps) "
            "VALUES (:seq,:name,:kind,'open',:now,:deadline,:total,:digest,:position,"
            "(SELECT count(*) FROM job_step WHERE seq=:seq)) "
            "ON CONFLICT(seq,name) DO UPDATE SET state='open',finished=NULL,steps=excluded.steps,"
            "deadline=coalesce(job_wait.deadline,excluded.deadline) "
            "WHERE job_wait.state IN ('repeat','cancelled')",
            msgspec.structs.asdict(self),
        )
        query = "SELECT id FROM job_wait WHERE seq=? AND name=?"
        (self.id,) = tx.execute(query, (self.seq, self.name)).fetchone()


class StartDeadlines(Op, msgspec.Struct):
    """Store the deadlines of waits, given as (name, kind, timeout), that a later run will open."""

    seq: int
    now: int
    waits: list[tuple[str, StoredWaitKind, int]]

    def execute(self, tx: Transaction) -> None:
        for name, kind, timeout in self.waits:
            tx.execute(
                "INSERT INTO job_wait(seq,name,kind,state,started,deadline,total) "
                "VALUES (?,?,?,'repeat',?,?,0) ON CONFLICT DO NOTHING",
                (self.seq, name, kind, self.now, self.now + timeout),
            )


class CheckWait(Op, msgspec.Struct):
    """End the wait that `opened` stored, and resume its job, if there is nothing to wait for."""

    opened: OpenWait

    def execute(self, tx: Transaction) -> None:
        seq, name, tracker = self.opened.seq, self.opened.name, tx.workflows
        tracker.flush()
        wait = workflow_queries.get_wait(tx.connection, seq, name)
        if wait is None or wait.state != "open":
            tracker.resume(seq)
        elif journal.get_state(tx.connection, seq).cleanup == "requested":
            tracker.interrupt(wait.id, seq)
        elif (wait.kind == "gather" and wait.succeeded + wait.failed >= wait.total) or (
            wait.kind == "signal" and workflow_queries.get_signal(tx.connection, seq, name)
        ):
            tracker.finish(wait.id, seq, "done")
        elif wait.deadline is not None:
            tracker.note_deadline(wait.deadline)
            if wait.deadline <= self.opened.now:
                tracker.expire()


class Suspend(Op, msgspec.Struct):
    """Suspend a job. Its open delivery is deleted, so it does not count as an attempt."""

    group: int
    seq: int
    attempt: int
    now: int

    def execute(self, tx: Transaction) -> None:
        postpone(tx, self.group, self.seq, self.attempt, self.now, SUSPENDED)
        tx.workflows.version += 1


class LinkChildren(Op, msgspec.Struct):
    """Record the children of the gather that `opened` stored.

    `puts` pairs earlier operations of the commit with the positions of their rows. `existing` has
    the positions whose child was enqueued earlier and has not succeeded.

    Raises:
        UsageError: A child could never run, because it would wait for one of its own ancestors.
    """

    opened: OpenWait
    puts: list[tuple[PutRows, list[int]]]
    existing: dict[int, int] = {}
    pages: int = 2

    def execute(self, tx: Transaction) -> None:
        db, wait = tx.connection, self.opened.id
        lineage = workflow_queries.lineage(db, self.opened.seq)
        keys = {(queue, key) for _, queue, key in lineage if key is not None}
        shared: dict[int, int] = {}
        for put, positions in self.puts:
            if keys and any((put.queue, row.key) in keys for row in put.rows):
                raise self._deadlock("ordering_key")
            stored = set(put.stored)
            if len(stored) < len(positions):
                pairs = enumerate(zip(positions, put.seqs, strict=True))
                shared.update(pair for index, pair in pairs if index not in stored)
            if stored:  # their seqs are consecutive
                tx.execute(
                    _ADD_CHILDREN,
                    (wait, put.seqs[put.stored[0]], str([positions[n] for n in put.stored])),
                )
        for position, seq in (self.existing | shared).items():
            child = job_queries.current_seq(db, seq)
            if position in self.existing and job_queries.failed_group(db, child) is not None:
                # Its redrive was skipped, because another call has its unique key.
                child = job_queries.holder_of_same_key(db, child, {}) or child
            if any(child == ancestor for ancestor, _, _ in lineage):
                raise self._deadlock("unique_key or dedup_key")
            tx.execute(
                "INSERT INTO job_child(wait,position,seq,owned) VALUES (?,?,?,FALSE) "
                f"ON CONFLICT(wait,position) DO UPDATE SET {NO_OUTCOME},"
                "owned=job_child.owned AND job_child.seq=excluded.seq,seq=excluded.seq",
                (wait, position, child),
            )
            tx.workflows.note_ended((child,))
        tx.execute(
            "UPDATE job_wait SET failed=0,succeeded="
            "(SELECT count(*) FROM job_child WHERE wait=:wait AND state='succeeded') "
            "WHERE id=:wait",
            {"wait": wait},
        )
        self.pages = 2 + (self.opened.total >> 4)

    def _deadlock(self, option: str) -> UsageError:
        return UsageError(
            f"gather {self.opened.name!r} would wait forever, because a call has the same "
            f"{option} as a job that waits for it",
            hint="give the child another key",
        )


class SaveSignal(Op, msgspec.Struct):
    """Store a signal and resume the job that waits for it.

    Result: `accepted`, whether the job has this signal now, or None if the job does not exist.
    """

    seq: int
    name: str
    value: bytes
    now: int
    accepted: bool | None = None

    def execute(self, tx: Transaction) -> None:
        db = tx.connection
        job = job_queries.locate(db, self.seq, self.now)
        self.accepted = None if job is None else False
        if job is None or job.state in {"succeeded", "cancelled"}:
            return
        wait = workflow_queries.get_wait(db, job.seq, self.name)
        stored = workflow_queries.get_signal(db, job.seq, self.name)
        query = "SELECT 1 FROM job_step WHERE seq=? AND name=?"
        is_step = wait is None and tx.execute(query, (job.seq, self.name)).fetchone()
        if is_step or (wait is not None and wait.kind != "signal"):
            return  # the job has used this name, so it can never read the signal
        # A failed job may need a correct or a late signal before it is redriven.
        replaces = job.state == "failed" and (
            wait is None or reopening.accepts_correction(db, job.seq, wait)
        )
        is_late = wait is not None and (
            wait.state not in {"open", "repeat"}
            or (wait.deadline is not None and wait.deadline <= self.now)
        )
        if not replaces and (stored is not None or is_late):
            self.accepted = stored == self.value
            return
        tx.execute(
            _SAVE_SIGNAL,
            (job.seq, self.name, self.now, crc32(self.value), self.value),
        )
        self.accepted = True
        if wait is not None and wait.state == "open":
            tx.workflows.finish(wait.id, job.seq, "done")


class ExpireWaits(Op, msgspec.Struct):
    """End the next waits whose deadline has passed."""

    def execute(self, tx: Transaction) -> None:
        tx.workflows.expire()


class ForgetCancellations(Op, msgspec.Struct):
    """Remove children from the list of jobs to cancel."""

    seqs: list[int]

    def execute(self, tx: Transaction) -> None:
        for size, part in sql.in_chunks(self.seqs):
            tx.execute(
                f"DELETE FROM job_cancellation WHERE seq IN ({sql.placeholders(size)})", part
            )
