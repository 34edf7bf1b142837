"""Failed attempts: retry or dead-letter a message after a nack, a lease expiry or a crash.

A message that is retried after a crash is a suspect, and its attempt is its *last chance* if one
more crash would dead-letter it. See "Crash suspects" in `docs/internals/architecture.md`.
"""

from __future__ import annotations

import logging
from collections.abc import Container, Iterable, Sequence
from typing import Final

from embedq.broker import batching
from embedq.broker.claims.leases import leases_by_group
from embedq.broker.claims.ready import Entry
from embedq.broker.claims.refill import recover_leases
from embedq.broker.core import Core, emit_message_event
from embedq.broker.dead_letters import record_dead_letter
from embedq.broker.dispositions import NOT_REPEATED
from embedq.broker.monitoring.failure_log import log_crash
from embedq.broker.recovery.crash_reports import crash_summary
from embedq.broker.redaction.redaction import encode_error
from embedq.broker.settlement.acks import SettleTask, reload_key, requeue_at_tail, tail_op
from embedq.broker.state import GroupState, Lease
from embedq.envelope.lifecycle import Outcome, Reason
from embedq.message import ErrorInfo
from embedq.storage.ops import Fail, MoveToDead, Op, ToTail
from embedq.storage.read.sessions import parent_or_self
from embedq.telemetry.log_entries import LogEntry

#: The longest time for which the isolation of suspects makes other messages wait for one lease.
MAX_DELAY_S: Final = 3600.0


class NackTask(SettleTask):
    """Fail attempts: schedule a retry, or dead-letter messages that have no attempts left.

    With `tail`, the retry is queued behind all waiting messages. A message with an ordering key
    keeps its position, because later messages with that key must not overtake it.
    """

    __slots__ = ("_delay_ms", "_error", "_outcome", "_planned", "_tail")

    releases_successors = True

    def __init__(
        self,
        engine: Core,
        group: GroupState,
        leases: Sequence[Lease],
        outcome: Outcome,
        error: bytes | None,
        delay_ms: int,
        *,
        tail: bool = False,
    ) -> None:
        super().__init__(engine, group, leases)
        self._outcome = outcome
        self._error = error
        self._delay_ms = 0 if tail else delay_ms
        self._tail = tail
        self._planned: list[tuple[Lease, Fail | MoveToDead | ToTail]] = []

    def ops(self) -> Sequence[Op]:
        """Return a retry or dead-letter operation for each lease."""
        now = self._engine.now_ms()
        group = self._group
        self._planned = []
        for lease in self._valid:
            max_attempts = lease.max_attempts
            op: Fail | MoveToDead | ToTail
            if max_attempts and lease.attempt >= max_attempts:
                detail = f"attempt {lease.attempt} of {max_attempts} failed"
                if lease.has_start_marker:
                    detail = f"{NOT_REPEATED}; the run lost its lease"
                op = MoveToDead(
                    group.id,
                    lease.seq,
                    now,
                    Reason.MAX_ATTEMPTS,
                    detail,
                    "host",
                    outcome=self._outcome,
                    error=self._error,
                )
            elif self._tail and lease.key is None:
                op = tail_op(group, lease, now)
                op.outcome, op.error = self._outcome, self._error
            else:
                due = now + self._delay_ms
                op = Fail(group.id, lease.seq, lease.attempt, now, self._outcome, due, self._error)
            self._planned.append((lease, op))
        steps = self._interrupted_steps(self._outcome)
        return [*steps, *(op for _, op in self._planned)]

    def apply(self) -> None:
        """End the leases and schedule the retries."""
        if not self._valid:
            return
        group = self._group
        self._engine.history.record_failures(self._valid)
        for lease, op in self._planned:
            group.remove_lease(lease)
            if isinstance(op, MoveToDead):
                record_dead_letter(self._engine, group, op, lease.key)
            elif isinstance(op, ToTail):
                requeue_at_tail(group, lease, op, lease.attempt)
                self._emit_retried(lease)
            else:
                if not reload_key(self._engine, group, lease):
                    group.index.retry_at(op.due, lease.seq, lease.requeue_entry(lease.attempt))
                if not self._delay_ms:  # the retry precedes prefetched messages
                    self._engine.recalls.recall(group.queue.id)
                self._emit_retried(lease)
        if group.waiters:
            if self._delay_ms:
                self._engine.maintenance.wake_for(group)
            else:
                group.waiters.wake(len(self._planned))

    def _emit_retried(self, lease: Lease) -> None:
        engine, group = self._engine, self._group
        wanted = engine.events.wanted("retried")
        emit_message_event(
            engine,
            "retried",
            group,
            lease.seq,
            attempt=lease.attempt,
            delay_s=self._delay_ms / 1000,
            error=_error_type(self._error) if wanted else "",
        )


