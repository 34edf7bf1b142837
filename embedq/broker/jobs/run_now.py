"""Ending the wait of delayed and retrying jobs, and the backoff of steps."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import ExitStack
from typing import Final

from embedq.broker.claims.ready import Entry
from embedq.broker.core import Core
from embedq.broker.recovery.call_records import commit_recorded, current_call
from embedq.broker.state import GroupState, QueueState
from embedq.storage.ops import MakeDue, Op
from embedq.storage.ops.workflows import EndBackoffs
from embedq.storage.read import jobs as job_queries
from embedq.storage.read.jobs import JOB_GROUP, JobLocation
from embedq.storage.writer import Task

#: Jobs per commit, so that other calls can run in between.
_BATCH_SIZE: Final = 200


def run_now(engine: Core, seqs: Sequence[int], *, with_steps: bool = False) -> list[int]:
    """Implement `Admin.job_run_now`. `with_steps` also ends the backoffs of steps."""
    done, *changed = current_call.get().record or [0]  # `done` counts the seqs that were handled
    for start in range(done, len(seqs), _BATCH_SIZE):
        batch, end = seqs[start : start + _BATCH_SIZE], start + _BATCH_SIZE
        jobs = _locate(engine, batch, engine.now_ms()).values()
        leased = [job for job in jobs if job.state == "running"]
        task = RunNowTask(engine, batch, with_steps=with_steps)
        with ExitStack() as stack:
            for name in {job.queue for job in leased}:
                among = [job.seq for job in leased]
                stack.enter_context(engine.prefetched.recalled(engine.queues.get(name), among))
            commit_recorded(engine, task, lambda: [end, *changed, *task.changed()])  # noqa: B023
        changed += task.changed()
    return changed


def _locate(engine: Core, seqs: Sequence[int], now: int) -> dict[int, JobLocation]:
    return engine.store.query(
        lambda db: {seq: job for seq in seqs if (job := job_queries.locate(db, seq, now))}
    )


class RunNowTask(Task):
    """Set the due time of delayed and retrying jobs to the present."""

    exclusive = True  # `prepare` reads the states from the store

    def __init__(self, engine: Core, seqs: Sequence[int], *, with_steps: bool) -> None:
        super().__init__(64 * len(seqs))
        self._engine = engine
        self._seqs = seqs
        self._with_steps = with_steps

    def changed(self) -> list[int]:
        """Return the seqs that have become due, as soon as the operations have run."""
        due = {*self._waiting, *self._backoffs.changed}
        return [seq for seq in dict.fromkeys(self._seqs) if seq in due]

    def prepare(self) -> Sequence[Op]:
        """Return one operation per waiting job, and one for the backoffs of steps."""
        engine, now = self._engine, self._engine.now_ms()
        self._waiting: list[int] = []
        self._planned: dict[int, tuple[QueueState, list[GroupState], MakeDue]] = {}
        jobs = _locate(engine, self._seqs, now)
        self._backoffs = EndBackoffs([n for n in jobs if jobs[n].state == "suspended"], now)
        for seq, job in jobs.items():
            queue = engine.queues.get(job.queue)
            if queue is None or job.state not in {"delayed", "retrying"}:
                continue
            self._waiting.append(seq)
            groups = [group for group in queue.groups if group.name == JOB_GROUP]
            # A delivery row has the due time of a retry or a delayed release.
            if groups and engine.store.latest(groups[0].id, job.seq) is not None:
                op = MakeDue(job.seq, now, groups[0].id)
            else:  # all groups share the due time of a message
                unsettled = engine.store.unsettled(job.seq)
                groups = [group for group in queue.groups if group.id in unsettled]
                op = MakeDue(job.seq, now)
            self._planned[job.seq] = queue, groups, op
        ops: list[Op] = [op for _, _, op in self._planned.values()]
        return [*ops, self._backoffs] if self._with_steps and self._backoffs.seqs else ops

    def apply(self) -> None:
        """Move the jobs in the ready indexes, and wake the workers."""
        queues = set()
        for queue, groups, op in self._planned.values():
            if op.moved is None:
                continue
            queues.add(queue)
            priority, key, max_attempts, attempt, crashes = op.moved
            for group in groups:
                if op.seq not in group.leases:
                    entry = Entry(priority, attempt, crashes, key, max_attempts)
                    if op.group is not None and not attempt:
                        entry.resumed_at = op.now
                    group.index.make_due(op.seq, entry, op.now)
                    group.waiters.wake()
        for queue in queues:
            queue.joiners.wake_all()
            self._engine.recalls.recall(queue.id)  # the jobs may precede prefetched messages
