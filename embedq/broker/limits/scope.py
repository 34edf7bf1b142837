"""The waiting messages of one limit. All access requires the writer lock."""

from __future__ import annotations

import heapq
from array import array
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Collection, Iterator
from random import Random
from typing import Final

from embedq.broker.claims.ready import FRESH, PRIORITY_LEVELS
from embedq.broker.limits.gate import Gate, GateOwner
from embedq.broker.limits.meter import Meter
from embedq.broker.limits.options import DeliveryLimit

_SEQ_BITS: Final = 64
SEQ_MASK: Final = (1 << _SEQ_BITS) - 1
#: Sorts after the rank of every message.
LAST_RANK: Final = PRIORITY_LEVELS << 2 * _SEQ_BITS
NOT_BLOCKED: Final = LAST_RANK + 1
#: The bits of a rank that order the messages of one priority.
_POSITION_BITS: Final = 2 * _SEQ_BITS
POSITION_MASK: Final = (1 << _POSITION_BITS) - 1
#: The rank of a plain, fresh message is `_FRESH_RANK + seq * _FRESH_STEP`.
_FRESH_RANK: Final = PRIORITY_LEVELS - 1 << _POSITION_BITS
_FRESH_STEP: Final = 1 << _SEQ_BITS | 1
#: The first turn number that is drawn in sequence. Random numbers are lower.
FIRST_TURN: Final = 1 << 62
#: The number of a key's first messages that are not packed.
_UNPACKED: Final = 8
#: The number of limit keys that workers are asked for at once.
_REQUEST_BATCH: Final = 128


def rank_of(priority: int, place: int, seq: int) -> int:
    """Return an integer that sorts in delivery order and has `seq` in its low bits."""
    return ((PRIORITY_LEVELS - 1 - priority) << _SEQ_BITS | place) << _SEQ_BITS | seq


def level_of(rank: int) -> int:
    """Return a number that is lower for a higher priority."""
    return rank >> _POSITION_BITS


def _discard(ranks: list[int], seqs: set[int]) -> bool:
    """Remove messages from a heap of ranks, and return whether any was present."""
    kept = [rank for rank in ranks if rank & SEQ_MASK not in seqs]
    if is_present := len(kept) < len(ranks):
        heapq.heapify(kept)
        ranks[:] = kept
    return is_present


class UnknownKeys:
    """The messages of a scope whose limit key or cost a worker has yet to compute."""

    def __init__(self) -> None:
        #: Leased messages and crash suspects. Each may hold a slot of any key.
        self.blocking: set[int] = set()
        self._ranks: list[int] = []  # a heap
        self._requested: dict[int, int] = {}  # seq -> rank
        self._first = LAST_RANK

    def __bool__(self) -> bool:
        return self._first != LAST_RANK or bool(self.blocking)

    def precede(self, rank: int) -> bool:
        """Return whether a message must wait, because one of these may have the same key."""
        return self._first < rank or bool(self.blocking)

    def ranks(self) -> Iterator[int]:
        """Iterate over the ranks of the waiting messages."""
        yield from self._requested.values()
        yield from self._ranks

    def add(self, rank: int) -> None:
        """Add a waiting message."""
        heapq.heappush(self._ranks, rank)
        self._first = min(self._first, rank)

    def discard(self, seqs: set[int]) -> None:
        """Remove the waiting messages that are present."""
        _discard(self._ranks, seqs)
        self.resolve(seqs)

    def request(self) -> list[int]:
        """Return the seqs whose keys are needed first."""
        while self._ranks and len(self._requested) < _REQUEST_BATCH:
            rank = heapq.heappop(self._ranks)
            self._requested[rank & SEQ_MASK] = rank
        return [*self.blocking, *self._requested]

    def resolve(self, seqs: Collection[int]) -> dict[int, int]:
        """Remove messages, and return the ranks of the waiting ones by seq."""
        self.blocking.difference_update(seqs)
        resolved = {seq: self._requested.pop(seq) for seq in sorted(self._requested.keys() & seqs)}
        self._first = min([LAST_RANK, *self._ranks[:1], *self._requested.values()])
        return resolved


