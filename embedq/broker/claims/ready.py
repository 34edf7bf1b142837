"""The ready index: the in-memory delivery order of one consumer group.

Messages are ordered by priority, then seq. Only a bounded prefix of the backlog is kept in memory
and `refill` loads the rest in chunks, so memory use does not grow with the backlog. A plain, fresh
message is represented by its seq alone; other messages also have an `Entry`.

A message is in at most one place: a stream, `requeued`, `suspects`, a timeline, `blocked`, a
backlog of the limiter or a lease. All access requires the writer lock.

An ordering key is active while its first message is indexed, leased or suspended. Its other
messages are read from the store one at a time. A delayed message is dormant until it is due: it
does not activate its key, so `delayed` can evict it. Every message of an inactive key is dormant
or has yet to be loaded, so removing one of them never leaves another one blocked.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import filterfalse, islice
from typing import Any, Protocol

from embedq.broker.limits.options import DeliveryLimit
from embedq.envelope.lifecycle import Outcome
from embedq.limits import LIMITS
from embedq.storage import tail
from embedq.storage.ops import Op
from embedq.storage.rows import Chunk, DueChunk, Waiting
from embedq.storage.tail import is_place, priority_of

PRIORITY_LEVELS = LIMITS.priority_max + 1
Position = tuple[int, int]
#: Sorts before every (due, seq) pair.
START: Position = (-1, -1)
_BLOCK_SEQS = 1024


class Entry:
    """Delivery state of a waiting message that is not both plain and fresh.

    `attempt` and `crashes` count the deliveries started so far.
    """

    __slots__ = (
        "attempt",
        "chances",
        "crashed_epoch",
        "crashed_sessions",
        "crashes",
        "defers_limit",
        "key",
        "max_attempts",
        "open_outcome",
        "priority",
        "resumed_at",
        "suspect",
    )

    #: Set for a suspect before it is leased; see `GroupState.chances_left`.
    chances: int

    def __init__(
        self,
        priority: int = 0,
        attempt: int = 0,
        crashes: int = 0,
        key: str | None = None,
        max_attempts: int | None = None,
    ) -> None:
        self.priority = priority
        self.attempt = attempt
        self.crashes = crashes
        self.key = key
        self.max_attempts = max_attempts
        self.suspect = False
        self.crashed_sessions: set[int | None] | None = None  # read on demand
        self.defers_limit = False  # leased under an earlier host, with an unknown attempt limit
        self.resumed_at = 0  # when a suspension or a delayed release ends, in ms
        self.crashed_epoch = 0  # epoch of the host that left the latest delivery open
        self.open_outcome = Outcome.CRASHED  # the outcome to record for that delivery


#: The shared entry of the plain, fresh messages in the limiter's backlogs.
FRESH = Entry()


class Timeline:
    """A heap of (due, seq) pairs that keeps the earliest in memory and the rest in the store.

    All pairs up to `after` have been loaded, and `complete` means that none are left in the store.
    The heap holds at most `2 * limit` pairs, or all of them if `limit` is None.

    `due_times` maps the seqs in memory to their due times. The heap may also contain discarded
    pairs, but never as its first item.
    """

    __slots__ = ("_first_skipped", "_limit", "after", "complete", "due_times", "heap")

    def __init__(self, limit: int | None, after: Position = START) -> None:
        self.heap: list[Position] = []
        self.due_times: dict[int, int] = {}
        self.after = after
        self.complete = limit is None
        self._limit = limit
        self._first_skipped: Position | None = None

    def covers(self, due: int, seq: int) -> bool:
        """Return whether the pair is within the range that is kept in memory."""
        return self.complete or (due, seq) <= self.after

    def note_skipped(self, due: int, seq: int) -> None:
        """Record a message that was stored but not added; a concurrent read may have missed it."""
        if self._first_skipped is None or (due, seq) < self._first_skipped:
            self._first_skipped = (due, seq)

    def add(self, due: int, seq: int) -> list[int]:
        """Add a message and return the seqs evicted from memory to stay within the limit."""
        self.due_times[seq] = due
        heapq.heappush(self.heap, (due, seq))
        if self._limit is None or len(self.heap) <= 2 * self._limit:
            return []
        self._compact()
        evicted = [seq for _, seq in self.heap[self._limit :]]
        if evicted:
            del self.heap[self._limit :]
            self.due_times = {seq: due for due, seq in self.heap}
            self.after = self.heap[-1]
            self.complete = False
        return evicted

    def _compact(self) -> None:
        self.heap = sorted([(due, seq) for seq, due in self.due_times.items()])

    def request(self) -> Position:
        """Begin a read from the store and return its start position."""
        self._first_skipped = None
        return self.after

    def loaded(self, after: Position, *, complete: bool) -> None:
        """Advance `after` to the end of a read, but not past a message skipped during it."""
        if self._first_skipped is not None:
            due, seq = self._first_skipped
            after = min(after, (due, seq - 1))
            complete = False
        self.after = max(self.after, after)
        self.complete = complete

    def pop_due(self, now: int) -> int | None:
        """Pop a seq that is due, or return None if memory holds none."""
        if self.heap and self.heap[0][0] <= now:
            return self.pop()
        return None

    def pop(self) -> int:
        """Pop the first seq."""
        seq = self.heap[0][1]
        self.discard(seq)
        return seq

    def discard(self, seq: int) -> bool:
        """Remove a message, and return whether it was present."""
        heap, due_times = self.heap, self.due_times
        if due_times.pop(seq, None) is None:
            return False
        while heap and due_times.get(heap[0][1]) != heap[0][0]:
            heapq.heappop(heap)
        if len(heap) > 2 * len(due_times):
            self._compact()
        return True

    def needs_load(self, now: int) -> bool:
        """Return whether the store may hold due messages that are not in memory."""
        return not self.complete and self.after[0] <= now and not self.heap

    def next_due(self) -> int | None:
        """Return the earliest time (ms) at which a message may become due, or None."""
        if self.heap:
            return self.heap[0][0]
        return None if self.complete else max(self.after[0], 0)


class Tail(Timeline):
    """Messages requeued at the tail of the queue.

    Here `due` encodes a priority and a place instead of a time. A place is comparable with seqs:
    messages with lower seqs are ahead of the requeued message.
    """

    __slots__ = ()

    def __init__(self, limit: int) -> None:
        super().__init__(limit, tail.START)

    @property
    def needs_read(self) -> bool:
        """Whether the store must be read to find the first message."""
        return not self.complete and not self.heap

    def place(self, level: int) -> int | None:
        """Return the first message's place if it has priority `level`. Requires a message."""
        due = self.heap[0][0]
        return tail.place_of(due) if tail.priority_of(due) == level else None

    def blocks(self, level: int) -> bool:
        """Return whether a message of priority `level` may be here, ahead of lower priorities."""
        return self.place(level) is not None if self.heap else not self.complete


