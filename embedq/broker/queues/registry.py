"""Declaration and lookup of queues and consumer groups."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import nullcontext, suppress
from functools import partial

from embedq.broker.core import Core, ExclusiveOpsTask, StoreOnlyTask
from embedq.broker.recovery.call_records import commit_recorded
from embedq.broker.state import GroupState, GroupUse, QueueState
from embedq.errors import (
    GroupNotFound,
    InvalidOption,
    QueueNotFound,
    StorageError,
    StoreFull,
    short_repr,
)
from embedq.names import check_group_name, check_queue_name
from embedq.policy import QueuePolicy
from embedq.storage.ops import DeclareGroup, DeclareQueue, MarkJobQueue, Op, Pause
from embedq.storage.ops.groups import MarkGroup, first_awaited
from embedq.storage.ops.scan_starts import stored_scan_starts
from embedq.storage.read.job_cleanup import is_job_queue
from embedq.storage.read.ranges import all_stored_gaps
from embedq.storage.read.scan import meta_by_id
from embedq.storage.rows import GroupRow, QueueRow
from embedq.storage.statements import UNUSED
from embedq.storage.writer import Task


class DeclareQueueTask(Task):
    """Create a queue or replace its policy. With no policy, an existing queue is unchanged."""

    exclusive = True  # the retention setting decides whether an ack deletes its message

    def __init__(self, engine: Core, name: str, policy: QueuePolicy | None) -> None:
        super().__init__(64)
        self._engine = engine
        self._name = name
        self._policy = policy

    def prepare(self) -> Sequence[Op]:
        """Return the operation, without overwriting a concurrently created queue with defaults."""
        self._op = DeclareQueue(self._name, self._policy or self._engine.queue_defaults.policy)
        if self._policy is None and self._name in self._engine.queues:
            return ()
        return (self._op,)

    def apply(self) -> None:
        """Register the queue."""
        if self._op.row is not None:
            register_queue(self._engine, self._op.row)


class DeclareGroupTask(Task):
    """Create a consumer group if it does not exist."""

    exclusive = True  # the number of groups decides whether an ack deletes its message

    def __init__(
        self,
        engine: Core,
        queue: QueueState,
        name: str,
        start: str,
        use: GroupUse = GroupUse.CONSUMED,
    ) -> None:
        super().__init__(64)
        self._engine = engine
        self._queue = queue
        self._start = start
        self._use = use
        self._op = DeclareGroup(queue.id, name, 0)

    def prepare(self) -> Sequence[Op]:
        """Determine the start position under the lock, where no put can intervene."""
        op, queue = self._op, self._queue
        op.spans = queue.spans()
        op.marks = {UNUSED: int(self._use)} if self._use else {}
        op.floor = self._engine.store.last_seq if self._start == "end" else 0
        op.only_unsettled = self._start == "auto" and self._may_store_settled()
        if op.only_unsettled:
            spans = queue.spans(min(group.floor for group in queue.groups))
            first = self._engine.store.query(partial(first_awaited, queue=queue.id, spans=spans))
            op.floor = self._engine.store.last_seq if first is None else first - 1
        return (op,)

    def _may_store_settled(self) -> bool:
        """Return whether a stored message can have been handled by all consumer groups."""
        groups = [each for each in self._queue.groups if each.hold_ms is None]
        if self._engine.counts_exact and not all(each.settled for each in groups):
            return False
        return is_consumed(self._queue)

    def apply(self) -> None:
        """Add the group to its queue."""
        row = self._op.row
        queue = self._queue
        if row is not None and all(known.id != row.id for known in queue.groups):
            # Messages that an offset group skips remain for the first consumer group.
            if row.floor and queue.stored and not queue.groups and row.hold_ms is None:
                events, count = self._engine.events, queue.stored
                events.emit("stranded", queue=queue.name, group=row.name, count=count)
            add_group(self._engine, queue, row, self._use)
            if self._start != "end" and (queue.stored or not self._engine.counts_exact):
                self._engine.maintenance.expiry.rescan()
            queue.joiners.wake_all()


def add_group(engine: Core, queue: QueueState, row: GroupRow, use: GroupUse) -> None:
    """Add a stored group to its queue in memory."""
    group = GroupState(row, queue, engine.store, engine.limits.head_max)
    group.use = use
    queue.groups.append(group)


def load_queues(engine: Core) -> dict[str, QueueState]:
    """Read all queues and their groups from the store."""
    store = engine.store
    queues, groups = store.catalogue()
    gaps = store.query(all_stored_gaps)
    scan_starts = store.query(stored_scan_starts)
    by_id: dict[int, QueueState] = {}
    for row in queues:
        if not store.clean:  # the saved value may predate the last put
            row.last = max(row.last, store.last_seq)
        queue = by_id[row.id] = QueueState(row)
        queue.scan_start = min(scan_starts.get(row.id, 0), store.last_seq)
        for low, high in gaps[row.id]:
            queue.add_gap(low, min(high, store.last_seq))
    unused = store.query(partial(meta_by_id, prefix=UNUSED))
    for group in groups:
        add_group(engine, by_id[group.queue], group, GroupUse(unused.get(group.id, 0)))
    return {queue.name: queue for queue in by_id.values()}


def get_queue(engine: Core, name: str) -> QueueState:
    """Return an existing queue, or raise QueueNotFound."""
    try:
        return engine.queues[name]
    except KeyError:
        raise QueueNotFound(f"queue {name!r} does not exist") from None


def ensure_queue(engine: Core, name: str, policy: QueuePolicy | None) -> QueueState:
    """Return a queue, creating it if necessary. A given policy replaces the stored one."""
    queue = engine.queues.get(name)
    if queue is not None and (policy is None or policy == queue.policy):
        return queue
    check_queue_name(name)
    # The new policy must apply to unstarted messages, and not to finished ones.
    with nullcontext() if queue is None else engine.prefetched.recalled(queue):
        commit_recorded(engine, DeclareQueueTask(engine, name, policy))
    return get_queue(engine, name)


def declare_queue(engine: Core, name: str, changes: Mapping[str, object]) -> QueueState:
    """Return a queue, creating it if necessary, and update the given policy fields."""
    queue = engine.queues.get(name)
    defaults = engine.queue_defaults.policy
    policy = defaults if queue is None else queue.policy
    if changes.get("protocol_defaults"):
        if queue is not None and not policy.protocol_defaults:
            return queue
        policy = defaults
    elif policy.protocol_defaults:
        policy = defaults
    return ensure_queue(engine, name, policy.changed(**changes) if changes else None)


def mark_job_queue(engine: Core, name: str) -> None:
    """Mark a queue as a job queue. Each process asks for that, so most calls need no commit."""
    if (queue := engine.queues.get(name)) is not None:
        with suppress(StorageError):  # the commit needs no connection for reading
            if engine.store.query(partial(is_job_queue, queue=queue.id)):
                return
    engine.writer.run(StoreOnlyTask(MarkJobQueue(name)))


def register_queue(engine: Core, row: QueueRow) -> None:
    """Apply a committed queue declaration in memory. Requires the writer lock."""
    queue = engine.queues.get(row.name)
    if queue is None:
        engine.queues[row.name] = QueueState(row)
        engine.events.emit("queue_declared", queue=row.name)
        return
    changes = _describe_changes(queue.policy, row.policy)
    if row.policy.retain_ms is None and queue.policy.retain_ms is not None:
        queue.needs_collect = True
    queue.policy = row.policy
    if changes:
        engine.events.emit("settings_changed", queue=row.name, changes=changes)
    queue.blocked_puts.wake_all()  # max_length may have increased


def _describe_changes(old: QueuePolicy, new: QueuePolicy) -> str:
    """Describe a policy change, as in "max_attempts 5 -> 9, retain_ms None -> 1000"."""
    return ", ".join(
        f"{name} {getattr(old, name)} -> {getattr(new, name)}"
        for name in QueuePolicy.__struct_fields__
        if getattr(old, name) != getattr(new, name)
    )


def pause_queue(engine: Core, queue: QueueState, *, paused: bool) -> None:
    """Pause or resume deliveries from a queue."""

    def on_commit() -> None:
        queue.paused = paused
        engine.recalls.recall(queue.id)
        queue.joiners.wake_all()
        for group in queue.groups:
            group.waiters.wake_all()
            group.notice_demand()
        engine.events.emit("paused" if paused else "resumed", queue=queue.name)

    commit_recorded(engine, ExclusiveOpsTask([Pause(queue.id, paused)], on_commit))
    engine.prefetched.refresh(queue)  # the recall has now reached the clients on other machines


def find_group(queue: QueueState, name: str) -> GroupState | None:
    """Return the named group, or None."""
    for group in queue.groups:
        if group.name == name:
            return group
    return None


def get_group(queue: QueueState, name: str) -> GroupState:
    """Return an existing group, or raise GroupNotFound."""
    group = find_group(queue, name)
    if group is None:
        raise GroupNotFound(f"queue {queue.name!r} has no group {name!r}")
    return group


def is_consumed(queue: QueueState) -> bool:
    """Return whether a consumer, `get` or listener has opened one of a queue's groups."""
    return any(each.hold_ms is None and each.use is GroupUse.CONSUMED for each in queue.groups)


