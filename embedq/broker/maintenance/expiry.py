"""Expiry of messages whose time to live has passed, in batches."""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from embedq.broker.claims.refill import discard_messages, recover_leases
from embedq.broker.core import Core, NamedGroup, StoreOnlyTask, emit_message_event
from embedq.broker.monitoring.failure_log import is_logging, job_of_message, log_expiry
from embedq.broker.recovery.call_records import commit_once
from embedq.broker.state import GroupState, QueueState
from embedq.envelope.lifecycle import Reason
from embedq.storage.ops import Expire, ExpireWithoutGroup, Op, SetExpiry
from embedq.storage.read import expiry, ranges
from embedq.storage.writer import Task
from embedq.telemetry.log_entries import LogEntry

EXPIRED_DETAIL: Final = "its time to live expired"
#: Expiry adds no more dead letters to a queue without groups, which may never be consumed.
UNGROUPED_DEAD_MAX: Final = 10_000
#: The messages and body bytes of one commit.
BATCH_SIZE: Final = 2_000
_BATCH_BYTES: Final = 8 << 20
#: The messages per maintenance pass while event listeners are behind.
_CONGESTED_SIZE: Final = 500
#: A larger batch is logged as one record.
_LOGGED_MAX: Final = 100
#: How long one scan may delay the other maintenance steps.
_SLICE_S: Final = 0.1


class _NoGroup(NamedTuple):
    """Replaces the group in the events and log records of a queue that has none."""

    queue: QueueState
    name: str = ""


class ExpireMessagesTask(Task):
    """Dead-letter those of the given messages that have expired, in every consumer group.

    Leased messages are skipped, so that consumers can finish, and are listed in `leased`.
    """

    exclusive = True  # `prepare` reads the expiry times from the store

    def __init__(self, engine: Core, expired: Sequence[tuple[QueueState, int]]) -> None:
        super().__init__(64 * len(expired))
        self._engine = engine
        self._by_queue: dict[QueueState, list[int]] = defaultdict(list)
        for queue, seq in expired:
            self._by_queue[queue].append(seq)

    def prepare(self) -> Sequence[Op]:
        """Return one operation per group."""
        now = self._engine.now_ms()
        self._ungrouped: list[tuple[QueueState, ExpireWithoutGroup]] = []
        self._expiries: list[tuple[GroupState, Expire]] = []
        self.leased: set[tuple[GroupState, int]] = set()
        for queue, candidates in self._by_queue.items():
            seqs = self._engine.store.query(partial(expiry.among, seqs=candidates, now=now))
            if seqs and not queue.groups:
                limit = max(UNGROUPED_DEAD_MAX - queue.dead, 0)
                op = ExpireWithoutGroup(queue.id, seqs, now, EXPIRED_DETAIL, limit)
                self._ungrouped.append((queue, op))
            for group in queue.groups:
                if group.hold_ms is not None:
                    continue  # a reader must get the same rows each time it reads a range
                recover_leases(self._engine, group)  # clients of the previous host may be running
                self.leased.update((group, seq) for seq in group.leases.keys() & seqs)
                if waiting := [seq for seq in seqs if seq not in group.leases]:
                    self._expiries.append((group, Expire(group.id, waiting, now, EXPIRED_DETAIL)))
        return [op for _, op in (*self._ungrouped, *self._expiries)]

    def apply(self) -> None:
        """Update the counts and the ready indexes."""
        engine = self._engine
        for queue, ungrouped in self._ungrouped:
            queue.dead += len(ungrouped.moved)
            queue.count_removed(len(ungrouped.seqs))
            queue.joiners.wake_all()
            engine.job_waiters.wake(ungrouped.seqs)
            self._report(_NoGroup(queue), ungrouped.moved)
            if ungrouped.excess:
                self._report_excess(queue, ungrouped.excess)
        for group, op in self._expiries:
            group.queue.dead += len(op.moved) - op.replaced
            group.count_settled(len(op.moved), op.removed)
            discard_messages(engine, group, op.moved)
            engine.job_waiters.wake(op.moved)
            self._report(group, op.moved)

    def _report_excess(self, queue: QueueState, count: int) -> None:
        events = self._engine.events
        events.add("expired", queue.name, count)
        if not queue.has_logged_expiry_limit:
            queue.has_logged_expiry_limit = True
            text = (
                f"queue {queue.name!r} has no consumer group and {queue.dead} dead letters, so "
                "further expired messages are deleted; to keep them, declare a group or purge "
                "the dead letters"
            )
            fields = {"queue": queue.name}
            events.log(LogEntry("embedq", logging.WARNING, text, fields=fields))

    def _report(self, group: NamedGroup, seqs: list[int]) -> None:
        self._emit("expired", group, seqs)
        self._emit("dead", group, seqs, reason=str(Reason.EXPIRED), detail=EXPIRED_DETAIL)

    def _emit(self, name: str, group: NamedGroup, seqs: list[int], **fields: str) -> None:
        events = self._engine.events
        more, summary = len(seqs) - 1 if len(seqs) > _LOGGED_MAX else 0, dict(fields)
        jobs: dict[int, str] = {}
        if name == "dead":
            summary["detail"] += f"; {more} more messages also expired" if more else ""
        if name == "dead" and is_logging(self._engine):
            for seq in seqs[: len(seqs) - more]:
                jobs[seq] = job_of_message(self._engine, group, seq)
                log_expiry(self._engine, group, seq, summary["detail"], jobs[seq])
        if more and not events.has_listeners(name):
            events.add(name, group.queue.name, more)
            seqs, fields = seqs[:1], summary
        for seq in seqs:
            if name == "dead" and events.wanted(name):
                fields["job"] = (
                    jobs[seq] if seq in jobs else job_of_message(self._engine, group, seq)
                )
            emit_message_event(self._engine, name, group, seq, **fields)