class Stream:
    """The waiting messages of one priority. `head` holds the first of them in seq order.

    All seqs up to `after` have been loaded. If `live` is true, nothing is left to load and new
    messages are appended directly.
    """

    __slots__ = ("after", "head", "live")

    def __init__(self, after: int) -> None:
        self.head: deque[int] = deque()
        self.after = after
        self.live = False

    def discard(self, seqs: set[int]) -> None:
        """Remove messages from `head`, visiting only the part between the lowest and highest."""
        head = self.head
        start, end = bisect_left(head, min(seqs)), bisect_right(head, max(seqs))
        head.rotate(-start)
        part = [head.popleft() for _ in range(end - start)]
        head.extendleft(filterfalse(seqs.__contains__, reversed(part)))
        head.rotate(start)


class OrderingKeys:
    """The ordering keys of a group. `active` maps a key to the seq of its one deliverable message.

    `find(key, after)` reads the first unsettled message of a key from the store.
    """

    def __init__(self, find: Callable[[str, int], Waiting | None], delayed: Timeline) -> None:
        self.active: dict[str, int] = {}
        self.find = find
        self.had_dormant = False
        self._delayed = delayed

    def __contains__(self, key: str) -> bool:
        """Return whether a new message of a key would be blocked. All streams must be live."""
        return key in self.active or self.has_dormant(key)

    def has_dormant(self, key: str, new: int | None = None) -> bool:
        """Return whether the first message of an inactive key exists and is not `new`."""
        if self._delayed.complete and not self.had_dormant:
            return False
        head = self.find(key, 0)
        return head is not None and head.seq != new


