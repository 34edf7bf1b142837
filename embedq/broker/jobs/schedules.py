"""Stored schedules, and the enqueueing of their ticks.

A schedule accepts only ticks after `last_tick`, so it waits after the clock has moved back. Only
restoring a removed schedule can decrease `last_tick`, and never to a time before the host's clock.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from msgspec.structs import replace

from embedq.broker.core import Core
from embedq.broker.jobs.bounds import UNBOUNDED, split_bounds
from embedq.broker.puts.put import BoundedPut, PutRequest, queue_full
from embedq.broker.queues.registry import declare_queue
from embedq.broker.recovery.call_records import Record, commit_recorded, current_call
from embedq.errors import (
    EmbedqError,
    InvalidOption,
    ScheduleNotFound,
    StorageError,
    StoreCorrupt,
    StoreFailed,
)
from embedq.message import Draft
from embedq.storage.ops import DeleteSchedule, MarkJobQueue, Op, SaveSchedule
from embedq.storage.read import jobs as job_queries
from embedq.storage.read.jobs import JOB_GROUP, ScheduleDefinition, ScheduleRecord
from embedq.storage.rows import SCHEDULE_HEADER
from embedq.storage.writer import Task

_log = logging.getLogger("embedq.jobs")

#: The header that contains the tick of a scheduled job, in Unix milliseconds.
TICK_HEADER: Final = "embedq-tick"

#: The class of the error that currently delays each schedule, by name.
Failures = dict[str, type[Exception]]


def affects_all_schedules(error: Exception) -> bool:
    """Return whether no schedule can be the cause, as with a full disk or an unavailable host."""
    return isinstance(error, StorageError) and not isinstance(error, StoreFailed | StoreCorrupt)


@contextmanager
def isolated(name: str, failures: Failures) -> Iterator[None]:
    """Suppress an error of one schedule, so that the others continue. The caller retries later.

    The error is logged once, and stays in `failures` until the block succeeds. An error that
    affects all schedules is raised.
    """
    try:
        yield
    except Exception as error:
        if affects_all_schedules(error):
            raise
        if failures.get(name) is not type(error):
            is_unexpected = not isinstance(error, EmbedqError)
            _log.warning("schedule %r is waiting: %s", name, error, exc_info=is_unexpected)
        failures[name] = type(error)
    else:
        failures.pop(name, None)


def declare_schedule(
    engine: Core,
    name: str,
    definition: ScheduleDefinition,
    now: int,
    next_tick: int | None,
    *,
    restore: bool,
) -> int:
    """Store a declaration and return its `position`. `restore` undoes a removal."""

    def declare(record: ScheduleRecord) -> None:
        if not record.dynamic and (restore or not record.removed):
            # A process that starts with unchanged code must not resume a paused schedule.
            record.paused &= not record.removed or record.definition == definition
            redefine(engine, record, definition, now, next_tick)

    record = get_schedule(engine, name, removed=True)
    if record is None or record.removed or record.definition != definition:
        new = ScheduleRecord(name, definition, now, next_tick)
        record = ScheduleTask(engine, name, declare, default=new).run()
    return position(record, now)


def reinstate(engine: Core, name: str, definition: ScheduleDefinition) -> ScheduleRecord:
    """Store an earlier declaration again, keeping its due ticks. Raises ScheduleNotFound."""

    def update(record: ScheduleRecord) -> None:
        if not record.dynamic:
            after = record.last_tick
            redefine(engine, record, definition, after, _next_tick(definition, after))

    return ScheduleTask(engine, name, update).run()


def position(record: ScheduleRecord, now: int) -> int:
    """Return the time after which a declaring process must propose ticks."""
    return now if record.removed or record.dynamic else record.last_tick


def _next_tick(
    definition: ScheduleDefinition, after: int, fallback: int | None = None
) -> int | None:
    from embedq.broker.jobs.timetable import Timetable  # noqa: PLC0415  # loads cronsim

    try:
        return Timetable.parse(definition.expression, definition.tz).next(after)
    except InvalidOption:  # for example, this machine lacks the time zone
        return fallback


def redefine(
    engine: Core,
    record: ScheduleRecord,
    definition: ScheduleDefinition,
    now: int,
    next_tick: int | None,
) -> None:
    """Replace a definition. A removed schedule, or one whose timing changes, starts at `now`.

    If only the bounds change, the schedule continues with its first missed tick within them.
    """
    old, record.definition = record.definition, definition
    if record.removed:  # `now` may precede a tick that was handled while this call was waiting
        record.last_tick = min(record.last_tick, engine.now_ms())
        record.pauses = ()
    if record.removed or (old.expression, old.tz) != (definition.expression, definition.tz):
        missed = None if record.removed else _first_missed_tick(record, old, now)
        if missed is None:
            record.last_tick, record.next_tick = max(record.last_tick, now), next_tick
        else:
            record.last_tick, record.next_tick = missed - 1, missed
    if record.next_tick is not None and record.next_tick <= record.last_tick:
        record.next_tick = _next_tick(definition, record.last_tick)  # the clock has moved back
    record.removed = False


def _first_missed_tick(record: ScheduleRecord, old: ScheduleDefinition, now: int) -> int | None:
    """Return the first due tick of `old` that remains if only the bounds have changed."""
    new = record.definition
    if record.next_tick is None or old.tz != new.tz:
        return None
    if split_bounds(old.expression)[0] != split_bounds(new.expression)[0]:
        return None
    tick = _next_tick(new, max(record.last_tick, record.next_tick - 1))
    if tick is None or tick > now:
        return None
    return tick if _next_tick(old, tick - 1) == tick else None  # an interval counts from `start`


def handle_tick(engine: Core, name: str, tick: int, next_tick: int | None, *, skip: bool) -> bool:
    """Implement `Admin.schedule_tick`."""
    engine.prefetched.settle_finished()  # a finished run does not overlap
    if not skip and (stored := get_schedule(engine, name)) is not None:
        skip = overlaps_in_former_queue(engine, stored)

    def update(record: ScheduleRecord) -> bool:
        if record.dynamic:
            return False
        following = next_tick
        # During a deployment, the caller's bounds can differ from the stored ones. Its next tick
        # would then list an ended schedule as active, or an active one as ended.
        _, bounds = split_bounds(record.definition.expression)
        if next_tick is None or bounds != UNBOUNDED:
            following = _next_tick(record.definition, tick, fallback=next_tick)
        return advance(engine, record, tick, following, skip=skip)

    task = ScheduleTask(engine, name, update, tick=tick)
    try:
        task.run()
    except ScheduleNotFound:  # a process can still declare a schedule that was removed
        return False
    return task.put is not None


def advance(
    engine: Core, record: ScheduleRecord, tick: int, next_tick: int | None, *, skip: bool
) -> bool:
    """Record a tick unless it was already handled. Return whether to enqueue the job."""
    if tick <= record.last_tick:
        return False
    record.last_tick, record.next_tick = tick, next_tick
    is_paused = record.paused or bisect_left(record.pauses, tick) % 2 == 1
    if record.pauses and not record.paused and tick > record.pauses[-1]:
        record.pauses = ()
    return not (skip or is_paused or _overlaps(engine, record))


def run_schedule(engine: Core, name: str, request_id: str) -> int:
    """Implement `Admin.schedule_run`."""
    if record := current_call.get().record:
        return record[0]
    now = engine.now_ms()
    task = ScheduleTask(engine, name, lambda _: True, tick=now, dedup_key=request_id)
    return task.run().last_seq or 0


def pause_schedule(engine: Core, name: str, *, paused: bool) -> None:
    """Implement `Admin.schedule_pause`."""

    def update(record: ScheduleRecord) -> None:
        if record.paused == paused:
            return
        now = engine.now_ms()
        if paused or _has_tick_before_pause(record):
            record.pauses += (max([now, *record.pauses]),)  # the clock may have moved back
        else:  # all due ticks fall in the pause, and no process may have skipped them
            record.pauses = ()
            record.last_tick = max(record.last_tick, now)
            record.next_tick = _next_tick(record.definition, record.last_tick, record.next_tick)
        record.paused = paused

    ScheduleTask(engine, name, update).run()


def _has_tick_before_pause(record: ScheduleRecord) -> bool:
    """Return whether a paused schedule has missed a tick that `catch_up` may still enqueue."""
    if record.next_tick is None or not record.pauses:  # earlier releases stored no times
        return False
    return record.next_tick <= record.pauses[-1]


def remove_schedule(engine: Core, name: str) -> None:
    """Implement `Admin.schedule_remove`."""
    ScheduleTask(engine, name, lambda record: setattr(record, "removed", True)).run()


def get_schedule(engine: Core, name: str, *, removed: bool = False) -> ScheduleRecord | None:
    """Return a schedule or None. With `removed`, a removed schedule is also returned."""
    record = engine.store.query(lambda db: job_queries.schedule(db, name))
    return record if removed or record is None or not record.removed else None


def _overlaps(engine: Core, record: ScheduleRecord) -> bool:
    definition = record.definition
    return definition.overlap == "skip" and engine.store.query(
        lambda db: job_queries.has_unfinished_run(
            db, record.name, definition.queue, engine.now_ms()
        )
    )


def overlaps_in_former_queue(engine: Core, record: ScheduleRecord) -> bool:
    """Return whether a run in a former queue makes `overlap="skip"` drop a tick.

    A queue that is paused or has no worker would block the schedule indefinitely, so it does not
    count. Call this without the writer lock.
    """
    if record.definition.overlap != "skip":
        return False
    queues = engine.store.query(
        lambda db: job_queries.former_queues(
            db, record.name, record.definition.queue, engine.now_ms()
        )
    )
    return bool(queues) and any(
        consumer.queue in queues and consumer.group == JOB_GROUP
        for process in engine.process_registry.processes()
        for consumer in process.consumers
    )


def tick_draft(name: str, definition: ScheduleDefinition, tick: int | None) -> Draft:
    """Return the message that a schedule enqueues for a tick."""
    draft = definition.message
    headers = {**(draft.headers or {}), SCHEDULE_HEADER: name, TICK_HEADER: str(tick)}
    return replace(draft, headers=headers)


def schedule_not_found(name: str) -> ScheduleNotFound:
    """Return the error for an unknown schedule."""
    return ScheduleNotFound(
        f"schedule {name!r} does not exist",
        hint="`embedq schedules list` shows the stored schedules",
    )


class ScheduleTask(Task):
    """Update a schedule and optionally enqueue its job in one commit.

    `update` modifies the stored record, or `default` if there is none. If it returns true, the job
    is enqueued for the time `tick`. Only a task with a `default` sees a removed schedule.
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
            record = get_schedule(self._engine, self._name)
            if record is None:
                raise schedule_not_found(self._name)
            self.build_call(record.definition)
        commit_recorded(self._engine, self, self._call_record)
        if self._record is None:
            raise schedule_not_found(self._name)
        if self._request is not None and self.put is not None and self.put.full:
            raise queue_full(self._request.queue)
        return self._record

    def _call_record(self) -> Record:
        if self._record is None or (self.put is not None and self.put.full):
            return None
        return [] if self.put is None else [self._record.last_seq or 0]

    def build_call(self, definition: ScheduleDefinition) -> None:
        """Build the message to enqueue, creating its queue. Call it without the writer lock."""
        draft = replace(tick_draft(self._name, definition, self._tick), dedup_key=self._dedup_key)
        queue = declare_queue(self._engine, definition.queue, {})
        self._request = PutRequest.from_drafts(self._engine, queue, [draft], 0)

    def prepare(self) -> Sequence[Op]:
        """Return the put, if any, and the update. A full queue leaves the schedule unchanged."""
        self.put = None
        stored = get_schedule(self._engine, self._name, removed=self._default is not None)
        record = self._record = self._default if stored is None else replace(stored)
        if record is None:
            return ()
        if not self._update(record) or self._request is None:
            if record.removed and record.dynamic:
                return (DeleteSchedule(self._name),)
            return () if record == stored else (SaveSchedule(record),)
        self.put = self._request.next_task(None)
        ops = self.put.prepare()
        mark = MarkJobQueue(record.definition.queue)  # the queue may have been recreated
        return () if self.put.full else (*ops, mark, SaveSchedule(record, self.put.op))

    def apply(self) -> None:
        """Apply the put."""
        if self.put is not None:
            self.put.apply()

    def undo(self) -> None:
        """Undo the put."""
        if self.put is not None:
            self.put.undo()