class Scope(Gate):
    """The backlogs of the messages that one `DeliveryLimit` selects."""

    def __init__(self, limit: DeliveryLimit, owner: GateOwner, quotas: list[Meter]) -> None:
        super().__init__(limit, owner, quotas)
        has_key_limit = limit.rate_per_key or limit.concurrency_per_key
        self.is_keyed = bool(has_key_limit or limit.fair or quotas)
        #: Whether consecutive messages can be taken together, without counting them.
        self.is_unlimited = not (self.is_keyed or self.meters)
        self.unknown = UnknownKeys()
        #: A non-empty heap of ranks for each key.
        self.backlogs: dict[str, list[int]] = {}
        #: The computed costs of the messages in the backlogs, by seq.
        self.costs: dict[int, int] = {}
        #: The message behind which all others wait, according to the latest `first`.
        self.blocked_rank = NOT_BLOCKED
        #: A heap with the first rank of every key that is not refused, and outdated items.
        self._candidates: list[tuple[int, str]] = []

    def cost_of(self, seq: int) -> int:
        """Return the cost of a message in the backlogs."""
        return self.costs.get(seq, self.limit.cost)

    def first_cost(self, key: str) -> int:
        """Return the cost of a key's first message."""
        return self.cost_of(self.backlogs[key][0] & SEQ_MASK)

    def count_waiting(self, key: str) -> int:
        """Return the number of a key's messages, including some that were removed."""
        return len(self.backlogs.get(key, ()))

    def add(self, key: str, rank: int) -> None:
        """Add a waiting message."""
        backlog = self.backlogs.setdefault(key, [])
        heapq.heappush(backlog, rank)
        if backlog[0] == rank:
            self.update(key)

    def discard(self, seqs: set[int]) -> None:
        """Remove the waiting messages that are present."""
        self.unknown.discard(seqs)
        for seq in self.costs.keys() & seqs:
            del self.costs[seq]
        for key in [key for key, ranks in self.backlogs.items() if _discard(ranks, seqs)]:
            self._dropped(key)

    def _dropped(self, key: str) -> None:
        self.withdraw(key)
        self._shortened(key)

    def _shortened(self, key: str) -> None:
        if not self.backlogs[key]:
            del self.backlogs[key]
        self.update(key)

    def next_rank(self, key: str) -> int:
        """Return the rank by which the first message of a key competes with other keys."""
        return self.backlogs[key][0]

    def _candidate_rank(self, key: str) -> int:
        return self.backlogs[key][0]

    def update(self, key: str) -> None:
        """Reconsider a key whose capacity or first message has changed."""
        super().update(key)
        if key in self.backlogs:
            heapq.heappush(self._candidates, (self._candidate_rank(key), key))

    def first(self) -> tuple[int, str] | None:
        """Return the rank and key of the first message that the limits allow.

        A message that the limits of its key refuse is skipped. No message overtakes one that the
        limits of all keys refuse, because cheap messages would starve an expensive one.
        """
        candidates = self._candidates
        self.blocked_rank = -1 if self.suspect_waits else NOT_BLOCKED
        while candidates and not self.suspect_waits:
            rank, key = candidates[0]
            if key not in self.backlogs or self._candidate_rank(key) != rank:
                heapq.heappop(candidates)
            elif not self.owner.is_waiting(seq := rank & SEQ_MASK):
                self._drop_first(key)
            elif not self.meters or self.admits(seq, key, self.cost_of(seq), level_of(rank)):
                return None if self._awaits_keys(rank) else (rank, key)
            elif key in self.refused:
                heapq.heappop(candidates)
            else:
                self.blocked_rank = rank
                break
        return None

    def _awaits_keys(self, rank: int) -> bool:
        return self.unknown.precede(rank)

    def _drop_first(self, key: str) -> None:
        """Remove the first message of a key, which was settled by id or discarded."""
        self.costs.pop(heapq.heappop(self.backlogs[key]) & SEQ_MASK, None)
        self._dropped(key)

    def take(self, key: str) -> None:
        """Remove the message that `first` has just returned, in order to deliver it."""
        heapq.heappop(self.backlogs[key])
        self._shortened(key)

    def restore_turn(self, key: str, rank: int) -> None:
        """Undo the effect of `take` on the turns. `rank` is the one that `first` returned."""

    def packed_key(self, seq: int) -> str | None:  # noqa: ARG002
        """Return the key of a waiting message that is not in `backlogs`."""
        return None

    def pop_until(self, key: str, end: int, limit: int) -> list[int]:
        """Remove and return up to `limit` of a key's first ranks that do not exceed `end`."""
        backlog = self.backlogs[key]
        ranks: list[int] = []
        while backlog and backlog[0] <= end and len(ranks) < limit:
            ranks.append(heapq.heappop(backlog))
        self._shortened(key)
        return ranks


