"""Statistics for the broker, its queues and their groups."""

from __future__ import annotations

import msgspec

from embedq.broker.core import Core
from embedq.broker.put import queue_length
from embedq.broker.state import GroupState, QueueState
from embedq.errors import StoreCorrupt, StoreFailed


class GroupStats(msgspec.Struct, frozen=True, kw_only=True):
    """One consumer group. `waiting` includes `delayed`; what is neither is ready or blocked.

    `delayed` counts what memory knows of: at least so many. `oldest_s`: seconds since the put of
    the oldest message the group is not done with. `waiters`: claims that wait for a message.
    """

    name: str
    waiting: int
    delayed: int
    leased: int
    delivered: int
    acked: int
    waiters: int
    oldest_s: float | None


class QueueStats(msgspec.Struct, frozen=True, kw_only=True):
    """One queue. `length`: messages that some group is not done with; `stored` all of them.

    `put` counts since the host opened; `events` are those of the queue, by name.
    """

    name: str
    paused: bool
    length: int
    stored: int
    dead: int
    max_length: int | None
    put: int
    oldest_s: float | None
    groups: tuple[GroupStats, ...]
    events: dict[str, int]

    def group(self, name: str) -> GroupStats | None:
        """Return the numbers of one group, None if there is no such group."""
        return next((group for group in self.groups if group.name == name), None)


class BrokerStats(msgspec.Struct, frozen=True, kw_only=True):
    """One host. Counts are since it opened, `uptime_s` ago.

    `exact`: the counts of messages are exact; False when counting after an unclean end has failed.
    `trouble`: what the last round of upkeep ran into, None if nothing. `running`: messages in
    handlers of this process; `stuck`: handlers that nobody waits for any more.
    """

    path: str | None
    epoch: int
    uptime_s: float
    exact: bool
    trouble: str | None
    commits: int
    running: int
    stuck: int
    queues: tuple[QueueStats, ...]
    events: dict[str, int]

    def queue(self, name: str) -> QueueStats | None:
        """Return the numbers of one queue, None if there is no such queue."""
        return next((queue for queue in self.queues if queue.name == name), None)

    def rates(self, earlier: BrokerStats) -> dict[str, float]:
        """Return what happened per second since an earlier look at the same host."""
        seconds = self.uptime_s - earlier.uptime_s
        if seconds <= 0:
            return {}
        return {
            name: (count - earlier.events.get(name, 0)) / seconds
            for name, count in self.events.items()
        }


def _ensure_exact_counts(engine: Core) -> None:
    """Count now, should that still wait after an unclean end: who asks is told no rough numbers.

    "Nothing waits" would make a program stop that has messages left.
    """
    if not engine.counts_exact and engine.store.stopped is None:
        engine.maintenance.recount()


def group_stats(engine: Core, group: GroupState) -> GroupStats:
    """Return the numbers of one group."""
    _ensure_exact_counts(engine)
    index = group.index
    return GroupStats(
        name=group.name,
        waiting=group.waiting,
        delayed=sum(len(line.heap) for line in (index.delayed, index.retries, index.keyed)),
        leased=len(group.leases),
        delivered=group.delivered,
        acked=group.acked,
        waiters=len(group.waiters),
        oldest_s=_oldest_s(engine, group),
    )


def _has_failed(engine: Core) -> bool:
    """Return whether the store has failed. Statistics must still be able to report that."""
    return isinstance(engine.store.stopped, StoreFailed | StoreCorrupt)


def _oldest_s(engine: Core, group: GroupState) -> float | None:
    if _has_failed(engine):
        return None
    with engine.writer.entry, engine.writer.lock:
        engine.writer.settle()
        queue = group.queue
        if group.waiting + len(group.leases) <= 0:
            return None
        floor = group.index.floor(queue.last, min(group.leases, default=None))
        after = max(group.floor, floor or 0)
    for row in engine.store.range(queue.id, after, 1):
        return max(0, engine.now_ms() - row.put_at) / 1000
    return None


def queue_stats(
    engine: Core, queue: QueueState, counts: dict[tuple[str, str | None], int] | None = None
) -> QueueStats:
    """Return the numbers of one queue and its groups."""
    _ensure_exact_counts(engine)
    counts = engine.events.counts() if counts is None else counts
    groups = tuple(group_stats(engine, group) for group in list(queue.groups))
    if groups or _has_failed(engine):
        oldest = max((g.oldest_s for g in groups if g.oldest_s is not None), default=None)
    else:
        rows = engine.store.range(queue.id, 0, 1)
        oldest = max(0, engine.now_ms() - rows[0].put_at) / 1000 if rows else None
    return QueueStats(
        name=queue.name,
        paused=queue.paused,
        length=queue_length(queue),
        stored=queue.stored,
        dead=queue.dead,
        max_length=queue.policy.max_length,
        put=queue.puts,
        oldest_s=oldest,
        groups=groups,
        events={name: count for (name, of), count in counts.items() if of == queue.name},
    )


def broker_stats(engine: Core, *, running: int = 0, stuck: int = 0) -> BrokerStats:
    """Return the numbers of a host; whoever runs handlers knows `running` and `stuck`."""
    _ensure_exact_counts(engine)
    counts = engine.events.counts()
    events: dict[str, int] = {}
    for (name, _), count in counts.items():
        events[name] = events.get(name, 0) + count
    trouble = engine.store.stopped or engine.maintenance.last_error
    path = getattr(engine.store, "path", None)
    return BrokerStats(
        path=None if path is None else str(path),
        epoch=engine.store.epoch,
        uptime_s=engine.monotonic() - engine.opened_at,
        exact=engine.counts_exact,
        trouble=None if trouble is None else str(trouble) or type(trouble).__name__,
        commits=engine.writer.groups,
        running=running,
        stuck=stuck,
        queues=tuple(queue_stats(engine, queue, counts) for queue in list(engine.queues.values())),
        events=events,
    )
