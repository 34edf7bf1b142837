"""Recording of the attempts that were interrupted while no host was running.

A delivery that an earlier host left open becomes a failed attempt as soon as its holder is known
to have exited, whether or not its group has a consumer. For the previous host and for local
clients that have exited, this is when the database is opened. Other holders may reconnect, so
their deliveries are left alone until the grace periods have ended.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, NamedTuple

from embedq.broker.core import Core, emit_message_event
from embedq.broker.crash_reports import crash_summary, describe_crash
from embedq.broker.dead_letters import emit_dead_letter, record_dead_letter
from embedq.broker.failure_log import log_crash
from embedq.broker.lease_recovery import left_open, open_delivery_outcome
from embedq.broker.redaction import Redact, encode_error
from embedq.broker.refill import rebuild_index, recover_leases
from embedq.broker.saved_limits import SavedLimits
from embedq.broker.state import GroupState
from embedq.lifecycle import Outcome, Reason
from embedq.message import ErrorInfo
from embedq.storage.ops import Fail, MoveToDead, Op
from embedq.storage.rows import DeliveryRow
from embedq.storage.writer import Task

#: Seconds after the start at which the IPC server has stopped waiting for clients to reconnect.
SWEEP_AFTER_S: Final = 6.0
#: Seconds after the start at which local clients have reconnected and subscribed to events.
_REPORT_AFTER_S: Final = 1.0
_BATCH_SIZE: Final = 500


class Interruption(NamedTuple):
    """An open delivery whose holder has exited, and what to record for it."""

    row: DeliveryRow
    outcome: Outcome
    cause: ErrorInfo | None


def by_host(engine: Core, row: DeliveryRow) -> Interruption:
    """Attribute an open delivery to the death of the host that issued it."""
    crash = engine.store.deaths.get(row.epoch)
    cause = None if crash is None else describe_crash(crash)
    return Interruption(row, open_delivery_outcome(engine, row), cause)


class Interruptions:
    """Records the interrupted attempts of one engine's predecessors."""

    def __init__(self, engine: Core) -> None:
        self._engine = engine
        self._limits = SavedLimits(engine)
        self._swept = engine.store.epoch == 1
        self._reports: deque[Callable[[], object]] = deque()

    def record(self, found: Sequence[Interruption], redact: Redact | None) -> None:
        """Commit failed attempts. Their events wait for `report`, as nobody has subscribed yet."""
        for start in range(0, len(found), _BATCH_SIZE):
            batch = found[start : start + _BATCH_SIZE]
            self._engine.writer.run(
                _RecordTask(self._engine, batch, self._limits, redact, self._reports)
            )

    def report(self) -> None:
        """Emit the events and log records of the recorded attempts. Takes the writer lock."""
        if self._reports:
            with self._engine.writer.entry, self._engine.writer.lock:
                while self._reports:
                    self._reports.popleft()()

    def run(self) -> None:
        """Run the steps that are due. Maintenance calls this on each pass."""
        age = self._engine.monotonic() - self._engine.opened_at
        if not self._swept and age >= SWEEP_AFTER_S:
            self._sweep()
            self._swept = True
        if age >= _REPORT_AFTER_S:
            self.report()

    def _sweep(self) -> None:
        """Resolve the open deliveries that no client has presented."""
        engine = self._engine
        rows, recovered = left_open(engine), engine.recovered_leases
        known = () if recovered is None else recovered.sessions
        self.record(
            [by_host(engine, row) for row in rows if row.session not in known], engine.redact
        )
        if held := [row for row in rows if row.session in known]:
            with engine.writer.entry, engine.writer.lock:
                engine.writer.settle()
                engine.writer.change(lambda: self._restore_leases(held))

    def _restore_leases(self, rows: Sequence[DeliveryRow]) -> None:
        """Pass deliveries to the IPC server, which knows how their sessions have ended."""
        groups = {group.id: group for group in self._engine.groups()}
        for row in rows:
            if (group := groups.get(row.group)) is not None:
                recover_leases(self._engine, group)
                lease = group.leases.get(row.seq)
                if lease is not None and lease.entry is not None and lease.counter == row.counter:
                    # No consumer may have set the group's limits in this host.
                    lease.entry.max_attempts = self._limits.limit_of(group, row)


