"""The host's RPC methods for jobs and schedules, and the writer tasks behind them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final

from msgspec.structs import replace

from embedq.broker.core import Core, StoreOnlyTask
from embedq.broker.purge import PurgeTask
from embedq.broker.put import BoundedPut, PutRequest, queue_full
from embedq.broker.registry import declare_queue, get_group, get_queue
from embedq.broker.state import GroupState, QueueState
from embedq.errors import ScheduleNotFound, StaleLease
from embedq.storage.job_ops import (
    DeleteSchedule,
    MarkJobQueue,
    SaveCancellation,
    SaveProgress,
    SaveSchedule,
    SaveStep,
)
from embedq.storage.ops import Op
from embedq.storage.read import jobs as job_queries
from embedq.storage.read.jobs import (
    FINAL_STATES,
    JOB_GROUP,
    JobProgress,
    JobRecord,
    ScheduleDefinition,
    ScheduleRecord,
)
from embedq.storage.writer import Task

#: Headers of a scheduled job: the schedule's name, and the tick in Unix milliseconds.
SCHEDULE_HEADER: Final = "embedq-schedule"
TICK_HEADER: Final = "embedq-tick"
#: The longest single wait. It limits how long the host keeps the waiter of a dead client.
WAIT_MAX_S: Final = 60.0


class JobAdmin:
    """The job and schedule methods of `Admin`. The rules for RPC methods apply to them."""

    _engine: Core

    def job_register(self, queue: str) -> None:
        """Mark a queue as a job queue, creating the job tables if necessary."""
        self._engine.writer.run(StoreOnlyTask(MarkJobQueue(queue)))

    def job_get(self, seq: int) -> JobRecord | None:
        """Return a job, or None if it does not exist or has expired."""
        return _get_job(self._engine, seq)

    def job_list(
        self,
        state: str | None,
        name: str | None,
        queue: str | None,
        before: int | None,
        limit: int,
    ) -> list[JobRecord]:
        """Return a page of jobs, newest first."""
        now = self._engine.now_ms()
        return self._engine.store.query(
            lambda db: job_queries.list_jobs(
                db, now, state=state, name=name, queue=queue, before=before, limit=limit
            )
        )

    def job_wait(self, seq: int, timeout: float) -> Any:  # noqa: ANN401
        """Return a future that completes when a job finishes, or after about `timeout` seconds.

        For a remote caller, the response is sent when the future completes.
        """
        from concurrent.futures import Future  # noqa: PLC0415  # keeps imports light

        engine = self._engine
        future: Future[None] = Future()
        future.set_running_or_notify_cancel()
        deadline = engine.monotonic() + min(timeout, WAIT_MAX_S)
        # Register before reading, so that a concurrent commit cannot be missed.
        engine.job_waiters.add(seq, lambda: future.set_result(None), deadline)
        if not engine.store.query(lambda db: job_queries.is_pending(db, seq)):
            engine.job_waiters.wake((seq,))
        return future

    def job_cancel(self, seq: int, *, force: bool) -> JobRecord | None:
        """Cancel a waiting job, or with `force` a running one, and return its record."""
        record = self.job_get(seq)
        if record is None or record.state in FINAL_STATES:
            return record
        queue = get_queue(self._engine, record.queue)
        self._engine.writer.run(CancelJobTask(self._engine, queue, record.seq, force=force))
        return self.job_get(seq)

    def job_steps(self, seq: int) -> list[str]:
        """Return the names of a job's finished steps."""
        return [
            name for name, _ in self._engine.store.query(lambda db: job_queries.steps(db, seq))
        ]

    def job_step_result(self, seq: int, name: str) -> bytes:
        """Return the result of a finished step."""
        return self._engine.store.query(lambda db: job_queries.step_result(db, seq, name))

    def job_save_step(self, queue: str, seq: int, token: int, name: str, result: bytes) -> None:
        """Store a step's result. Raises StaleLease unless `token` is the job's current lease."""
        op = SaveStep(seq, name, self._engine.now_ms(), result)
        self._commit_fenced(queue, seq, token, op)

    def job_save_progress(self, queue: str, seq: int, token: int, report: JobProgress) -> None:
        """Store a job's progress. Raises StaleLease unless `token` is its current lease."""
        self._commit_fenced(queue, seq, token, SaveProgress(seq, report))

    def _commit_fenced(self, queue: str, seq: int, token: int, op: Op) -> None:
        task = FencedTask(get_group(get_queue(self._engine, queue), JOB_GROUP), seq, token, op)
        self._engine.writer.run(task)
        if task.stale:
            raise StaleLease(
                f"this attempt of job {self._engine.ids.encode(seq)} no longer holds its lease",
                hint="the job was cancelled, timed out or moved to another worker; let it end",
            )

    def schedule_list(self) -> list[ScheduleRecord]:
        """Return all schedules in name order."""
        return self._engine.store.query(job_queries.schedules)

    def schedule_declare(
        self, name: str, definition: ScheduleDefinition, now: int, next_tick: int | None
    ) -> int:
        """Store a schedule and return the time up to which its ticks have been handled.

        A new schedule, or one whose timing has changed, starts at `now`.
        """

        def declare(record: ScheduleRecord) -> None:
            old, record.definition = record.definition, definition
            if (old.expression, old.tz) != (definition.expression, definition.tz):
                record.last_tick, record.next_tick = max(record.last_tick, now), next_tick

        record = _get_schedule(self._engine, name)
        if record is None or record.definition != definition:
            new = ScheduleRecord(name, definition, now, next_tick)
            record = ScheduleTask(self._engine, name, declare, default=new).run()
        return record.last_tick

    def schedule_tick(self, name: str, tick: int, next_tick: int | None, *, skip: bool) -> bool:
        """Enqueue or skip a tick unless it was already handled. Return whether it was enqueued."""

        def advance(record: ScheduleRecord) -> bool:
            if tick <= record.last_tick:
                return False
            record.last_tick, record.next_tick = tick, next_tick
            return not (skip or record.paused or _overlaps(self._engine, record))

        task = ScheduleTask(self._engine, name, advance, tick=tick)
        task.run()
        return task.put is not None

    def schedule_run(self, name: str, request_id: str) -> int:
        """Enqueue a schedule's job now and return its seq. `request_id` makes a retry safe."""
        now = self._engine.now_ms()
        task = ScheduleTask(self._engine, name, lambda _: True, tick=now, dedup_key=request_id)
        return task.run().last_seq or 0

    def schedule_pause(self, name: str, *, paused: bool) -> None:
        """Pause or resume a schedule. Ticks are skipped while it is paused."""
        ScheduleTask(self._engine, name, lambda record: setattr(record, "paused", paused)).run()

    def schedule_remove(self, name: str) -> None:
        """Delete a schedule."""
        if _get_schedule(self._engine, name) is None:
            raise _schedule_not_found(name)
        self._engine.writer.run(StoreOnlyTask(DeleteSchedule(name)))


