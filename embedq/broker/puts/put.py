"""Put tasks, direct handoff to waiting consumers, and enforcement of `max_length`.

A put normally adds its messages to each group's ready index. If a consumer is waiting and no other
message is ahead, the put leases the message to that consumer in the same commit. This direct
handoff saves one commit and one read of the body.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Sequence
from functools import partial
from itertools import repeat

from embedq.broker.claims.claim import abandon_wait, wait_until
from embedq.broker.claims.large_bodies import LARGE_BODY_BYTES, count_fitting
from embedq.broker.claims.ready import Entry
from embedq.broker.core import HANDLER_OF, Core
from embedq.broker.maintenance.purge import DropOldestTask
from embedq.broker.puts import debounce
from embedq.broker.puts.encoding import row_from_draft
from embedq.broker.state import ClaimOptions, GroupState, Lease, QueueState, Waiter
from embedq.errors import QueueFull
from embedq.message import Draft, Receipt
from embedq.storage.ops import DeleteQueue, Op, PutPlain, PutRows, Start
from embedq.storage.rows import Row, Stored
from embedq.storage.writer import Task


def _can_hand_off(engine: Core, group: GroupState, now: int) -> bool:
    """Return whether the group has a waiter and a new plain message would be delivered next."""
    index = group.index
    return (
        bool(group.waiters)
        and not (group.isolated or index.suspects)
        and group.last_put_commit != engine.writer.commits
        and index.needs_refill(1, now) is None
        and not index.has_ready
    )


class Handoff:
    """The direct handoff of one put's messages to the waiters of one group."""

    __slots__ = ("_assignments", "_counter", "_engine", "group", "positions")

    def __init__(self, engine: Core, group: GroupState) -> None:
        self._engine = engine
        self._assignments: list[tuple[Waiter, Sequence[int]]] = []
        self._counter = 0
        self.group = group
        #: Indexes within the put of the messages that are handed off.
        self.positions: Sequence[int] = ()

    def assign(self, put: PutPlain | PutRows, positions: Sequence[int], now: int) -> list[Start]:
        """Assign messages to waiters in FIFO order and return the delivery operations."""
        waiters = self.group.waiters
        starts: list[Start] = []
        done = 0
        self._counter = counter = self._engine.next_counter(len(positions))
        while done < len(positions):
            waiter = waiters.first()
            if waiter is None or waiter.claim_options is None or waiter.claim_options.limit < 1:
                break
            limit = waiter.claim_options.limit
            session = waiter.claim_options.session
            assigned = positions[done : done + limit]
            if waiter.claim_options.limit_bytes and self.group.queue.has_large_bodies:
                assigned = assigned[: count_fitting(map(put.body_size, assigned))]
            self._assignments.append((waiter, assigned))  # before removal, for `undo`
            waiters.remove(waiter)
            if starts and starts[-1].session == session:
                starts[-1].fresh += assigned
            else:
                start = Start(self.group.id, now, session, counter + done, list(assigned), [])
                start.put = put
                starts.append(start)
            done += len(assigned)
        self.positions = positions[:done]
        return starts

    def undo(self) -> None:
        """Restore the waiters in their original order."""
        for waiter, _ in reversed(self._assignments):
            self.group.waiters.restore(waiter)
        self.group.queue.has_waiters = True

    def deliver(self, message_at: Callable[[int], Stored | None]) -> None:
        """Register the leases and wake the waiters."""
        group, counter = self.group, self._counter
        for waiter, positions in self._assignments:
            options = waiter.claim_options
            assert options is not None  # noqa: S101  # checked by `assign`
            deadline = self._engine.monotonic() + options.lease_s
            leases = []
            for message in map(message_at, positions):
                if message is not None:
                    leases.append(_new_lease(options, message, counter, deadline))
                    counter += 1
            if not leases:  # the message was a duplicate
                group.waiters.restore(waiter)
                continue
            if max([len(lease.message.body) for lease in leases]) > LARGE_BODY_BYTES:
                group.queue.has_large_bodies = True
            # Recovery from an interruption keeps every registered lease, so the waiter must have
            # the leases before they are registered.
            waiter.handoff = leases
            for lease in leases:
                group.add_lease(lease)
            group.delivered += len(leases)
            self._engine.deadlines.add(deadline, leases)
            waiter.woken = False
            waiter.signal()