class _Planned(NamedTuple):
    group: GroupState
    found: Interruption
    limit: int
    op: Fail | MoveToDead


class _RecordTask(Task):
    """Close interrupted deliveries, and dead-letter the messages that have reached a limit."""

    __slots__ = ("_engine", "_found", "_limits", "_planned", "_redact", "_reports")

    exclusive = True  # `prepare` reads the deliveries from the store

    def __init__(
        self,
        engine: Core,
        found: Sequence[Interruption],
        limits: SavedLimits,
        redact: Redact | None,
        reports: deque[Callable[[], object]],
    ) -> None:
        super().__init__(64 * len(found))
        self._engine = engine
        self._found = found
        self._limits = limits
        self._redact = redact
        self._reports = reports

    def prepare(self) -> Sequence[Op]:
        groups = {group.id: group for group in self._engine.groups()}
        self._planned: list[_Planned] = []
        for found in self._found:
            row, group = found.row, groups.get(found.row.group)
            if group is None or row.seq in group.leases:
                continue
            if self._engine.store.latest(row.group, row.seq) == row:
                # If the limit is unknown, the next claim applies the limit of its consumer.
                limit = self._limits.limit_of(group, row) or 0
                self._planned.append(_Planned(group, found, limit, self._op(group, found, limit)))
        return [each.op for each in self._planned]

    def _op(self, group: GroupState, found: Interruption, limit: int) -> Fail | MoveToDead:
        row, outcome, now = found.row, found.outcome, self._engine.now_ms()
        error = encode_error(found.cause, self._redact, self._engine.limits)
        crashed = outcome is Outcome.CRASHED
        crashes = row.crashes + crashed
        if not (0 < limit <= row.attempt or 0 < (group.queue.policy.max_crashes or 0) <= crashes):
            return Fail(group.id, row.seq, row.attempt, now, outcome, now, error)
        reason = Reason.CRASHED if crashed else Reason.MAX_ATTEMPTS
        detail = f"{row.attempt} attempts started, {crashes} crashes; last crash: {_cause(found)}"
        return MoveToDead(group.id, row.seq, now, reason, detail, "host", outcome, error=error)

    def apply(self) -> None:
        engine = self._engine
        for planned in self._planned:
            group, (row, _, _), _, op = planned
            # A refill that loaded the open delivery has already reported it.
            if engine.history.record_interrupted(group, row.seq, row.attempt):
                self._reports.append(partial(_report_attempt, engine, planned))
            if isinstance(op, MoveToDead) and op.dead_id is not None:
                record_dead_letter(engine, group, op, None, emit=False)
                self._reports.append(partial(emit_dead_letter, engine, group, op))
        for group in {each.group for each in self._planned}:  # also unblocks ordering keys
            rebuild_index(engine, group)


def _cause(found: Interruption) -> str:
    return "unknown cause" if found.cause is None else crash_summary(found.cause)


def _report_attempt(engine: Core, planned: _Planned) -> None:
    group, found, limit, op = planned
    seq, attempt, crashes = found.row.seq, found.row.attempt, found.row.crashes + 1
    if found.outcome is not Outcome.CRASHED:
        emit_message_event(engine, "lease_expired", group, seq, attempt=attempt)
        return
    cause = _cause(found)
    emit_message_event(
        engine, "crashed_delivery", group, seq, attempt=attempt, crashes=crashes, cause=cause
    )
    if isinstance(op, Fail):
        log_crash(engine, group, seq, limit, attempt=attempt, crashes=crashes, cause=cause)
        emit_message_event(engine, "suspect", group, seq, crashes=crashes)
