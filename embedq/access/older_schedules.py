"""Restore schedule declarations on a host of release 0.3.0.

That host keeps the last definition that it received, even after the declaring process has stopped.
Its clients therefore choose the definition themselves, from the list of running processes.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, Protocol

from embedq.broker.backend import Backend
from embedq.broker.features import Feature
from embedq.platform.processes import host_name

if TYPE_CHECKING:
    from embedq.broker.monitoring.processes import ProcessInfo
    from embedq.storage.read.jobs import ScheduleDefinition

#: The time that a process has, after it declares a schedule, to appear in the list of processes.
GRACE_S: Final = 5.0


class Schedule(Protocol):
    """The part of a declared schedule that this module uses."""

    name: str
    definition: ScheduleDefinition
    last_tick: int
    next_tick: int | None
    declared_at: int | None
    replaced: ScheduleDefinition | None
    outdated_since: float | None


def is_needed(backend: Backend) -> bool:
    """Return whether the host runs release 0.3.0."""
    return backend.supports(Feature.RUNTIME_SCHEDULES) and not backend.supports(
        Feature.SCHEDULE_DECLARATIONS
    )


def stored_definition(backend: Backend, name: str) -> ScheduleDefinition | None:
    """Return the definition that a declaration would replace, if any."""
    record = backend.admin.schedule_get(name)
    return None if record is None or record.dynamic else record.definition


def restore_own(backend: Backend, schedules: Iterable[Schedule]) -> None:
    """Store this process's definitions again if no running worker has started after it."""
    for schedule in schedules:
        stored, now = stored_definition(backend, schedule.name), backend.monotonic()
        if stored is None or stored == schedule.definition or not _is_latest_worker(backend):
            schedule.outdated_since = None
        elif schedule.outdated_since is None:
            schedule.outdated_since = now
        elif now - schedule.outdated_since >= GRACE_S:
            _store(backend, schedule, schedule.definition, schedule.next_tick)
            schedule.replaced, schedule.outdated_since = stored, None


def restore_replaced(backend: Backend, schedules: Iterable[Schedule]) -> None:
    """Before a stop, store the definitions that this process replaced, if they have a worker."""
    from embedq.broker.jobs.timetable import Timetable  # noqa: PLC0415  # loads cronsim

    for schedule in schedules:
        old = schedule.replaced
        if old is None or stored_definition(backend, schedule.name) != schedule.definition:
            continue
        if any(
            not _is_this_process(process)
            and process.started_ms <= (schedule.declared_at or 0)
            and any(consumer.queue == old.queue for consumer in process.consumers)
            for process in backend.admin.processes()
        ):
            next_tick = Timetable.parse(old.expression, old.tz).next(backend.now_ms())
            _store(backend, schedule, old, next_tick)


def _store(
    backend: Backend, schedule: Schedule, definition: ScheduleDefinition, next_tick: int | None
) -> None:
    # Passing the current time would drop a tick that is due.
    backend.admin.schedule_redeclare(schedule.name, definition, schedule.last_tick, next_tick)


def _is_latest_worker(backend: Backend) -> bool:
    workers = [
        process
        for process in backend.admin.processes()
        if any(consumer.jobs is not None for consumer in process.consumers)
    ]
    return bool(workers) and _is_this_process(max(workers, key=lambda each: each.started_ms))


def _is_this_process(process: ProcessInfo) -> bool:
    return (process.pid, process.hostname) == (os.getpid(), host_name())
