"""Statistics for the broker, its queues and their groups."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Final

import msgspec
from msgspec.structs import force_setattr

from embedq.broker.claims.prefetched import GroupCounts
from embedq.broker.core import Core
from embedq.broker.puts.put import queue_length
from embedq.broker.state import GroupState, QueueState
from embedq.errors import StoreCorrupt, StoreFailed
from embedq.names import SETTINGS_QUEUES, is_stream_queue
from embedq.storage.read import ranges
from embedq.storage.read.history import is_failing
from embedq.storage.read.overdue import Cursor, earliest_due
from embedq.support.serializable import Serializable

#: Skipping a shorter run of leased messages does not pay for the additional statement.
_RUN_STEP: Final = 32


class GroupStats(Serializable, msgspec.Struct, frozen=True, kw_only=True):
    """Statistics for one consumer group.

    Attributes:
        name: The group name.
        waiting: Messages that are neither settled nor leased, including delayed ones.
        delayed: A lower bound for the delayed messages; only those in memory are counted.
            It includes the suspended jobs.
        leased: Messages that are currently leased.
        delivered: Deliveries since the host started.
        acked: Acknowledgements since the host started.
        waiters: Claims that are waiting for a message.
        oldest_s: The age in seconds of the oldest unsettled message, or None.
        overdue_s: The longest time in seconds that a waiting message has been due, or None if
            none is due. A message is due when it is put, its delay ends or its retry may start.
        suspended: Jobs that wait for children, a signal or the end of a sleep.
        consecutive_failures: Failed attempts since the last acknowledgement.
        failing: Whether the last three attempts have failed or, if fewer messages are unsettled,
            one attempt for each. False if there are neither messages nor dead letters.
        failed: Attempts that have failed, timed out or crashed since the host started.
        committed: Messages that an external reader, such as a Spark stream, has committed since
            the host started.
    """

    name: str
    waiting: int
    delayed: int
    leased: int
    delivered: int
    acked: int
    waiters: int
    oldest_s: float | None
    suspended: int = 0
    overdue_s: float | None
    consecutive_failures: int = 0
    failing: bool = False
    failed: int = 0
    committed: int = 0


class QueueStats(Serializable, msgspec.Struct, frozen=True, kw_only=True):
    """Statistics for one queue.

    Attributes:
        name: The queue name.
        paused: Whether deliveries are paused.
        length: Messages that at least one group has not settled.
        stored: All stored messages, including retained ones.
        dead: The number of dead letters.
        max_length: The limit for `length`, or None.
        put: Messages stored since the host started.
        oldest_s: The age in seconds of the oldest unsettled message, or None.
        overdue_s: The highest `overdue_s` of the groups, or of all messages if there are none.
        groups: Statistics for each group.
        events: The queue's event counts since the host started, by event name.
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
    overdue_s: float | None

    def __post_init__(self) -> None:
        if self.name in SETTINGS_QUEUES:
            for name, value in (("length", 0), ("oldest_s", None), ("overdue_s", None)):
                force_setattr(self, name, value)

    def group(self, name: str) -> GroupStats | None:
        """Return the statistics for the named group, or None if it does not exist."""
        return next((group for group in self.groups if group.name == name), None)


class BrokerStats(Serializable, msgspec.Struct, frozen=True, kw_only=True):
    """Statistics for the host and all its queues.

    Attributes:
        path: The database path, or None for an in-memory broker.
        epoch: Increases each time a host opens the database.
        uptime_s: Seconds since the host started.
        exact: False if the recount of messages after an unclean shutdown has failed, or if a
            stopped broker has read the database because the host did not respond.
        trouble: Why the store stopped, or the error of the latest maintenance pass, or None.
        commits: Group commits since the host started.
        running: Messages being handled in this process.
        stuck: Handlers in this process that were abandoned, for example after a timeout, but are
            still running. `Broker.workers` has those of all processes.
        queues: Statistics for each queue.
        events: Event counts since the host started, by event name.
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
        """Return the statistics for the named queue, or None if it does not exist."""
        return next((queue for queue in self.queues if queue.name == name), None)

    def rates(self, earlier: BrokerStats) -> dict[str, float]:
        """Return events per second, by name, since an `earlier` snapshot of the same host."""
        seconds = self.uptime_s - earlier.uptime_s
        if seconds <= 0:
            return {}
        return {
            name: (count - earlier.events.get(name, 0)) / seconds
            for name, count in self.events.items()
        }


def ensure_exact_counts(engine: Core) -> None:
    """Run a pending recount now, so that a queue with messages is never reported as empty."""
    if not engine.counts_exact and engine.store.stopped is None:
        engine.maintenance.recount()


def group_stats(engine: Core, group: GroupState) -> GroupStats:
    """Return the statistics for one group."""
    ensure_exact_counts(engine)
    return _group_stats(engine, group, engine.prefetched.counts(group))


def _group_stats(engine: Core, group: GroupState, counts: GroupCounts) -> GroupStats:
    suspended = _suspended(engine, group)
    oldest_s, overdue_s = _group_ages(engine, group, counts)
    failures = group.consecutive_failures
    return GroupStats(
        suspended=suspended,
        name=group.name,
        waiting=counts.waiting,
        delayed=suspended + group.index.count_delayed(),
        leased=counts.leased,
        delivered=counts.delivered,
        acked=counts.acked,
        waiters=len(group.waiters),
        oldest_s=oldest_s,
        overdue_s=overdue_s,
        consecutive_failures=failures,
        failing=is_failing(failures, counts.waiting + counts.leased, group.queue.dead),
        failed=group.failed,
        committed=group.committed,
    )


def _suspended(engine: Core, group: GroupState) -> int:
    if group.queue.id not in engine.store.workflows.queues or _has_failed(engine):
        return 0
    with engine.writer.entry, engine.writer.lock:
        engine.writer.settle()
        return group.count_suspended()


def _has_failed(engine: Core) -> bool:
    """Return whether the store has failed. Statistics must still be able to report that."""
    return isinstance(engine.store.stopped, StoreFailed | StoreCorrupt)


def _age_of_first(engine: Core, queue: QueueState, after: int) -> float | None:
    """Return the age in seconds of the queue's first message with a seq above `after`."""
    put_at = queue.first_put_at(engine.store, after)
    return None if put_at is None else max(0, engine.now_ms() - put_at) / 1000


