"""The usage and the waiting messages of one limit. All access requires the writer lock."""

from __future__ import annotations

import heapq
import math
from array import array
from bisect import bisect_left
from collections import Counter, defaultdict, deque
from collections.abc import Iterator, Mapping
from random import Random
from typing import Final

from embedq.broker.limits.options import DeliveryLimit, Rate, RateDelays
from embedq.broker.ready import FRESH, PRIORITY_LEVELS, ReadyIndex

_SEQ_BITS: Final = 64
SEQ_MASK: Final = (1 << _SEQ_BITS) - 1
#: Sorts after the rank of every message.
LAST_RANK: Final = PRIORITY_LEVELS << 2 * _SEQ_BITS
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


def decrement(counts: Counter[str], key: str, amount: int) -> None:
    """Subtract from a count, and delete it at zero."""
    counts[key] -= amount
    if not counts[key]:
        del counts[key]


def _discard(ranks: list[int], seqs: set[int]) -> bool:
    """Remove messages from a heap of ranks, and return whether any was present."""
    kept = [rank for rank in ranks if rank & SEQ_MASK not in seqs]
    if is_present := len(kept) < len(ranks):
        heapq.heapify(kept)
        ranks[:] = kept
    return is_present


class _Window:
    """The deliveries of the latest period, by key. Times are monotonic milliseconds."""

    def __init__(self, rate: Rate | None) -> None:
        self.rate = rate
        self.log: deque[tuple[int, str, int]] = deque()  # expiry, key, deliveries
        self._used: Counter[str] = Counter()

    def is_full(self, key: str = "") -> bool:
        return self.rate is not None and self._used[key] >= self.rate.count

    def add(self, expires: int, key: str, deliveries: int) -> None:
        self.log.append((expires, key, deliveries))
        self._used[key] += deliveries

    def remove(self, expires: int, key: str) -> bool:
        """Undo the `add` of one delivery. Return False if it has already expired."""
        try:
            self.log.remove((expires, key, 1))
        except ValueError:
            return False
        decrement(self._used, key, 1)
        return True

    def expire(self, now: int) -> set[str]:
        """Drop expired deliveries and return their keys."""
        keys = set()
        while self.log and self.log[0][0] <= now:
            _, key, deliveries = self.log.popleft()
            decrement(self._used, key, deliveries)
            keys.add(key)
        return keys


class UnknownKeys:
    """The messages of a scope whose limit key a worker has yet to compute."""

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
        self.resolve(dict.fromkeys(seqs, ""))

    def request(self) -> list[int]:
        """Return the seqs whose keys are needed first."""
        while self._ranks and len(self._requested) < _REQUEST_BATCH:
            rank = heapq.heappop(self._ranks)
            self._requested[rank & SEQ_MASK] = rank
        return [*self.blocking, *self._requested]

    def resolve(self, keys: Mapping[int, str]) -> list[tuple[str, int]]:
        """Remove the messages in `keys`. Return the key and rank of the waiting ones."""
        self.blocking.difference_update(keys)
        seqs = sorted(keys.keys() & self._requested.keys())
        resolved = [(keys[seq], self._requested.pop(seq)) for seq in seqs]
        self._first = min([LAST_RANK, *self._ranks[:1], *self._requested.values()])
        return resolved


