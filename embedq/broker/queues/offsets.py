"""Group positions: seeking, and offset groups for external readers such as Spark.

An offset group has no consumers; its floor is the committed offset. Messages above the floor are
kept until the reader commits a later offset, the group is removed, or its maximum hold time ends.
"""

from __future__ import annotations

import logging
from collections.abc import Generator, Sequence
from itertools import chain
from typing import Final

from embedq.broker.batching import Batches, run_batches, seq_ranges
from embedq.broker.claims.refill import rebuild_index
from embedq.broker.core import Core, RemoveSettledTask
from embedq.broker.queues.registry import (
    DeclareGroupTask,
    check_start,
    find_group,
    get_group,
    get_queue,
)
from embedq.broker.recovery.call_records import commit_recorded, with_record
from embedq.broker.state import GroupState, QueueState
from embedq.errors import InvalidOption, MessagesGone, invalid_value
from embedq.names import check_group_name
from embedq.storage.ops import AdvanceOffset, MarkOffsetGroup, Op, PruneScanned, Rewind
from embedq.storage.writer import Task
from embedq.telemetry.log_entries import LogEntry

UNSETTLED_HINT: Final = (
    "a Spark stream without the option `group` reads messages but does not settle them; give the "
    "stream a `group`, or register a consumer"
)


class DeclareOffsetGroupTask(DeclareGroupTask):
    """Create an offset group or change its maximum hold time."""

    def __init__(
        self, engine: Core, queue: QueueState, name: str, start: str, hold_ms: int, after: int = 0
    ) -> None:
        super().__init__(engine, queue, name, start)
        self._hold_ms = hold_ms
        self._after = after

    def prepare(self) -> Sequence[Op]:
        """Return the operations, unless a consumer group has just taken the name."""
        ops = super().prepare()
        self._op.floor = max(self._op.floor, min(self._after, self._engine.store.last_seq))
        existing = find_group(self._queue, self._op.name)
        if existing is not None and existing.hold_ms is None:
            return ()
        return (*ops, MarkOffsetGroup(self._op, self._hold_ms))

    def apply(self) -> None:
        """Register the group and its hold time."""
        super().apply()
        existing = find_group(self._queue, self._op.name)
        if existing is not None and self._op.row is not None:
            existing.hold_ms = self._op.row.hold_ms


class AdvanceOffsetTask(Task):
    """Advance an offset group over one range of seqs."""

    exclusive = True  # messages settled in the same commit would be counted twice

    def __init__(self, group: GroupState, after: int, floor: int) -> None:
        super().__init__(64)
        self._group = group
        self.op = AdvanceOffset(group.id, floor, after)

    def prepare(self) -> Sequence[Op]:
        """Return the operation, unless the group was removed or is already past the range."""
        self.op.passed = self.op.removed = 0
        group = self._group
        if group not in group.queue.groups or group.floor >= self.op.floor:
            return ()
        return (self.op,)

    def apply(self) -> None:
        """Update the floor and the counts."""
        group, queue = self._group, self._group.queue
        group.floor = max(group.floor, self.op.floor)
        group.settled += self.op.passed
        group.committed += self.op.passed
        if self.op.removed:
            queue.count_removed(self.op.removed)
        for other in queue.groups:
            other.retired = 0  # retention must rescan messages that were held for this group


def register_offset_group(
    engine: Core, queue: str, group: str, start: int | str, max_hold_s: float | None
) -> int:
    """Create or update an offset group and return its id. See `Admin.feed_register`."""
    state = get_queue(engine, queue)
    check_group_name(group)
    start, after = ("beginning", start) if isinstance(start, int) else (start, 0)
    check_start(start, ("beginning", "end"))
    hold_ms = 0 if max_hold_s is None else max(1, round(max_hold_s * 1000))
    existing = find_group(state, group)
    if existing is None or existing.hold_ms not in {None, hold_ms}:
        engine.writer.run(DeclareOffsetGroupTask(engine, state, group, start, hold_ms, after))
        existing = get_group(state, group)
    if existing.hold_ms is None:
        raise InvalidOption(
            f"group {group!r} of queue {queue!r} has consumers and cannot store a reader's offset",
            hint="set the option `group` to another name",
            argument="group",
        )
    return existing.id


def commit_offset(engine: Core, queue: str, group: str, seq: int) -> None:
    """Validate and commit an offset. See `Admin.feed_commit`."""
    state = get_group(get_queue(engine, queue), group)
    if state.hold_ms is None:
        raise InvalidOption(
            f"group {group!r} of queue {queue!r} has consumers and cannot commit an offset",
            argument="group",
        )
    last = engine.store.last_seq
    if seq > last:
        raise MessagesGone(
            f"cannot commit offset {seq} for group {group!r} of queue {queue!r}: the database "
            f"ends at {last}, so it is older than the data that was read",
        )
    run_batches(engine, advance_offset(engine, state, seq))


