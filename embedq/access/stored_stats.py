"""Statistics from the store, and their correction by the host."""

from __future__ import annotations

from collections.abc import Callable

from embedq.broker.monitoring.stats import BrokerStats, GroupStats, QueueStats
from embedq.ipc.runtime_dir import find_host
from embedq.storage.read import browse
from embedq.storage.read.counts import GroupCount, OfflineStats, QueueCount, collect_stats
from embedq.storage.read.reader import DatabaseReader
from embedq.storage.read.standalone import StandaloneReader


def stored_stats(store: DatabaseReader, running: int = 0, stuck: int = 0) -> BrokerStats:
    """Return the statistics of all queues. Counters that only a host keeps are zero."""
    if isinstance(store, StandaloneReader):
        path, counts = store.path, store.counts(alive=find_host(store.path) is not None)
    else:
        path, counts = None, collect_stats(store, alive=False)
    return BrokerStats(
        path=path,
        epoch=store.read(browse.epoch),
        uptime_s=0.0,
        exact=counts.exact,
        trouble=None,
        commits=0,
        running=running,
        stuck=stuck,
        queues=tuple(_queue_stats(queue, counts.at_ms) for queue in counts.queues),
        events={},
    )


def correct_counts(counts: OfflineStats, ask_host: Callable[[], BrokerStats | None]) -> None:
    """Replace the figures that prefetching affects with those of the host, if it answers."""
    leased = [queue for queue in counts.queues if any(group.leased for group in queue.groups)]
    if not leased or (stats := ask_host()) is None:
        return
    for queue in leased:
        if (current := stats.queue(queue.name)) is None:
            continue
        queue.length, queue.stored = current.length, current.stored
        _copy_ages(current, queue, counts.at_ms)
        for group in queue.groups:
            if (found := current.group(group.name)) is not None:
                group.leased, group.waiting = found.leased, found.waiting
                group.leased_at = group.leased_at if found.leased else None
                _copy_ages(found, group, counts.at_ms)


def _copy_ages(stats: QueueStats | GroupStats, count: QueueCount | GroupCount, now: int) -> None:
    count.oldest_at, count.due_at = (
        None if age is None else now - round(age * 1000)
        for age in (stats.oldest_s, stats.overdue_s)
    )


def _queue_stats(queue: QueueCount, now_ms: int) -> QueueStats:
    def age(at_ms: int | None) -> float | None:
        return None if at_ms is None else max(0, now_ms - at_ms) / 1000

    return QueueStats(
        name=queue.name,
        paused=queue.paused,
        length=queue.length,
        stored=queue.stored,
        dead=queue.dead,
        max_length=queue.policy.max_length,
        put=0,
        oldest_s=age(queue.oldest_at),
        overdue_s=age(queue.due_at),
        groups=tuple(
            GroupStats(
                name=group.name,
                waiting=group.waiting,
                delayed=group.delayed,
                leased=group.leased,
                delivered=0,
                acked=0,
                waiters=0,
                oldest_s=age(group.oldest_at),
                overdue_s=age(group.due_at),
                consecutive_failures=group.consecutive_failures,
                failing=group.failing,
            )
            for group in queue.groups
        ),
        events={},
    )