def _get_job(engine: Core, seq: int) -> JobRecord | None:
    return engine.store.query(lambda db: job_queries.get_job(db, seq, engine.now_ms()))


def _get_schedule(engine: Core, name: str) -> ScheduleRecord | None:
    return next(iter(engine.store.query(lambda db: job_queries.schedules(db, name))), None)


def _overlaps(engine: Core, record: ScheduleRecord) -> bool:
    if record.definition.overlap != "skip" or record.last_seq is None:
        return False
    previous = _get_job(engine, record.last_seq)
    return previous is not None and previous.state not in FINAL_STATES


def _schedule_not_found(name: str) -> ScheduleNotFound:
    return ScheduleNotFound(
        f"schedule {name!r} does not exist",
        hint="`embedq schedules list` shows the schedules that applications have declared",
    )


class FencedTask(StoreOnlyTask):
    """Commit an operation only if a lease is still current."""

    __slots__ = ("_group", "_seq", "_token", "stale")

    def __init__(self, group: GroupState, seq: int, token: int, op: Op) -> None:
        super().__init__(op)
        self._group = group
        self._seq = seq
        self._token = token

    def prepare(self) -> Sequence[Op]:
        """Check the fencing token."""
        lease = self._group.leases.get(self._seq)
        self.stale = lease is None or lease.counter != self._token
        return () if self.stale else super().prepare()


