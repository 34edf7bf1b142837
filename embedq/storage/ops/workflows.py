"""Operations on the waits, children and signals of jobs.

A suspended job is an unsettled message whose latest delivery has the due time `SUSPENDED`.
Resuming a job too early is harmless: it runs up to its open wait and is suspended again.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from operator import itemgetter
from zlib import crc32

import msgspec

from embedq.errors import UsageError
from embedq.serialization.pydantic_dump import without_marks
from embedq.storage import statements as sql
from embedq.storage.dialect import EMPTY_BLOB, ENUMERATED, replace
from embedq.storage.ops.base import Op, Transaction
from embedq.storage.ops.deliveries import postpone
from embedq.storage.ops.journal import SaveCode
from embedq.storage.ops.messages import PutRows
from embedq.storage.read import (
    jobs as job_queries,
    journal,
    reopening,
    workflows as workflow_queries,
)
from embedq.storage.read.workflows import StoredWaitKind, WaitRecord
from embedq.storage.rows import SUSPENDED
from embedq.support import stored_result

NO_OUTCOME = f"state=NULL,crc=0,result={EMPTY_BLOB}"
_ADD_CHILDREN = replace(
    "job_child",
    "wait,position",
    "wait,position,seq",
    f"SELECT ?,value,?+key FROM {ENUMERATED}",
    omitted="owned,state,crc,result",
)
_SAVE_SIGNAL = replace("job_signal", "seq,name", "seq,name,sent,crc,result", omitted="id")


class MarkHandled(Op, msgspec.Struct):
    """Record that a job continues after the failed waits that it has received."""

    seq: int

    def execute(self, tx: Transaction) -> None:
        tx.execute(
            f"UPDATE job_wait SET end_order=:handled WHERE {reopening.UNHANDLED_WAITS}",
            {"seq": self.seq, "handled": journal.HANDLED},
        )


class OpenWait(Op, msgspec.Struct):
    """Store a wait of the job `seq`, or reopen one that must be repeated.

    An existing deadline is kept. `queues` contain the job and its children. `signals` is JSON.
    Result: `id`; `is_new`, which is False if the wait was already open or has ended.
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
    signals: str | None = None
    turn: int | None = None
    is_interrupted: bool = False
    parent: str | None = None
    code: journal.StoredCode | None = None
    id: int = 0
    is_new: bool = False

    def execute(self, tx: Transaction) -> None:
        tx.workflows.queues.update(self.queues)
        for queue in self.queues:  # the next host finds the queues by this flag
            tx.execute("UPDATE queue SET is_job=TRUE WHERE id=? AND NOT is_job", (queue,))
        stored = tx.execute(
            "INSERT INTO job_wait"
            "(seq,name,kind,state,started,deadline,total,digest,position,signals,turn,parent,"
            "steps) "
            "VALUES (:seq,:name,:kind,'open',:now,:deadline,:total,:digest,:position,:signals,"
            ":turn,:parent,(SELECT count(*) FROM job_step WHERE seq=:seq)) "
            "ON CONFLICT(seq,name) DO UPDATE SET state='open',finished=NULL,steps=excluded.steps,"
            "deadline=coalesce(job_wait.deadline,excluded.deadline),signals=excluded.signals "
            "WHERE job_wait.state IN ('repeat','cancelled')",
            msgspec.structs.asdict(self) | {"code": None},
        )
        if self.code is not None:
            SaveCode(self.seq, self.code).execute(tx)
        self.is_new = stored.rowcount > 0
        query = "SELECT id,turn,abandoned FROM job_wait WHERE seq=? AND name=?"
        self.id, turn, is_abandoned = tx.execute(query, (self.seq, self.name)).fetchone()
        if is_abandoned or turn != self.turn:
            tx.execute("UPDATE job_wait SET turn=?,abandoned=0 WHERE id=?", (self.turn, self.id))


class AbandonWaits(Op, msgspec.Struct):
    """Record that a job no longer awaits some waits, so that their end does not resume it."""

    seq: int
    names: list[str]

    def execute(self, tx: Transaction) -> None:
        for name in self.names:
            tx.execute("UPDATE job_wait SET abandoned=1 WHERE seq=? AND name=?", (self.seq, name))


