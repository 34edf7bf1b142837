"""The schedule declarations of the connected processes.

Of the processes that are still running, the one that declared a schedule last determines its
stored definition. The host keeps declarations in memory, so processes renew them after a failover.
"""

from __future__ import annotations

from contextlib import suppress
from contextvars import ContextVar
from typing import Final, NamedTuple, Protocol

from embedq.broker.core import Core
from embedq.broker.jobs import schedules
from embedq.errors import ScheduleNotFound
from embedq.storage.read.jobs import ScheduleDefinition, ScheduleRecord
from embedq.support.locks import new_lock


class Client(Protocol):
    """The session of a client."""

    ended: bool


class _Declaration(NamedTuple):
    at: int
    definition: ScheduleDefinition


#: The client whose call is running, or None for the host's own broker.
caller: Final[ContextVar[Client | None]] = ContextVar("embedq_schedule_caller", default=None)


class Declarations:
    """The declarations of each process. Thread-safe; its lock precedes the writer lock."""

    def __init__(self, engine: Core) -> None:
        self._engine = engine
        self._lock = new_lock()
        self._by_process: dict[Client | None, dict[str, _Declaration]] = {}
        #: The schedules that have lost a declaration and have not been updated since.
        self._outdated: set[str] = set()
        self._failures: schedules.Failures = {}

    def declare(
        self,
        name: str,
        definition: ScheduleDefinition,
        now: int,
        next_tick: int | None,
        *,
        restore: bool,
    ) -> int:
        """Implement `Admin.schedule_declare`."""
        with self._lock:
            position = schedules.declare_schedule(
                self._engine, name, definition, now, next_tick, restore=restore
            )
            self._drop_ended()
            latest = self._latest(name)
            self._add(name, definition, now if latest is None else max(now, latest.at + 1))
            return position

    def renew(self, name: str, definition: ScheduleDefinition, declared_at: int) -> int | None:
        """Implement `Admin.schedule_renew`."""
        with self._lock:
            known = self._by_process.get(caller.get(), {}).get(name)
            self._add(name, definition, declared_at if known is None else known.at)
            record = self._store_latest(name)
        return None if record is None else schedules.position(record, self._engine.now_ms())

    def withdraw(self) -> None:
        """Implement `Admin.schedule_withdraw`."""
        with self._lock:
            self._outdated.update(self._by_process.pop(caller.get(), ()))
        self.update()

    def update(self) -> None:
        """Replace the stored definitions that came from processes that have stopped."""
        with self._lock:
            self._drop_ended()
            for name in list(self._outdated):
                with schedules.isolated(name, self._failures):
                    self._store_latest(name)
                    self._outdated.remove(name)

    def _drop_ended(self) -> None:
        for client in [each for each in self._by_process if each is not None and each.ended]:
            self._outdated.update(self._by_process.pop(client))

    def _add(self, name: str, definition: ScheduleDefinition, at: int) -> None:
        self._by_process.setdefault(caller.get(), {})[name] = _Declaration(at, definition)

    def _latest(self, name: str) -> _Declaration | None:
        found = [each[name] for each in self._by_process.values() if name in each]
        return max(found, key=lambda each: each.at, default=None)

    def _store_latest(self, name: str) -> ScheduleRecord | None:
        """Store the latest declaration, if any. Return the schedule, even if it is removed."""
        if (latest := self._latest(name)) is not None:
            with suppress(ScheduleNotFound):
                return schedules.reinstate(self._engine, name, latest.definition)
        return schedules.get_schedule(self._engine, name, removed=True)
