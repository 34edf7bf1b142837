"""Storing of the queues and schedules that an application has declared, but not used yet.

A broker stores its declarations when it opens the database, which the dashboard must not make it
do. The dashboard therefore stores those that are missing, and changes none that exist.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from embedq.errors import EmbedqError
from embedq.names import is_stream_queue

if TYPE_CHECKING:
    from embedq.app.broker import Broker
    from embedq.web.context import Context

_log = logging.getLogger("embedq.web")


class Declarations:
    """The declarations of the broker on which a dashboard is mounted. Thread-safe."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        #: The queues that have existed, so that a deleted one is not created again.
        self._seen: set[str] = set()

    def store(self, context: Context) -> None:
        """Store what a request may refer to. Its view reports anything that remains missing."""
        if context.path != "/metrics" and self._broker.holder.may_become_host:
            self._store_queues(context)
        if context.path.startswith("/schedule/") and context.request.method == "POST":
            self._store_schedule(context, context.text("name"))

    def _store_queues(self, context: Context) -> None:
        declared = self._broker.holder.declarations
        self._seen.update(filter(is_stream_queue, list(declared)))  # statistics omit them
        if declared.keys() <= self._seen:
            return
        snapshot = context.snapshot
        self._seen.update(each.name for each in snapshot.stats.queues)
        missing = declared.keys() - self._seen
        has_host = snapshot.backend is not None or context.source.starts_host
        # An action waits for a host, but a page must also be served without one.
        is_action = context.request.method == "POST"
        if not missing or not (is_action or (has_host and not snapshot.unresponsive)):
            return
        try:
            with context.source.writable() as backend:
                for name in sorted(missing.difference(backend.admin.queues())):
                    backend.declare(name, declared[name])
        except EmbedqError as error:  # for example, the disk is full
            if is_action:
                raise
            _log.warning("the dashboard cannot create the declared queues: %s", error)
        context.snapshot = context.monitor.snapshot()

    def _store_schedule(self, context: Context, name: str) -> None:
        schedule = self._broker.jobs.scheduler.schedules.get(name)
        if schedule is None:
            return
        with context.source.writable() as backend:
            if backend.admin.schedule_get(name) is None:
                now = backend.now_ms()
                first = schedule.timetable.next(now)
                bounds = schedule.timetable.bounds
                backend.admin.schedule_declare(
                    name, schedule.definition, now, first, bounds, restore=False
                )