class Turns:
    """The order in which keys take turns within each priority.

    A key draws the next of the group's `numbers` when it has a message and no number, and gives
    the number up with a delivery. The key with the lowest number is next. So that restarts favour
    no key, a key's first number is random if its message is not later than `recovered_seq`.
    """

    def __init__(self, numbers: Iterator[int], rng: Random, recovered_seq: int) -> None:
        self._numbers, self._rng, self._recovered_seq = numbers, rng, recovered_seq
        self._seen: set[tuple[int, str]] = set()
        self._by_priority: defaultdict[int, dict[str, int]] = defaultdict(dict)

    def rank(self, key: str, rank: int) -> int:
        """Return a message's rank with the key's number instead of the message's place."""
        level = rank >> _POSITION_BITS
        numbers = self._by_priority[level]
        if (number := numbers.get(key)) is None:
            number = numbers[key] = next(self._numbers)
            if self._recovered_seq and (level, key) not in self._seen:
                self._seen.add((level, key))
                if rank & SEQ_MASK <= self._recovered_seq:
                    number = numbers[key] = int(self._rng.random() * FIRST_TURN)
        return (level << _SEQ_BITS | number) << _SEQ_BITS | rank & SEQ_MASK

    def stop_shuffling(self) -> None:
        """Draw all further numbers in sequence."""
        self._recovered_seq = 0
        self._seen.clear()

    def end(self, key: str, rank: int) -> None:
        """End a key's turn in the priority of `rank`."""
        del self._by_priority[rank >> _POSITION_BITS][key]

    def restore(self, key: str, rank: int) -> None:
        """Give a key the number in a result of `rank` again, unless it has a lower one."""
        numbers, number = self._by_priority[rank >> _POSITION_BITS], rank >> _SEQ_BITS & SEQ_MASK
        numbers[key] = min(number, numbers.get(key, number))

    def remove(self, key: str) -> None:
        """Forget a key that has no messages."""
        for numbers in self._by_priority.values():
            numbers.pop(key, None)


