"""Batch delivery of messages that share an ordering key.

Only the first message of a key can be leased, so consuming a key normally takes one commit per
message. A consumer that sends a whole batch in one response, such as an MMQP poll, can instead
claim the successors of the message that it holds.

A successor gets an open delivery row but no lease: the lease on the first message already keeps
the key away from other consumers. Successors must be settled before that message. If they are
not, `refill.admit` recovers each one when it reaches the front of its key, and counts an attempt
only if the host died in between.

A consumer with `batch_per_key` settles each message separately, so its successors have leases.
The leases of a key are always its first unsettled messages: a task that fails or releases one of
them also releases the later ones (`SettleTask.releases_successors`).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec

from embedq.broker.claims.claim import ClaimTask
from embedq.broker.claims.large_bodies import excess_of
from embedq.broker.claims.ready import Entry
from embedq.broker.core import Core
from embedq.broker.puts.encoding import checksum
from embedq.broker.state import GroupState, KeyTail
from embedq.storage.ops import Ack, Op, Release, Start
from embedq.storage.rows import Stored
from embedq.storage.writer import Task


class KeyHead(msgspec.Struct, frozen=True, array_like=True):
    """The lease on the first message of a key, and the last seq claimed from that key."""

    seq: int
    counter: int
    after: int


def _find_successors(engine: Core, group: GroupState, head: KeyHead, limit: int) -> list[int]:
    """Return the seqs of up to `limit` successors that may start. Requires the writer lock."""
    if group.queue.paused or group.isolated or group.index.suspects or group.index.limiter:
        return []
    lease = group.leases.get(head.seq)
    if lease is None or lease.counter != head.counter or lease.key is None or lease.is_suspect:
        return []
    after, now = max(head.seq, head.after), engine.now_ms()
    return engine.store.undelivered_of_key(group.id, lease.key, after, limit, now)


class LeaseSuccessorsTask(ClaimTask):
    """A claim that leases only the successors of `tails`."""

    exclusive = True  # `prepare` reads the store

    def __init__(self, tails: Sequence[KeyTail], *args: Any, **options: Any) -> None:  # noqa: ANN401
        super().__init__(*args, **options)
        self._tails = tails

    def prepare(self) -> Sequence[Op]:
        """Select the successors in the order of `tails`."""
        engine = self._engine
        group = self._group
        self._dead_letters = []
        self._blocked = {}
        self._order = []
        self.leases = []
        self._start = self._withhold = None
        self._refused = True  # other ready messages are no reason to repeat this claim
        found: dict[int, Entry] = {}
        for seq, counter, count in self._tails:
            if (limit := min(count, self._limit - len(found))) > 0:
                for each in _find_successors(engine, group, KeyHead(seq, counter, seq), limit):
                    found[each] = Entry(key=group.leases[seq].key)
                    group.has_successors = True
                    group.leased_by_key = None
        if self._checks_sizes:
            for seq in excess_of(engine, group, list(found)):
                del found[seq]
        group.index.discard_many(list(found))  # those that were delayed may still be dormant
        return self._start_deliveries([], list(found.items()), engine.now_ms())


class _ClaimSuccessorsTask(Task):
    exclusive = True  # `prepare` reads the store

    def __init__(self, engine: Core, group: GroupState, heads: list[KeyHead], limit: int) -> None:
        super().__init__(64 * limit)
        self._engine = engine
        self._group = group
        self._heads = heads
        self._limit = limit
        #: The token of each delivery that was started, by seq in ascending order.
        self.counters: dict[int, int] = {}

    def prepare(self) -> Sequence[Op]:
        engine, group = self._engine, self._group
        self.counters = {}
        now = engine.now_ms()
        seqs: list[int] = []
        for position, head in enumerate(self._heads):
            share = -((len(seqs) - self._limit) // (len(self._heads) - position))  # rounded up
            if share > 0:
                seqs += _find_successors(engine, group, head, share)
        if not seqs:
            return ()
        seqs = sorted(set(seqs))
        group.index.discard_many(seqs)  # those that were delayed may still be dormant
        first = engine.next_counter(len(seqs))
        self.counters = {seq: counter for counter, seq in enumerate(seqs, first)}
        return (Start(group.id, now, engine.listener_session, first, seqs, []),)

    def apply(self) -> None:
        self._group.delivered += len(self.counters)


class _SettleSuccessorsTask(Task):
    exclusive = True  # `prepare` reads the store

    def __init__(
        self, engine: Core, group: GroupState, acked: dict[int, int], released: dict[int, int]
    ) -> None:
        super().__init__(16 * (len(acked) + len(released)))
        self._engine = engine
        self._group = group
        self._acked = acked
        self._released = released

    def prepare(self) -> Sequence[Op]:
        group = self._group
        self._ack = Ack(group.id, self._engine.now_ms(), self._still_open(self._acked))
        ops: list[Op] = [self._ack] if self._ack.seqs else []
        if released := self._still_open(self._released):
            ops.append(Release(group.id, [(seq, 1) for seq in released]))
        return ops

    def _still_open(self, counters: dict[int, int]) -> list[int]:
        """Exclude deliveries that were settled or recovered in the meantime."""
        group = self._group
        current = self._engine.store.open_deliveries(group.id, counters)
        return [
            seq
            for seq, counter in counters.items()
            if current.get(seq) == counter
            and seq not in group.leases
            and seq not in group.index.entries
        ]

    def apply(self) -> None:
        self._group.acked += len(self._ack.seqs)
        self._group.count_settled(len(self._ack.seqs), self._ack.removed)
        self._group.unblock(self._ack.seqs)

    @property
    def stale(self) -> list[int]:
        return sorted(self._acked.keys() - set(self._ack.seqs))


def claim_successors(
    engine: Core, group: GroupState, heads: list[KeyHead], limit: int
) -> list[tuple[int, Stored]]:
    """Start up to `limit` deliveries behind `heads`. Return their tokens and messages by seq.

    The result stops before a message that is expired or corrupt, which an ordinary claim will
    dead-letter.
    """
    task = _ClaimSuccessorsTask(engine, group, heads, limit)
    engine.writer.run(task)
    remaining = dict(task.counters)
    messages = {message.seq: message for message in engine.store.messages(list(remaining))}
    now = engine.now_ms()
    claimed = []
    for seq in task.counters:
        message = messages.get(seq)
        if message is None or not _is_deliverable(message, now):
            settle_successors(engine, group, {}, remaining)
            break
        claimed.append((remaining.pop(seq), message))
    return claimed


def settle_successors(
    engine: Core, group: GroupState, acked: dict[int, int], released: dict[int, int]
) -> list[int]:
    """Settle successors, given as {seq: token}. Return the seqs whose ack was stale."""
    task = _SettleSuccessorsTask(engine, group, acked, released)
    engine.writer.run(task)
    return task.stale


def _is_deliverable(message: Stored, now: int) -> bool:
    try:
        expired = message.expires is not None and message.expires <= now
        return not expired and message.crc == checksum(message.headers, message.body)
    except TypeError:  # corruption changed the type of a column
        return False