def _new_lease(options: ClaimOptions, message: Stored, counter: int, deadline: float) -> Lease:
    lease = Lease(options.group, message.seq, 1, counter, deadline, options.session)
    lease.liveness_check = options.liveness_check
    lease.message = message
    if message.priority or message.key is not None:
        lease.entry = Entry(message.priority, key=message.key, max_attempts=message.max_attempts)
    return lease


class PutTask(Task):
    """Base class for puts that support direct handoff."""

    __slots__ = ("_engine", "_handoffs", "_queue")

    def __init__(self, engine: Core, queue: QueueState, size: int) -> None:
        self.size = size
        self.gate = self.error = self.done = None  # `Task.__init__`, inlined for the hot path
        self._engine = engine
        self._queue = queue
        self._handoffs: list[Handoff] = []

    def _with_handoffs(self, put: PutPlain | PutRows) -> Sequence[Op]:
        """Return the put operation followed by the operations of its handoffs."""
        self._handoffs = []
        queue = self._queue
        if queue.discard_put is not None:
            # The put was queued behind the queue's deletion. Remove its rows in the same commit,
            # because a crash would otherwise leave messages that belong to no queue.
            return (put, DeleteQueue(queue.id, self._engine.store.last_seq, sys.maxsize))
        if not queue.has_waiters or queue.paused:
            return (put,)
        engine = self._engine
        now = engine.now_ms()
        ops: list[Op] = [put]
        has_waiters = False
        for group in queue.groups:
            if not group.waiters:
                continue
            has_waiters = True
            if _can_hand_off(engine, group, now):
                positions = self._deliverable(group, now)
                if positions:
                    handoff = Handoff(engine, group)
                    self._handoffs.append(handoff)
                    ops += handoff.assign(put, positions, now)
        queue.has_waiters = has_waiters
        return ops

    def _deliverable(self, group: GroupState, now: int) -> Sequence[int]:
        """Return the indexes of messages that an idle group can receive now, in delivery order."""
        raise NotImplementedError

    def _message_at(self, position: int) -> Stored | None:
        """Return the stored message at an index of the put, or None for a duplicate."""
        raise NotImplementedError

    def _deliver_handoffs(self) -> dict[GroupState, Sequence[int]]:
        """Complete the handoffs and return the handed-off indexes for each group."""
        for handoff in self._handoffs:
            handoff.deliver(self._message_at)
        return {handoff.group: handoff.positions for handoff in self._handoffs}

    def undo(self) -> None:
        """Undo the handoffs."""
        for handoff in self._handoffs:
            handoff.undo()
        self._handoffs = []


class PlainPut(PutTask):
    """Store plain messages."""

    __slots__ = ("_op",)

    def __init__(self, engine: Core, queue: QueueState, op: PutPlain, size: int) -> None:
        super().__init__(engine, queue, size + 64 * op.count)
        self._op = op

    def prepare(self) -> Sequence[Op]:
        """Return the put and its handoffs."""
        return self._with_handoffs(self._op)

    def _deliverable(self, group: GroupState, now: int) -> Sequence[int]:  # noqa: ARG002
        return range(self._op.count)

    def _message_at(self, position: int) -> Stored:
        op = self._op
        crc, body = op.items[2 * position : 2 * position + 2]
        seq = op.first + position
        return Stored(
            seq,
            op.queue,
            op.put_at,
            op.kind,
            int(crc),
            priority=0,
            due=None,
            expires=None,
            key=None,
            max_attempts=None,
            headers=None,
            body=bytes(body),
        )

    def apply(self) -> None:
        """Complete the handoffs, index the other messages and update the counts."""
        op, queue = self._op, self._queue
        if not self._handoffs:
            queue.put_applied(op)
            return
        handed = self._deliver_handoffs()
        queue.count_stored(op.count, op.first, op.first + op.count - 1)
        for group in queue.groups:
            handed_count = len(handed.get(group, ()))
            rest = op.count - handed_count
            if rest:
                group.index.put_plain(op.first + handed_count, rest)
                if group.waiters:
                    group.waiters.wake(rest)


