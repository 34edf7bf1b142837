"""Enqueue the due ticks of the schedules that this process declares.

Every running process proposes each tick. The host stores the job together with the schedule's
last tick and ignores ticks that are not later, so no leader election is needed.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from embedq.broker.backend import Backend
from embedq.errors import EmbedqError, QueueFull, ScheduleNotFound
from embedq.jobs.host import JobBroker
from embedq.jobs.status import MISSED_AFTER_MS
from embedq.storage.fork import on_fork
from embedq.storage.read.jobs import ScheduleDefinition
from embedq.support.locks import new_lock
from embedq.workers.supervision import supervised_thread

if TYPE_CHECKING:
    from embedq.jobs.timetable import Timetable

_log = logging.getLogger("embedq.jobs")

#: The number of missed ticks that `catch_up="all"` enqueues at most.
CATCH_UP_MAX: Final = 1_000
#: The longest sleep. It bounds the delay after a clock change, a suspend or an error.
_SLEEP_MAX_S: Final = 1.0


@dataclass(slots=True)
class Schedule:
    """A declared schedule and this process's position in it, which is valid for `backend`."""

    name: str
    timetable: Timetable
    definition: ScheduleDefinition
    backend: Backend | None = None
    last_tick: int = 0
    next_tick: int | None = None
    blocked: bool = False


class Scheduler:
    """The background service that calls `register_queues` and enqueues due ticks."""

    def __init__(self, broker: JobBroker, register_queues: Callable[[], object]) -> None:
        self._broker = broker
        self._register_queues = register_queues
        self._lock = new_lock()
        self._stopped = threading.Event()
        self.schedules: dict[str, Schedule] = {}
        on_fork(self)

    def forked_in_child(self) -> None:
        """Replace the lock, which the parent's thread may have held."""
        self._lock = new_lock()

    def start(self) -> None:
        """Enqueue missed ticks now, so that a burst run includes them, and start the thread."""
        with suppress(EmbedqError):  # the thread retries and logs it
            self.run_due()
        stopped = self._stopped = threading.Event()
        supervised_thread(lambda: self._run(stopped), "embedq-scheduler").start()

    def stop(self) -> None:
        """Ask the thread to exit."""
        self._stopped.set()

    def _run(self, stopped: threading.Event) -> None:
        reported = None
        while not stopped.is_set():
            sleep = _SLEEP_MAX_S
            try:
                self.run_due()
                reported = None
                if (due := self.next_due()) is not None:
                    sleep = min(sleep, max(1, due - self._broker.backend.now_ms()) / 1000)
            except EmbedqError as error:
                if error.code != reported and not stopped.is_set():
                    _log.warning("cannot register jobs or run schedules; retrying: %s", error)
                reported = error.code
            stopped.wait(sleep)

    def next_due(self) -> int | None:
        """Return the time of the next tick in Unix milliseconds, as of the last `run_due`."""
        ticks = [each.next_tick for each in list(self.schedules.values()) if not each.blocked]
        return min(filter(None, ticks), default=None)

    def discard(self, job: str) -> None:
        """Stop running the schedules of a job in this process."""
        kept = self.schedules.items()
        self.schedules = {name: each for name, each in kept if each.definition.job != job}

    def declare_all(self) -> Backend:
        """Store the job queues and schedules that are new to the backend, and return it."""
        backend = self._broker.backend
        with self._lock:
            self._register_queues()
            for schedule in list(self.schedules.values()):
                if schedule.backend is not backend:
                    _declare(schedule, backend, backend.now_ms())
        return backend

    def run_due(self) -> int:
        """Store new schedules, enqueue the ticks that are due, and return their number."""
        enqueued = 0
        backend = self.declare_all()
        with self._lock:
            now = backend.now_ms()
            for schedule in list(self.schedules.values()):
                if schedule.next_tick is not None and schedule.next_tick <= now:
                    enqueued += _enqueue_ticks(schedule, backend, now)
        return enqueued


def _declare(schedule: Schedule, backend: Backend, now: int) -> None:
    first = schedule.timetable.next(now)
    last = backend.admin.schedule_declare(schedule.name, schedule.definition, now, first)
    schedule.last_tick, schedule.next_tick = last, schedule.timetable.next(last)
    schedule.backend = backend


def _enqueue_ticks(schedule: Schedule, backend: Backend, now: int) -> int:
    policy, timetable = schedule.definition.catch_up, schedule.timetable
    enqueued = 0
    try:
        for tick in timetable.latest(
            schedule.last_tick, now, CATCH_UP_MAX if policy == "all" else 1
        ):
            following = timetable.next(tick)
            skip = policy == "skip" and now - tick > MISSED_AFTER_MS
            enqueued += backend.admin.schedule_tick(schedule.name, tick, following, skip=skip)
            schedule.last_tick, schedule.next_tick, schedule.blocked = tick, following, False
    except ScheduleNotFound:  # removed by an operator, but the code still declares it
        _declare(schedule, backend, now)
    except QueueFull as error:  # must not delay the other schedules
        if not schedule.blocked:
            _log.warning("schedule %r is waiting: %s", schedule.name, error.message)
        schedule.blocked = True
    return enqueued
