"""Schedules that are set at run time. No process declares them, so the host computes their ticks.

It does so only when a running worker asks, so that ticks do not accumulate while none is running.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import Final

from embedq.broker.core import Core, ExclusiveCompositeTask
from embedq.broker.jobs.schedules import (
    Failures,
    ScheduleTask,
    advance,
    affects_all_schedules,
    get_schedule,
    isolated,
    overlaps_in_former_queue,
    redefine,
)
from embedq.broker.jobs.timetable import Tick, Timetable
from embedq.broker.queues.registry import declare_queue
from embedq.broker.recovery.call_records import current_call
from embedq.names import check_key, check_queue_name
from embedq.storage.read import jobs as job_queries
from embedq.storage.read.jobs import ScheduleDefinition, ScheduleRecord

#: The number of schedules whose ticks share a commit.
_BATCH_SIZE: Final = 200

_Due = tuple[ScheduleRecord, Tick]


def set_schedule(engine: Core, name: str, definition: ScheduleDefinition) -> ScheduleRecord:
    """Implement `Admin.schedule_set`."""
    check_key(name, "schedule name")
    check_queue_name(definition.queue)
    now = engine.now_ms()
    first = Timetable.parse(definition.expression, definition.tz).next(now)

    def update(record: ScheduleRecord) -> None:
        record.paused &= not record.removed
        record.dynamic = True
        redefine(engine, record, definition, now, first)

    new = ScheduleRecord(name, definition, now, first)
    if current_call.get().record is not None:
        return get_schedule(engine, name) or new
    return ScheduleTask(engine, name, update, default=new).run()


def run_due(engine: Core, failures: Failures) -> tuple[int, int | None]:
    """Implement `Admin.schedule_run_due`."""
    now = engine.now_ms()
    enqueued = 0
    records = engine.store.query(lambda db: job_queries.due_schedules(db, now))
    if records:
        engine.prefetched.settle_finished()  # a finished run does not overlap
    for name in set(failures).difference(record.name for record in records):
        failures.pop(name, None)  # the schedule was changed or removed
    # Schedules share commits. After an error, each one is retried alone to find the cause.
    separate = [record for record in records if record.name in failures]
    healthy = [record for record in records if record.name not in failures]
    for start in range(0, len(healthy), _BATCH_SIZE):
        batch = healthy[start : start + _BATCH_SIZE]
        try:
            for count in _run_together(engine, batch, now):
                enqueued += count
        except Exception as error:
            if affects_all_schedules(error):
                raise
            separate += batch
    for record in separate:
        with isolated(record.name, failures):
            for count in _run_together(engine, [record], now):
                enqueued += count
    return enqueued, engine.store.query(lambda db: job_queries.next_dynamic_tick(db, now))


def _run_together(engine: Core, records: Sequence[ScheduleRecord], now: int) -> Iterator[int]:
    """Commit the due ticks of schedules, and yield how many each round has enqueued."""
    pending = [(record, iter(_ticks(record, now))) for record in records]
    # Each commit has at most one tick of a schedule, because it reads the stored record.
    while due := [(each, tick) for each, ticks in pending if (tick := next(ticks, None))]:
        count, blocked = _enqueue(engine, due)
        yield count
        pending = [pair for pair in pending if pair[0].name not in blocked]


def _ticks(record: ScheduleRecord, now: int) -> Sequence[Tick]:
    if record.next_tick is None:
        return ()
    definition = record.definition
    after = max(record.last_tick, record.next_tick - 1)
    return _due_ticks(definition.expression, definition.tz, after, now, definition.catch_up)


@lru_cache(maxsize=64)  # schedules with the same timing share the result
def _due_ticks(expression: str, tz: str, after: int, now: int, catch_up: str) -> Sequence[Tick]:
    return Timetable.parse(expression, tz).due(after, now, catch_up)


def _enqueue(engine: Core, due: Sequence[_Due]) -> tuple[int, set[str]]:
    """Commit ticks. Return how many were enqueued, and the schedules whose queue is full."""
    tasks, unbounded, blocked = [], [], set()
    for record, tick in due:
        queue = declare_queue(engine, record.definition.queue, {})
        task = _tick_task(engine, record, tick)
        tasks.append(task)
        if queue.policy.max_length is None:
            unbounded.append(task)
            continue
        engine.writer.run(task)  # dropping the oldest message needs a commit of its own
        if task.put is not None and task.put.full:
            blocked.add(record.name)
    if unbounded:
        engine.writer.run(ExclusiveCompositeTask(unbounded))
    return sum(task.put is not None and not task.put.full for task in tasks), blocked


def _tick_task(engine: Core, seen: ScheduleRecord, tick: Tick) -> ScheduleTask:
    skip = tick.skip or overlaps_in_former_queue(engine, seen)

    def update(record: ScheduleRecord) -> bool:
        if not record.dynamic or record.definition != seen.definition:
            return False  # it has just been changed, and the next run uses the new definition
        return advance(engine, record, tick.at, tick.following, skip=skip)

    task = ScheduleTask(engine, seen.name, update, tick=tick.at)
    task.build_call(seen.definition)
    return task