class RowsPut(PutTask):
    """Store messages that may have headers or options."""

    __slots__ = ("_expires", "_priority", "_releases", "has_unique_keys", "op")

    def __init__(self, engine: Core, queue: QueueState, rows: Sequence[Row], now: int) -> None:
        size = 0
        self._priority = 0  # the highest
        self._expires: int | None = None  # the earliest
        self.has_unique_keys = False
        for row in rows:
            size += len(row.body)
            if row.priority > self._priority:  # noqa: PLR1730  # faster than `max`
                self._priority = row.priority
            if row.expires is not None and (self._expires is None or row.expires < self._expires):
                self._expires = row.expires
            if row.unique_key is not None:
                self.has_unique_keys = True
        super().__init__(engine, queue, size)
        is_handler = HANDLER_OF.get() is not None
        self.op = PutRows(queue.id, now, rows, is_handler, is_last=queue.is_last_attempt)
        self._releases: Sequence[Task] = ()

    def prepare(self) -> Sequence[Op]:
        """Return the put and its handoffs."""
        if self.has_unique_keys:
            ops: Sequence[Op] = [*self._prepare_keys(), *self._with_handoffs(self.op)]
        else:
            ops = self._with_handoffs(self.op)
        number = self._engine.writer.commits
        for group in self._queue.groups:
            group.last_put_commit = number
        return ops

    def _prepare_keys(self) -> list[Op]:
        """Tell the operation the real state of leased calls, and return the releases it needs."""
        op, queue = self.op, self._queue
        if not op.holders:  # otherwise the check of `max_length` relies on the earlier state
            op.prefetched = self._engine.prefetched.has_finished(queue)
        op.callers = debounce.find_callers(self._engine, op)
        may_wait = [row.max_delay_ms is not None or bool(op.caller_of(row)) for row in op.rows]
        if not any(may_wait):
            return []
        queue.has_unique_keys = True
        # A due time prevents a direct handoff and gives the call an entry that claims check.
        op.rows = [
            row._replace(due=op.put_at) if waits and not row.due else row
            for row, waits in zip(op.rows, may_wait, strict=True)
        ]
        op.is_leased = partial(debounce.is_leased, queue)
        self._releases = debounce.recall_holders(self._engine, queue, op)
        return [each for task in self._releases for each in task.prepare()]

    def undo(self) -> None:
        """Undo the handoffs and the releases."""
        super().undo()
        for task in self._releases:
            task.undo()
        self._releases = ()

    def receipts(self) -> list[Receipt]:
        """Return one receipt per row. Valid after the commit."""
        op, ids = self.op, self._engine.ids
        if len(op.stored) == len(op.seqs):
            return list(map(Receipt, repeat(ids), op.seqs))
        stored = set(op.stored)
        return [Receipt(ids, seq, index not in stored) for index, seq in enumerate(op.seqs)]

    def _deliverable(self, group: GroupState, now: int) -> Sequence[int]:
        rows, index = self.op.rows, group.index
        if len(rows) > 1 and any(row.dedup_key is not None or row.unique_key for row in rows):
            return ()  # the order depends on which rows turn out to be duplicates
        if not all(stream.live for stream in index.streams):
            return ()  # a message that is not loaded yet may be ahead
        heads: dict[str, int] = {}
        for position, row in enumerate(rows):
            if row.key is not None:
                heads.setdefault(row.key, position)
        deliverable: list[int] = []
        for position in sorted(range(len(rows)), key=lambda position: -rows[position].priority):
            row = rows[position]
            if row.due is not None:
                continue
            if row.key is not None and (row.key in index.keys or heads[row.key] != position):
                continue  # blocked by an earlier message with the same key
            if row.expires is not None and row.expires <= now:
                return ()  # leave it to a claim, which dead-letters expired messages
            deliverable.append(position)
        return deliverable

    def _message_at(self, position: int) -> Stored | None:
        op = self.op
        if not op.stored:
            return None  # a put with a dedup key is only handed off if it has a single row
        message = Stored(op.seqs[position], op.queue, op.put_at, *op.rows[position][:9])
        return message._replace(body=bytes(message.body))

    def apply(self) -> None:  # noqa: C901 - calls cost time here
        """Complete the handoffs, index the other messages and update the counts."""
        op, queue = self.op, self._queue
        handed: dict[GroupState, frozenset[int]] = {}
        if self._handoffs:
            handed = {group: frozenset(each) for group, each in self._deliver_handoffs().items()}
        if op.stored:
            queue.count_stored(len(op.stored), op.seqs[op.stored[0]], op.seqs[op.stored[-1]])
            if self._expires is not None:
                self._engine.maintenance.expiry.rescan(self._expires)
            if self._priority:
                self._engine.recalls.recall(queue.id, below=self._priority)
        for position in op.stored:
            seq, row = op.seqs[position], op.rows[position]
            for group in queue.groups:
                if position in handed.get(group, ()):
                    continue
                index = group.index
                index.put_row(seq, row.priority, row.due, row.key, row.max_attempts, op.put_at)
        if op.replaced or self._releases:
            debounce.apply(self._engine, queue, self._releases, op)
        for group in queue.groups:
            if group.waiters:
                group.waiters.wake(len(op.stored) - len(handed.get(group, ())))
                self._engine.maintenance.wake_for(group)


