"""Writer tasks that change the state of a job."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Final

from embedq.broker.core import Core, StoreOnlyTask
from embedq.broker.jobs.resumption import can_compensate, run_due
from embedq.broker.jobs.run_now import run_now
from embedq.broker.jobs.still_running import still_running
from embedq.broker.maintenance.purge import PurgeTask
from embedq.broker.queues.registry import get_group, get_queue
from embedq.broker.state import GroupState, QueueState
from embedq.errors import StaleLease
from embedq.names import BATCH_QUEUE
from embedq.storage.ops import Op, SaveCancellation, StartStep
from embedq.storage.ops.journal import FinishCleanup, RequestCleanup
from embedq.storage.ops.start_markers import DeleteStartMarker, SaveStartMarker
from embedq.storage.ops.timeline import SaveWorkflowStart
from embedq.storage.ops.workflows import MarkHandled
from embedq.storage.read import jobs as job_queries, reopening
from embedq.storage.read.jobs import FINAL_STATES, JOB_GROUP, JobRecord

_TIMED_OUT: Final = (
    "the attempt has exceeded its timeout, but the job keeps its keys until its function returns; "
    "restart its process, or cancel the job with force to free the keys"
)
_STILL_RUNNING: Final = (
    "the job is cancelled, but its function is still running; it can have effects until it "
    "returns, and its result is discarded"
)
_FINISHING_WRITE: Final = (
    "the call stops when its Spark write has finished, because cancelling the write could lose "
    "rows; a retry waits for it"
)


def get_job(engine: Core, seq: int) -> JobRecord | None:
    """Return a job, or None if it does not exist or has expired."""
    return engine.store.query(lambda db: job_queries.get_job(db, seq, engine.now_ms()))


def observe_job(engine: Core, seq: int) -> JobRecord | None:
    """Like `get_job`, with the real state of a prefetched job. Call it without the writer lock."""
    record = get_job(engine, seq)
    if record is not None and record.state == "running":
        with engine.prefetched.recalled(engine.queues.get(record.queue), [record.seq]):
            record = get_job(engine, seq)
        if record is not None and has_timed_out(engine, record.queue, record.seq):
            record.warnings = {**record.warnings, _TIMED_OUT: False}
    if record is not None and record.was_cancelled_while_running:
        record.is_still_running = bool(
            still_running([record], engine.process_registry.processes())
        )
        if record.is_still_running:
            record.warnings = {**record.warnings, _STILL_RUNNING: False}
    if record is not None and engine.finishing_writes.get(record.seq, -inf) > engine.monotonic():
        record.warnings = {**record.warnings, _FINISHING_WRITE: False}
    return record


def has_timed_out(engine: Core, queue: str, seq: int) -> bool:
    """Return whether a job keeps its keys because its function runs past its timeout."""
    state = engine.queues.get(queue)
    groups = () if state is None else list(state.groups)
    return any(
        each.name == JOB_GROUP and each.leases.get(seq) in each.timed_out for each in groups
    )


def cancel_job(
    engine: Core, seq: int, *, force: bool = False, cleanup: bool = False
) -> JobRecord | None:
    """Implement `Admin.job_cancel`."""
    record = get_job(engine, seq)
    if record is None or record.state in FINAL_STATES:
        return record
    queue = get_queue(engine, record.queue)
    force = force or queue.name == BATCH_QUEUE  # the host's run of a batch has no effects to await
    with engine.prefetched.recalled(queue, [record.seq]):
        engine.writer.run(CancelJobTask(engine, queue, record.seq, force=force, cleanup=cleanup))
    if cleanup:
        run_now(engine, [record.seq])  # it compensates without waiting for its retry
    run_due(engine)  # cancels its descendants
    return get_job(engine, seq)


def finish_cleanup(engine: Core, queue: str, seq: int, token: int) -> None:
    """Implement `Admin.job_finish_cleanup`."""
    commit_fenced(engine, queue, seq, token, FinishCleanup(seq))
    cancel_job(engine, seq, force=True)


def commit_fenced(engine: Core, queue: str, seq: int, token: int, *ops: Op) -> None:
    """Commit `ops`, or raise StaleLease unless `token` is the job's current lease."""
    task = FencedTask(get_group(get_queue(engine, queue), JOB_GROUP), seq, token, ops)
    engine.writer.run(task)
    if task.stale:
        raise stale_attempt(engine, seq)


