"""Recording of the attempts that were interrupted while no host was running.

A delivery that an earlier host left open becomes a failed attempt as soon as its holder is known
to have exited, whether or not its group has a consumer. For the previous host and for local
clients that have exited, this is when the database is opened. Other holders may reconnect, so
their deliveries are left alone until the grace periods have ended.

The process that records an attempt may be a command or a producer, which lacks the consumer's
event listeners, and the next consumer may change the stored attempt limits. The group's next claim
therefore decides whether the message is dead-lettered, and emits the events. The store records
which events are pending, because that claim may be served by a later host.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from embedq.broker.claims.refill import rebuild_index, recover_leases
from embedq.broker.core import Core, ExclusiveOpsTask, emit_message_event
from embedq.broker.monitoring.failure_log import log_crash
from embedq.broker.recovery.crash_reports import crash_summary, describe_crash
from embedq.broker.recovery.lease_recovery import (
    has_start_marker,
    left_open,
    open_delivery_outcome,
)
from embedq.broker.redaction.redaction import Redact, encode_error
from embedq.broker.state import GroupState
from embedq.envelope.lifecycle import Outcome
from embedq.errors import EmbedqError
from embedq.message import ErrorInfo
from embedq.storage import statements as sql
from embedq.storage.ops import Fail, Op, Release
from embedq.storage.ops.recovery import MarkUnreported
from embedq.storage.read.open_deliveries import unreported_attempts
from embedq.storage.rows import DeliveryRow
from embedq.storage.writer import Task

#: Seconds after the start at which the IPC server has stopped waiting for clients to reconnect.
SWEEP_AFTER_S: Final = 6.0
_BATCH_SIZE: Final = 500
_OUTCOMES: Final = (Outcome.CRASHED, Outcome.TIMED_OUT)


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


def _recorded(row: DeliveryRow) -> Interruption:
    """Return the interruption that was recorded in a closed delivery."""
    outcome = Outcome(row.outcome or 0)
    cause = None
    with suppress(ValueError, TypeError):  # a damaged error must not prevent the start
        cause = None if row.error is None else ErrorInfo.decode(row.error)
    crashes = row.crashes - (outcome is Outcome.CRASHED)
    return Interruption(row._replace(crashes=crashes), outcome, cause)


class Interruptions:
    """Records the interrupted attempts of one engine's predecessors."""

    def __init__(self, engine: Core) -> None:
        self._engine = engine
        self._swept = engine.store.epoch == 1
        #: The number of interrupted attempts that this host has recorded.
        self.recorded = 0
        self._unreported: dict[GroupState, list[Interruption]] = {}
        #: The attempts whose mark in the store is no longer needed.
        self._reported: deque[MarkUnreported] = deque()
        if not self._swept:
            self._load_unreported()

    def _load_unreported(self) -> None:
        """Take over the events that earlier hosts have not emitted."""
        store, groups = self._engine.store, {each.id: each for each in self._engine.groups()}
        for group, seq, attempt in store.query(unreported_attempts):
            row = store.latest(group, seq) if group in groups else None
            if row is not None and row.attempt == attempt and row.outcome in _OUTCOMES:
                self._unreported.setdefault(groups[group], []).append(_recorded(row))
            else:  # the message has been delivered again or deleted
                self._unmark(group, seq, attempt)

    def record(self, found: Sequence[Interruption], redact: Redact | None) -> None:
        """Commit failed attempts. Their events wait for `report`, as nobody has subscribed yet."""
        for start in range(0, len(found), _BATCH_SIZE):
            batch = found[start : start + _BATCH_SIZE]
            self._engine.writer.run(_RecordTask(self._engine, batch, redact, self._add))

    def report(self, group: GroupState) -> None:
        """Emit the events and log records for a group that has a consumer. Takes the lock."""
        if group in self._unreported:
            with self._engine.writer.entry, self._engine.writer.lock:
                self._engine.writer.settle()
                for found in self._unreported.pop(group, ()):
                    _log_retry(self._engine, group, found)
                    _emit_events(self._engine, group, found)
                    self._unmark(group.id, found.row.seq, found.row.attempt)

    def _add(self, group: GroupState, found: Interruption) -> None:
        """Queue the events of an attempt that was just committed. Requires the writer lock."""
        seq, attempt = found.row.seq, found.row.attempt
        self.recorded += 1
        if self._engine.history.record_interrupted(group, seq, attempt):
            self._unreported.setdefault(group, []).append(found)
        else:  # a refill that loaded the open delivery has already reported it
            self._unmark(group.id, seq, attempt)

    def _unmark(self, group: int, seq: int, attempt: int) -> None:
        self._reported.append(MarkUnreported(group, seq, attempt, is_pending=False))

    def save(self) -> None:
        """Delete the marks of the reported attempts. If this fails, the next host repeats it."""
        if ops := [self._reported.popleft() for _ in range(len(self._reported))]:
            with suppress(EmbedqError):
                self._engine.writer.run(ExclusiveOpsTask(ops))

    def run(self) -> None:
        """Resolve the remaining deliveries once the grace periods have ended."""
        self.save()
        if not self._swept and self._engine.monotonic() - self._engine.opened_at >= SWEEP_AFTER_S:
            self._sweep()
            self._swept = True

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
                    lease.entry.defers_limit = True