class PackedScope(Scope):
    """A scope of a fair group, whose backlogs hold all ready messages.

    Behind the first messages of a key, plain, fresh messages are packed: they are kept in an array
    and in `ReadyIndex.packed`, instead of in `backlogs` and `ReadyIndex.entries`.
    """

    def __init__(
        self, limit: DeliveryLimit, owner: GateOwner, quotas: list[Meter], turns: Turns
    ) -> None:
        super().__init__(limit, owner, quotas)
        self.is_unlimited = False  # each message uses a turn
        self._index = owner.group.index
        self._turns = turns
        #: Ascending seqs for each key, including those that were discarded since.
        self._packed: dict[str, array[int]] = {}

    def add(self, key: str, rank: int) -> None:
        """Add a waiting message, and pack it if possible."""
        seq, index, backlog = rank & SEQ_MASK, self._index, self.backlogs.get(key, [])
        is_long = key in self._packed or len(backlog) >= _UNPACKED
        if is_long and backlog[0] < rank and index.entries.get(seq) is FRESH:
            packed = self._packed.get(key) or self._packed.setdefault(key, array("q"))
            if not packed or packed[-1] < seq:
                packed.append(seq)
                index.packed.add(seq)
                del index.entries[seq]
                return
        super().add(key, rank)

    def count_waiting(self, key: str) -> int:
        """Return the number of a key's messages, including the packed ones."""
        return super().count_waiting(key) + len(self._packed.get(key, ()))

    def packed_key(self, seq: int) -> str | None:
        """Return the key of a packed message."""
        for key, packed in self._packed.items():
            if packed[0] <= seq <= packed[-1] and packed[bisect_left(packed, seq)] == seq:
                return key
        return None

    def _shortened(self, key: str) -> None:
        """Unpack messages until the first one of the key is in its backlog."""
        backlog, packed, index = self.backlogs[key], self._packed.get(key), self._index
        while packed and (not backlog or backlog[0] > _FRESH_RANK + packed[0] * _FRESH_STEP):
            count = _UNPACKED + len(packed) // 256  # each deletion moves the rest of the array
            for seq in packed[:count]:
                if index.packed.discard(seq):
                    index.entries[seq] = FRESH
                    heapq.heappush(backlog, _FRESH_RANK + seq * _FRESH_STEP)
                elif seq not in index.entries:  # otherwise it was rescheduled and added again
                    self.costs.pop(seq, None)
            del packed[:count]
            if not packed:
                del self._packed[key]
        super()._shortened(key)


class SharedTurnScope(PackedScope):
    """A scope without `fair` in a fair group. All such scopes together count as one key."""

    def next_rank(self, key: str) -> int:
        """Return the rank of a key's first message in the shared turn."""
        return self._turns.rank("", self.backlogs[key][0])

    def first(self) -> tuple[int, str] | None:
        """Return the first message that the limits allow, with its rank in the shared turn."""
        first = super().first()
        return first and (self.next_rank(first[1]), first[1])

    def take(self, key: str) -> None:
        """Remove the first message of a key, and end the shared turn."""
        self._turns.end("", heapq.heappop(self.backlogs[key]))
        self._shortened(key)

    def restore_turn(self, key: str, rank: int) -> None:  # noqa: ARG002
        """Restore the shared turn."""
        self._turns.restore("", rank)


class FairScope(PackedScope):
    """A scope whose keys take turns."""

    def __init__(
        self, limit: DeliveryLimit, owner: GateOwner, quotas: list[Meter], turns: Turns
    ) -> None:
        super().__init__(limit, owner, quotas, turns)
        #: Keys that may have a number and no message. A scan can still find one for them.
        self._idle: set[str] = set()

    def next_rank(self, key: str) -> int:
        """Return the rank of a key's first message in the key's turn."""
        return self._turns.rank(key, self.backlogs[key][0])

    def _candidate_rank(self, key: str) -> int:
        return self._turns.rank(key, self.backlogs[key][0])  # a refused key keeps its number

    def _awaits_keys(self, rank: int) -> bool:  # noqa: ARG002
        return bool(self.unknown.blocking and self.limit.concurrency_per_key)

    def take(self, key: str) -> None:
        """Remove the first message of a key, and end the key's turn."""
        heapq.heappop(self._candidates)  # the result of `first`
        self._turns.end(key, heapq.heappop(self.backlogs[key]))
        self._shortened(key)

    def _dropped(self, key: str) -> None:
        super()._dropped(key)
        self._idle.add(key)

    def restore_turn(self, key: str, rank: int) -> None:
        """Restore the turn of a key."""
        self._turns.restore(key, rank)
        self._idle.add(key)
        self.update(key)

    def forget_idle_keys(self) -> None:
        """Drop the numbers of keys without messages. All ready messages must be scanned."""
        if not self.unknown:
            self._turns.stop_shuffling()
        while self._idle:
            if (key := self._idle.pop()) not in self.backlogs:
                self._turns.remove(key)
