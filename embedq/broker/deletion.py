"""Deletion of a queue."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from embedq.broker.core import Core, Progress, StoreOnlyTask
from embedq.broker.dead_letters import DeadLetterFilter, purge_dead_letters
from embedq.broker.purge import detach_group, purge_queue
from embedq.broker.state import QueueState
from embedq.errors import EmbedqError
from embedq.policy import QueuePolicy
from embedq.storage.ops import DeleteQueue, Op
from embedq.storage.writer import Task


class _DeleteQueueTask(Task):
    __slots__ = ("_engine", "_queue", "op")

    exclusive = True  # earlier puts must have updated the queue's seq range

    def __init__(self, engine: Core, queue: QueueState) -> None:
        super().__init__(64)
        self._engine = engine
        self._queue = queue

    def prepare(self) -> Sequence[Op]:
        spans = self._queue.spans() or [(0, 0)]
        self.op = DeleteQueue(self._queue.id, spans[0][0], spans[-1][1])
        return (self.op,)

    def apply(self) -> None:
        _unregister(self._engine, self._queue)


def delete_queue(engine: Core, queue: QueueState, progress: Progress | None = None) -> int:
    """Delete a queue with its groups, messages and dead letters. Return the number of messages.

    The contents are purged in batches first, so that other queues are not blocked. If the call is
    interrupted, the queue remains usable and the call can be repeated.
    """
    count = purge_queue(engine, queue, progress)
    purge_dead_letters(engine, queue, DeadLetterFilter(), None)
    queue.first_put_at(engine.store, 0)  # raises the floor past the purged messages
    task = _DeleteQueueTask(engine, queue)
    engine.writer.run(task)
    count += task.op.removed
    engine.events.emit("queue_deleted", queue=queue.name, count=count)
    engine.events.forget_queue(queue.name)
    return count


def _unregister(engine: Core, queue: QueueState) -> None:
    """Invalidate a deleted queue, its groups and its leases, and wake all that wait for them."""

    def discard_put(first: int) -> None:
        # A put that began before the deletion and was committed after it counts as deleted.
        with suppress(EmbedqError):
            op = DeleteQueue(queue.id, first - 1, engine.store.last_seq)
            engine.pending_releases.send(StoreOnlyTask(op))

    if queue.discard_put is None:
        for name, count in queue.event_counts().items():  # totals must not decrease
            engine.events.add(name, None, count)
    queue.discard_put = discard_put
    # Puts to a bounded queue check that it exists, so the other put paths need no check.
    queue.policy = QueuePolicy(max_length=1)
    queue.stored = queue.dead = queue.last = 0
    for group in list(queue.groups):
        detach_group(group)
    queue.blocked_puts.wake_all()
    queue.joiners.wake_all()
    engine.recalls.recall(queue.id)
    if engine.queues.get(queue.name) is queue:
        del engine.queues[queue.name]


def drop_deleted(engine: Core) -> None:
    """Apply deletions that were committed by an interrupted caller. Requires the writer lock."""
    queues, groups = engine.store.catalogue()
    queue_ids, group_ids = {row.id for row in queues}, {row.id for row in groups}
    for queue in list(engine.queues.values()):
        if queue.id not in queue_ids:
            _unregister(engine, queue)
    for group in engine.groups():
        if group.id not in group_ids:
            detach_group(group)
