"""Writer tasks that acknowledge, reject or release deliveries. See `retries` for failures."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import groupby
from operator import attrgetter
from typing import Final
from zlib import crc32

import msgspec

from embedq.broker.claims.prefetched import load_times
from embedq.broker.claims.refill import admit, advance_key
from embedq.broker.core import Core
from embedq.broker.dead_letters import record_dead_letter
from embedq.broker.dispositions import LOG_SEPARATOR, AckWithResult
from embedq.broker.jobs import running_steps
from embedq.broker.puts.encoding import truncate_text
from embedq.broker.redaction.redaction import safe_redactor
from embedq.broker.state import NO_TIMES, GroupState, Lease
from embedq.envelope.lifecycle import Outcome, Reason
from embedq.storage.ops import (
    Ack as AckOp,
    MoveToDead,
    Op,
    Release,
    ReleaseUntil,
    SaveResults,
    ToTail,
)
from embedq.storage.ops.job_logs import SaveLogs
from embedq.storage.ops.prefetch import SetStarted
from embedq.storage.read.job_logs import LogChunk
from embedq.storage.rows import Waiting
from embedq.storage.writer import Task

_session_of: Final = attrgetter("session")
_decode_chunk = msgspec.msgpack.Decoder(LogChunk).decode


class SettleTask(Task):
    """Base class for tasks that end leases of one group. Stale leases are listed in `stale`."""

    __slots__ = ("_engine", "_group", "_leases", "_successors", "_valid", "stale")

    #: Whether the later leases of an ordering key are released together with one that ends.
    releases_successors = False

    def __init__(self, engine: Core, group: GroupState, leases: Sequence[Lease]) -> None:
        super().__init__(16 * len(leases))
        self._engine = engine
        self._group = group
        # Remove duplicates so that each lease is counted once.
        self._leases = leases if len(leases) == 1 else list(dict.fromkeys(leases))
        self._valid: list[Lease] = []
        self._successors: Sequence[Lease] = ()
        self.stale: list[Lease] = []

    def prepare(self) -> Sequence[Op]:
        """Remove the valid leases from the group and ignore the stale ones (guarantee P6).

        If two tasks in one commit settle the same lease, the second finds it stale.
        """
        table = self._group.leases
        leases = self._leases
        self._valid = [lease for lease in leases if table.get(lease.seq) is lease]
        self.stale = []  # `prepare` runs again after a failed commit
        if len(self._valid) != len(leases):
            self.stale = [lease for lease in leases if table.get(lease.seq) is not lease]
        if self._group.has_successors and self.releases_successors:
            # Each is indexed when it becomes the first of its key.
            self._successors = self._group.remove_successors(self._valid)
            self._valid = [lease for lease in self._valid if lease.is_held]
        for lease in self._valid:
            del table[lease.seq]
        if not self._valid:
            return ()
        ops = self.ops() if self._group.queue.policy.retain_ms is None else self.history_ops()
        if not self._successors:
            return ops
        return [*ops, Release(self._group.id, [(n.seq, n.attempt) for n in self._successors])]

    def undo(self) -> None:
        """Restore the leases."""
        for lease in (*self._valid, *self._successors):
            self._group.add_lease(lease)

    def ops(self) -> Sequence[Op]:
        """Return the operations for the valid leases."""
        raise NotImplementedError

    def history_ops(self) -> Sequence[Op]:
        """Like `ops`, and store the times of the handlers of prefetched messages."""
        load_times(self._valid)
        now = self._engine.now_ms()
        starts = [
            SetStarted(self._group.id, lease.seq, lease.attempt, min(lease.times[0], now))
            for lease in self._valid
            if lease.times is not None
        ]
        return [*starts, *self.ops()]

    def _interrupted_steps(self, outcome: Outcome) -> Sequence[Op]:
        """Return the operations that store the steps which `outcome` has interrupted."""
        if not self._engine.running_steps:
            return []
        return running_steps.interrupted(self._engine, self._valid, outcome)


class AckTask(SettleTask):
    """Acknowledge deliveries."""

    __slots__ = ("_op",)

    def ops(self) -> Sequence[Op]:
        """Return one operation for all leases."""
        seqs = [lease.seq for lease in self._valid]
        self._op = AckOp(self._group.id, self._engine.now_ms(), seqs)
        return (self._op,)

    def history_ops(self) -> Sequence[Op]:
        """Store the times with the ack, which updates each row only once."""
        load_times(self._valid)
        ops = self.ops()
        self._op.times = [lease.times or NO_TIMES for lease in self._valid]
        return ops

    def apply(self) -> None:
        """Update the counts and unblock ordering keys and suspects."""
        if not self._valid:
            return
        group = self._group
        with_entry = [lease for lease in self._valid if lease.entry is not None]
        group.acked += len(self._valid)
        group.count_settled(len(self._valid), self._op.removed)
        group.unblock(self._op.seqs)
        for lease in with_entry:
            group.leased_suspects.pop(lease, None)
            if lease.key is not None:
                advance_key(self._engine, group, lease.key, lease.seq)
        if group.isolated or group.index.suspects:
            group.waiters.wake()  # a suspect may be waiting for the last lease to end


class AckWithResultsTask(AckTask):
    """Acknowledge jobs and store their results. A stale lease stores nothing."""

    __slots__ = ("_results",)

    def __init__(
        self, engine: Core, group: GroupState, results: Mapping[Lease, AckWithResult]
    ) -> None:
        super().__init__(engine, group, list(results))
        self._results = results
        self.size += sum([len(ack.result[1]) + 128 for ack in results.values()])

    def ops(self) -> Sequence[Op]:
        """Return the results, followed by the ack that deletes their messages."""
        acks, now = self._results, self._engine.now_ms()
        ops: list[Op] = []
        for session, leases in groupby(self._valid, _session_of):
            results = [(lease.seq, lease.attempt, acks[lease]) for lease in leases]
            ops.append(save_results_op(results, now, session))
        ops += super().ops()
        return ops

    def apply(self) -> None:
        """Apply the ack and wake the callers that wait for these jobs."""
        super().apply()
        if self._valid:
            acks = map(self._results.__getitem__, self._valid)
            self._engine.history.record_successes(self._group.queue.id, acks)
        self._engine.job_waiters.wake(lease.seq for lease in self._valid)


def save_results_op(
    results: Sequence[tuple[int, int, AckWithResult]], now: int, session: int | None
) -> SaveResults:
    """Return the operation that stores (seq, attempt, ack) triples. It must precede the ack."""
    values: list[object] = []
    logs: list[tuple[int, LogChunk]] = []
    size = 144 * len(results)
    for seq, attempt, ack in results:
        name, value, started, ttl_ms = ack.result
        # The commit can be much later than the job's end, after prefetching or a crash.
        finished = now if ack.run_us is None else started + (ack.run_us + 500) // 1000
        finished = finished if finished < now else now  # noqa: FURB136  # faster than min()
        if LOG_SEPARATOR in value:
            size += len(value)
            value = _split_log(seq, value, logs)
        values += (finished, seq, name, started, now + ttl_ms, attempt, crc32(value), value)
        size += len(value)
    return SaveResults(values, 2 + (size >> 12), session, SaveLogs(logs) if logs else None)


def _split_log(seq: int, data: bytes, logs: list[tuple[int, LogChunk]]) -> bytes:
    """Add the log records after a result to `logs`, and return the result."""
    end = data.index(LOG_SEPARATOR)
    try:
        logs.append((seq, _decode_chunk(data[end + 1 :])))
    except msgspec.DecodeError:
        return data
    return data[:end]


class RejectTask(SettleTask):
    """Dead-letter messages regardless of their remaining attempts."""

    def __init__(
        self,
        engine: Core,
        group: GroupState,
        leases: Sequence[Lease],
        reason: Reason,
        detail: str,
        moved_by: str,
    ) -> None:
        super().__init__(engine, group, leases)
        self._reason = reason
        # Handlers and clients may pass arbitrary text of any length.
        self._detail = truncate_text(
            safe_redactor(engine.redact)(detail), engine.limits.error_bytes
        )
        self._moved_by = truncate_text(moved_by)
        self.outcome = Outcome.FAILED
        self.cause: bytes | None = None
        self.logged = False
        self._ops: list[MoveToDead] = []

    def ops(self) -> Sequence[Op]:
        """Return one dead-letter operation per lease."""
        now = self._engine.now_ms()
        self._ops = [
            MoveToDead(
                self._group.id,
                lease.seq,
                now,
                self._reason,
                self._detail,
                self._moved_by,
                outcome=self.outcome,
                error=self.cause,
            )
            for lease in self._valid
        ]
        return [*self._interrupted_steps(self.outcome), *self._ops]

    def apply(self) -> None:
        """End the leases and record the dead letters."""
        if not self._valid:
            return
        if self._reason not in {Reason.EXPIRED, Reason.CORRUPT}:  # no handler has run
            self._engine.history.record_failures(self._valid)
        for lease, op in zip(self._valid, self._ops, strict=True):
            self._group.remove_lease(lease)
            record_dead_letter(self._engine, self._group, op, lease.key, logged=self.logged)


class ReleaseTask(SettleTask):
    """Requeue messages at their original positions without counting an attempt."""

    __slots__ = ()

    releases_successors = True

    def ops(self) -> Sequence[Op]:
        """Return one operation for all leases."""
        deliveries = [(lease.seq, lease.attempt) for lease in self._valid]
        return (Release(self._group.id, deliveries),)

    def history_ops(self) -> Sequence[Op]:
        """Return `ops`, because a release leaves no history."""
        return self.ops()

    def apply(self) -> None:
        """Requeue the messages, wake waiters and emit `released`."""
        if not self._valid:
            return
        group = self._group
        for lease in self._valid:
            group.remove_lease(lease)
            if not (group.has_successors and reload_key(self._engine, group, lease)):
                self._requeue(lease)
        count = len(self._valid) + len(self._successors)
        if group.waiters:
            group.waiters.wake(count)
        self._report(count)

    def _report(self, count: int) -> None:
        group = self._group
        self._engine.recalls.recall(group.queue.id)  # they precede the prefetched messages
        self._engine.events.emit(
            "released", times=count, queue=group.queue.name, group=group.name, count=count
        )

    def _requeue(self, lease: Lease) -> None:
        entry = lease.requeue_entry(lease.attempt - 1)
        if lease.is_suspect:
            self._group.index.suspect(lease.seq, entry)
        else:
            self._group.index.requeue(lease.seq, entry)


class ReleaseUnstartedTask(ReleaseTask):
    """Requeue prefetched messages as if they had never been claimed."""

    __slots__ = ()

    def ops(self) -> Sequence[Op]:
        """Return the release, and the correction of the rate usage."""
        limiter = self._group.index.limiter
        refund = () if limiter is None else limiter.refund(lease.seq for lease in self._valid)
        return (*super().ops(), *refund)

    def _report(self, count: int) -> None:
        self._group.delivered -= count


class ReleaseToTailTask(ReleaseTask):
    """Requeue messages at the tail, in order, without counting an attempt.

    Suspects and messages with an ordering key keep their positions.
    """

    __slots__ = ("_moved",)

    def ops(self) -> Sequence[Op]:
        """Return one operation per moved message and one for those that keep their positions."""
        group, now = self._group, self._engine.now_ms()
        self._moved: dict[Lease, ToTail] = {}
        in_place: list[tuple[int, int]] = []
        for lease in self._valid:
            if lease.key is None and not lease.is_suspect:
                self._moved[lease] = tail_op(group, lease, now)
            else:
                in_place.append((lease.seq, lease.attempt))
        release = [Release(group.id, in_place)] if in_place else []
        return [*self._moved.values(), *release]

    def _requeue(self, lease: Lease) -> None:
        op = self._moved.get(lease)
        if op is None:
            super()._requeue(lease)
        else:
            requeue_at_tail(self._group, lease, op, lease.attempt - 1)


class DelayedReleaseTask(ReleaseTask):
    """Make a message ready again after a delay, without counting an attempt."""

    __slots__ = ("_due", "_is_snooze")

    def __init__(self, engine: Core, lease: Lease, delay_s: float, *, is_snooze: bool) -> None:
        super().__init__(engine, lease.group, [lease])
        self._due = engine.now_ms() + round(delay_s * 1000)
        self._is_snooze = is_snooze

    def ops(self) -> Sequence[Op]:
        """Return the operation, unless the lease is stale."""
        group, now = self._group.id, self._engine.now_ms()
        return [
            ReleaseUntil(group, lease.seq, lease.attempt, now, self._due, self._is_snooze)
            for lease in self._valid
        ]

    def apply(self) -> None:
        """Schedule the delivery, and the wakeup of waiting consumers."""
        super().apply()
        if self._group.waiters:
            self._engine.maintenance.wake_for(self._group)

    def _requeue(self, lease: Lease) -> None:
        entry = lease.requeue_entry(lease.attempt - 1)
        entry.resumed_at = self._due
        self._group.index.retry_at(self._due, lease.seq, entry)


class DropLeasesTask(ReleaseTask):
    """End the leases of messages that were deleted before they could be delivered."""

    def apply(self) -> None:
        """End the leases and unblock their ordering keys."""
        for lease in self._valid:
            self._group.remove_lease(lease)
            if lease.key is not None:
                advance_key(self._engine, self._group, lease.key, lease.seq)


def reload_key(engine: Core, group: GroupState, lease: Lease) -> bool:
    """Index the first message of an ended lease's key, if the key may have had several leases.

    Returns False if the caller must requeue the lease's message. Requires the writer lock.
    """
    if not group.has_successors or (key := lease.key) is None:
        return False
    if group.index.keys.active.get(key) == lease.seq:
        del group.index.keys.active[key]
        admit(engine, group, Waiting(lease.seq, 0, key, None, None, None), engine.now_ms())
    return True


def tail_op(group: GroupState, lease: Lease, now: int) -> ToTail:
    """Return the operation that moves a leased message to the tail of its priority."""
    priority = 0 if lease.entry is None else lease.entry.priority
    return ToTail(group.id, lease.seq, lease.attempt, priority, now)


def requeue_at_tail(group: GroupState, lease: Lease, op: ToTail, attempt: int) -> None:
    """Requeue a message at the place that `op` assigned, or else at its original position."""
    entry = lease.requeue_entry(attempt)
    if op.due is None:
        group.index.requeue(lease.seq, entry)
    else:
        group.index.to_tail(op.due, lease.seq, entry)
