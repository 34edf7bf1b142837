"""Deletion of a queue."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from embedq.broker.batching import Batches, delete_rows, run_batches
from embedq.broker.core import Core, Progress, StoreOnlyTask
from embedq.broker.dead_letters import DeadLetterFilter, purge_dead_letters
from embedq.broker.jobs.cleanup import delete_all_orphans, delete_finished_jobs
from embedq.broker.maintenance.purge import purge_queue
from embedq.broker.queues.group_removal import detach_group
from embedq.broker.state import QueueState
from embedq.errors import EmbedqError
from embedq.policy import QueuePolicy
from embedq.storage.ops import DeleteQueue, Op
from embedq.storage.ops.bulk import GROUP_USAGE, QUEUE_JOB_HISTORY, QUEUE_KEYS, QUEUE_ROWS
from embedq.storage.read.job_cleanup import is_job_queue, keeps_keys
from embedq.storage.writer import Task


class _DeleteQueueTask(Task):
    """Delete a queue whose jobs up to the seq `after` have been deleted."""

    exclusive = True  # earlier puts must have updated the queue's seq range

    def __init__(self, engine: Core, queue: QueueState, after: int = 0) -> None:
        super().__init__(64)
        self._engine = engine
        self._queue = queue
        self.after = after

    def prepare(self) -> Sequence[Op]:
        queue = self._queue
        after = min([self.after, *(low for low, _ in queue.spans())])
        self.op = DeleteQueue(queue.id, after, queue.last)
        return (self.op,)

    def apply(self) -> None:
        _unregister(self._engine, self._queue)


def delete_queue(engine: Core, queue: QueueState, progress: Progress | None = None) -> int:
    """Delete a queue with its groups, messages and dead letters. Return the number of messages.

    The contents are deleted in batches first, so that other queues are not blocked. The last
    commit deletes the queue and what was added meanwhile. If the call is interrupted before that,
    the queue remains usable and the call can be repeated.
    """
    task = _DeleteQueueTask(engine, queue, engine.store.last_seq)
    count = purge_queue(engine, queue, progress)
    purge_dead_letters(engine, queue, DeadLetterFilter(), None)
    run_batches(engine, _delete_rest(engine, queue, task))
    count += task.op.removed
    engine.events.emit("queue_deleted", queue=queue.name, count=count)
    engine.events.forget_queue(queue.name)
    return count


def _delete_rest(engine: Core, queue: QueueState, final: _DeleteQueueTask) -> Batches:
    has_jobs = engine.store.query(lambda db: is_job_queue(db, queue.id))
    if has_jobs:
        yield from delete_finished_jobs(engine, queue.name, final.after)
    if not engine.store.query(lambda db: keeps_keys(db, queue.id)):
        yield from delete_rows(engine, QUEUE_KEYS, queue.id)
    for selection in QUEUE_ROWS:
        yield from delete_rows(engine, selection, queue.id)
    for group in list(queue.groups):
        yield from delete_rows(engine, GROUP_USAGE, group.id)
    if has_jobs:
        yield from delete_all_orphans(engine)
    queue.first_put_at(engine.store, 0)  # raises the floor past the purged messages
    yield final
    # The history could have gained rows until now. If the host is killed here, they expire later.
    yield from delete_rows(engine, QUEUE_JOB_HISTORY, queue.id)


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
