"""The host's memory during a debounced put. All functions require the writer lock.

The store replaces a call only if it has no delivery and no lease. Any other call keeps its
arguments and gets a successor, so no race with a claim can lose the newest arguments.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial

from embedq.broker.acks import ReleaseUnstartedTask
from embedq.broker.core import Core
from embedq.broker.ready import Entry
from embedq.broker.state import Lease, QueueState
from embedq.storage.ops import PutRows
from embedq.storage.read.jobs import unique_keys
from embedq.storage.rows import Row
from embedq.storage.writer import Task


def is_leased(queue: QueueState, seq: int) -> bool:
    """Return whether any group has a lease on a message."""
    return any(seq in group.leases for group in queue.groups)


def recall_holders(engine: Core, queue: QueueState, put: PutRows) -> list[Task]:
    """Return tasks that release the prefetched, unstarted calls with the debounced keys."""
    unstarted = [seq for seq, has_finished in put.prefetched.items() if not has_finished]
    if not unstarted:
        return []
    keys = {row.unique_key for row in put.rows if row.max_delay_ms is not None}
    stored = engine.store.query(partial(unique_keys, seqs=unstarted))
    holders = [seq for seq, key in stored.items() if key in keys]
    if not holders:
        return []
    engine.recalls.recall(queue.id)  # first, so that a call which appears unstarted never starts
    return [
        ReleaseUnstartedTask(engine, group, [lease])
        for group in queue.groups
        for seq in holders
        if (lease := group.leases.get(seq)) is not None and _is_unstarted(lease)
    ]


def _is_unstarted(lease: Lease) -> bool:
    return lease.prefetched_by is not None and lease.prefetched_by.finished([lease]) == [False]


def apply(
    engine: Core, queue: QueueState, releases: Sequence[Task], replaced: Mapping[int, Row]
) -> None:
    """Apply `recall_holders`, and move the replaced calls to their new due times."""
    for task in releases:
        task.apply()
    for seq, row in replaced.items():
        if row.expires is not None:
            engine.maintenance.expiry.rescan(row.expires)
        for group in queue.groups:
            if seq > group.floor:
                entry = Entry(row.priority, key=row.key, max_attempts=row.max_attempts)
                group.index.reschedule(row.due or 0, seq, entry)
    queue.joiners.wake_all()  # a join does not wait for delayed calls
