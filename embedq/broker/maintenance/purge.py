"""Removal of messages: cancel, drop, purge, and collection of settled messages."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

import msgspec

from embedq.broker.batching import Batches, run_batches, seq_ranges
from embedq.broker.claims.refill import advance_key, discard_messages, rebuild_index
from embedq.broker.core import (
    CompositeTask,
    Core,
    ExclusiveCompositeTask,
    Progress,
    RemoveSettledTask,
)
from embedq.broker.dispositions import ACK, Rejected
from embedq.broker.queues.offsets import advance_offset
from embedq.broker.recovery.call_records import current_call, with_record
from embedq.broker.settlement.settle import SettleByIdTask
from embedq.broker.state import GroupState, Lease, QueueState
from embedq.envelope.headers import decode_headers
from embedq.envelope.ids import SEQ_MAX
from embedq.envelope.lifecycle import Reason
from embedq.storage.ops import Cancel, Op, PruneSettled
from embedq.storage.rows import REDRIVEN_FROM, Stored
from embedq.storage.writer import Task

#: Messages purged per commit, so that other calls can run in between.
PURGE_BATCH: Final = 200


class CancelTask(Task):
    """Delete waiting messages from all groups.

    Leased messages are skipped and listed in `leased`. Retained messages that every group has
    settled are also skipped.
    """

    exclusive = True  # `prepare` reads the settlements from the store

    def __init__(self, engine: Core, queue: QueueState, seqs: Sequence[int]) -> None:
        super().__init__(16 * len(seqs))
        self._engine = engine
        self._queue = queue
        self._seqs = list(dict.fromkeys(seqs))  # remove duplicates
        self.leased: list[int] = []
        self.removed: list[int] = []

    def prepare(self) -> Sequence[Op]:
        """Select the removable messages and record which groups have settled them."""
        groups = self._queue.groups
        self.leased = [seq for seq in self._seqs if any(seq in g.leases for g in groups)]
        kept = set(self.leased)
        removable = [seq for seq in self._seqs if seq not in kept]
        self._settled: dict[int, set[int]] = {}
        if groups and not groups[0].ack_deletes:
            all_groups = {group.id for group in groups}
            for seq in removable:
                self._settled[seq] = all_groups - set(self._engine.store.unsettled(seq))
            if self._queue.policy.retain_ms is not None:
                removable = [seq for seq in removable if self._settled[seq] != all_groups]
        self._op = Cancel(self._queue.id, removable)
        return (self._op,) if removable else ()

    def apply(self) -> None:
        """Update the counts and unblock ordering keys."""
        self.removed = list(self._op.removed)
        queue = self._queue
        queue.stored -= len(self.removed)
        queue.blocked_puts.wake(len(self.removed))
        queue.joiners.wake_all()
        for group in queue.groups:
            for seq in self.removed:
                if group.id in self._settled.get(seq, ()):
                    group.settled -= 1
            discard_messages(self._engine, group, self.removed)


class DropOldestTask(CancelTask):
    """Remove `excess` of the oldest messages that are neither leased nor in `keep`.

    A redrive can exceed `max_length`, but must cause no loss. A redriven message therefore becomes
    a dead letter again, and goes first once there is space for the `added` messages of the put.
    One commit moves at most `PURGE_BATCH` of those.
    """

    def __init__(
        self, engine: Core, queue: QueueState, excess: int, added: int, keep: Sequence[int] = ()
    ) -> None:
        detail = f"the queue was full after the redrive: max_length={queue.policy.max_length}"
        dropped = Rejected(Reason.DROPPED, detail, by="host")
        consumer_groups = [each for each in queue.groups if each.hold_ms is None]
        seqs: list[int] = []
        spare: list[int] = []  # are deleted only if too few messages were redriven
        letters: list[Task] = []
        count = 0
        for row in _oldest_unleased(engine, queue, excess, keep):
            waiting = engine.store.unsettled(row.seq) if _is_redriven(row) else ()
            if groups := [each for each in consumer_groups if each.id in waiting]:
                letters += [SettleByIdTask(engine, each, row.seq, dropped) for each in groups]
            elif count < added:
                seqs.append(row.seq)
            else:
                spare.append(row.seq)
                continue
            count += 1
            if count == min(excess, added + PURGE_BATCH):
                break
        else:
            seqs += spare[: excess - count]
        super().__init__(engine, queue, seqs)
        self._letters = CompositeTask(letters)

    def prepare(self) -> Sequence[Op]:
        """Return the deletions and the dead letters."""
        return [*super().prepare(), *self._letters.prepare()]

    def apply(self) -> None:
        """Apply both."""
        super().apply()
        self._letters.apply()


def _is_redriven(row: Stored) -> bool:
    if row.headers is None or REDRIVEN_FROM.encode() not in row.headers:
        return False
    try:
        return REDRIVEN_FROM in decode_headers(row.headers)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return True  # Corrupt headers must neither fail the put nor lose a redriven message.


def _oldest_unleased(
    engine: Core, queue: QueueState, wanted: int, keep: Sequence[int]
) -> Iterator[Stored]:
    """Yield the unsettled messages that are neither leased nor in `keep`, oldest first."""
    excluded = {seq for group in queue.groups for seq in group.leases}.union(keep)
    sole = len(queue.groups) < 2 and queue.policy.retain_ms is None  # noqa: PLR2004
    after = queue.floor
    if not sole:  # skip the settled messages that are retained
        after = min((group.current_floor() for group in queue.groups), default=after)
    while rows := queue.read(engine.store, after, min(wanted, PURGE_BATCH) + len(excluded)):
        after = rows[-1].seq
        for row in rows:
            if row.seq not in excluded and (sole or engine.store.unsettled(row.seq)):
                yield row


def cancel_messages(engine: Core, queue: QueueState, seqs: Sequence[int]) -> list[int]:
    """Remove messages that are not leased from all groups; return the removed seqs."""
    task = CancelTask(engine, queue, seqs)
    with engine.prefetched.recalled(queue, seqs):
        engine.writer.run(task)
    return task.removed


class PurgeTask(CancelTask):
    """Delete messages from all groups, including leased ones, whose leases become stale."""

    def prepare(self) -> Sequence[Op]:
        """Record the affected leases and which groups have settled each message."""
        super().prepare()
        queue = self._queue
        self._revoked: list[Lease] = [
            group.leases[seq]
            for group in queue.groups
            for seq in self._seqs
            if seq in group.leases
        ]
        all_groups = {group.id for group in queue.groups}
        for seq in self.leased:
            self._settled[seq] = all_groups - set(self._engine.store.unsettled(seq))
        self.leased = []
        self._op = Cancel(queue.id, list(self._seqs))
        return (self._op,)

    def count(self) -> int:
        """Return the number of deleted messages, as soon as the operation has run."""
        return len(self._op.removed)

    def apply(self) -> None:
        """End the leases and update the counts."""
        for lease in self._revoked:
            lease.group.remove_lease(lease)
            if lease.key is not None:
                advance_key(self._engine, lease.group, lease.key, lease.seq)
        super().apply()
        self._engine.recalls.recall(self._queue.id)


def purge_queue(
    engine: Core, queue: QueueState, progress: Progress | None = None, upto: int = SEQ_MAX
) -> int:
    """Delete a queue's current messages with seqs up to `upto`, and return their number.

    Each batch is one commit. If the call is interrupted, repeat it to delete the rest.
    """
    with engine.prefetched.recalled(queue):
        return _purge(engine, queue, None, progress, upto)


def purge_group(
    engine: Core, group: GroupState, progress: Progress | None = None, upto: int = SEQ_MAX
) -> int:
    """Acknowledge a group's current messages up to `upto`, leased or not; return their number."""
    with engine.prefetched.recalled(group.queue):
        return _purge(engine, group.queue, group, progress, upto)