def _error_type(error: bytes | None) -> str:
    return "no error given" if error is None else ErrorInfo.decode(error).type


class LeaseExpiryTask(NackTask):
    """Fail the attempts of expired leases and retry them immediately."""

    def __init__(self, engine: Core, group: GroupState, leases: Sequence[Lease]) -> None:
        super().__init__(engine, group, leases, Outcome.TIMED_OUT, None, 0)

    def apply(self) -> None:
        """Emit `lease_expired` and schedule the retries."""
        for lease in self._valid:
            emit_message_event(
                self._engine, "lease_expired", self._group, lease.seq, attempt=lease.attempt
            )
        super().apply()

    def prepare(self) -> Sequence[Op]:
        """Skip leases that were extended after they were found to be expired."""
        now = self._engine.monotonic()
        self._leases = [lease for lease in self._leases if lease.deadline <= now]
        return super().prepare()


def expire_leases(engine: Core) -> int:
    """Fail the attempts whose leases have expired and return their number."""
    with engine.writer.entry, engine.writer.lock:
        engine.writer.settle()
        expired = engine.writer.change(lambda: engine.deadlines.expired(engine.monotonic()))
    for group, leases in leases_by_group(expired).items():
        for start in range(0, len(leases), size := batching.BATCH_ROWS):
            engine.writer.run(LeaseExpiryTask(engine, group, leases[start : start + size]))
    return len(expired)


class CrashTask(SettleTask):
    """Fail attempts whose worker died. Each message becomes a suspect or a dead letter."""

    releases_successors = True

    def __init__(
        self, engine: Core, group: GroupState, leases: Sequence[Lease], cause: ErrorInfo
    ) -> None:
        super().__init__(engine, group, leases)
        self._cause = crash_summary(cause)
        self._error = encode_error(cause, engine.redact, engine.limits)
        self._planned: list[tuple[Lease, Fail | MoveToDead]] = []

    def ops(self) -> Sequence[Op]:
        """Return a retry or dead-letter operation for each lease."""
        now = self._engine.now_ms()
        self._planned = [(lease, self._op(lease, now)) for lease in self._valid]
        steps = self._interrupted_steps(Outcome.CRASHED)
        return [*steps, *(op for _, op in self._planned)]

    def _op(self, lease: Lease, now: int) -> Fail | MoveToDead:
        group, crashes, max_attempts = self._group, _crash_count(lease), lease.max_attempts
        max_crashes = group.queue.policy.max_crashes
        if (max_crashes and crashes >= max_crashes) or (
            max_attempts and lease.attempt >= max_attempts
        ):
            detail = (
                f"{lease.attempt} attempts started, {crashes} crashes; last crash: {self._cause}"
            )
            if lease.has_start_marker:
                detail = f"{NOT_REPEATED}; {detail}"
            return MoveToDead(
                group.id,
                lease.seq,
                now,
                Reason.CRASHED,
                detail,
                "host",
                Outcome.CRASHED,
                error=self._error,
            )
        return Fail(group.id, lease.seq, lease.attempt, now, Outcome.CRASHED, now, self._error)

    def apply(self) -> None:
        """End the leases and requeue the retried messages as suspects."""
        if not self._valid:
            return
        engine, group = self._engine, self._group
        engine.history.record_failures(self._valid)
        for lease, op in self._planned:
            group.remove_lease(lease)
            crashes = _crash_count(lease)
            emit_message_event(
                engine,
                "crashed_delivery",
                group,
                lease.seq,
                attempt=lease.attempt,
                crashes=crashes,
                cause=self._cause,
            )
            if isinstance(op, MoveToDead):
                record_dead_letter(engine, group, op, lease.key)
                continue
            entry = lease.requeue_entry(lease.attempt)
            entry.crashes = crashes
            log_crash(
                engine,
                group,
                lease.seq,
                lease.max_attempts,
                attempt=lease.attempt,
                crashes=crashes,
                cause=self._cause,
            )
            if not reload_key(engine, group, lease):
                group.index.suspect(lease.seq, entry)
            engine.recalls.recall(group.queue.id)
            emit_message_event(engine, "suspect", group, lease.seq, crashes=crashes)
        if group.waiters:
            group.waiters.wake(len(self._planned))