class CheckWaits(Op, msgspec.Struct):
    """End those of a job's `opened` waits that have nothing to wait for, and resume the job."""

    opened: list[OpenWait]

    def execute(self, tx: Transaction) -> None:
        db, tracker, seq = tx.connection, tx.workflows, self.opened[0].seq
        self._mark_handled(tx)
        tracker.flush()
        is_cancelled = journal.get_state(db, seq).cleanup == "requested"
        signalled: list[tuple[tuple[int, str], WaitRecord]] = []
        interrupted: list[int] = []
        is_due = False
        for opened in self.opened:
            wait = workflow_queries.get_wait(db, seq, opened.name)
            if wait is None or wait.state != "open":
                tracker.resume(seq)
            elif is_cancelled or opened.is_interrupted:
                interrupted.append(wait.id)
            elif signal := workflow_queries.earliest_signal(db, seq, wait.awaited_signals):
                signalled.append((signal, wait))
            elif wait.kind == "gather" and tracker.finish_if_complete(wait.id):
                pass
            elif wait.deadline is not None:
                tracker.note_deadline(wait.deadline)
                is_due |= wait.deadline <= opened.now
        for (_, name), wait in sorted(signalled, key=itemgetter(0)):
            tracker.receive(wait, seq, name)
        if interrupted:
            tracker.interrupt(interrupted, seq)
        if is_due:
            tracker.expire()

    def _mark_handled(self, tx: Transaction) -> None:
        if any(each.is_new and each.kind in {"gather", "signal"} for each in self.opened):
            MarkHandled(self.opened[0].seq).execute(tx)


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
            needed = {child, job_queries.enqueuing_holder(db, child)}
            if any(ancestor in needed for ancestor, _, _ in lineage):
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


class SignalOutcome(IntEnum):
    """The result of a signal. Only one that `is_stored` changes the job or records its key."""

    #: The job has succeeded or was cancelled.
    JOB_ENDED = 0
    #: A wait has received the signal.
    RECEIVED = 1
    #: The key was used with this value. Without a key, the job already has this value.
    REPEATED = 2
    #: The key was used with another value.
    KEY_REUSED = 3
    #: The key is new, but the job's current run already has this value.
    VALUE_PRESENT = 4
    #: No wait has the name yet.
    KEPT = 5
    #: A `first` with the name has ended, so only a later wait can read the signal.
    LATE = 6
    KEPT_FOR_REDRIVE = 7
    REPLACED = 8
    #: A step, a sleep or a gather has the name.
    NAME_USED = 9
    #: The wait has timed out or was interrupted.
    WAIT_ENDED = 10
    #: The job has another value, which cannot be replaced.
    OTHER_VALUE = 11
    #: The failed job has another value, which only a signal with `replace` changes.
    NEEDS_REPLACE = 12

    @property
    def is_stored(self) -> bool:
        """Whether this signal has changed the job."""
        return self in {
            SignalOutcome.RECEIVED,
            SignalOutcome.KEPT,
            SignalOutcome.LATE,
            SignalOutcome.KEPT_FOR_REDRIVE,
            SignalOutcome.REPLACED,
        }