class _RecordTask(Task):
    """Close interrupted deliveries as failed attempts."""

    exclusive = True  # `prepare` reads the deliveries from the store

    def __init__(
        self,
        engine: Core,
        found: Sequence[Interruption],
        redact: Redact | None,
        on_recorded: Callable[[GroupState, Interruption], None],
    ) -> None:
        super().__init__(64 * len(found))
        self._engine = engine
        self._found = found
        self._redact = redact
        self._on_recorded = on_recorded

    def prepare(self) -> Sequence[Op]:
        engine, now = self._engine, self._engine.now_ms()
        groups = {group.id: group for group in engine.groups()}
        self._planned: list[tuple[GroupState, Interruption]] = []
        ops: list[Op] = []
        for found in self._found:
            row, group = found.row, groups.get(found.row.group)
            if group is None or row.seq in group.leases:
                continue
            if engine.store.latest(row.group, row.seq) != row:
                continue
            if found.outcome is Outcome.CRASHED and _is_successor(engine, row):
                ops.append(Release(group.id, [(row.seq, row.attempt)]))
            else:
                error = encode_error(found.cause, self._redact, engine.limits)
                ops.append(Fail(group.id, row.seq, row.attempt, now, found.outcome, now, error))
                ops.append(MarkUnreported(group.id, row.seq, row.attempt))
                self._planned.append((group, found))
        return ops

    def apply(self) -> None:
        for group, found in self._planned:
            self._on_recorded(group, found)
        for group in {group for group, _ in self._planned}:
            rebuild_index(self._engine, group)


def _is_successor(engine: Core, row: DeliveryRow) -> bool:
    """Return whether an earlier message with the same ordering key is unsettled."""
    waiting = engine.store.query(lambda db: db.execute(sql.WAITING, (row.seq,)).fetchone())
    key = None if waiting is None else waiting[2]
    first = engine.store.next_of_key(row.group, key, 0) if isinstance(key, str) else None
    return first is not None and first.seq < row.seq


def _cause(found: Interruption) -> str:
    return "unknown cause" if found.cause is None else crash_summary(found.cause)


def _log_retry(engine: Core, group: GroupState, found: Interruption) -> None:
    """Log a crash, unless the next claim dead-letters the message and logs that instead."""
    seq, attempt, crashes = found.row.seq, found.row.attempt, found.row.crashes + 1
    waiting = engine.store.query(lambda db: db.execute(sql.WAITING, (seq,)).fetchone())
    if found.outcome is not Outcome.CRASHED or waiting is None:
        return
    if has_start_marker(engine, group, seq):
        return
    limit = own if type(own := waiting[-1]) is int else group.max_attempts_for(seq)
    if not (0 < limit <= attempt or 0 < (group.queue.policy.max_crashes or 0) <= crashes):
        log_crash(engine, group, seq, limit, attempt=attempt, crashes=crashes, cause=_cause(found))


def _emit_events(engine: Core, group: GroupState, found: Interruption) -> None:
    seq, attempt, crashes = found.row.seq, found.row.attempt, found.row.crashes + 1
    if found.outcome is not Outcome.CRASHED:
        emit_message_event(engine, "lease_expired", group, seq, attempt=attempt)
        return
    cause = _cause(found)
    emit_message_event(
        engine, "crashed_delivery", group, seq, attempt=attempt, crashes=crashes, cause=cause
    )
    emit_message_event(engine, "suspect", group, seq, crashes=crashes)
