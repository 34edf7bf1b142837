"""Offset groups: the committed offsets of external readers such as Spark.

An offset group has no consumers; its floor is the committed offset. Messages above the floor are
kept until the reader commits a later offset, the group is removed, or its maximum hold time ends.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from embedq.broker.core import Core, RemoveSettledTask
from embedq.broker.registry import DeclareGroupTask, check_start, find_group, get_group, get_queue
from embedq.broker.state import GroupState, QueueState
from embedq.errors import InvalidOption, MessagesGone
from embedq.names import check_group_name
from embedq.storage.held import Advance, Hold, Lapse
from embedq.storage.ops import Op
from embedq.storage.writer import Task

#: Seqs that a position passes in one commit: others are served between two.
SEQS_PER_COMMIT: Final = 5_000
#: Stretches of one round of the upkeep.
_COMMITS_PER_PASS: Final = 20


class DeclareOffsetGroupTask(DeclareGroupTask):
    """Create a group that is a position, or change how long messages are held for it."""

    __slots__ = ("_hold_ms",)

    def __init__(
        self, engine: Core, queue: QueueState, name: str, start: str, hold_ms: int
    ) -> None:
        super().__init__(engine, queue, name, start)
        self._hold_ms = hold_ms

    def prepare(self) -> Sequence[Op]:
        """Look again: consumers may have got the name meanwhile, and they keep it."""
        ops = super().prepare()
        existing = find_group(self._queue, self._op.name)
        if existing is not None and existing.hold_ms is None:
            return ()
        return (*ops, Hold(self._op, self._hold_ms))

    def apply(self) -> None:
        """Add the group, or tell the one that is there."""
        super().apply()
        existing = find_group(self._queue, self._op.name)
        if existing is not None and self._op.row is not None:
            existing.hold_ms = self._op.row.hold_ms


class AdvanceOffsetTask(Task):
    """Move a position over a stretch of its queue."""

    __slots__ = ("_group", "op")

    alone = True  # what others settle in the same commit would be counted twice

    def __init__(self, group: GroupState, floor: int) -> None:
        super().__init__(64)
        self._group = group
        self.op = Advance(group.id, floor)

    def prepare(self) -> Sequence[Op]:
        """Return the operation, unless the group is gone or further already."""
        self.op.passed = self.op.removed = 0
        group = self._group
        if group not in group.queue.groups or group.floor >= self.op.floor:
            return ()
        return (self.op,)

    def apply(self) -> None:
        """Count, and let go what others have settled long ago."""
        group, queue = self._group, self._group.queue
        group.floor = max(group.floor, self.op.floor)
        group.settled += self.op.passed
        if self.op.removed:
            queue.count_removed(self.op.removed)
        for other in queue.groups:
            other.retired = 0  # what was passed over for this one's sake may go now


def register_offset_group(
    engine: Core, queue: str, group: str, start: str, max_hold_s: float | None
) -> int:
    """Create or update an offset group and return its id. See `Admin.feed_register`."""
    state = get_queue(engine, queue)
    check_group_name(group)
    check_start(start, ("beginning", "end"))
    hold_ms = 0 if max_hold_s is None else max(1, round(max_hold_s * 1000))
    existing = find_group(state, group)
    if existing is None or existing.hold_ms not in {None, hold_ms}:
        engine.writer.run(DeclareOffsetGroupTask(engine, state, group, start, hold_ms))
        existing = get_group(state, group)
    if existing.hold_ms is None:
        raise InvalidOption(
            f"group {group!r} of queue {queue!r} has consumers: no position of a reader",
            hint="set the option `group` to another name",
            argument="group",
        )
    return existing.id


def commit_offset(engine: Core, queue: str, group: str, seq: int) -> None:
    """Validate and commit an offset. See `Admin.feed_commit`."""
    state = get_group(get_queue(engine, queue), group)
    if state.hold_ms is None:
        raise InvalidOption(
            f"group {group!r} of queue {queue!r} has consumers, who settle by themselves",
            argument="group",
        )
    last = engine.store.last_seq
    if seq > last:
        raise MessagesGone(
            f"group {group!r} of queue {queue!r} is to be moved to {seq}, and this database "
            f"ends at {last}: it is older than what was read",
        )
    advance_offset(engine, state, seq)


def advance_offset(engine: Core, group: GroupState, seq: int) -> int:
    """Move a position up to `seq`, in parts; return how many messages it has passed."""
    passed = 0
    while group.floor < seq and group in group.queue.groups:
        task = AdvanceOffsetTask(group, min(seq, _range_end(engine, group.queue, group.floor)))
        engine.writer.run(task)
        passed += task.op.passed
    return passed


def _range_end(engine: Core, queue: QueueState, after: int) -> int:
    """Return where the next stretch ends; a long gap between seqs costs nothing."""
    following = engine.store.range(queue.id, after, 1)
    return (following[0].seq if following else engine.store.last_seq) + SEQS_PER_COMMIT - 1


def enforce_max_hold(engine: Core) -> None:
    """Move positions on that have held messages for too long. A chore of the upkeep."""
    for group in list(engine.groups()):
        if not group.hold_ms:
            continue
        store, cutoff = engine.store, engine.now_ms() - group.hold_ms
        upto = store.put_before(group.queue.id, group.floor, store.last_seq, cutoff)
        if upto is not None and (count := advance_offset(engine, group, upto)):
            queue, name = group.queue.name, group.name
            engine.events.emit("let_go", queue=queue, group=name, count=count, upto=upto)


def expire_read_messages(engine: Core) -> None:
    """Remove what only positions have read and whose retention is over. A chore of the upkeep."""
    for queue in list(engine.queues.values()):
        offset_group = next((group for group in queue.groups if group.hold_ms is not None), None)
        if queue.policy.retain_ms is None or offset_group is None:
            continue
        cutoff = engine.now_ms() - queue.policy.retain_ms
        # Nothing is closed in a position: it remembers a seq there, and a move begins anew.
        read = min(group.floor for group in queue.groups)
        upto = engine.store.put_before(queue.id, offset_group.retired, read, cutoff) or 0
        for _ in range(_COMMITS_PER_PASS):
            after = offset_group.retired
            if after >= upto:
                break
            until = min(upto, _range_end(engine, queue, after))
            engine.writer.run(RemoveSettledTask(queue, Lapse(queue.id, after, until, cutoff)))
            offset_group.retired = until