def _crash_count(lease: Lease) -> int:
    return 1 + (0 if lease.entry is None else lease.entry.crashes)


# Isolation of suspects (guarantee P5). These functions require the writer lock.


def next_suspect(engine: Core, group: GroupState) -> int | None:
    """Return the group's next suspect, unless it must wait for another suspect."""
    if not (suspects := group.index.suspects):
        return None
    seq = min(_awaited(engine).intersection(suspects), default=suspects[0])
    return None if _delaying_suspects(engine, group, seq) else seq


def limit_claim(engine: Core, group: GroupState, suspect: int | None, limit: int) -> int:
    """Return how many messages a claim may take, including the result of `next_suspect`."""
    is_last = suspect is not None and group.index.entries[suspect].chances == 1
    is_delayed = bool(_delaying_group(engine, group, suspect))
    was_isolated, group.isolated = group.isolated, is_delayed or is_last
    if was_isolated and not group.isolated:
        group.waiters.wake_all()
    return 0 if is_delayed else 1 if is_last else limit


def delaying_leases(engine: Core, group: GroupState, seq: int) -> list[Lease]:
    """Return the leases for which the isolation makes a message wait."""
    leases = _delaying_suspects(engine, group, seq) if seq in group.index.suspects else []
    return leases or _delaying_group(engine, group, next_suspect(engine, group))


def delays_others(engine: Core, lease: Lease) -> bool:
    """Return whether the isolation makes other messages wait for a lease."""
    groups: Iterable[GroupState] = [lease.group]
    if lease.is_suspect:
        groups = engine.groups()
    return any(
        lease in delaying_leases(engine, group, min(group.index.suspects, default=0))
        for group in groups
    )


def _awaited(engine: Core) -> set[int]:
    return {seq for lease, seqs in engine.result_waits.items() if lease.is_held for seq in seqs}


def _delaying_suspects(engine: Core, group: GroupState, seq: int) -> list[Lease]:
    entry = group.index.entries[seq]
    entry.chances = group.chances_left(seq, entry, entry.attempt)
    leases: list[Lease] = []
    for each in engine.groups():
        recover_leases(engine, each)  # a client of the previous host may still run a suspect
        for lease, other in each.leased_suspects.items():
            # The children of a waiting run can be suspects of its group.
            if (each is group and lease not in group.waiting_runs) or (
                min(entry.chances, other.chances) == 1
                and _crashes(engine, group, seq, entry) & _crashes(engine, each, lease.seq, other)
            ):
                leases.append(lease)
    return _delaying(engine, leases, engine.result_waits if seq in _awaited(engine) else ())


def _delaying_group(engine: Core, group: GroupState, suspect: int | None) -> list[Lease]:
    is_last = suspect is not None and group.index.entries[suspect].chances == 1
    last = (lease for lease, entry in group.leased_suspects.items() if entry.chances == 1)
    return _delaying(engine, group.leases.values() if is_last else last, engine.result_waits)


def _crashes(engine: Core, group: GroupState, seq: int, entry: Entry) -> set[int | None]:
    """Return the sessions that have died while they held a message, or their recorded parents."""
    if entry.crashed_sessions is None:
        rows = (row for row in engine.store.deliveries(seq) if row.group == group.id)
        sessions = {row.session for row in rows if row.outcome in {None, Outcome.CRASHED}}
        entry.crashed_sessions = engine.store.query(
            lambda db: {parent_or_self(db, session) for session in sessions}
        )
    return entry.crashed_sessions


def _delaying(engine: Core, leases: Iterable[Lease], exempt: Container[Lease]) -> list[Lease]:
    """Return the valid leases that have not yet delayed other messages for too long."""
    now, found = engine.monotonic(), []
    for lease in (each for each in leases if each.is_held and each not in exempt):
        if lease.delays_until is None:
            lease.delays_until = now + MAX_DELAY_S
        if now < lease.delays_until:
            found.append(lease)
        elif lease.delays_until:
            lease.delays_until = 0.0
            text = (
                f"queue {lease.group.queue.name!r}: message {engine.ids.encode(lease.seq)} has "
                f"delayed others for {MAX_DELAY_S:g} seconds after a crash; they now run beside "
                "it, so another crash can dead-letter several; give its handler a timeout"
            )
            engine.events.log(LogEntry("embedq", logging.WARNING, text))
    return found