def _purge(
    engine: Core,
    queue: QueueState,
    group: GroupState | None,
    progress: Progress | None,
    upto: int,
) -> int:
    """Purge up to the original bound. A record has that bound, the count and the position."""
    call = current_call.get()
    with engine.writer.entry, engine.writer.lock:
        engine.writer.settle()
        last = queue.last if call.upto is None else call.upto
        upto, count, after = call.record or (min(upto, last), 0, 0)
        total = count + (queue.stored if group is None else group.waiting + len(group.leases))
        if group is not None:  # removing indexed messages one by one would be quadratic
            rebuild_index(engine, group)

    def batches() -> Batches:
        nonlocal count, after
        if group is not None and group.hold_ms is not None:  # an offset group has no deliveries
            count = yield from advance_offset(engine, group, min(upto, queue.last), count)
            return
        while seqs := _next_batch(engine, queue, after, upto):
            task = PurgeTask(engine, queue, seqs) if group is None else _Acks(engine, group, seqs)
            after = seqs[-1]
            yield with_record(task, lambda: [upto, count + task.count(), after])  # noqa: B023
            count += task.count()
            if progress is not None:
                progress(count, max(total, count))

    try:
        run_batches(engine, batches())
    finally:
        if group is None:
            with engine.writer.entry, engine.writer.lock:
                engine.writer.settle()
                for each in queue.groups:
                    rebuild_index(engine, each)
        name = None if group is None else group.name
        engine.events.emit("purged", queue=queue.name, group=name, what="messages", count=count)
    return count


class _Acks(ExclusiveCompositeTask):
    def __init__(self, engine: Core, group: GroupState, seqs: list[int]) -> None:
        self._acks = [SettleByIdTask(engine, group, seq, ACK) for seq in seqs]
        super().__init__(self._acks)

    def count(self) -> int:
        return sum(not ack.missing for ack in self._acks)


def _next_batch(engine: Core, queue: QueueState, after: int, upto: int) -> list[int]:
    return [row.seq for row in queue.read(engine.store, after, PURGE_BATCH) if row.seq <= upto]


def collect_settled(engine: Core, queue: QueueState, start: int = 0) -> Batches:
    """Delete the messages above `start` that every group has settled, unless they are retained.

    Acks normally do this. The scan is needed after a group is removed, after retention is turned
    off, and after a crash that may have interrupted an earlier scan.
    """
    with engine.writer.entry, engine.writer.lock:
        engine.writer.settle()
        if not start:
            queue.needs_collect = False
    if queue.policy.retain_ms is not None or not queue.groups:
        return
    for after, upto in seq_ranges(engine, queue, start, queue.last):
        yield RemoveSettledTask(queue, PruneSettled(queue.id, after, upto))