def _group_ages(
    engine: Core, group: GroupState, counts: GroupCounts
) -> tuple[float | None, float | None]:
    """Return `oldest_s` and `overdue_s`."""
    if _has_failed(engine):
        return None, None
    with engine.writer.entry, engine.writer.lock:
        engine.writer.settle()
        if group.waiting + len(group.leases) <= 0:
            return None, None
        index, floor = group.index, group.current_floor()
        generation = index.generation  # changes when a seek moves the group back
        requeued = [heap[0] for heap in (*index.requeued, index.suspects) if heap]
    oldest = _age_of_first(engine, group.queue, max(floor, counts.floor or 0))
    if counts.waiting <= 0:
        return oldest, None
    valid_for, cursor = group.overdue_cursor
    cursor = cursor if valid_for == generation else Cursor()
    cursor = cursor._replace(seq=max(cursor.seq, floor))
    # SQLite would look up the deliveries of each leased message in order to skip it.
    runs = [run for run in ranges.long_runs(counts.prefetched, _RUN_STEP) if run[1] > cursor.seq]
    seconds, following = _overdue(engine, group.queue, group.id, cursor, requeued, skip=runs)
    if runs:  # these messages can be released, so the cursor must not pass them
        following = following._replace(seq=max(cursor.seq, min(following.seq, runs[0][0])))
    group.overdue_cursor = generation, following
    return oldest, seconds


def _overdue(
    engine: Core,
    queue: QueueState,
    group: int | None,
    cursor: Cursor,
    requeued: list[int],
    *,
    skip: Sequence[ranges.Range] = (),
) -> tuple[float | None, Cursor]:
    now = engine.now_ms()
    spans = [
        part for span in queue.spans(cursor.seq) for part in ranges.spans_between(skip, *span)
    ]
    due, cursor = engine.store.query(
        partial(
            earliest_due,
            queue=queue.id,
            group=group,
            spans=spans,
            now=now,
            epoch=engine.store.epoch,
            cursor=cursor,
            requeued=requeued,
        )
    )
    return None if due is None else max(0, now - due) / 1000, cursor


def queue_stats(engine: Core, queue: QueueState) -> QueueStats:
    """Return the statistics for one queue and its groups."""
    ensure_exact_counts(engine)
    counts = {group: engine.prefetched.counts(group) for group in list(queue.groups)}
    length, stored = queue_length(queue), queue.stored
    for group, each in counts.items():
        if each.uncommitted and group.ack_deletes:
            length = stored = each.waiting + each.leased + group.settled
    events = engine.events.queue_counts(queue.name) | queue.event_counts()
    groups = tuple(_group_stats(engine, group, each) for group, each in counts.items())
    events["acked"] = sum(group.acked for group in groups)
    events["delivered"] = sum(group.delivered for group in groups)
    if groups or not queue.stored or _has_failed(engine):
        oldest = max((g.oldest_s for g in groups if g.oldest_s is not None), default=None)
        overdue = max((g.overdue_s for g in groups if g.overdue_s is not None), default=None)
    else:
        oldest = _age_of_first(engine, queue, 0)
        overdue, queue.overdue_cursor = _overdue(engine, queue, None, queue.overdue_cursor, [])
    return QueueStats(
        name=queue.name,
        paused=queue.paused,
        length=length,
        stored=stored,
        dead=queue.dead,
        max_length=queue.policy.max_length,
        put=queue.puts,
        oldest_s=oldest,
        overdue_s=overdue,
        groups=groups,
        events=events,
    )


def broker_stats(engine: Core, *, running: int = 0, stuck: int = 0) -> BrokerStats:
    """Return the host's statistics. The caller supplies its own `running` and `stuck` counts."""
    ensure_exact_counts(engine)
    listed = [each for each in list(engine.queues.values()) if not is_stream_queue(each.name)]
    queues = tuple(queue_stats(engine, queue) for queue in listed)
    counts = engine.events.counts()
    for name in ("delivered", "acked"):
        counts.update({(name, queue.name): queue.events[name] for queue in queues})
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
        commits=engine.writer.commits,
        running=running,
        stuck=stuck,
        queues=queues,
        events=events,
    )