class Scope:
    """The usage and the backlogs of the messages that one `DeliveryLimit` selects."""

    def __init__(self, limit: DeliveryLimit) -> None:
        self.limit = limit
        self.has_key_limit = bool(limit.rate_per_key or limit.concurrency_per_key)
        self.is_keyed = self.has_key_limit or limit.fair
        self.has_rate = bool(limit.rate or limit.rate_per_key)
        #: Whether consecutive messages can be taken together, without counting them.
        self.is_unlimited = not (self.is_keyed or self.has_rate)
        self.unknown = UnknownKeys()
        self.total = _Window(limit.rate)
        self.per_key = _Window(limit.rate_per_key)
        self.running: Counter[str] = Counter()
        #: A non-empty heap of ranks for each key.
        self.backlogs: dict[str, list[int]] = {}
        #: A heap with the first rank of every key that has capacity, and outdated items.
        self._candidates: list[tuple[int, str]] = []

    def key_is_full(self, key: str) -> bool:
        """Return whether a key has reached its concurrency limit or its rate."""
        slots = self.limit.concurrency_per_key
        return (slots is not None and self.running[key] >= slots) or self.per_key.is_full(key)

    def rate_delays(self, now: int, *, has_unscanned: bool) -> RateDelays:
        """Return when the rates next admit a message. An unscanned message can have any key."""
        any_at = now
        if self.total.is_full():
            any_at = max(now, self.total.log[0][0])
        due_at = math.inf
        if has_unscanned or not all(map(self.per_key.is_full, self.backlogs)):
            due_at = any_at
        elif self.backlogs:
            expiries = (expiry for expiry, key, _ in self.per_key.log if key in self.backlogs)
            due_at = max(any_at, next(expiries))
        return RateDelays((any_at - now) / 1000, (due_at - now) / 1000)

    def add(self, key: str, rank: int) -> None:
        """Add a waiting message."""
        backlog = self.backlogs.setdefault(key, [])
        heapq.heappush(backlog, rank)
        if backlog[0] == rank:
            self.update(key)

    def discard(self, seqs: set[int]) -> None:
        """Remove the waiting messages that are present."""
        self.unknown.discard(seqs)
        for key in [key for key, ranks in self.backlogs.items() if _discard(ranks, seqs)]:
            self._dropped(key)

    def _dropped(self, key: str) -> None:
        self._shortened(key)

    def _shortened(self, key: str) -> None:
        if not self.backlogs[key]:
            del self.backlogs[key]
        self.update(key)

    def next_rank(self, key: str) -> int:
        """Return the rank by which the first message of a key competes with other keys."""
        return self.backlogs[key][0]

    def update(self, key: str) -> None:
        """Reconsider a key whose capacity or first message has changed."""
        if key in self.backlogs and not self.key_is_full(key):
            heapq.heappush(self._candidates, (self.backlogs[key][0], key))

    def first(self) -> tuple[int, str] | None:
        """Return the rank and key of the first message that the limits allow."""
        while self._candidates and not self.total.is_full():
            rank, key = self._candidates[0]
            if (
                key in self.backlogs
                and self.backlogs[key][0] == rank
                and not self.key_is_full(key)
            ):
                return None if self.unknown.precede(rank) else (rank, key)
            heapq.heappop(self._candidates)
        return None

    def pop(self, key: str) -> None:
        """Remove the first message of a key, which is no longer waiting."""
        heapq.heappop(self.backlogs[key])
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

    def __init__(self, limit: DeliveryLimit, index: ReadyIndex, turns: Turns) -> None:
        super().__init__(limit)
        self.is_unlimited = False  # each message uses a turn
        self._index = index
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
            for seq in filter(index.packed.discard, packed[:count]):
                index.entries[seq] = FRESH
                heapq.heappush(backlog, _FRESH_RANK + seq * _FRESH_STEP)
            del packed[:count]
            if not packed:
                del self._packed[key]
        if backlog:
            self.update(key)
        else:
            del self.backlogs[key]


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

    def __init__(self, limit: DeliveryLimit, index: ReadyIndex, turns: Turns) -> None:
        super().__init__(limit, index, turns)
        #: Keys that may have a number and no message. A scan can still find one for them.
        self._idle: set[str] = set()

    def next_rank(self, key: str) -> int:
        """Return the rank of a key's first message in the key's turn."""
        return self._turns.rank(key, self.backlogs[key][0])

    def update(self, key: str) -> None:
        """Reconsider a key. A key without capacity keeps its number."""
        if backlog := self.backlogs.get(key):
            rank = self._turns.rank(key, backlog[0])
            if not (self.has_key_limit and self.key_is_full(key)):
                heapq.heappush(self._candidates, (rank, key))

    def first(self) -> tuple[int, str] | None:
        """Return the rank and key of the first turn that the limits allow."""
        candidates = self._candidates
        while candidates and not (self.has_rate and self.total.is_full()):
            rank, key = candidates[0]
            backlog = self.backlogs.get(key)
            is_full = self.has_key_limit and self.key_is_full(key)
            if backlog and not is_full and self._turns.rank(key, backlog[0]) == rank:
                may_be_full = self.unknown.blocking and self.limit.concurrency_per_key
                return None if may_be_full else (rank, key)
            heapq.heappop(candidates)
        return None

    def take(self, key: str) -> None:
        """Remove the first message of a key, and end the key's turn."""
        heapq.heappop(self._candidates)  # the result of `first`
        self._turns.end(key, heapq.heappop(self.backlogs[key]))
        self._shortened(key)

    def _dropped(self, key: str) -> None:
        self._shortened(key)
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
