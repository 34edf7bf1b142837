"""Removal of consumer groups, and of the rows that they leave behind."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from embedq.broker import batching
from embedq.broker.batching import Batches, delete_rows, run_batches
from embedq.broker.claims.ready import ReadyIndex
from embedq.broker.core import Core, ExclusiveCompositeTask, StoreOnlyTask
from embedq.broker.dispositions import Rejected
from embedq.broker.maintenance.purge import PURGE_BATCH, collect_settled
from embedq.broker.queues.registry import is_consumed
from embedq.broker.recovery.call_records import commit_recorded
from embedq.broker.settlement.settle import SettleByIdTask
from embedq.broker.state import GroupState, GroupUse, QueueState
from embedq.envelope.lifecycle import Reason
from embedq.storage.ops import Op, RemoveGroup
from embedq.storage.ops.bulk import GROUP_USAGE
from embedq.storage.ops.groups import (
    DeleteDeliveries,
    ForgetRemoval,
    RecordHandled,
    RecordRemovedName,
    group_mark,
    last_settled,
)
from embedq.storage.read import ranges
from embedq.storage.read.scan import meta_by_id
from embedq.storage.statements import KEPT_BACKLOG, REMOVED_GROUP
from embedq.storage.writer import Task


class RemoveGroupTask(Task):
    """Remove a group, with its deliveries of `seqs` and of its leased messages.

    `handled` is the seq for `RecordHandled`, or 0.
    """

    exclusive = True  # the number of groups decides whether an ack deletes its message

    def __init__(self, group: GroupState, seqs: Sequence[int] = (), handled: int = 0) -> None:
        super().__init__(64)
        self._group = group
        self._seqs = seqs
        self._handled = handled

    def prepare(self) -> Sequence[Op]:
        """Return the operations, unless the group has already been removed."""
        group = self._group
        if group not in group.queue.groups:
            return ()
        kept_upto = 0
        if group.use >= GroupUse.IMPLIED:  # the backlog that no group has received must remain
            kept_upto = group.floor if is_consumed(group.queue) else group.queue.last
        ops: list[Op] = [RemoveGroup(group.id, [*self._seqs, *group.leases], kept_upto)]
        if group.use is GroupUse.TEMPORARY:
            return ops
        if self._handled:
            ops.append(RecordHandled(group.queue.id, self._handled))
        if group.hold_ms is None:
            ops.append(RecordRemovedName(group.queue.id, group.id, group.name))
        return ops

    def apply(self) -> None:
        """Detach the group."""
        detach_group(self._group)


def detach_group(group: GroupState) -> None:
    """Detach a removed group from its queue and invalidate its leases."""
    if group in group.queue.groups:
        group.queue.groups.remove(group)
    group.leases = {}
    if (limiter := group.index.limiter) is not None:
        limiter.detach()
        group.index.limiter = None
    _empty_index(group.index, group.queue.last)
    group.waiters.wake_all()
    group.queue.joiners.wake_all()


def _empty_index(index: ReadyIndex, last: int) -> None:
    """Clear an index and prevent further refills."""
    index.reset(last)
    for stream in index.streams:
        stream.live = True
    index.delayed.complete = index.retries.complete = True


def remove_group(engine: Core, group: GroupState) -> None:
    """Remove a group in one commit, then delete its rows and the messages that only it needed.

    Redriven messages that are addressed to it first become dead letters again.
    """
    queue = group.queue
    with engine.prefetched.recalled(queue):
        run_batches(engine, _restore_dead_letters(engine, group))
        commit_recorded(engine, _removal_task(engine, group))
    with engine.writer.entry, engine.writer.lock:
        if not queue.groups:
            engine.maintenance.expiry.rescan()  # settled messages can now expire
    engine.recalls.recall(queue.id)
    run_batches(engine, finish_removals(engine))


def _restore_dead_letters(engine: Core, group: GroupState) -> Batches:
    """Dead-letter a group's redriven messages that a possible successor has not received."""
    if group.hold_ms is not None or group.use is GroupUse.TEMPORARY:
        return
    detail = f"the group {group.name!r} was removed before it had handled the redrive"
    dropped = Rejected(Reason.DROPPED, detail, by="host")
    others = [each.id for each in group.queue.groups if each is not group]
    find = partial(ranges.withheld, groups=others, limit=PURGE_BATCH)
    if not others:
        return
    for low, high in group.queue.spans(group.floor):
        after = low
        while seqs := engine.store.query(partial(find, after=after, upto=high)):
            tasks = [SettleByIdTask(engine, group, seq, dropped) for seq in seqs]
            yield ExclusiveCompositeTask(tasks)
            after = seqs[-1]


def _removal_task(engine: Core, group: GroupState) -> RemoveGroupTask:
    # Some queries do not check the group of an open delivery or a suspension.
    seqs = engine.store.query(lambda db: ranges.in_progress(db, group.id, group.queue.spans()))
    return RemoveGroupTask(group, seqs, _last_handled(engine, group))


def _last_handled(engine: Core, group: GroupState) -> int:
    """Return the last stored seq that a group has settled, if no consumer group will remain."""
    queue = group.queue
    if group.ack_deletes or (engine.counts_exact and not group.settled):
        return 0
    if any(each is not group and each.hold_ms is None for each in list(queue.groups)):
        return 0
    spans = queue.spans()
    return engine.store.query(lambda db: last_settled(db, queue.id, group.id, group.floor, spans))


def clean_up_groups(engine: Core) -> Batches:
    """Remove the temporary groups that no command is reading, and finish all removals."""
    for group in engine.groups():
        if group.use is GroupUse.TEMPORARY and not group.leases and not group.waiters:
            yield _removal_task(engine, group)
    yield from finish_removals(engine)


def finish_removals(engine: Core) -> Batches:
    """Delete what removed groups have left, including those of an interrupted call."""
    for group, id_ in engine.store.query(partial(meta_by_id, prefix=REMOVED_GROUP)).items():
        yield from delete_rows(engine, GROUP_USAGE, group)
        for queue in [each for each in list(engine.queues.values()) if each.id == id_]:
            yield from delete_deliveries(engine, queue, group, 0, queue.last)
            with engine.writer.entry, engine.writer.lock:
                for other in queue.groups:
                    other.retired = 0  # retention must rescan the messages held for this group
            kept_upto = engine.store.query(partial(group_mark, group=group, prefix=KEPT_BACKLOG))
            yield from collect_settled(engine, queue, kept_upto)
        yield StoreOnlyTask(ForgetRemoval(group))


def delete_deliveries(
    engine: Core, queue: QueueState, group: int, after: int, upto: int
) -> Batches:
    """Delete the deliveries in (after, upto] of a removed group, or those up to its floor."""
    find = partial(ranges.delivered, group=group, limit=batching.BATCH_ROWS)
    for low, high in queue.spans(after):
        after, end = low, min(high, upto)
        while after < end and (seqs := engine.store.query(partial(find, after=after, upto=end))):
            yield StoreOnlyTask(DeleteDeliveries(group, seqs))
            after = seqs[-1]
