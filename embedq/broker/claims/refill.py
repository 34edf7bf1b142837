"""Loading of waiting messages from the store into a group's ready index.

Chunks are read outside the writer lock and merged under it. This is safe because a message that
has not been loaded rarely changes. The exceptions are either tracked during the read (new due
times, messages settled by id) or checked again under the lock (ordering keys, open deliveries).
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from embedq.broker.claims.ready import Entry, Timeline
from embedq.broker.core import Core, emit_message_event
from embedq.broker.monitoring.failure_log import log_crash
from embedq.broker.recovery.crash_reports import host_crash_summary
from embedq.broker.recovery.lease_recovery import adopt_delivery, count_open_delivery
from embedq.broker.state import GroupState
from embedq.envelope.lifecycle import Outcome
from embedq.storage import reentry
from embedq.storage.read.limits import left_open
from embedq.storage.rows import SUSPENDED, LastDelivery, Load, LoadDue, Waiting

#: The due dormant messages that one refill examines before it releases the writer lock.
_ACTIVATION_BATCH = 128


def refill_index(engine: Core, group: GroupState, source: int | Timeline, limit: int) -> None:
    """Load one chunk for a claim of `limit` messages. Takes the writer lock.

    `source` is the result of `needs_refill`. Most sources of a new index are empty, so the refill
    continues with the next one that the claim needs until it finds messages.
    """
    reentry.check(group.loading_guard, group.loading)
    engine.maintenance.report_interruptions(group)  # before the events of the next attempts
    with group.loading_guard, group.loading:
        if group.index.limiter is not None:  # a refill precedes the first claim
            with engine.writer.entry, engine.writer.lock:
                engine.writer.settle()
                engine.writer.change(lambda: recover_counted_leases(engine, group))
        needed: int | Timeline | None = source
        while needed is not None:
            if isinstance(needed, Timeline):
                needed = _refill_timeline(engine, group, needed, limit)
            else:
                needed = _refill_stream(engine, group, needed, limit)


def _needed_source(engine: Core, group: GroupState, limit: int) -> int | Timeline | None:
    """Return the source that a claim must load next. Requires the writer lock."""
    return engine.writer.change(lambda: group.index.needs_refill(limit, engine.now_ms()))


def _refill_stream(
    engine: Core, group: GroupState, level: int, limit: int
) -> int | Timeline | None:
    """Load a chunk of one priority. If it was empty, return the next source to load."""
    index = group.index
    with engine.writer.entry, engine.writer.lock:
        engine.writer.settle()
        if _needed_source(engine, group, limit) != level:
            return None  # another thread has already loaded it
        stream = index.streams[level]
        generation = index.generation
        index.begin_load()
        last = group.queue.last
        after = stream.after if level else max(stream.after, group.queue.scan_start)
        spans = group.queue.spans(after) or [(max(stream.after, last), last)]
        high = spans[-1][1]
        upto = high if level else spans[0][1]  # only plain messages need a table scan
        request = Load(group.id, level, spans[0][0], upto, engine.load_chunk)
    chunk = engine.store.load(request)
    if high <= chunk.after < last:
        chunk = chunk._replace(after=last)
    with engine.writer.entry, engine.writer.lock:
        engine.writer.settle()
        if index.generation != generation:
            return None
        admit_one = partial(admit, engine, group, now=engine.now_ms())
        engine.writer.change(lambda: index.load(level, chunk, group.queue.last, admit_one))
        was_empty = stream.live and not (chunk.fresh or chunk.others)
        return _needed_source(engine, group, limit) if was_empty else None


def _refill_timeline(
    engine: Core, group: GroupState, timeline: Timeline, limit: int
) -> int | Timeline | None:
    """Load a chunk of a timeline. If it was empty, return the next source to load."""
    index = group.index
    with engine.writer.entry, engine.writer.lock:
        engine.writer.settle()
        if timeline is index.due_dormant:
            admit_one = partial(admit, engine, group, now=engine.now_ms())
            activate = partial(index.activate_due, _ACTIVATION_BATCH, admit_one)
            engine.writer.change(lambda: group.waiters.wake(activate()))
        if timeline not in {index.delayed, index.retries, index.tail} or timeline.complete:
            return None
        if not group.queue.spans(group.floor):  # the store has no message for this group
            engine.writer.change(lambda: index.mark_loaded(group.queue.last))
            return None
        generation = index.generation
        after = timeline.request()
        index.begin_load()
        is_retry = timeline is not index.delayed
        is_tail = timeline is index.tail
        request = LoadDue(group.id, is_retry, after, engine.load_chunk, is_tail)
    chunk = engine.store.load_due(request)
    with engine.writer.entry, engine.writer.lock:
        engine.writer.settle()
        if index.generation != generation or timeline.after != after or timeline.complete:
            return None
        admit_one = partial(admit, engine, group, now=engine.now_ms())
        engine.writer.change(lambda: index.load_due(timeline, chunk, admit_one))
        was_empty = chunk.complete and not chunk.rows
        return _needed_source(engine, group, limit) if was_empty else None


def recover_leases(engine: Core, group: GroupState) -> None:
    """Restore all leases that clients hold from earlier hosts, so that they can be counted.

    Normally a lease is restored when its message is loaded. Requires the writer lock.
    """
    index, store = group.index, engine.store
    if engine.recovered_leases is None or index.leases_recovered:
        return
    rows = store.query(lambda db: left_open(db, group.id, group.floor, store.epoch))
    for seq, priority, key, max_attempts in rows:
        if seq not in group.leases and seq not in index.entries and key not in index.keys.active:
            adopt_delivery(engine, group, seq, Entry(priority, key=key, max_attempts=max_attempts))
    index.leases_recovered = True


def recover_counted_leases(engine: Core, group: GroupState) -> None:
    """Like `recover_leases`, also for the groups that share a quota with this one."""
    limiter = group.index.limiter
    for each in (group, *(() if limiter is None else limiter.peer_groups())):
        recover_leases(engine, each)


def admit(engine: Core, group: GroupState, waiting: Waiting, now: int) -> None:
    """Index a loaded message according to its delivery history. Requires the writer lock."""
    index, store = group.index, engine.store
    if waiting.key is not None:
        head = index.open_key(waiting.key)
        if head is not None:
            waiting = head
        elif waiting.key in index.keys.active or group.id not in store.unsettled(waiting.seq):
            return  # already settled, or loaded later when its key is unblocked
        else:
            waiting = waiting._replace(key=None)  # corrupt: the key lookup does not find it
    if waiting.seq in group.leases or waiting.seq in index.entries:
        return
    if waiting.due != SUSPENDED:
        _admit_by_history(engine, group, waiting, now)
    elif waiting.key is not None:
        index.suspended_keys[waiting.seq] = waiting.key


def _admit_by_history(engine: Core, group: GroupState, waiting: Waiting, now: int) -> None:
    index = group.index
    entry = Entry(waiting.priority, key=waiting.key, max_attempts=waiting.max_attempts)
    touched = waiting.touched
    if touched is None or not touched.open:
        if touched is not None:
            entry.attempt, entry.crashes = touched.attempt, touched.crashes
            # Only a resumption or a delayed release stores a time before the first attempt.
            entry.resumed_at = 0 if touched.attempt else max(touched.due or 0, 0)
        if touched is not None and touched.crashed:
            index.suspect(waiting.seq, entry)  # its worker died
        else:
            index.place(waiting, entry, now)
    elif touched.epoch != engine.store.epoch:
        if adopt_delivery(engine, group, waiting.seq, entry):
            return
        _admit_left_open(engine, group, waiting, touched, entry, now)
    else:
        _admit_orphan(engine, group, touched, entry)


def _admit_left_open(
    engine: Core,
    group: GroupState,
    waiting: Waiting,
    touched: LastDelivery,
    entry: Entry,
    now: int,
) -> None:
    """Requeue a message that was leased when its host died, counting the attempt."""
    count_open_delivery(engine, group, touched, entry)
    attempt, crashes = entry.attempt, entry.crashes
    if not crashes:
        group.index.place(waiting, entry, now)
        emit_message_event(engine, "lease_expired", group, waiting.seq, attempt=attempt)
        return
    # The message was involved in this crash or an earlier one.
    group.index.suspect(waiting.seq, entry)
    if entry.open_outcome is not Outcome.CRASHED:
        emit_message_event(engine, "lease_expired", group, waiting.seq, attempt=attempt)
        return
    cause = host_crash_summary(engine, touched.epoch)
    limit = (
        group.max_attempts_for(waiting.seq) if entry.max_attempts is None else entry.max_attempts
    )
    # A message without attempts left is logged when the next claim dead-letters it.
    if not (0 < limit <= attempt or 0 < (group.queue.policy.max_crashes or 0) <= crashes):
        log_crash(engine, group, waiting.seq, limit, attempt=attempt, crashes=crashes, cause=cause)
    emit_message_event(
        engine,
        "crashed_delivery",
        group,
        waiting.seq,
        attempt=attempt,
        crashes=crashes,
        cause=cause,
    )
    emit_message_event(engine, "suspect", group, waiting.seq, crashes=crashes)


def _admit_orphan(engine: Core, group: GroupState, touched: LastDelivery, entry: Entry) -> None:
    """Requeue a message whose claim was interrupted after the commit. No attempt is counted."""
    latest = engine.store.latest(group.id, touched.seq)
    if latest is None or latest.ended is not None:
        return  # settled or requeued since the chunk was read
    entry.attempt, entry.crashes = latest.attempt - 1, latest.crashes
    group.index.requeue(touched.seq, entry)


def advance_key(engine: Core, group: GroupState, key: str, seq: int) -> None:
    """Unblock the message after `seq` with the same ordering key. Requires the writer lock."""
    head = group.index.close_key(key, seq)
    if key in group.rescan_keys and key not in group.index.keys.active:
        group.rescan_keys.remove(key)
        head = group.index.keys.find(key, 0)
    if head is None:
        return
    admit(engine, group, head, engine.now_ms())
    if group.waiters:
        group.waiters.wake()
        engine.maintenance.wake_for(group)


def discard_messages(engine: Core, group: GroupState, seqs: Sequence[int]) -> None:
    """Drop removed messages from the index and unblock their keys. Requires the writer lock."""
    if group.index.suspects:
        group.waiters.wake_all()  # claims may be waiting for a suspect to run alone
    for seq, key in group.index.discard_many(seqs).items():
        advance_key(engine, group, key, seq)
    group.unblock(seqs)


def rebuild_index(engine: Core, group: GroupState) -> None:
    """Rebuild the group's ready index from the store. Requires the writer lock."""
    group.rebuild(engine.store.open_deliveries(group.id, group.leases))
    engine.recalls.recall(group.queue.id)
