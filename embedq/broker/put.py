"""Put tasks, direct handoff to waiting consumers, and enforcement of `max_length`.

A put normally adds its messages to each group's ready index. If a consumer is waiting and no other
message is ahead, the put leases the message to that consumer in the same commit. This direct
handoff saves one commit and one read of the body.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from embedq.broker.claim import LARGE_BODY_BYTES, abandon_wait, wait_until
from embedq.broker.core import Core
from embedq.broker.encoding import row_from_draft
from embedq.broker.purge import CancelTask
from embedq.broker.ready import Entry
from embedq.broker.state import GroupState, Lease, QueueState, Waiter
from embedq.errors import QueueFull
from embedq.message import Draft, Receipt
from embedq.storage.ops import Op, PutPlain, PutRows, Start
from embedq.storage.rows import Row, Stored
from embedq.storage.writer import Task


def _can_hand_off(engine: Core, group: GroupState, now: int) -> bool:
    """Whether a plain message put now would be the next of a group, and somebody waits for it."""
    index = group.index
    return (
        bool(group.waiters)
        and not (group.isolated or index.suspects)
        and group.last_put_commit != engine.writer.groups
        and index.needs_refill(1, now) is None
        and not index.has_ready
    )


class Handoff:
    """What one put hands over to the waiters of one group."""

    __slots__ = ("_assignments", "_counter", "_engine", "group", "positions")

    def __init__(self, engine: Core, group: GroupState) -> None:
        self._engine = engine
        self._assignments: list[tuple[Waiter, Sequence[int]]] = []
        self._counter = 0
        self.group = group
        #: Of the messages in their put.
        self.positions: Sequence[int] = ()

    def assign(self, put: PutPlain | PutRows, positions: Sequence[int], now: int) -> list[Start]:
        """Share messages out among those who wait, the longest first; return their deliveries."""
        waiters = self.group.waiters
        starts: list[Start] = []
        done = 0
        self._counter = counter = self._engine.next_counter(len(positions))
        while done < len(positions):
            waiter = waiters.first()
            if waiter is None or waiter.claim_options is None or waiter.claim_options.limit < 1:
                break
            _, limit, _, session = waiter.claim_options
            assigned = positions[done : done + limit]
            self._assignments.append((waiter, assigned))  # first: `undo` finds it here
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
        """Nothing was stored: they wait on, in their order."""
        for waiter, _ in reversed(self._assignments):
            self.group.waiters.restore(waiter)
        self.group.queue.has_waiters = True

    def deliver(self, message_at: Callable[[int], Stored | None]) -> None:
        """Enter the leases and wake their holders."""
        group, counter = self.group, self._counter
        for waiter, positions in self._assignments:
            assert waiter.claim_options is not None  # noqa: S101  # else it has no share
            deadline = self._engine.monotonic() + waiter.claim_options.lease_s
            leases = []
            for message in map(message_at, positions):
                if message is not None:
                    leases.append(_new_lease(group, message, counter, deadline))
                    counter += 1
            if not leases:  # it was a duplicate
                group.waiters.restore(waiter)
                continue
            if max([len(lease.message.body) for lease in leases]) > LARGE_BODY_BYTES:
                group.queue.has_large_bodies = True
            # In this order: whoever settles an interruption keeps what the table has, and that
            # must have reached its holder.
            waiter.handoff = leases
            for lease in leases:
                group.add_lease(lease)
            group.delivered += len(leases)
            self._engine.deadlines.add(deadline, leases)
            waiter.woken = False
            waiter.signal()


def _new_lease(group: GroupState, message: Stored, counter: int, deadline: float) -> Lease:
    lease = Lease(group, message.seq, 1, counter, deadline)
    lease.message = message
    if message.priority or message.key is not None:
        lease.entry = Entry(message.priority, key=message.key, max_attempts=message.max_attempts)
    return lease


class PutTask(Task):
    """A put that looks for waiters."""

    __slots__ = ("_engine", "_handoffs", "_queue")

    def __init__(self, engine: Core, queue: QueueState, size: int) -> None:
        super().__init__(size)
        self._engine = engine
        self._queue = queue
        self._handoffs: list[Handoff] = []

    def _with_handoffs(self, put: PutPlain | PutRows) -> Sequence[Op]:
        """Return the put, and the deliveries that begin with it."""
        self._handoffs = []
        queue = self._queue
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
        """Return the positions of what may be delivered at once to an idle group, in order."""
        raise NotImplementedError

    def _message_at(self, position: int) -> Stored | None:
        """Return a message as it was stored; None for a duplicate."""
        raise NotImplementedError

    def _deliver_handoffs(self) -> dict[GroupState, Sequence[int]]:
        """Wake those who have got something; return which positions each group has handed."""
        for handoff in self._handoffs:
            handoff.deliver(self._message_at)
        return {handoff.group: handoff.positions for handoff in self._handoffs}

    def undo(self) -> None:
        """Nothing was stored."""
        for handoff in self._handoffs:
            handoff.undo()
        self._handoffs = []


class PlainPut(PutTask):
    """Store messages that have nothing but a body."""

    __slots__ = ("_op",)

    def __init__(self, engine: Core, queue: QueueState, op: PutPlain, size: int) -> None:
        super().__init__(engine, queue, size + 64 * op.count)
        self._op = op

    def prepare(self) -> Sequence[Op]:
        """Return the put."""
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
        """Hand over what somebody waits for, offer the rest to every group, and count."""
        op, queue = self._op, self._queue
        if not self._handoffs:
            queue.put_applied(op)
            return
        handed = self._deliver_handoffs()
        queue.stored += op.count
        queue.puts += op.count
        queue.last = op.first + op.count - 1
        for group in queue.groups:
            handed_count = len(handed.get(group, ()))
            rest = op.count - handed_count
            if rest:
                group.index.put_plain(op.first + handed_count, rest)
                if group.waiters:
                    group.waiters.wake(rest)


class RowsPut(PutTask):
    """Store messages of any kind."""

    __slots__ = ("op",)

    def __init__(self, engine: Core, queue: QueueState, rows: Sequence[Row], now: int) -> None:
        super().__init__(engine, queue, sum(len(row.body) for row in rows))
        self.op = PutRows(queue.id, now, rows)

    def prepare(self) -> Sequence[Op]:
        """Return the put."""
        ops = self._with_handoffs(self.op)
        number = self._engine.writer.groups
        for group in self._queue.groups:
            # Another put of this commit cannot know what of this one comes before its own.
            group.last_put_commit = number
        return ops

    def receipts(self) -> list[Receipt]:
        """Return one receipt per row. Valid after the commit."""
        stored, ids = set(self.op.stored), self._engine.ids
        return [Receipt(ids, seq, index not in stored) for index, seq in enumerate(self.op.seqs)]

    def _deliverable(self, group: GroupState, now: int) -> Sequence[int]:
        rows, index = self.op.rows, group.index
        if len(rows) > 1 and any(row.dedup_key is not None for row in rows):
            return ()  # which of them will be stored, and thereby come before others?
        if not all(stream.live for stream in index.streams):
            return ()  # the store may have earlier ones, of a key or another priority
        heads: dict[str, int] = {}
        for position, row in enumerate(rows):
            if row.key is not None:
                heads.setdefault(row.key, position)
        deliverable: list[int] = []
        for position in sorted(range(len(rows)), key=lambda position: -rows[position].priority):
            row = rows[position]
            if row.due is not None:
                continue  # it waits for its time
            if row.key is not None and (row.key in index.keys or heads[row.key] != position):
                continue  # it waits for an earlier one of its key
            if row.expires is not None and row.expires <= now:
                return ()  # a claim would come across it
            deliverable.append(position)
        return deliverable

    def _message_at(self, position: int) -> Stored | None:
        op = self.op
        if not op.stored:
            return None  # a duplicate, which comes alone
        message = Stored(op.seqs[position], op.queue, op.put_at, *op.rows[position][:9])
        return message._replace(body=bytes(message.body))

    def apply(self) -> None:
        """Hand over what somebody waits for, offer the rest to every group, and count."""
        op, queue = self.op, self._queue
        now = self._engine.now_ms()
        handed = {
            group: frozenset(positions) for group, positions in self._deliver_handoffs().items()
        }
        queue.stored += len(op.stored)
        queue.puts += len(op.stored)
        for position in op.stored:
            seq, row = op.seqs[position], op.rows[position]
            queue.last = seq
            for group in queue.groups:
                if position in handed.get(group, ()):
                    continue
                index = group.index
                index.put_row(seq, row.priority, row.due, row.key, row.max_attempts, now)
        for group in queue.groups:
            if group.waiters:
                group.waiters.wake(len(op.stored) - len(handed.get(group, ())))
                self._engine.maintenance.wake_at(group.index.next_due())


def queue_length(queue: QueueState) -> int:
    """Return how many messages a queue holds that some group is not done with."""
    if queue.policy.retain_ms is None or not queue.groups:
        return queue.stored
    return queue.stored - min(group.settled for group in queue.groups)


def excess_length(queue: QueueState, count: int) -> int:
    """Return how far `count` more messages would exceed `max_length`; at most 0 if they fit."""
    max_length = queue.policy.max_length
    return 0 if max_length is None else queue_length(queue) + queue.reserved + count - max_length


class BoundedPut(RowsPut):
    """Store messages if there is room for all of them."""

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
        #: Who waits if there is no room. None: nobody, or somebody who has given up meanwhile.
        self.waiter = waiter
        self._reserved = 0
        #: Nothing was stored: there was no room.
        self.full = False
        #: And there still was none when the commit was over: the waiter was enlisted.
        self.enqueued = False

    def prepare(self) -> Sequence[Op]:
        """Take places, so that puts of the same commit do not count on the same ones."""
        queue = self._queue
        excess = excess_length(self._queue, len(self.op.rows))
        self.full = self.enqueued = False
        ops = self._handle_overflow(excess) if excess > 0 else []
        if self.full:
            return ()
        self._reserved = len(self.op.rows)
        queue.reserved += self._reserved
        return [*ops, *super().prepare()]

    def _handle_overflow(self, excess: int) -> list[Op]:  # noqa: ARG002  # the one who drops needs it
        """Find no room."""
        self.full = True
        return []

    def apply(self) -> None:
        """Give the places back: the messages count by themselves now."""
        if self.full:
            # One look: `give_up` may clear it meanwhile, and then lets it leave.
            waiter = self.waiter
            if waiter is not None and excess_length(self._queue, len(self.op.rows)) > 0:
                self.enqueued = self._queue.blocked_puts.enqueue(waiter)
            return
        self._unreserve()
        super().apply()

    def undo(self) -> None:
        """Nothing was stored."""
        self._unreserve()
        super().undo()

    def _unreserve(self) -> None:
        self._queue.reserved -= self._reserved
        self._reserved = 0


class DropOldestPut(BoundedPut):
    """Store messages; the oldest ones make room."""

    __slots__ = ("_drop",)

    _drop: CancelTask | None

    alone = True  # `prepare` asks the store which ones are the oldest

    def prepare(self) -> Sequence[Op]:
        """See what must go."""
        self._drop = None
        return super().prepare()

    def _handle_overflow(self, excess: int) -> list[Op]:
        self._drop = CancelTask(
            self._engine, self._queue, oldest_unleased(self._engine, self._queue, excess)
        )
        return list(self._drop.prepare())

    def apply(self) -> None:
        """Count what went and what came."""
        if self._drop is not None:
            self._drop.apply()
            count, name = len(self._drop.removed), self._queue.name
            self._engine.events.emit("dropped", times=count, queue=name, count=count)
        super().apply()


def oldest_unleased(engine: Core, queue: QueueState, count: int) -> list[int]:
    """Find messages to push out: the oldest ones that nobody is working at."""
    leased = {seq for group in queue.groups for seq in group.leases}
    sole = len(queue.groups) < 2 and queue.policy.retain_ms is None  # noqa: PLR2004
    found: list[int] = []
    after = 0
    while len(found) < count:
        rows = engine.store.range(queue.id, after, count + len(leased))
        if not rows:
            break
        after = rows[-1].seq
        found += [
            row.seq
            for row in rows
            if row.seq not in leased and (sole or engine.store.unsettled(row.seq))
        ]
    return found[:count]


def check_fits(queue: QueueState, count: int) -> None:
    """Raise QueueFull for a put of more messages than the queue may ever hold."""
    max_length = queue.policy.max_length
    if max_length is not None and count > max_length:
        raise QueueFull(
            f"queue {queue.name!r}: {count} messages in one put are more than max_length={max_length}",
            hint="put them in parts, or raise max_length",
        )


def queue_full(queue: QueueState) -> QueueFull:
    """Return the error for a queue without room."""
    policy = queue.policy
    return QueueFull(
        f"queue {queue.name!r} holds {queue_length(queue)} messages, max_length={policy.max_length}"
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

    def next_task(self, waiter: Waiter | None) -> BoundedPut:
        """Return the next task to commit."""
        policy = self.queue.policy
        drops = policy.max_length is not None and policy.when_full == "drop_oldest"
        task_type = DropOldestPut if drops else BoundedPut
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
    if needs_recount(engine, queue):
        engine.maintenance.recount()
    request = PutRequest.from_drafts(engine, queue, drafts, timeout)
    waiter = Waiter()
    while True:
        task = request.next_task(waiter)
        try:
            engine.writer.run(task)
            if request.is_stored(task):
                return task.receipts()
            if task.enqueued:  # after a timeout, try once more without waiting
                request.may_wait = wait_until(engine, queue.blocked_puts, waiter, request.deadline)
        except BaseException:
            request.abandon(task)
            raise
