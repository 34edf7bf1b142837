"""The usage and the waiting messages of one limit. All access requires the writer lock."""

from __future__ import annotations

import heapq
from collections import Counter, deque
from collections.abc import Iterator, Mapping
from typing import Final

from embedq.broker.limits.options import DeliveryLimit, Rate
from embedq.broker.ready import PRIORITY_LEVELS

_SEQ_BITS: Final = 64
SEQ_MASK: Final = (1 << _SEQ_BITS) - 1
#: Sorts after the rank of every message.
LAST_RANK: Final = PRIORITY_LEVELS << 2 * _SEQ_BITS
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


def _discard(ranks: list[int], seq: int) -> bool:
    """Remove a message from a heap of ranks, and return whether it was present."""
    kept = [rank for rank in ranks if rank & SEQ_MASK != seq]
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
        #: Leased messages and crash suspects. No other message starts until their keys are known.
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

    def discard(self, seq: int) -> None:
        """Remove a waiting message, if it is present."""
        _discard(self._ranks, seq)
        self.resolve({seq: ""})

    def request(self) -> list[int]:
        """Return the seqs whose keys are needed first."""
        while self._ranks and len(self._requested) < _REQUEST_BATCH:
            rank = heapq.heappop(self._ranks)
            self._requested[rank & SEQ_MASK] = rank
        return [*self.blocking, *self._requested]

    def resolve(self, keys: Mapping[int, str]) -> list[tuple[str, int]]:
        """Remove the messages in `keys`. Return the key and rank of the waiting ones."""
        self.blocking.difference_update(keys)
        seqs = keys.keys() & self._requested.keys()
        resolved = [(keys[seq], self._requested.pop(seq)) for seq in seqs]
        self._first = min([LAST_RANK, *self._ranks[:1], *self._requested.values()])
        return resolved


class Scope:
    """The usage and the backlogs of the messages that one `DeliveryLimit` selects."""

    def __init__(self, limit: DeliveryLimit) -> None:
        self.limit = limit
        self.is_keyed = bool(limit.rate_per_key or limit.concurrency_per_key)
        self.has_rate = bool(limit.rate or limit.rate_per_key)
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

    def add(self, key: str, rank: int) -> None:
        """Add a waiting message."""
        backlog = self.backlogs.setdefault(key, [])
        heapq.heappush(backlog, rank)
        if backlog[0] == rank:
            self.update(key)

    def discard(self, seq: int) -> None:
        """Remove a waiting message, if it is present."""
        self.unknown.discard(seq)
        for key in [key for key, ranks in self.backlogs.items() if _discard(ranks, seq)]:
            if not self.backlogs[key]:
                del self.backlogs[key]
            self.update(key)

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
        """Remove the first message of a key."""
        heapq.heappop(self.backlogs[key])
        if not self.backlogs[key]:
            del self.backlogs[key]
        self.update(key)

    def pop_until(self, key: str, end: int, limit: int) -> list[int]:
        """Remove and return up to `limit` of a key's first ranks that do not exceed `end`."""
        backlog = self.backlogs[key]
        ranks: list[int] = []
        while backlog and backlog[0] <= end and len(ranks) < limit:
            ranks.append(heapq.heappop(backlog))
        if not backlog:
            del self.backlogs[key]
        self.update(key)
        return ranks
