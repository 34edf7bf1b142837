"""Failed attempts: retry or dead-letter a message after a nack, a lease expiry or a crash."""

from __future__ import annotations

from collections.abc import Sequence

from embedq.broker import batching
from embedq.broker.acks import SettleTask, requeue_at_tail, tail_op
from embedq.broker.core import Core, emit_message_event
from embedq.broker.crash_reports import crash_summary
from embedq.broker.dead_letters import record_dead_letter
from embedq.broker.failure_log import log_crash
from embedq.broker.leases import leases_by_group
from embedq.broker.redaction import encode_error
from embedq.broker.state import GroupState, Lease
from embedq.lifecycle import Outcome, Reason
from embedq.message import ErrorInfo
from embedq.storage.ops import Fail, MoveToDead, Op, ToTail


class NackTask(SettleTask):
    """Fail attempts: schedule a retry, or dead-letter messages that have no attempts left.

    With `tail`, the retry is queued behind all waiting messages. A message with an ordering key
    keeps its position, because later messages with that key must not overtake it.
    """

    __slots__ = ("_delay_ms", "_error", "_outcome", "_planned", "_tail")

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
        return [op for _, op in self._planned]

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
        return [op for _, op in self._planned]

    def _op(self, lease: Lease, now: int) -> Fail | MoveToDead:
        group, crashes, max_attempts = self._group, _crash_count(lease), lease.max_attempts
        max_crashes = group.queue.policy.max_crashes
        if (max_crashes and crashes >= max_crashes) or (
            max_attempts and lease.attempt >= max_attempts
        ):
            detail = (
                f"{lease.attempt} attempts started, {crashes} crashes; last crash: {self._cause}"
            )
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
            group.index.suspect(lease.seq, entry)
            engine.recalls.recall(group.queue.id)
            emit_message_event(engine, "suspect", group, lease.seq, crashes=crashes)
        if group.waiters:
            group.waiters.wake(len(self._planned))


def _crash_count(lease: Lease) -> int:
    return 1 + (0 if lease.entry is None else lease.entry.crashes)