class ExpiryScanner:
    """Expires messages in the order of their expiry times.

    The scan resumes where it ended, so it reads a settled, retained message only once.
    """

    def __init__(self, engine: Core) -> None:
        self._engine = engine
        self._position = expiry.START
        self._interruptions = 0
        self._rescan_from: int | None = None
        #: Messages before the position that were leased when they expired.
        self._leased: set[tuple[GroupState, int]] = set()
        #: Whether the latest `run` ran out of time.
        self.is_behind = False

    def rescan(self, since_ms: int = expiry.START[0]) -> None:
        """Include expiry times from `since_ms` in the next scan. Requires the writer lock."""
        if self._rescan_from is None or since_ms < self._rescan_from:
            self._rescan_from = since_ms

    def run(self) -> None:
        """Expire messages until none are left or the time slice ends."""
        engine = self._engine
        self.is_behind = False
        with engine.writer.entry, engine.writer.lock:
            if self._interruptions != engine.interruptions:  # a call of `rescan` may be lost
                self._interruptions = engine.interruptions
                self.rescan()
            if self._rescan_from is not None:
                self._position = min(self._position, (self._rescan_from, 0))
                self._rescan_from = None
            ended = {(group, seq) for group, seq in self._leased if seq not in group.leases}
        leased = self._expire(list({(group.queue, seq) for group, seq in ended}))
        self._leased = self._leased - ended | leased
        deadline = engine.monotonic() + _SLICE_S
        while not engine.events.is_congested:
            if not self._expire_batch(BATCH_SIZE):
                return
            if engine.monotonic() >= deadline:
                self.is_behind = True
                return
        self._expire_batch(_CONGESTED_SIZE)

    def _expire_batch(self, limit: int) -> bool:
        """Advance the scan by one batch and return whether more messages may have expired."""
        engine, after, now = self._engine, self._position, self._engine.now_ms()
        until = engine.store.query(lambda db: expiry.window_end(db, after, now, 5 * limit))
        found = engine.store.expired(until, limit, after)
        count = _fitting_count(engine, [seq for seq, _ in found])
        is_complete = count == len(found) < limit
        position = (until + 1, 0)
        if not is_complete:
            last = engine.store.query(lambda db: expiry.position_of(db, found[count - 1][0]))
            position = last or after
        queues = {queue.id: queue for queue in list(engine.queues.values())}
        self._leased |= self._expire(
            [(queues[id_], seq) for seq, id_ in found[:count] if id_ in queues]
        )
        self._position = min(position, (until + 1, 0))
        return not is_complete or until < now

    def _expire(self, messages: list[tuple[QueueState, int]]) -> set[tuple[GroupState, int]]:
        """Expire messages and return those that were skipped because they are leased."""
        if messages:
            task = ExpireMessagesTask(self._engine, messages)
            self._engine.writer.run(task)
            return task.leased
        return set()


def set_expiry(engine: Core, queue: QueueState, seq: int, expires_ms: int | None) -> bool:
    """Set or clear a message's expiry time, and return whether the message exists."""
    op = SetExpiry(queue.id, seq, expires_ms)
    with engine.prefetched.recalled(queue, [seq]):
        found = commit_once(engine, StoreOnlyTask(op), lambda: op.found)
    if expires_ms is not None:
        with engine.writer.entry, engine.writer.lock:
            engine.maintenance.expiry.rescan(expires_ms)
    return bool(found)


def expire_ahead(engine: Core, group: GroupState, after: int) -> int:
    """Expire a batch of the messages that the group would claim next; return their number.

    These are the first messages in its index, and those that follow the seq `after`.
    """
    if engine.events.is_congested:
        return 0
    queue, store = group.queue, engine.store
    with engine.writer.entry, engine.writer.lock:
        indexed = set(islice(group.index.pending(retries=False), BATCH_SIZE))
    spans = queue.spans(after)
    following = store.query(lambda db: ranges.seqs_within(db, queue.id, spans, BATCH_SIZE))
    candidates = sorted(indexed.union(following))
    seqs = store.query(lambda db: expiry.among(db, candidates, engine.now_ms()))
    seqs = seqs[: _fitting_count(engine, seqs)]
    engine.writer.run(ExpireMessagesTask(engine, [(queue, seq) for seq in seqs]))
    return len(seqs)


def _fitting_count(engine: Core, seqs: list[int]) -> int:
    """Return how many of the first messages fit in one commit."""
    while seqs[1:] and engine.store.query(partial(expiry.body_bytes, seqs=seqs)) > _BATCH_BYTES:
        seqs = seqs[: len(seqs) // 2]
    return len(seqs)