class SeqSet:
    """A set of seqs that needs about one bit for each of a run of consecutive ones."""

    def __init__(self) -> None:
        #: A non-zero bit mask for each block of `_BLOCK_SEQS` seqs that has a member.
        self.blocks: dict[int, int] = {}

    def add(self, seq: int) -> None:
        """Add a seq."""
        block = seq // _BLOCK_SEQS
        self.blocks[block] = self.blocks.get(block, 0) | 1 << seq % _BLOCK_SEQS

    def discard(self, seq: int) -> bool:
        """Remove a seq, and return whether it was present."""
        block, bit = seq // _BLOCK_SEQS, 1 << seq % _BLOCK_SEQS
        mask = self.blocks.get(block, 0)
        if mask == bit:
            del self.blocks[block]
        elif mask & bit:
            self.blocks[block] = mask ^ bit
        return bool(mask & bit)

    def discard_many(self, seqs: Iterable[int]) -> None:
        """Remove the seqs that are present."""
        if not self.blocks:
            return
        for seq in seqs:
            self.discard(seq)

    def __iter__(self) -> Iterator[int]:
        """Iterate in ascending order."""
        for block in sorted(self.blocks):
            mask = self.blocks[block]
            yield from (block * _BLOCK_SEQS + n for n in range(_BLOCK_SEQS) if mask >> n & 1)


class WaitingClaim(Protocol):
    """The part of `Waiter` that shows whether its caller will claim again."""

    cancelled: bool
    woken: bool

    @property
    def is_abandoned(self) -> bool:
        """Whether its caller no longer exists."""


class LimiterHooks(Protocol):
    """The interface of `limiter.Limiter`, which selects the deliveries of a group with limits."""

    limits: tuple[DeliveryLimit, ...]
    #: The priority or timeline to load before the latest search can continue.
    needs_refill: int | Timeline | None
    #: The latest search stopped early to release the writer lock.
    should_retry: bool
    #: By seq, why leased messages must be dead-lettered instead of delivered.
    oversized: dict[int, str]
    #: Counts the events in other groups that may have made a message deliverable.
    wakeups: int

    @property
    def holds_tail(self) -> bool:
        """Whether the backlogs may hold a message that was released to the tail."""

    def take(
        self, limit: int, now: int, *, prefetch: bool = False
    ) -> tuple[list[int], list[tuple[int, Entry]], list[int]]:
        """Remove up to `limit` messages that the limits allow."""

    def can_deliver(self, now: int) -> bool:
        """Return whether `take(1)` would find a message."""

    def usage_ops(self, now: int) -> Sequence[Op]:
        """Return the operations that store the rate usage of the latest `take`."""

    def refund(self, seqs: Iterable[int]) -> Sequence[Op]:
        """Stop counting prefetched messages that will not start, and return the operations."""

    def keep_turns(self, seqs: Iterable[int]) -> None:
        """Let the keys of leased messages that will not start keep their turns."""

    def next_due(self) -> int | None:
        """Return the time (ms) at which a rate may allow a waiting message, or None."""

    def discard(self, seq: int) -> None:
        """Remove a message that stays in the index from the backlogs."""

    def notice_removed(self, seqs: set[int]) -> None:
        """Let the messages behind refused ones proceed if those were removed."""

    def notice_demand(self) -> None:
        """Wake the groups that wait for capacity which this group may no longer need."""

    def wake_peers(self) -> None:
        """Wake the groups that may be waiting for a slot that this group has freed."""

    def detach(self) -> None:
        """Stop using the quotas, because the group or its limits were removed."""

    def undo(self) -> None:
        """Discard the usage of quotas that a failed commit has not stored."""

    def record_waiter(self, waiter: WaitingClaim) -> None:
        """Record that the latest claim waits for a message."""

    def peer_groups(self) -> list[Any]:
        """Return the `GroupState` of each other group that uses one of this group's quotas."""

    def backlog(self) -> Iterator[int]:
        """Iterate over the ready messages that the limiter has moved out of the index."""


