"""Puts that store messages in several queues in one commit."""

from __future__ import annotations

from collections.abc import Sequence

from embedq.broker.claims.claim import abandon_wait
from embedq.broker.core import Core
from embedq.broker.puts.encoding import check_batch, check_drafts, row_from_draft
from embedq.broker.puts.put import BoundedPut, DropOldestPut, PutRequest, queue_full
from embedq.broker.state import QueueState, Waiter
from embedq.errors import InvalidOption
from embedq.message import Draft
from embedq.storage.ops import JoinRows, Op
from embedq.storage.rows import Row


class MultiQueuePut(BoundedPut):
    """Store the messages of several puts, or none if one of the queues is full or deleted."""

    __slots__ = ("_active", "_parts", "puts", "refusing")

    def __init__(
        self, engine: Core, parts: Sequence[tuple[QueueState, BoundedPut]], waiter: Waiter | None
    ) -> None:
        super().__init__(engine, parts[0][0], (), 0, waiter)
        self.size = sum(put.size for _, put in parts)
        #: The operation of each queue.
        self.puts = [put.op for _, put in parts]
        self.op = JoinRows(queue=0, put_at=0, rows=(), puts=self.puts)
        self.op.uses_reserve = True  # it stores nothing, so its parts decide
        self._parts = parts
        self._active: list[BoundedPut] = []
        #: The queue that caused the put to be refused.
        self.refusing: QueueState | None = None

    def prepare(self) -> Sequence[Op]:
        """Return the operations of all puts, or nothing."""
        self.full = self.enqueued = False
        # Computed once, because a prefetched job releases its unique key without the writer lock.
        excess = {put: put.excess() for _, put in self._parts}
        for queue, put in self._parts:
            is_deleted = queue.discard_put is not None
            if is_deleted or (not isinstance(put, DropOldestPut) and excess[put] > 0):
                self.full, self.refusing = True, queue
                self._active = [] if is_deleted else [put]
                return () if is_deleted else put.reserve(excess[put])
        self._active = [put for _, put in self._parts]
        return [*[op for put in self._active for op in put.reserve(excess[put])], self.op]

    def apply(self) -> None:
        """Apply the puts, or enqueue the waiter on the full queue."""
        for put in self._active:
            put.waiter = self.waiter
            put.apply()
            self.enqueued |= put.enqueued

    def undo(self) -> None:
        """Undo the puts."""
        for put in reversed(self._active):
            put.undo()


class _ExclusiveMultiQueuePut(MultiQueuePut):
    __slots__ = ()

    exclusive = True


class MultiQueueRequest(PutRequest):
    """A `PutRequest` for several queues. `queue` is the one that it waits for."""

    __slots__ = ("_requests",)

    def __init__(
        self,
        engine: Core,
        batches: Sequence[tuple[QueueState, Sequence[Row]]],
        timeout: float | None,
        put_at: int | None = None,
    ) -> None:
        queues = [queue for queue, _ in batches]
        if not queues or len(set(queues)) < len(queues):
            message = "expected one or more queues, each with one batch"
            raise InvalidOption(message, hint="merge the batches of each queue")
        sizes = [len(row.body) for _, rows in batches for row in rows]
        check_batch(queues[0], sizes, engine.limits)
        bounded = (queue for queue in queues if queue.policy.max_length is not None)
        super().__init__(engine, next(bounded, queues[0]), (), timeout)
        self.may_wait = timeout is None or timeout > 0
        self._requests = [PutRequest(engine, *batch, timeout, put_at) for batch in batches]

    @classmethod
    def from_batches(
        cls,
        engine: Core,
        batches: Sequence[tuple[QueueState, Sequence[Draft]]],
        timeout: float | None,
    ) -> MultiQueueRequest:
        """Return a request whose messages are timestamped now."""
        if batches:
            drafts = [draft for _, each in batches for draft in each]
            check_drafts(batches[0][0], drafts, engine.limits)
        now = engine.now_ms()
        rows = [(queue, [row_from_draft(d, now) for d in drafts]) for queue, drafts in batches]
        return cls(engine, rows, timeout, now)

    def next_task(self, waiter: Waiter | None) -> MultiQueuePut:
        """Return the next task to commit."""
        parts = [(request.queue, request.next_task(None)) for request in self._requests]
        is_exclusive = any(put.exclusive for _, put in parts)
        task_type = _ExclusiveMultiQueuePut if is_exclusive else MultiQueuePut
        return task_type(self.engine, parts, waiter if self.may_wait else None)

    def is_stored(self, task: BoundedPut) -> bool:
        """Return whether the task stored its messages. Raises QueueFull if it cannot retry."""
        if task.full and isinstance(task, MultiQueuePut):
            queue = self.queue = task.refusing or self.queue
            queue.check_exists()
            if not self.may_wait or queue.policy.when_full != "block":
                raise queue_full(queue)
        return not task.full

    def abandon(self, task: BoundedPut) -> None:
        """Withdraw the waiter from the queue that refused the task."""
        waiter, task.waiter = task.waiter, None
        if waiter is not None and isinstance(task, MultiQueuePut):
            abandon_wait(self.engine, (task.refusing or self.queue).blocked_puts, waiter)
