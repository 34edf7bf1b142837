"""Translation of dispositions into writer tasks, by lease or by message id."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from embedq.broker.claims.refill import advance_key
from embedq.broker.core import CompositeTask, Core
from embedq.broker.dead_letters import record_dead_letter
from embedq.broker.dispositions import (
    ACK,
    Ack,
    AckWithResult,
    Disposition,
    Nack,
    Rejected,
    Released,
    Snoozed,
    without_repeat,
)
from embedq.broker.puts.encoding import truncate_text
from embedq.broker.recovery.crash_reports import host_crash_error
from embedq.broker.recovery.lease_recovery import open_delivery_outcome
from embedq.broker.redaction.redaction import encode_error, redact_error, safe_redactor
from embedq.broker.settlement.acks import (
    AckTask,
    AckWithResultsTask,
    DelayedReleaseTask,
    RejectTask,
    ReleaseTask,
    ReleaseToTailTask,
    ReleaseUnstartedTask,
    SettleTask,
)
from embedq.broker.settlement.retries import CrashTask, NackTask
from embedq.broker.state import GroupState, Lease
from embedq.envelope.lifecycle import Outcome
from embedq.errors import UnknownMessage
from embedq.storage.ops import Ack as AckOp, MoveToDead, Op, Redelivery, Start
from embedq.storage.writer import Task

SettlePairs = Iterable[tuple[Lease, Disposition]]


class Settlement(CompositeTask):
    """Settle (lease, disposition) pairs from any groups in one commit.

    If a lease appears twice, its first disposition is used.
    """

    __slots__ = ()

    tasks: Sequence[SettleTask]

    def __init__(self, engine: Core, pairs: SettlePairs) -> None:
        pairs = list(pairs)
        group = pairs[0][0].group if pairs else None
        acked = [lease for lease, how in pairs if how is ACK and lease.group is group]
        if group is not None and len(acked) == len(pairs):  # fast path for the common case
            super().__init__([AckTask(engine, group, acked)])
            return
        results = {
            lease: how
            for lease, how in pairs
            if type(how) is AckWithResult and lease.group is group
        }
        if group is not None and len(results) == len(pairs):  # the same for jobs
            super().__init__([AckWithResultsTask(engine, group, results)])
        else:
            super().__init__(_settle_tasks(engine, pairs))

    @property
    def stale(self) -> list[Lease]:
        """The stale leases, whose messages were left unchanged."""
        return [lease for task in self.tasks for lease in task.stale]


def _settle_tasks(engine: Core, pairs: SettlePairs) -> list[SettleTask]:
    """Return the tasks for `pairs`, batching the acks and releases of each group."""
    dispositions = _dispositions_by_lease(pairs)
    acked: dict[GroupState, list[Lease]] = {}
    results: dict[GroupState, dict[Lease, AckWithResult]] = {}
    released: dict[tuple[GroupState, type[ReleaseTask]], list[Lease]] = {}
    tasks: list[SettleTask] = []
    for lease, disposition in dispositions.items():
        group = lease.group
        match disposition:
            case AckWithResult():
                results.setdefault(group, {})[lease] = disposition
            case Ack():
                acked.setdefault(group, []).append(lease)
            case Released(delay_s=delay_s) if delay_s:
                is_snooze = isinstance(disposition, Snoozed)
                tasks.append(DelayedReleaseTask(engine, lease, delay_s, is_snooze=is_snooze))
            case Released():
                released.setdefault((group, _release_type(lease, disposition)), []).append(lease)
            case Nack(error, outcome=Outcome.CRASHED) if error is not None:
                cause = redact_error(error, engine.redact) or error
                tasks.append(CrashTask(engine, group, [lease], cause))
            case Nack(error, delay_s, outcome, tail):
                encoded = encode_error(error, engine.redact, engine.limits)
                delay_ms = round(delay_s * 1000)
                tasks.append(
                    NackTask(engine, group, [lease], outcome, encoded, delay_ms, tail=tail)
                )
            case Rejected():
                tasks.append(_reject_task(engine, lease, disposition))
    tasks += [AckTask(engine, group, leases) for group, leases in acked.items()]
    tasks += [AckWithResultsTask(engine, group, each) for group, each in results.items()]
    tasks += [task_type(engine, group, each) for (group, task_type), each in released.items()]
    if any(lease.group.has_successors for lease in dispositions):
        tasks.sort(key=lambda task: task.releases_successors)  # or a successor's ack is stale
    return tasks


def _dispositions_by_lease(pairs: SettlePairs) -> dict[Lease, Disposition]:
    dispositions: dict[Lease, Disposition] = {}
    for lease, disposition in pairs:
        if lease.has_start_marker:
            dispositions.setdefault(lease, without_repeat(disposition, "host"))
        else:
            dispositions.setdefault(lease, disposition)
    return dispositions


def _release_type(lease: Lease, disposition: Released) -> type[ReleaseTask]:
    if disposition.unstarted and lease.prefetched_by is not None:
        return ReleaseUnstartedTask
    return ReleaseToTailTask if disposition.tail else ReleaseTask


def _reject_task(engine: Core, lease: Lease, disposition: Rejected) -> RejectTask:
    group = lease.group
    task = RejectTask(
        engine, group, [lease], disposition.reason, disposition.detail, disposition.by
    )
    task.cause = encode_error(disposition.error, engine.redact, engine.limits)
    task.outcome = disposition.outcome
    task.logged = disposition.logged
    task.releases_successors = disposition.outcome is Outcome.TIMED_OUT
    return task


class SettleByIdTask(Task):
    """Settle a message for a group, whether or not it is leased."""

    exclusive = True  # `prepare` reads the message's state from the store

    def __init__(
        self, engine: Core, group: GroupState, seq: int, disposition: Disposition
    ) -> None:
        super().__init__(64)
        self._engine = engine
        self._group = group
        self._seq = seq
        self._disposition = disposition
        self._settlement: Settlement | None = None

    def prepare(self) -> Sequence[Op]:
        """Choose the operations according to the message's current state."""
        group, seq = self._group, self._seq
        self._settlement = None
        self._ack: AckOp | None = None
        self._dead_letter: MoveToDead | None = None
        self.missing = False
        lease = group.leases.get(seq)
        if lease is not None:
            self._settlement = Settlement(self._engine, [(lease, self._disposition)])
            return self._settlement.prepare()
        if group.id not in self._engine.store.unsettled(seq):
            self.missing = True
            return ()
        now = self._engine.now_ms()
        match self._disposition:
            case Ack():
                return self._ack_waiting(now)
            case Rejected(reason, detail, error, by, outcome):
                encoded = encode_error(error, self._engine.redact, self._engine.limits)
                hide = safe_redactor(self._engine.redact)
                self._dead_letter = MoveToDead(
                    group.id,
                    seq,
                    now,
                    reason,
                    detail=truncate_text(hide(detail), self._engine.limits.error_bytes),
                    moved_by=truncate_text(by),
                    outcome=outcome,
                    error=encoded,
                )
                return (self._dead_letter,)
            case _:
                return ()  # Nack and Released do not affect a waiting message

    def _ack_waiting(self, now: int) -> Sequence[Op]:
        """Open and acknowledge a delivery in one commit, because an ack needs a delivery row."""
        engine, group, seq = self._engine, self._group, self._seq
        latest = engine.store.latest(group.id, seq)
        counter = engine.next_counter(1)
        fresh: list[int] = [seq]
        again: list[Redelivery] = []
        if latest is not None:
            error = host_crash_error(engine, latest.epoch)
            outcome = open_delivery_outcome(engine, latest)
            fresh, again = (
                [],
                [Redelivery(seq, latest.attempt + 1, latest.crashes, error, outcome)],
            )
        self._ack = AckOp(group.id, now, [seq])
        return (Start(group.id, now, None, counter, fresh, again), self._ack)

    def undo(self) -> None:
        """Restore the lease, if there was one."""
        if self._settlement is not None:
            self._settlement.undo()

    def apply(self) -> None:
        """Remove the message from the ready index and update the counts."""
        engine, group, seq = self._engine, self._group, self._seq
        if self._settlement is not None:
            self._settlement.apply()
            engine.recalls.recall(group.queue.id)  # the lease may be prefetched
            return
        if self._ack is None and self._dead_letter is None:
            return
        key = group.index.discard(seq)
        if self._dead_letter is not None:
            record_dead_letter(engine, group, self._dead_letter, key)
        elif self._ack is not None:
            group.acked += 1
            group.count_settled(1, self._ack.removed)
            group.unblock((seq,))
            if key is not None:
                advance_key(engine, group, key, seq)


def settle_by_seq(engine: Core, group: GroupState, seq: int, disposition: Disposition) -> None:
    """Settle a message without its lease. See `Engine.settle_by_id`."""
    task = SettleByIdTask(engine, group, seq, disposition)
    with engine.prefetched.recalled(group.queue, [seq]):
        engine.writer.run(task)
    if task.missing:
        raise UnknownMessage(
            f"group {group.name!r} of queue {group.queue.name!r} has no unsettled message "
            f"{engine.ids.encode(seq)}"
        )