def queue_length(queue: QueueState) -> int:
    """Return the number of messages that at least one group has not settled."""
    return queue.length


def excess_length(queue: QueueState, count: int) -> int:
    """Return how far `count` more messages would exceed `max_length`; at most 0 if they fit."""
    max_length = queue.policy.max_length
    return 0 if max_length is None else queue_length(queue) + queue.reserved + count - max_length


class BoundedPut(RowsPut):
    """Store messages if all of them fit within the queue's `max_length`."""

    __slots__ = ("_reserved", "enqueued", "full", "waiter")

    def __init__(
        self,
        engine: Core,
        queue: QueueState,
        rows: Sequence[Row],
        now: int,
        waiter: Waiter | None = None,
    ) -> None:
        super().__init__(engine, queue, rows, now)
        #: Enqueued if the queue is full. Cleared if the caller is interrupted.
        self.waiter = waiter
        self._reserved = 0
        #: Whether the put was refused because the queue was full.
        self.full = False
        #: Whether the queue was still full after the commit and the waiter was enqueued.
        self.enqueued = False

    def prepare(self) -> Sequence[Op]:
        """Return the put and its handoffs, or nothing if the queue is full."""
        return self.reserve(self.excess())

    def reserve(self, excess: int) -> Sequence[Op]:
        """Prepare with a result of `excess`, and keep the capacity from the rest of the commit."""
        queue = self._queue
        self.full = self.enqueued = False
        ops = self._handle_overflow(excess) if excess > 0 else []
        if self.full:
            return ()
        self._reserved = len(self.op.rows)
        queue.reserved += self._reserved
        return [*ops, *super().prepare()]

    def excess(self) -> int:
        """Return the `excess_length` of the put. A row whose key is held needs no space."""
        queue, op, count = self._queue, self.op, len(self.op.rows)
        op.holders = ()
        if excess_length(queue, count) > 0 and any(x.dedup_key or x.unique_key for x in op.rows):
            if self.has_unique_keys:
                op.prefetched = self._engine.prefetched.has_finished(queue)
                op.is_leased = partial(debounce.is_leased, queue)
                op.callers = debounce.find_callers(self._engine, op)
            count -= self._engine.store.query(op.count_held)
        return excess_length(queue, count) if count else 0

    def _handle_overflow(self, excess: int) -> list[Op]:  # noqa: ARG002  # used by the subclass
        """Refuse the put."""
        self.full = True
        return []

    def apply(self) -> None:
        """Convert the reservation into stored messages, or enqueue the waiter."""
        if self.full:
            # Read once: `PutRequest.abandon` clears it without the lock.
            waiter = self.waiter
            if waiter is not None and excess_length(self._queue, len(self.op.rows)) > 0:
                self.enqueued = self._queue.blocked_puts.enqueue(waiter)
            return
        self._unreserve()
        super().apply()
        if self._queue.blocked_puts and (unused := len(self.op.rows) - len(self.op.stored)):
            # This put may have been woken for space that its duplicates have not used.
            self._queue.blocked_puts.wake(min(unused, -excess_length(self._queue, 0)))

    def undo(self) -> None:
        """Cancel the reservation and the handoffs."""
        self._unreserve()
        super().undo()

    def _unreserve(self) -> None:
        self._queue.reserved -= self._reserved
        self._reserved = 0


class _KeyedPut(BoundedPut):
    """A put with unique keys, which a claim in the same commit could release after `excess`."""

    exclusive = True


class DropOldestPut(BoundedPut):
    """Store messages, dropping the oldest ones if the queue is full."""

    __slots__ = ("_drop",)

    _drop: DropOldestTask | None

    exclusive = True  # `prepare` reads the oldest messages from the store

    def reserve(self, excess: int) -> Sequence[Op]:
        """Return the drops and the put."""
        self._drop = None
        return super().reserve(excess)

    def _handle_overflow(self, excess: int) -> list[Op]:
        op = self.op
        self._drop = DropOldestTask(self._engine, self._queue, excess, len(op.rows), op.holders)
        return list(self._drop.prepare())

    def apply(self) -> None:
        """Apply the drops, emit `dropped` and apply the put."""
        if self._drop is not None:
            self._drop.apply()
            count = len(self._drop.removed)
            self._engine.events.emit("dropped", times=count, queue=self._queue.name, count=count)
        super().apply()


