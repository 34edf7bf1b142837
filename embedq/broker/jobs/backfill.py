"""Enqueue the calls of a schedule for its ticks in a past period."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING

from embedq.broker.core import Core, ExclusiveCompositeTask, ExclusiveOpsTask
from embedq.broker.jobs.bounds import format_time
from embedq.broker.jobs.schedules import get_schedule, schedule_not_found, tick_draft
from embedq.broker.jobs.timetable import Timetable
from embedq.broker.puts.put import PutRequest, needs_recount, queue_full
from embedq.broker.queues.registry import declare_queue
from embedq.broker.recovery.call_records import Record, commit_recorded, current_call
from embedq.envelope.headers import counted_header_bytes
from embedq.errors import InvalidOption, LimitExceeded
from embedq.storage.ops import MarkJobQueue

if TYPE_CHECKING:
    from embedq.limits import Limits
    from embedq.storage.read.jobs import ScheduleRecord


def backfill_ticks(
    record: ScheduleRecord, start: int, end: int, now: int, limits: Limits
) -> list[int]:
    """Return a schedule's ticks from `start` to `end`. Raises InvalidOption or LimitExceeded."""
    definition = record.definition
    timetable = Timetable.parse(definition.expression, definition.tz)
    start = max(start, 0)  # as for `at=`, an earlier time means the Unix epoch
    future = next(timetable.between(max(start, now + 1), end), None)
    if future is not None:
        raise InvalidOption(
            f"a backfill accepts only past ticks, but the period includes the tick of schedule "
            f"{record.name!r} at {format_time(future)}",
            hint="pass an end before that time",
            argument="end",
        )
    ticks = list(islice(timetable.between(start, end), limits.batch_messages + 1))
    if len(ticks) > limits.batch_messages:
        raise _too_large(record.name, "batch_messages", limits.batch_messages)
    size = len(definition.message.body) + counted_header_bytes(definition.message.headers)
    if len(ticks) * size > limits.batch_bytes:
        raise _too_large(record.name, "batch_bytes", limits.batch_bytes)
    return ticks


def _too_large(name: str, limit: str, value: int) -> LimitExceeded:
    return LimitExceeded(
        f"the calls of schedule {name!r} in this period exceed {limit}={value}",
        hint="split the period into several backfills",
        limit=limit,
    )


def backfill(engine: Core, name: str, start: int, end: int) -> list[int]:
    """Implement `Admin.schedule_backfill`."""
    if committed := current_call.get().record:
        first, count = committed
        return list(range(first, first + count))
    record = get_schedule(engine, name)
    if record is None:
        raise schedule_not_found(name)
    ticks = backfill_ticks(record, start, end, engine.now_ms(), engine.limits)
    if not ticks:
        return []
    definition = record.definition
    queue = declare_queue(engine, definition.queue, {})
    if needs_recount(engine, queue):
        engine.maintenance.recount()
    drafts = [tick_draft(name, definition, tick) for tick in ticks]
    put = PutRequest.from_drafts(engine, queue, drafts, 0).next_task(None)
    mark = ExclusiveOpsTask([MarkJobQueue(queue.name)])  # the queue may have been recreated

    def call_record() -> Record:
        # The calls have no keys, so none is a duplicate and their seqs are consecutive.
        return None if put.full else [put.op.seqs[0], len(ticks)]

    commit_recorded(engine, ExclusiveCompositeTask([put, mark]), call_record)
    if put.full:
        raise queue_full(queue)
    return put.op.seqs