class ReadyIndex:
    """The delivery order of one group. For `find_key`, see `OrderingKeys`."""

    def __init__(
        self,
        floor: int,
        *,
        head_max: int,
        find_key: Callable[[str, int], Waiting | None],
    ) -> None:
        self._head_max = head_max
        self._find_key = find_key
        self.generation = 0
        self.limiter: LimiterHooks | None = None
        #: The last seq when the host started, if the group already had limits then, or 0.
        self.recovered_seq = 0
        self.reset(floor)

    def reset(self, floor: int) -> None:
        """Clear the index, so that messages above `floor` are loaded again."""
        self.generation += 1
        self.streams = [Stream(floor) for _ in range(PRIORITY_LEVELS)]
        self.requeued: list[list[int]] = [[] for _ in range(PRIORITY_LEVELS)]
        self.entries: dict[int, Entry] = {}
        #: The plain, fresh messages that wait in the limiter's backlogs without an entry.
        self.packed = SeqSet()
        #: The ordering keys that suspended jobs block, by seq. Other such jobs are not in memory.
        self.suspended_keys: dict[int, str] = {}
        #: Due debounced calls, by the seq of the older call that each waits for.
        self.blocked: dict[int, dict[int, Entry]] = {}
        self.suspects: list[int] = []  # a heap; suspects are delivered one at a time
        self.leases_recovered = False  # see `refill.recover_leases`
        self.delayed = Timeline(self._head_max)
        self.retries = Timeline(self._head_max)
        self.keyed = Timeline(None)  # never evicted, because the active key would stay blocked
        self.due_dormant = Timeline(None)  # a refill must activate their keys
        self.keys = OrderingKeys(self._find_key, self.delayed)
        self.tail = Tail(self._head_max)
        self.top = PRIORITY_LEVELS - 1  # all higher priorities are empty
        self._discarded: set[int] | None = None  # seqs settled during a read from the store

    # Adding messages

    def put_plain(self, first: int, count: int) -> None:
        """Add `count` newly stored plain messages, starting at seq `first`."""
        stream = self.streams[0]
        if stream.live:
            head = stream.head
            if len(head) + count > self._head_max:
                stream.live = False
                stream.after = first - 1
            elif count == 1:
                head.append(first)
            else:
                head.extend(range(first, first + count))

    def put_row(
        self,
        seq: int,
        priority: int,
        due: int | None,
        key: str | None,
        max_attempts: int | None,
        _now: int,
    ) -> None:
        """Add one newly stored message with options."""
        if due is not None:
            self._delay(due, seq, Entry(priority, key=key, max_attempts=max_attempts))
            return
        stream = self.streams[priority]
        self.top = max(self.top, priority)
        if not stream.live or (key is not None and key in self.keys.active):
            return  # it is loaded from the store later
        # If the key may have an earlier message that is not active, leave it to a refill.
        earlier_may_exist = key is not None and (
            not all(other.live for other in self.streams) or self.keys.has_dormant(key, seq)
        )
        if earlier_may_exist or len(stream.head) >= self._head_max:
            stream.live = False
            stream.after = seq - 1
            return
        if key is not None:
            self.keys.active[key] = seq
            self.entries[seq] = Entry(priority, key=key, max_attempts=max_attempts)
        stream.head.append(seq)

    def requeue(self, seq: int, entry: Entry) -> None:
        """Make a message ready again at its original position."""
        self.entries[seq] = entry
        heapq.heappush(self.requeued[entry.priority], seq)
        self.top = max(self.top, entry.priority)

    def retry_at(self, due: int, seq: int, entry: Entry) -> None:
        """Schedule a message's next attempt for `due` (ms)."""
        timeline = self.retries if entry.key is None else self.keyed
        self._schedule(timeline, due, seq, entry)

    def make_due(self, seq: int, entry: Entry, now: int) -> None:
        """Reschedule a delayed message or a retry whose stored due time was changed to `now`."""
        if self.keyed.discard(seq):
            self.requeue(seq, self.entries[seq])
        elif self.delayed.discard(seq) or self.retries.discard(seq):
            del self.entries[seq]
        if seq in self.entries:
            return
        if self._discarded is not None:
            self._discarded.add(seq)  # a concurrent read may return the old due time
        if not (entry.attempt or entry.resumed_at):
            self._delay(now, seq, entry)
        elif entry.key is None:  # otherwise, it is read when its key is activated
            self._schedule(self.retries, now, seq, entry)

    def reschedule(self, due: int, seq: int, entry: Entry) -> None:
        """Move an undelivered message, which may be ready already, to its new stored due time."""
        is_active = entry.key is not None and self.keys.active.get(entry.key) == seq
        timeline = self.keyed if is_active else self.delayed
        if self.limiter is not None and seq in self.entries and seq not in timeline.due_times:
            self.limiter.discard(seq)
        self.discard_many([seq])
        (self.retry_at if is_active else self._delay)(due, seq, entry)

    def resume(self, due: int, seq: int, entry: Entry) -> None:
        """Add a job that is no longer suspended."""
        entry.resumed_at = due
        # If the job's ordering key is not active yet, a refill will find the job.
        if entry.key is None or self.suspended_keys.pop(seq, None) is not None:
            self.retry_at(due, seq, entry)

    def to_tail(self, due: int, seq: int, entry: Entry) -> None:
        """Requeue a message at the tail. `due` encodes its place; see `Tail`."""
        self._schedule(self.tail, due, seq, entry)
        self.top = max(self.top, priority_of(due))

    def suspect(self, seq: int, entry: Entry) -> None:
        """Requeue a message as a crash suspect."""
        entry.suspect = True
        self.entries[seq] = entry
        heapq.heappush(self.suspects, seq)

    def remove_suspect(self, seq: int) -> None:
        """Remove a suspect that a claim takes. Its entry remains."""
        self.suspects.remove(seq)
        heapq.heapify(self.suspects)

    def _delay(self, due: int, seq: int, entry: Entry) -> None:
        """Schedule an undelivered message. One with an active key is read when its turn comes."""
        if entry.key not in self.keys.active:
            self.keys.had_dormant |= entry.key is not None
            self._schedule(self.delayed, due, seq, entry)

    def _schedule(self, timeline: Timeline, due: int, seq: int, entry: Entry) -> None:
        if timeline.covers(due, seq):
            self.entries[seq] = entry
            for evicted in timeline.add(due, seq):
                del self.entries[evicted]
        else:
            timeline.note_skipped(due, seq)

    # Taking messages

    def take(
        self, limit: int, now: int, suspect: int | None = None
    ) -> tuple[list[int], list[tuple[int, Entry]], list[int]]:
        """Remove up to `limit` messages, `suspect` first. A needed refill can shorten the result.

        Returns:
            The seqs of plain, fresh messages; the other seqs with their entries; and the delivery
                order of all of them, which may be empty if all are plain and fresh.
        """
        fresh: list[int] = []
        others: list[tuple[int, Entry]] = []
        order: list[int] = []
        self._promote(now)
        if self.top == 0 and not self.entries:
            head = self.streams[0].head
            return [head.popleft() for _ in range(min(limit, len(head)))], others, order
        if suspect is not None:
            self.remove_suspect(suspect)
            others.append((suspect, self.entries.pop(suspect)))
            order.append(suspect)
        for level in range(self.top, -1, -1):
            self._merge(level, limit - len(order), order, fresh, others)
            stream = self.streams[level]
            left = stream.head or self.requeued[level] or not stream.live
            if left or self.tail.blocks(level):
                break  # the limit is reached, or this priority needs a refill first
            if level == self.top and level:
                self.top -= 1
        return fresh, others, order

    def loaded_count(self, limit: int) -> int:
        """Return a number up to `limit` for which `take` passes no message that is not loaded."""
        partial = (stream for stream in self.streams[self.top :: -1] if not stream.live)
        return next((min(limit, len(stream.head)) for stream in partial), limit)

    def take_plain(self, now: int) -> int | None:
        """Fast path for `take(1)`. Returns None unless only plain, fresh messages are waiting."""
        head = self.streams[0].head
        # Requeued, scheduled and suspect messages all have entries.
        if self.top or self.entries or not head:
            return None
        late = self.delayed.needs_load(now) or self.retries.needs_load(now)
        return None if late or not self.tail.complete else head.popleft()

    def _merge(
        self,
        level: int,
        limit: int,
        order: list[int],
        fresh: list[int],
        others: list[tuple[int, Entry]],
    ) -> None:
        head = self.streams[level].head
        requeued = self.requeued[level]
        tail = self.tail
        for _ in range(limit):
            place = tail.place(level) if tail.heap else None
            requeued_first = requeued and (not head or requeued[0] < head[0])
            first = requeued[0] if requeued_first else head[0] if head else None
            if place is not None and (first is None or place < first):
                seq = tail.pop()
            elif first is None or tail.needs_read:
                return  # this priority is empty or needs a refill
            else:
                seq = heapq.heappop(requeued) if requeued_first else head.popleft()
            order.append(seq)
            entry = self.entries.pop(seq, None)
            if entry is not None:
                others.append((seq, entry))
            elif level:
                # The lease needs the priority in case the message is requeued.
                others.append((seq, Entry(level)))
            else:
                fresh.append(seq)

    def promote(self, now: int) -> int:
        """Make due messages ready and return the number of waiters to wake."""
        due = None if self.limiter is None else self.limiter.next_due()
        return self._promote(now) + (due is not None and due <= now)

    def _promote(self, now: int) -> int:
        """Make due messages ready and return their number."""
        promoted = 0
        for timeline in (self.delayed, self.retries, self.keyed):
            while timeline.heap and (seq := timeline.pop_due(now)) is not None:
                entry = self.entries[seq]
                if entry.key is not None and timeline is self.delayed:
                    self.due_dormant.add(now, seq)
                else:
                    self.requeue(seq, entry)
                promoted += 1
        return promoted

    def discard(self, seq: int) -> str | None:
        """Remove a message that was settled without a lease; return its ordering key, if any."""
        return self.discard_many([seq]).get(seq)

    def discard_many(self, seqs: Sequence[int]) -> dict[int, str]:
        """Remove messages that will not be delivered; return their ordering keys by seq."""
        if self._discarded is not None:
            self._discarded.update(seqs)
        removed = set(seqs)
        self.packed.discard_many(removed)
        if self.limiter is not None:
            self.limiter.notice_removed(removed)
        suspended = self.suspended_keys
        keys = {seq: suspended.pop(seq) for seq in suspended.keys() & removed}
        ready = set()
        timelines = (self.delayed, self.retries, self.keyed, self.due_dormant, self.tail)
        for seq in sorted(self.entries.keys() & removed):
            entry = self.entries.pop(seq)
            if entry.key is not None:
                keys[seq] = entry.key
            if not any(timeline.discard(seq) for timeline in timelines):
                ready.add(seq)
        for stream in self.streams:
            if stream.head and removed:
                stream.discard(removed)
        self._discard_requeued(ready)
        return keys

    def _discard_requeued(self, ready: set[int]) -> None:
        for heap in (*self.requeued, self.suspects):
            while heap and heap[0] in ready:
                ready.remove(heapq.heappop(heap))
            if ready and not ready.isdisjoint(heap):
                heap[:] = filterfalse(ready.__contains__, heap)
                heapq.heapify(heap)

    # Loading from the store

    def needs_refill(self, limit: int, now: int) -> int | Timeline | None:
        """Return the priority or timeline to load before `take(limit)`, or None."""
        self._promote(now)  # `needs_load` is false until the due messages have left the heap
        if self.due_dormant.heap:
            return self.due_dormant
        for timeline in (self.delayed, self.retries):
            # Only ready messages count toward the bound, so future ones cannot block the load.
            if timeline.needs_load(now) and sum(map(len, self.requeued)) < self._head_max:
                return timeline
        tail = self.tail
        if not tail.complete and len(tail.due_times) < min(limit, self._head_max):
            return tail
        found = 0  # ignores the tail, which at worst causes an unnecessary load
        for level in range(self.top, -1, -1):
            stream = self.streams[level]
            found += len(stream.head)
            requeued = self.requeued[level]
            if stream.live:
                found += len(requeued)
            elif found < limit:
                # Requeued messages beyond `after` may be behind messages that are not loaded.
                loaded = (1 for seq in requeued if seq <= stream.after)
                found += sum(islice(loaded, limit - found))
            if found >= limit:
                return None
            if not stream.live:
                return level
        return None

    def mark_loaded(self, last: int) -> None:
        """Record that the store has nothing to load. For `last`, see `load`."""
        for timeline in (self.delayed, self.retries, self.tail):
            timeline.complete = True
        for stream in self.streams:
            stream.after = max(stream.after, last)
            stream.live = True

    def begin_load(self) -> None:
        """Start tracking discarded messages while a chunk is read outside the lock."""
        self._discarded = set()

    def load(self, level: int, chunk: Chunk, last: int, admit: Callable[[Waiting], None]) -> None:
        """Merge a chunk into a stream. `last` is an upper bound for the queue's seqs.

        `admit` is called for each message that is not both plain and fresh.
        """
        stream = self.streams[level]
        if chunk.fresh and level and self.top < level:
            self.top = level
        known, discarded = self.entries, self._discarded or ()
        if known or discarded:
            # A message may already be indexed if it was released after a rebuild.
            fresh = [seq for seq in chunk.fresh if seq not in known and seq not in discarded]
            stream.head.extend(fresh)
        else:
            stream.head.extend(chunk.fresh)
        self._admit(chunk.others, admit)
        stream.after = chunk.after
        stream.live = chunk.after >= last

    def load_due(
        self, timeline: Timeline, chunk: DueChunk, admit: Callable[[Waiting], None]
    ) -> None:
        """Merge a chunk into a timeline."""
        timeline.loaded(chunk.after, complete=chunk.complete)
        found = []
        for waiting in [w for w in chunk.rows if timeline.covers(w.due or 0, w.seq)]:
            seq, priority, key, due, max_attempts, touched = waiting
            if key is None or touched is not None or seq in (self._discarded or ()):
                found.append(waiting)
            elif seq not in self.entries:
                self._delay(due or 0, seq, Entry(priority, key=key, max_attempts=max_attempts))
        self._admit(found, admit)

    def activate_due(self, limit: int, admit: Callable[[Waiting], None]) -> int:
        """Pass up to `limit` due dormant messages to `admit`. Return the number of new keys."""
        before = len(self.keys.active)
        for _ in range(limit):
            if self.due_dormant.heap:  # `admit` can remove another message from it
                entry = self.entries.pop(seq := self.due_dormant.pop())
                admit(Waiting(seq, entry.priority, entry.key, None, entry.max_attempts, None))
        return len(self.keys.active) - before

    def _admit(self, found: list[Waiting], admit: Callable[[Waiting], None]) -> None:
        discarded, self._discarded = self._discarded or (), None
        for waiting in found:
            # For a keyed message, `admit` looks up the key's current first message.
            if waiting.seq not in discarded or waiting.key is not None:
                admit(waiting)

    def place(self, waiting: Waiting, entry: Entry, now: int) -> None:
        """Add a loaded message to the tail, a timeline or the ready messages."""
        if waiting.seq in self.entries:
            return
        if is_place(waiting.due) and waiting.due is not None and entry.key is None:
            self.to_tail(waiting.due, waiting.seq, entry)
        elif waiting.due is None or waiting.due <= now:
            self.requeue(waiting.seq, entry)
        elif waiting.touched or (entry.key is not None and self.keys.find(entry.key, waiting.seq)):
            self.retry_at(waiting.due, waiting.seq, entry)
        else:
            if entry.key is not None:
                del self.keys.active[entry.key]  # no other message waits for this one
            self._delay(waiting.due, waiting.seq, entry)

    # Ordering keys

    def open_key(self, key: str, after: int = 0) -> Waiting | None:
        """Activate a key and return its first message; None if it is active or has no messages."""
        if key in self.keys.active:
            return None
        head = self.keys.find(key, after)
        if head is not None:
            self.keys.active[key] = head.seq
            if self.delayed.discard(head.seq) or self.due_dormant.discard(head.seq):
                del self.entries[head.seq]
        return head

    def close_key(self, key: str, seq: int) -> Waiting | None:
        """Deactivate a key whose message `seq` is settled, and return its next message."""
        if self.keys.active.get(key) != seq:
            return None
        del self.keys.active[key]
        return self.keys.find(key, seq)

    # Queries

    def floor(self, last: int, leased: int | None) -> int | None:
        """Return a seq at or below which everything is settled, or None if that is unknown.

        `leased` is the lowest leased seq.
        """
        if not (self.delayed.complete and self.retries.complete and self.tail.complete):
            return None
        lowest = last + 1
        for stream in self.streams:
            if stream.head:
                lowest = min(lowest, stream.head[0])
            if not stream.live:
                lowest = min(lowest, stream.after + 1)
        if self.entries:
            lowest = min(lowest, min(self.entries))  # noqa: PLW3301  # avoids a copy
        if self.packed.blocks:
            lowest = min(lowest, next(iter(self.packed)))
        if leased is not None:
            lowest = min(lowest, leased)
        return lowest - 1

    @property
    def has_ready(self) -> bool:
        """Whether memory holds a ready message other than a suspect."""
        if self.tail.heap:
            return True
        return any(stream.head for stream in self.streams) or any(self.requeued)

    def next_due(self) -> int | None:
        """Return the earliest time (ms) at which a message may become ready, or None."""
        times = [
            due
            for due in (self.delayed.next_due(), self.retries.next_due(), self.keyed.next_due())
            if due is not None
        ]
        if self.limiter is not None and (due := self.limiter.next_due()) is not None:
            times.append(due)
        return min(times, default=None)

    def count_delayed(self) -> int:
        """Return the number of messages in memory that are not due yet."""
        return sum(len(line.due_times) for line in (self.delayed, self.retries, self.keyed))

    def pending(self, *, retries: bool) -> Iterator[int]:
        """Iterate over the ready messages in memory, and optionally the scheduled retries."""
        for seqs in (*[stream.head for stream in self.streams], *self.requeued, self.suspects):
            yield from seqs
        yield from self.tail.due_times
        if self.limiter is not None:
            yield from self.limiter.backlog()
            yield from self.packed
        if retries:
            yield from self.retries.due_times
            for seq in self.keyed.due_times:
                if self.entries[seq].attempt or self.entries[seq].resumed_at:
                    yield seq