class CancelJobTask(PurgeTask):
    """Delete an unfinished job's message and record its cancellation in one commit."""

    __slots__ = ("_cancels", "_force")

    def __init__(self, engine: Core, queue: QueueState, seq: int, *, force: bool) -> None:
        super().__init__(engine, queue, [seq])
        self._force = force

    def prepare(self) -> Sequence[Op]:
        """Check the job's state again, now under the writer lock."""
        (seq,) = self._seqs
        self._cancels = False
        record = _get_job(self._engine, seq)
        if record is None or record.seq != seq or record.state in FINAL_STATES:
            return ()
        leased = any(seq in group.leases for group in self._queue.groups)
        if (leased or record.state == "running") and not self._force:
            return ()
        self._cancels = True
        save = SaveCancellation(seq, self._engine.now_ms(), record.started, record.attempts)
        return (save, *super().prepare())

    def apply(self) -> None:
        """End the lease and wake the job's waiters."""
        if self._cancels:
            super().apply()
            self._engine.job_waiters.wake(self._seqs)


class ScheduleTask(Task):
    """Update a schedule and optionally enqueue its job in one commit.

    `update` modifies the stored record, or `default` if there is none. If it returns true, the job
    is enqueued for the time `tick`.
    """

    exclusive = True  # `prepare` reads the schedule from the store

    def __init__(
        self,
        engine: Core,
        name: str,
        update: Callable[[ScheduleRecord], bool | None],
        *,
        default: ScheduleRecord | None = None,
        tick: int | None = None,
        dedup_key: str | None = None,
    ) -> None:
        super().__init__(256)
        self._engine = engine
        self._name = name
        self._update = update
        self._default = default
        self._tick = tick
        self._dedup_key = dedup_key
        self._request: PutRequest | None = None
        self._record: ScheduleRecord | None = None
        self.put: BoundedPut | None = None

    def run(self) -> ScheduleRecord:
        """Commit the task and return the new record. Raises ScheduleNotFound or QueueFull."""
        if self._tick is not None:
            self._request = self._put_request()
        self._engine.writer.run(self)
        if self._record is None:
            raise _schedule_not_found(self._name)
        if self._request is not None and self.put is not None and self.put.full:
            raise queue_full(self._request.queue)
        return self._record

    def _put_request(self) -> PutRequest:
        record = _get_schedule(self._engine, self._name)
        if record is None:
            raise _schedule_not_found(self._name)
        draft = record.definition.message
        headers = {SCHEDULE_HEADER: self._name, TICK_HEADER: str(self._tick)}
        draft = replace(
            draft, headers={**(draft.headers or {}), **headers}, dedup_key=self._dedup_key
        )
        queue = declare_queue(self._engine, record.definition.queue, {})
        return PutRequest.from_drafts(self._engine, queue, [draft], 0)

    def prepare(self) -> Sequence[Op]:
        """Return the put, if any, and the update. A full queue leaves the schedule unchanged."""
        self.put = None
        stored = _get_schedule(self._engine, self._name)
        record = self._record = self._default if stored is None else replace(stored)
        if record is None:
            return ()
        if not self._update(record) or self._request is None:
            return () if record == stored else (SaveSchedule(record),)
        self.put = self._request.next_task(None)
        ops = self.put.prepare()
        return () if self.put.full else (*ops, SaveSchedule(record, self.put.op))

    def apply(self) -> None:
        """Apply the put."""
        if self.put is not None:
            self.put.apply()

    def undo(self) -> None:
        """Undo the put."""
        if self.put is not None:
            self.put.undo()
