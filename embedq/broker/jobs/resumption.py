"""Resumption of suspended jobs, and the workflow tasks that become due with time."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from embedq.broker.claims.ready import Entry
from embedq.broker.core import Core, StoreOnlyTask
from embedq.broker.jobs import watchers
from embedq.broker.jobs.run_now import run_now
from embedq.broker.maintenance.purge import PurgeTask
from embedq.broker.state import QueueState
from embedq.names import BATCH_QUEUE
from embedq.storage.ops import ExpireWaits, ForgetCancellations, Op, SaveCancellation
from embedq.storage.ops.journal import RequestCleanup
from embedq.storage.read import jobs as job_queries, journal, workflows as workflow_queries

#: The children that one commit cancels.
_CANCEL_BATCH: Final = 500


def finish_commit(engine: Core, ops: Sequence[Op]) -> None:
    """Wake a commit's watchers, and index the jobs that it has made ready. Requires the lock."""
    store = engine.store
    while store.dead_jobs.after_commit:
        store.dead_jobs.after_commit.pop()()
    tracker = store.workflows
    if engine.job_watchers.callbacks:
        watchers.wake_watchers(engine, ops)
    tracker.changed.clear()
    if tracker.next_due is not None:
        engine.maintenance.wake_at(tracker.next_due)
    if tracker.resumed:
        _index_resumed(engine)


def _index_resumed(engine: Core) -> None:
    tracker = engine.store.workflows
    resumed, tracker.resumed = tracker.resumed, []
    for job in resumed:
        queue = engine.queues.get(job.queue)
        if queue is None:
            continue
        if job.queue == BATCH_QUEUE:
            engine.maintenance.wake_for_batches()
        for group in queue.groups:
            if group.id == job.group:
                entry = Entry(job.priority, job.attempt, job.crashes, job.key, job.max_attempts)
                group.index.resume(job.due, job.seq, entry)
                group.waiters.wake()
                if job.priority:
                    engine.recalls.recall(group.queue.id, below=job.priority)


def run_due_batch(engine: Core) -> bool:
    """Handle the next passed deadlines and cancellations. Return whether any were due."""
    due = engine.store.workflows.next_due
    if due is None or due > engine.now_ms():
        return False
    by_queue: dict[QueueState | None, list[int]] = {}
    if due <= 0:
        for seq, name in engine.reader.read(workflow_queries.next_cancellations, _CANCEL_BATCH):
            by_queue.setdefault(engine.queues.get(name or ""), []).append(seq)
    for queue, seqs in by_queue.items():
        if queue is None:
            engine.writer.run(StoreOnlyTask(ForgetCancellations(seqs)))
        else:
            task = _CancelChildrenTask(engine, queue, seqs)
            with engine.prefetched.recalled(queue, seqs):
                engine.writer.run(task)
            run_now(engine, task.compensating)
    engine.writer.run(StoreOnlyTask(ExpireWaits()))
    return True


def run_due(engine: Core) -> None:
    """Handle passed deadlines and ready batches, and cancel the descendants of cancelled jobs."""
    while run_due_batch(engine):
        pass
    engine.maintenance.run_batches()


def can_compensate(engine: Core, queue: QueueState, seq: int) -> bool:
    """Return whether an unfinished job may have work to undo. Requires the writer lock."""
    read = engine.reader.read
    return (
        any(seq in group.leases for group in queue.groups)
        or read(journal.has_entries, seq)
        or read(journal.get_state, seq).continuations > 0
    )


class _CancelChildrenTask(PurgeTask):
    """Cancel jobs, whether they are waiting, running or suspended, or request their cleanup.

    Another thread may have handled some of them since they were listed.
    """

    def __init__(self, engine: Core, queue: QueueState, seqs: list[int]) -> None:
        super().__init__(engine, queue, seqs)
        self._listed = seqs
        self.compensating: list[int] = []

    def prepare(self) -> Sequence[Op]:
        engine, now = self._engine, self._engine.now_ms()
        cleanup = engine.reader.read(workflow_queries.pending_cancellations, self._listed)
        pending = engine.reader.read(job_queries.pending_attempts, list(cleanup))
        ops: list[Op] = [ForgetCancellations(self._listed)]
        self._seqs, self.compensating = [], []
        for seq, started, attempts in pending:
            if cleanup[seq] and can_compensate(engine, self._queue, seq):
                ops.append(RequestCleanup(seq))
                self.compensating.append(seq)
            else:
                ops.append(SaveCancellation(seq, now, started, attempts))
                self._seqs.append(seq)
        return (*ops, *super().prepare())

    def apply(self) -> None:
        super().apply()
        self._engine.job_waiters.wake(self._seqs)