def advance_offset(
    engine: Core, group: GroupState, seq: int, passed: int = 0
) -> Generator[Task, None, int]:
    """Advance an offset group to `seq`. Return `passed` plus the messages passed."""
    for after, upto in chain(seq_ranges(engine, group.queue, group.floor, seq), [(seq, seq)]):
        if group.floor >= seq or group not in group.queue.groups:
            break
        task = AdvanceOffsetTask(group, after, upto)
        yield with_record(task, lambda: [seq, passed + task.op.passed, 0])  # noqa: B023
        passed += task.op.passed
    return passed


def enforce_max_hold(engine: Core) -> Batches:
    """Advance offset groups past messages that are older than their maximum hold time."""
    for group in list(engine.groups()):
        if not group.hold_ms:
            continue
        store, cutoff = engine.store, engine.now_ms() - group.hold_ms
        upto = store.put_before(
            group.queue.id, max(group.floor, group.queue.floor), store.last_seq, cutoff
        )
        if upto is not None and (count := (yield from advance_offset(engine, group, upto))):
            queue, name = group.queue.name, group.name
            engine.events.emit("let_go", queue=queue, group=name, count=count, upto=upto)


def expire_read_messages(engine: Core) -> Batches:
    """Delete messages that only offset groups have read, once their retention has expired."""
    for queue in list(engine.queues.values()):
        offset_group = next((group for group in queue.groups if group.hold_ms is not None), None)
        if (retain := queue.policy.retain_ms) is None:
            continue
        cutoff = engine.now_ms() - retain
        if offset_group is None:
            _warn_if_unsettled(engine, queue, cutoff)
            continue
        # An offset group has no history, so its `retired` field holds the last seq scanned.
        read = min(group.floor for group in queue.groups)
        upto = engine.store.put_before(queue.id, offset_group.retired, read, cutoff)
        if not upto:
            continue
        for after, until in seq_ranges(engine, queue, offset_group.retired, upto):
            if queue.policy.retain_ms != retain:
                break
            yield RemoveSettledTask(queue, PruneScanned(queue.id, after, until, cutoff))
            offset_group.retired = until


def _warn_if_unsettled(engine: Core, queue: QueueState, cutoff: int) -> None:
    """Log once that a queue without groups has a message that is older than its retention."""
    if queue.groups or not queue.stored or queue.has_logged_unsettled:
        return
    oldest = queue.first_put_at(engine.store, queue.floor)
    if oldest is not None and oldest < cutoff:
        queue.has_logged_unsettled = True
        text = f"{describe_unsettled(queue.name)}; {UNSETTLED_HINT}"
        engine.events.log(LogEntry("embedq", logging.WARNING, text, fields={"queue": queue.name}))


def describe_unsettled(queue: str) -> str:
    """Explain why a queue that has `retain=` and no group never deletes a message."""
    return (
        f"queue {queue!r} has no consumer group, so its messages are never deleted: retain= "
        "applies only to messages that a group has settled"
    )


class SeekTask(Task):
    """Make the settled messages of a consumer group deliverable again, from a seq onward."""

    exclusive = True  # `apply` rebuilds the ready index

    def __init__(self, engine: Core, group: GroupState, op: Rewind) -> None:
        super().__init__(64)
        self._engine = engine
        self._group = group
        self._op = op

    def prepare(self) -> Sequence[Op]:
        """Return the operation."""
        self._op.spans = self._group.queue.spans()
        return (self._op,)

    def apply(self) -> None:
        """Lower the floor, update the count and rebuild the index."""
        group = self._group
        if group in group.queue.groups:
            group.floor = min(group.floor, max(self._op.seq - 1, 0))
            group.settled -= self._op.restored
            group.rescan_keys |= {lease.key for lease in group.leases.values()}
            self._engine.maintenance.expiry.rescan()
            rebuild_index(self._engine, group)


def seek_group(engine: Core, group: GroupState, seq: int) -> None:
    """Move a consumer group backward. See `Admin.seek`."""
    if type(seq) is not int or seq < 0:
        raise invalid_value("seq", seq, "a non-negative integer")
    if group.hold_ms is not None:
        raise InvalidOption(
            f"cannot seek in group {group.name!r} of queue {group.queue.name!r}: "
            "it stores the offset of an external reader",
            hint="use a consumer group",
            argument="group",
        )
    if seq <= engine.store.last_seq:
        with engine.prefetched.recalled(group.queue):
            commit_recorded(engine, SeekTask(engine, group, Rewind(group.id, seq)))


def group_position(engine: Core, group: GroupState) -> int:
    """Return the seq of the group's oldest unsettled message. See `Admin.position`."""
    engine.prefetched.settle_finished(group.queue)
    store, queue = engine.store, group.queue
    with engine.writer.entry, engine.writer.lock:
        engine.writer.settle()
        end = store.last_seq + 1
        if engine.counts_exact and group.settled >= queue.stored:
            return end
        after = max(group.current_floor(), queue.floor)
    while rows := queue.read(store, after, 1):
        after = rows[0].seq
        if group.id in store.unsettled(after):
            return after
    return end
