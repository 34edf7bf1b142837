"""Declarations of consumer groups, which create them without consuming from them.

A group that embedq has created by itself is *implied*. Until it is consumed from, the
application's declaration can still choose its start position.
"""

from __future__ import annotations

from collections.abc import Sequence

from embedq.broker.claims.refill import rebuild_index
from embedq.broker.core import Core
from embedq.broker.monitoring.stats import ensure_exact_counts
from embedq.broker.queues.offsets import SeekTask
from embedq.broker.queues.registry import DeclareGroupTask, ensure_group, find_group, is_consumed
from embedq.broker.state import GroupState, GroupUse, QueueState
from embedq.names import check_group_name
from embedq.storage.ops import Op, Rewind, SaveState
from embedq.storage.ops.groups import was_removed
from embedq.storage.writer import Task


class _SkipBacklogTask(Task):
    """Move an implied group to the end, where its declaration starts it."""

    exclusive = True  # `apply` rebuilds the ready index

    def __init__(self, engine: Core, group: GroupState) -> None:
        super().__init__(64)
        self._engine = engine
        self._group = group

    def prepare(self) -> Sequence[Op]:
        group = self._group
        state = (group.id, self._engine.store.last_seq, group.queue.stored)
        self._op = SaveState([], [state] if group in group.queue.groups else [], exact=False)
        return (self._op,)

    def apply(self) -> None:
        group, queue = self._group, self._group.queue
        for _, floor, settled in self._op.groups:
            group.floor, group.settled = floor, settled
            queue.needs_collect |= is_consumed(queue)
            rebuild_index(self._engine, group)


class _ImplyGroupTask(DeclareGroupTask):
    """Create a group for a put, unless a group of its name was removed."""

    def prepare(self) -> Sequence[Op]:
        op = self._op
        if self._engine.store.query(lambda db: was_removed(db, op.queue, op.name)):
            return ()
        return super().prepare()


def imply_group(engine: Core, queue: QueueState, name: str, use: GroupUse) -> None:
    """Create a group for a producer, unless it exists or was removed."""
    check_group_name(name)
    if find_group(queue, name) is None:
        engine.prefetched.settle_finished(queue)
        engine.writer.run(_ImplyGroupTask(engine, queue, name, "auto", use))
    elif use is GroupUse.DECLARED:
        ensure_group(engine, queue, name, "auto", use)


def declare_group(engine: Core, queue: QueueState, name: str, start: str, use: GroupUse) -> None:
    """Run `Admin.declare_group`."""
    existing = find_group(queue, name)
    if existing is not None and existing.use is GroupUse.IMPLIED:
        if start == "end":
            ensure_exact_counts(engine)
            engine.writer.run(_SkipBacklogTask(engine, existing))
        elif start == "beginning" and queue.policy.retain_ms is not None:
            engine.writer.run(SeekTask(engine, existing, Rewind(existing.id, 0)))
    ensure_group(engine, queue, name, start, use)