class SaveSignal(Op, msgspec.Struct):
    """Store a signal and resume the job that waits for it.

    A failed job's value is replaced only with `replace`, because the sender of that value has had
    its confirmation and does not send it again. Result: `outcome`, or None without the job.
    """

    seq: int
    name: str
    value: bytes
    now: int
    replace: bool = False
    outcome: SignalOutcome | None = None

    def execute(self, tx: Transaction) -> None:
        job = job_queries.locate(tx.connection, self.seq, self.now)
        self.outcome = None if job is None else self.save(tx, job)

    def save(self, tx: Transaction, job: job_queries.JobLocation) -> SignalOutcome:
        """Store the signal if `job` accepts it."""
        db = tx.connection
        if job.state in {"succeeded", "cancelled"}:
            return SignalOutcome.JOB_ENDED
        named = workflow_queries.get_wait(db, job.seq, self.name)
        stored = workflow_queries.get_signal(db, job.seq, self.name)
        races = workflow_queries.races_for_signal(db, job.seq, self.name)
        waits = list(races)
        readers = [each for each in races if each.signal == self.name]
        is_late = False
        if named is not None and named.kind == "signal":
            waits.append(named)
            readers.append(named)
            is_late = not self._is_pending(named)
        if not waits and self._is_name_used(tx, job.seq, named):
            return SignalOutcome.NAME_USED
        is_correctable = self._accepts_correction(tx, job, readers)
        if stored is not None and not (is_correctable and self.replace):
            old, new = map(stored_result.plain_json, (stored, self.value))
            if without_marks(old) == without_marks(new):
                return SignalOutcome.REPEATED
            return SignalOutcome.NEEDS_REPLACE if is_correctable else SignalOutcome.OTHER_VALUE
        if is_late and not is_correctable:
            return SignalOutcome.WAIT_ENDED
        self._store(tx, job, waits)
        return self._new_outcome(tx, job, waits) if stored is None else SignalOutcome.REPLACED

    def _new_outcome(
        self, tx: Transaction, job: job_queries.JobLocation, waits: list[WaitRecord]
    ) -> SignalOutcome:
        """Return the outcome of a new signal, given the `waits` for it before it was stored."""
        if job.state == "failed":
            return SignalOutcome.KEPT_FOR_REDRIVE
        if any(self._is_pending(each) and not each.abandoned for each in waits):
            return SignalOutcome.RECEIVED
        if workflow_queries.has_race_for_signal(tx.connection, job.seq, self.name):
            return SignalOutcome.LATE
        return SignalOutcome.KEPT

    def _is_name_used(self, tx: Transaction, seq: int, named: WaitRecord | None) -> bool:
        """Return whether a step, or a wait for something else, has the signal's name."""
        if named is not None:
            return self.name not in named.awaited_signals
        query = "SELECT 1 FROM job_step WHERE seq=? AND name=?"
        return tx.execute(query, (seq, self.name)).fetchone() is not None

    @staticmethod
    def _accepts_correction(
        tx: Transaction, job: job_queries.JobLocation, readers: list[WaitRecord]
    ) -> bool:
        # A failed job may need a correct or a late signal before it is redriven.
        if job.state != "failed":
            return False
        return all(reopening.accepts_correction(tx.connection, job.seq, each) for each in readers)

    def _store(
        self, tx: Transaction, job: job_queries.JobLocation, waits: list[WaitRecord]
    ) -> None:
        """Store the signal, and pass it to those of `waits` that can still receive it."""
        tx.execute(_SAVE_SIGNAL, (job.seq, self.name, self.now, crc32(self.value), self.value))
        for wait in waits:
            if wait.state != "open":
                continue
            if self._is_pending(wait) or job.state == "failed":
                tx.workflows.receive(wait, job.seq, self.name)

    def _is_pending(self, wait: WaitRecord) -> bool:
        is_overdue = wait.deadline is not None and wait.deadline <= self.now
        return wait.state in {"open", "repeat"} and not is_overdue


class EndBackoffs(Op, msgspec.Struct):
    """Resume suspended jobs that retry a step, or whose suspension has interrupted a task.

    Result: `changed`, those of `seqs`.
    """

    seqs: Sequence[int]
    now: int
    changed: list[int] = []

    def execute(self, tx: Transaction) -> None:
        db, self.changed = tx.connection, []
        retries = "UPDATE job_step_error SET due=:now WHERE seq=:seq AND state='retrying'"
        for seq in self.seqs:
            job = job_queries.locate(db, seq, self.now)
            if job is None or job.state != "suspended":
                continue
            backoffs = [w for w in workflow_queries.open_waits(db, job.seq) if w.is_backoff]
            if backoffs or any(journal.get_state(db, job.seq).warnings.values()):
                self.changed.append(seq)
                tx.workflows.resume(job.seq)
                tx.execute(retries, {"now": self.now, "seq": job.seq})
            for wait in backoffs:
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