def check_fits(queue: QueueState, count: int) -> None:
    """Raise QueueFull if `count` messages would not fit even in an empty queue."""
    queue.check_exists()
    max_length = queue.policy.max_length
    if max_length is not None and count > max_length:
        raise QueueFull(
            f"queue {queue.name!r}: a batch of {count} messages exceeds max_length={max_length}",
            hint="split the batch, or increase max_length",
            limit="max_length",
        )


def queue_full(queue: QueueState) -> QueueFull:
    """Return the error for a full queue."""
    policy = queue.policy
    return QueueFull(
        f"queue {queue.name!r} is full: it holds {queue_length(queue)} messages, "
        f"max_length={policy.max_length}"
    )


def needs_recount(engine: Core, queue: QueueState) -> bool:
    """Return whether outdated counts could make a put refuse or drop messages needlessly."""
    return queue.policy.max_length is not None and not engine.counts_exact


class PutRequest:
    """The state of one put that may wait for capacity, shared by the sync and async drivers."""

    __slots__ = ("_put_at", "_rows", "deadline", "engine", "may_wait", "queue")

    def __init__(
        self,
        engine: Core,
        queue: QueueState,
        rows: Sequence[Row],
        timeout: float | None,
        put_at: int | None = None,
    ) -> None:
        check_fits(queue, len(rows))
        self.engine = engine
        self.queue = queue
        self._rows = rows
        self._put_at = put_at
        self.may_wait = queue.policy.when_full == "block" and (timeout is None or timeout > 0)
        self.deadline = None if timeout is None else engine.monotonic() + timeout

    @classmethod
    def from_drafts(
        cls, engine: Core, queue: QueueState, drafts: Sequence[Draft], timeout: float | None
    ) -> PutRequest:
        """Return a request whose messages are timestamped now."""
        now = engine.now_ms()
        return cls(engine, queue, [row_from_draft(draft, now) for draft in drafts], timeout, now)

    @property
    def remaining(self) -> float:
        """The seconds until the timeout."""
        return math.inf if self.deadline is None else self.deadline - self.engine.monotonic()

    def next_task(self, waiter: Waiter | None) -> BoundedPut:
        """Return the next task to commit."""
        self.queue.check_exists()
        policy = self.queue.policy
        task_type = BoundedPut
        if policy.max_length is not None and policy.when_full == "drop_oldest":
            task_type = DropOldestPut
        elif policy.max_length is not None and any(row.unique_until_start for row in self._rows):
            task_type = _KeyedPut
        now = self.engine.now_ms() if self._put_at is None else self._put_at
        return task_type(
            self.engine, self.queue, self._rows, now, waiter if self.may_wait else None
        )

    def is_stored(self, task: BoundedPut) -> bool:
        """Return whether the task stored its messages. Raises QueueFull if it cannot retry."""
        if task.full and not self.may_wait:
            raise queue_full(self.queue)
        return not task.full

    def abandon(self, task: BoundedPut) -> None:
        """Withdraw the waiter of an interrupted put, whose task may still be committed."""
        waiter, task.waiter = task.waiter, None
        if waiter is not None:
            abandon_wait(self.engine, self.queue.blocked_puts, waiter)


def put_bounded(
    engine: Core, queue: QueueState, drafts: Sequence[Draft], timeout: float | None = None
) -> list[Receipt]:
    """Store messages in a bounded queue. See `Engine.put_drafts`."""
    return run_put(PutRequest.from_drafts(engine, queue, drafts, timeout))


def run_put(request: PutRequest) -> list[Receipt]:
    """Commit a put, and wait for capacity if the request allows it."""
    engine = request.engine
    if needs_recount(engine, request.queue):
        engine.maintenance.recount()
    waiter, warned = Waiter(), False
    while True:
        task = request.next_task(waiter)
        try:
            engine.writer.run(task)
            if request.is_stored(task):
                return task.receipts()
            if task.enqueued:  # after a timeout, try once more without waiting
                from embedq.broker.waiting import stalls  # noqa: PLC0415  # lazy import

                waiters, woken = request.queue.blocked_puts, False
                while not (woken or warned) and request.remaining > stalls.WARN_AFTER_S:
                    woken = waiter.wait(stalls.WARN_AFTER_S)
                    warned = not woken and stalls.check_put(engine, [request.queue])
                deadline = 0.0 if woken else request.deadline
                request.may_wait = wait_until(engine, waiters, waiter, deadline) or woken
        except BaseException:
            request.abandon(task)
            raise
