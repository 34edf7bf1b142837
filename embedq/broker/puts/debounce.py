"""The host's memory during puts and claims of debounced calls. Requires the writer lock.

The store replaces a call only if it has no delivery and no lease. Any other call keeps its
arguments and gets a successor, so no race with a claim can lose the newest arguments.

A successor starts only when no older call of its key is unfinished. A claim that finds one blocks
the successor. If the older call only waits for a retry, the claim also deletes it. A workflow may
never end, so it blocks its successor only for a limited time while it is suspended.

Claims also block the successor that a call has enqueued with its own unique key. That successor
waits without a limit, and never deletes its predecessor.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial

from embedq.broker.batching import Batches
from embedq.broker.claims.ready import Entry
from embedq.broker.core import Core
from embedq.broker.dispositions import Rejected
from embedq.broker.maintenance.purge import CancelTask
from embedq.broker.settlement.acks import ReleaseUnstartedTask
from embedq.broker.settlement.settle import SettleByIdTask
from embedq.broker.state import GroupState, Lease, QueueState
from embedq.envelope.lifecycle import Reason
from embedq.errors import UnknownMessage
from embedq.storage.ops import Op, PutRows
from embedq.storage.ops.debounce import can_supersede, consecutive_failures
from embedq.storage.ops.jobs import Supersede
from embedq.storage.read.jobs import (
    JOB_GROUP,
    blocking_predecessors,
    has_unique_keys,
    predecessors,
    unique_keys,
)
from embedq.storage.writer import Task
from embedq.telemetry.log_entries import LogEntry


def is_leased(queue: QueueState, seq: int) -> bool:
    """Return whether any group has a lease on a message."""
    return any(seq in group.leases for group in queue.groups)


def find_callers(engine: Core, put: PutRows) -> dict[tuple[str | None, str | None], int]:
    """Return the value of `PutRows.callers`."""
    ids: dict[int, str] = {}
    for id in {row.enqueued_by for row in put.rows if row.enqueued_by is not None}:
        with suppress(UnknownMessage):  # the call belongs to another database
            ids[engine.ids.decode(id)] = id
    keys = engine.store.query(partial(unique_keys, seqs=list(ids))) if ids else {}
    return {(ids[seq], key): seq for seq, key in keys.items()}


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


def apply(engine: Core, queue: QueueState, releases: Sequence[Task], put: PutRows) -> None:
    """Apply `recall_holders`, and move the replaced calls to their new due times."""
    for task in releases:
        task.apply()
    for seq, row in put.replaced.items():
        if seq in put.streamed and (queue.policy.retain_ms or len(queue.groups) > 1):
            text = (
                f"queue {queue.name!r}: replaced the arguments of the call "
                f"{engine.ids.encode(seq)}, which precedes the queue's first debounced call; a "
                "Spark stream or archive that has already read it keeps the old arguments"
            )
            engine.events.log(LogEntry("embedq", logging.WARNING, text))
        if row.expires is not None:
            engine.maintenance.expiry.rescan(row.expires)
        for group in queue.groups:
            if seq > group.floor:
                entry = Entry(row.priority, key=row.key, max_attempts=row.max_attempts)
                group.index.reschedule(row.due or 0, seq, entry)
    queue.joiners.wake_all()  # a join does not wait for delayed calls


def block_successors(
    engine: Core, group: GroupState, taken: Mapping[int, Entry]
) -> dict[int, int]:
    """Block those of a claim's messages that have an unfinished older call, and map them to it."""
    queue, index, query = group.queue, group.index, engine.store.query
    if queue.has_unique_keys is None:
        queue.has_unique_keys = query(partial(has_unique_keys, queue=queue.id))
    if not queue.has_unique_keys or group.name != JOB_GROUP:
        return {}
    unstarted = [seq for seq, entry in taken.items() if not entry.attempt]
    unfinished = query(partial(predecessors, seqs=unstarted)) if unstarted else {}
    if not unfinished:
        return {}
    blocked = query(partial(blocking_predecessors, seqs=list(unfinished), now=engine.now_ms()))
    for seq, older in blocked.items():
        index.entries[seq] = index.blocked.setdefault(older, {})[seq] = taken[seq]
    for seq in unfinished.keys() - blocked.keys():
        text = (
            f"queue {queue.name!r}: the debounced call {engine.ids.encode(seq)} starts although "
            f"the older call {engine.ids.encode(unfinished[seq])} is suspended and can continue "
            "after it; cancel the older call, or pass the key as ordering_key in every call, so "
            "that each waits for the previous one"
        )
        engine.events.log(LogEntry("embedq", logging.WARNING, text))
    return blocked


def recheck_blocked(engine: Core) -> Batches:
    """Let claims check all blocked calls again, because their time limit may have passed."""
    for group in engine.groups():
        if group.index.blocked:
            with engine.writer.entry, engine.writer.lock:
                engine.writer.settle()
                engine.writer.change(partial(group.unblock, list(group.index.blocked)))
    return iter(())  # it needs no commit


class SupersedeTask(CancelTask):
    """Delete the call `older` if `can_supersede` allows it. Its id then refers to `newer`.

    It becomes a dead letter instead if the consecutive failures of its key have reached its limit.
    """

    def __init__(self, engine: Core, queue: QueueState, newer: int, older: int) -> None:
        super().__init__(engine, queue, [older])
        self._supersede = Supersede(older, newer, engine.now_ms())
        self._dead_letter: Task | None = None

    def prepare(self) -> Sequence[Op]:
        """Return the operations. Another consumer group may still need the message."""
        op, read = self._supersede, self._engine.reader.read
        if len(self._queue.groups) > 1 or not read(can_supersede, op.new, op.old, op.now):
            self._seqs = []
        if not (deletion := super().prepare()):
            return ()
        (group,) = self._queue.groups
        op.failures, limit = read(consecutive_failures, op.old)
        if not group.is_exhausted(op.old, Entry(0, op.failures, max_attempts=limit)):
            return (op, *deletion)
        detail = f"{op.failures} consecutive attempts of debounced calls with this key failed"
        rejected = Rejected(Reason.MAX_ATTEMPTS, detail, by="host")
        self._dead_letter = SettleByIdTask(self._engine, group, op.old, rejected)
        return self._dead_letter.prepare()

    def apply(self) -> None:
        """Unblock the newer call, and wake the callers that wait for the older one's result."""
        if self._dead_letter is not None:
            self._dead_letter.apply()
            return
        super().apply()
        self._engine.job_waiters.wake(self.removed)