def stale_attempt(engine: Core, seq: int) -> StaleLease:
    """Return the error for a write by an attempt that has ended."""
    return StaleLease(
        f"this attempt of job {engine.ids.encode(seq)} no longer holds its lease",
        hint="the job was cancelled, timed out or moved to another worker; let it end",
    )


def start_step(engine: Core, queue: str, seq: int, token: int, name: str) -> bool:
    """Implement `Admin.job_start_step`."""
    state = get_queue(engine, queue)
    has_history = state.policy.retain_ms is not None
    ops: list[Op] = []
    if engine.reader.read(reopening.has_unhandled, seq):
        ops.append(MarkHandled(seq))
    if has_history:
        ops.append(StartStep(get_group(state, JOB_GROUP).id, seq, name, engine.now_ms()))
    if ops:
        commit_fenced(engine, queue, seq, token, *ops)
    return has_history


def workflow_start(engine: Core, queue: str, seq: int) -> SaveWorkflowStart:
    """Return the operation that stores the start of a job's current run as its workflow's."""
    return SaveWorkflowStart(get_group(get_queue(engine, queue), JOB_GROUP).id, seq)


def record_start(engine: Core, queue: str, seq: int, token: int, run_id: int) -> bool:
    """Implement `Admin.job_record_start`."""
    op = SaveStartMarker(seq, run_id)
    task = _StartMarkerTask(get_group(get_queue(engine, queue), JOB_GROUP), seq, token, [op])
    engine.writer.run(task)
    if task.stale:
        raise stale_attempt(engine, seq)
    return op.may_start


def withdraw_start(engine: Core, queue: str, seq: int, token: int, run_id: int) -> None:
    """Implement `Admin.job_withdraw_start`."""
    group = get_group(get_queue(engine, queue), JOB_GROUP)
    task = _StartMarkerTask(group, seq, token, [DeleteStartMarker(seq, run_id)])
    engine.writer.run(task)
    if task.stale:
        raise stale_attempt(engine, seq)


class FencedTask(StoreOnlyTask):
    """Commit operations only if a lease is still current."""

    def __init__(self, group: GroupState, seq: int, token: int, ops: Sequence[Op]) -> None:
        super().__init__(ops[0])
        self._ops = ops
        self._group = group
        self._seq = seq
        self._token = token

    def prepare(self) -> Sequence[Op]:
        """Check the fencing token."""
        lease = self._group.leases.get(self._seq)
        self.stale = lease is None or lease.counter != self._token
        return () if self.stale else self._ops


class _StartMarkerTask(FencedTask):
    """Save or delete a start marker, and record that in the job's lease."""

    def apply(self) -> None:
        lease = self._group.leases.get(self._seq)
        if lease is not None and not self.stale:
            lease.has_start_marker = isinstance(self._ops[0], SaveStartMarker)


class CancelJobTask(PurgeTask):
    """Delete an unfinished job's message and record its cancellation in one commit.

    With `cleanup`, a job that may have work to undo is only asked to stop.
    """

    def __init__(
        self, engine: Core, queue: QueueState, seq: int, *, force: bool, cleanup: bool = False
    ) -> None:
        super().__init__(engine, queue, [seq])
        self._cleanup = cleanup
        self._force = force

    def prepare(self) -> Sequence[Op]:
        """Check the job's state again, now under the writer lock."""
        (seq,) = self._seqs
        self._cancels = False
        record = get_job(self._engine, seq)
        if record is None or record.seq != seq or record.state in FINAL_STATES:
            return ()
        leased = any(seq in group.leases for group in self._queue.groups)
        running = leased or record.state == "running"
        if self._cleanup and (running or can_compensate(self._engine, self._queue, seq)):
            return (RequestCleanup(seq),)
        if running and not self._force:
            return ()
        self._cancels = True
        save = SaveCancellation(seq, self._engine.now_ms(), record.started, record.attempts)
        return (save, *super().prepare())

    def apply(self) -> None:
        """End the lease and wake the job's waiters."""
        if self._cancels:
            super().apply()
            self._engine.job_waiters.wake(self._seqs)
