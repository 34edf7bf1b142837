"""RPC methods for schedules."""

from __future__ import annotations

from embedq.broker.core import Core
from embedq.broker.jobs import schedules
from embedq.broker.jobs.bounds import UNBOUNDED, Bounds, with_bounds
from embedq.broker.jobs.declarations import Declarations
from embedq.broker.producer_admin.base import AdminBase, recorded
from embedq.storage.read import jobs as job_queries
from embedq.storage.read.jobs import ScheduleDefinition, ScheduleRecord


class ScheduleAdmin(AdminBase):
    """Declares and changes schedules, and enqueues their ticks."""

    def __init__(self, engine: Core) -> None:
        super().__init__(engine)
        self._declarations = Declarations(engine)
        self._schedule_failures: schedules.Failures = {}

    def schedule_list(self) -> list[ScheduleRecord]:
        """Return all schedules in name order."""
        records = self._engine.reader.schedule_list()
        return [self._with_last_state(r) if r.last_state == "running" else r for r in records]

    def schedule_declare(
        self,
        name: str,
        definition: ScheduleDefinition,
        now: int,
        next_tick: int | None,
        bounds: Bounds = UNBOUNDED,
        *,
        restore: bool = True,
    ) -> int:
        """Store a schedule and return the time up to which its ticks have been handled.

        A new schedule, or one whose timing has changed, starts at `now`. A removed schedule is
        restored only with `restore`, and one that was set at run time is not changed.
        """
        definition = with_bounds(definition, bounds)
        return self._declarations.declare(name, definition, now, next_tick, restore=restore)

    def schedule_renew(
        self,
        name: str,
        definition: ScheduleDefinition,
        declared_at: int,
        bounds: Bounds = UNBOUNDED,
    ) -> int | None:
        """Repeat a declaration, to register it or to read its position. Later ones still prevail.

        Returns the same time as `schedule_declare`, or None if the schedule is not stored.
        """
        return self._declarations.renew(name, with_bounds(definition, bounds), declared_at)

    def schedule_withdraw(self) -> None:
        """End the caller's declarations, so that those of other processes take effect."""
        self._declarations.withdraw()

    def schedule_get(self, name: str) -> ScheduleRecord | None:
        """Return a schedule, or None if it does not exist."""
        record = schedules.get_schedule(self._engine, name)
        return record and self._with_last_state(record)

    def _with_last_state(self, record: ScheduleRecord) -> ScheduleRecord:
        engine = self._engine
        with engine.prefetched.recalled(None, [record.last_seq or 0]):
            return engine.reader.read(job_queries.with_last_state, record, engine.now_ms())

    @recorded
    def schedule_set(
        self, name: str, definition: ScheduleDefinition, bounds: Bounds = UNBOUNDED
    ) -> ScheduleRecord:
        """Create or change a schedule that no process needs to declare, and return it."""
        from embedq.broker.jobs import dynamic_schedules  # noqa: PLC0415  # loads cronsim

        return self._with_last_state(
            dynamic_schedules.set_schedule(self._engine, name, with_bounds(definition, bounds))
        )

    def schedule_run_due(self) -> tuple[int, int | None]:
        """Enqueue the due ticks of `schedule_set`. Return their number and the next due time."""
        self._declarations.update()
        if self._engine.store.query(lambda db: job_queries.next_dynamic_tick(db, -1)) is None:
            return 0, None
        from embedq.broker.jobs import dynamic_schedules  # noqa: PLC0415  # loads cronsim

        return dynamic_schedules.run_due(self._engine, self._schedule_failures)

    def schedule_tick(self, name: str, tick: int, next_tick: int | None, *, skip: bool) -> bool:
        """Enqueue or skip a tick unless it was already handled. Return whether it was enqueued."""
        self._declarations.update()
        return schedules.handle_tick(self._engine, name, tick, next_tick, skip=skip)

    @recorded
    def schedule_run(self, name: str, request_id: str) -> int:
        """Enqueue a schedule's job now and return its seq. `request_id` makes a retry safe."""
        self._declarations.update()
        return schedules.run_schedule(self._engine, name, request_id)

    @recorded
    def schedule_backfill(self, name: str, start_ms: int, end_ms: int) -> list[int]:
        """Enqueue a call for each tick in an inclusive period, and return the seqs in order."""
        from embedq.broker.jobs import backfill  # noqa: PLC0415  # loads cronsim

        self._declarations.update()
        return backfill.backfill(self._engine, name, start_ms, end_ms)

    @recorded
    def schedule_pause(self, name: str, *, paused: bool) -> None:
        """Pause or resume a schedule. Ticks are skipped while it is paused."""
        schedules.pause_schedule(self._engine, name, paused=paused)

    @recorded
    def schedule_remove(self, name: str) -> None:
        """Remove a schedule. The ticks of processes that still declare it are ignored."""
        schedules.remove_schedule(self._engine, name)