def ensure_group(
    engine: Core, queue: QueueState, name: str, start: str, use: GroupUse = GroupUse.CONSUMED
) -> GroupState:
    """Return a consumer group, creating it if necessary. See `Engine.group`."""
    if find_group(queue, name) is None:
        _create_group(engine, queue, name, start, use)
    group = get_group(queue, name)
    if group.hold_ms is not None:
        raise InvalidOption(
            f"group {name!r} of queue {queue.name!r} stores the offset of an external reader "
            "and cannot have consumers",
            hint="use another group name, or call group.remove() if the reader is no longer used",
            argument="group",
        )
    if use < group.use:
        try:
            _save_use(engine, group, use)
        except StoreFull:  # consumers must be able to start on a full disk
            engine.maintenance.postpone(partial(_save_use, engine, group, use))
        group.use = min(group.use, use)
    return group


def _save_use(engine: Core, group: GroupState, use: GroupUse) -> None:
    if group in group.queue.groups:
        engine.writer.run(StoreOnlyTask(MarkGroup(group.id, UNUSED, int(min(group.use, use)))))


def _create_group(engine: Core, queue: QueueState, name: str, start: str, use: GroupUse) -> None:
    queue.check_exists()
    check_group_name(name)
    check_start(start)
    engine.prefetched.settle_finished(queue)
    engine.writer.run(DeclareGroupTask(engine, queue, name, start, use))


def check_start(start: object, allowed: Sequence[str] = ("auto", "beginning", "end")) -> None:
    """Raise InvalidOption unless `start` is an allowed start position."""
    if start not in allowed:
        raise InvalidOption(
            f"invalid start position {short_repr(start)}",
            hint=f"use one of: {', '.join(allowed)}",
            argument="start",
        )
