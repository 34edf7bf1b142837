"""`Schedules`: declares schedules, and reads and changes the stored ones."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from embedq.broker.async_variant import async_variant
from embedq.broker.jobs import schedules as stored_schedules
from embedq.broker.jobs.bounds import make_bounds, make_period
from embedq.broker.jobs.timetable import Timetable
from embedq.errors import InvalidOption, short_repr
from embedq.jobs.declaring.declared import DeclaredJobs
from embedq.jobs.declaring.foreign import job_of
from embedq.jobs.declaring.job import Producer
from embedq.jobs.declaring.methods import class_suffix
from embedq.jobs.handle import JobHandle, handles_for
from embedq.jobs.interfaces import JobBroker
from embedq.jobs.queues import JobQueues
from embedq.jobs.schedules.schedule_definition import Schedule, check_args, make_definition
from embedq.jobs.schedules.scheduler import Scheduler
from embedq.jobs.status import (
    ScheduleStatus,
    schedule_status,
)
from embedq.message import Receipt
from embedq.names import check_key
from embedq.policy import Duration
from embedq.storage.read.jobs import ScheduleDefinition

if TYPE_CHECKING:
    from datetime import datetime
    from zoneinfo import ZoneInfo


class Schedules:
    """Implements the schedule methods of `Jobs`, which documents their arguments and errors."""

    def __init__(
        self,
        broker: JobBroker,
        declared: DeclaredJobs,
        queues: JobQueues,
        producer: Producer,
        scheduler: Scheduler,
    ) -> None:
        self._broker = broker
        self._declared = declared
        self._queues = queues
        self._producer = producer
        self._scheduler = scheduler

    def declare(
        self,
        job: object,
        timetable: Timetable,
        *,
        name: str | None,
        args: Sequence[object],
        kwargs: Mapping[str, object],
        catch_up: str,
        overlap: str,
    ) -> None:
        """Declare a schedule. See `Broker.schedule`."""
        definition = self._definition(job, timetable, args, kwargs, catch_up, overlap)
        schedule = Schedule(definition.job if name is None else name, timetable, definition)
        if name is None and (declared := self._declared.by_name.get(definition.job)) is not None:
            schedule.name += class_suffix(declared, schedule.instance)
        name = check_key(schedule.name, "schedule name")
        other = self._scheduler.schedules.get(name)
        replaces = (  # as when an application factory creates another object
            other is not None
            and other.definition.job == definition.job
            and other.instance != schedule.instance
        )
        if not replaces and self._scheduler.is_declared(name):
            hint = "give each schedule its own name=, or change it with jobs.set_schedule()"
            raise InvalidOption(f"schedule {name!r} already exists", hint=hint, argument="name")
        self._scheduler.schedules[name] = schedule

    def statuses(self) -> list[ScheduleStatus]:
        """Return the stored schedules in name order."""
        view = self._broker.holder.view
        if self._broker.holder.current is not None:
            self._scheduler.declare_all()
        return [schedule_status(each, view.ids, view.now_ms()) for each in view.schedule_list()]

    def status(self, name: str) -> ScheduleStatus:
        """Return the status of a schedule, or raise ScheduleNotFound."""
        name = check_key(name, "schedule name")
        backend = self._scheduler.declare_all()
        record = backend.admin.schedule_get(name)
        if record is None:
            raise stored_schedules.schedule_not_found(name)
        return schedule_status(record, backend.ids, backend.now_ms())

    def store(
        self,
        name: str,
        job: object,
        cron: str | None,
        *,
        every: Duration | None,
        tz: str | ZoneInfo,
        start: datetime | float | None,
        end: datetime | float | None,
        catch_up: str,
        overlap: str,
        args: Sequence[object],
        kwargs: Mapping[str, object],
    ) -> ScheduleStatus:
        """Create or replace a schedule in the database."""
        name = check_key(name, "schedule name")
        timetable = Timetable(cron, every, tz, make_bounds(start, end))
        definition = self._definition(job, timetable, args, kwargs, catch_up, overlap)
        self._queues.register(definition.queue)
        backend = self._broker.backend
        record = backend.admin.schedule_set(name, definition, timetable.bounds)
        return schedule_status(record, backend.ids, backend.now_ms())

    def run(self, name: str) -> JobHandle[Any]:
        """Enqueue a schedule's job now."""
        name = check_key(name, "schedule name")
        backend = self._scheduler.declare_all()
        seq = backend.admin.schedule_run(name, os.urandom(16).hex())
        return JobHandle(self._broker, backend.ids.encode(seq), self._declared.result_codec)

    def backfill(
        self, name: str, start: datetime | float, end: datetime | float
    ) -> list[JobHandle[Any]]:
        """Enqueue a call for each of a schedule's ticks in a past period."""
        handles = self._store_backfill(name, start, end)
        self._broker.holder.runtime.run_due_jobs()
        return handles

    async def abackfill(
        self, name: str, start: datetime | float, end: datetime | float
    ) -> list[JobHandle[Any]]:
        """Async variant of `backfill`."""
        handles = await async_variant(Schedules._store_backfill)(self, name, start, end)
        await self._broker.holder.runtime.arun_due_jobs()
        return handles

    def _store_backfill(
        self, name: str, start: datetime | float, end: datetime | float
    ) -> list[JobHandle[Any]]:
        name = check_key(name, "schedule name")
        start_ms, end_ms = make_period(start, end)
        backend = self._scheduler.declare_all()
        seqs = backend.admin.schedule_backfill(name, start_ms, end_ms)
        receipts = [Receipt(backend.ids, seq) for seq in seqs]
        return handles_for(self._broker, self._declared.result_codec, receipts)

    def set_paused(self, name: str, *, paused: bool) -> None:
        """Pause or resume a schedule."""
        name = check_key(name, "schedule name")
        self._scheduler.declare_all().admin.schedule_pause(name, paused=paused)

    def remove(self, name: str) -> None:
        """Remove a schedule from the database."""
        self._scheduler.remove(check_key(name, "schedule name"))

    def _definition(
        self,
        task: object,
        timetable: Timetable,
        args: Sequence[object],
        kwargs: Mapping[str, object],
        catch_up: str,
        overlap: str,
    ) -> ScheduleDefinition:
        job = job_of(task)
        if job is None or job.producer is not self._producer:
            raise InvalidOption(
                f"a schedule needs a job or Django task of this broker, got {short_repr(task)}",
                hint="write @broker.schedule(...) above @broker.job",
                argument="job",
            )
        if job.transaction is not None:
            message = "a schedule cannot enqueue its job in a transaction"
            raise InvalidOption(message, hint="remove transaction= from using()", argument="job")
        check_args(args)
        body = job.encode(args, kwargs)
        options = job.put_options(args, kwargs)
        return make_definition(
            job.name,
            job.queue,
            body,
            options,
            timetable,
            catch_up=catch_up,
            overlap=overlap,
            limits=self._broker.holder.limits,
        )
