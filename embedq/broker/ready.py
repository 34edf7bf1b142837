"""The ready index: the in-memory delivery order of one consumer group.

Messages are ordered by priority, then seq. Only a bounded prefix of the backlog is kept in memory
and `refill` loads the rest in chunks, so memory use does not grow with the backlog. A plain, fresh
message is represented by its seq alone; other messages also have an `Entry`.

A message is in at most one place: a stream, `requeued`, `suspects`, a timeline or a lease. All
access requires the writer lock.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable

from embedq.lifecycle import Outcome
from embedq.limits import LIMITS
from embedq.storage import tail
from embedq.storage.rows import Chunk, DueChunk, Waiting
from embedq.storage.tail import is_place, priority_of

PRIORITY_LEVELS = LIMITS.priority_max + 1
Position = tuple[int, int]
#: Before every (due, seq) there is.
START: Position = (-1, -1)


class Entry:
    """What must be known of a waiting message that is not plain and fresh.

    `attempt` and `crashes` count what has been started so far.
    """

    __slots__ = (
        "attempt",
        "crashed_epoch",
        "crashes",
        "key",
        "max_attempts",
        "open_outcome",
        "priority",
        "suspect",
    )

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
        self.suspect = False  # it was being delivered when its host or worker died
        self.crashed_epoch = 0  # the epoch of the host that left its latest delivery open
        self.open_outcome = Outcome.CRASHED  # what that delivery counts as


class Timeline:
    """A heap. Everything up to `after` is or was in it; `complete`: everything at all.

    `limit` bounds it: it never holds more than twice as many. None: everything stays in memory.
    """

    __slots__ = ("_first_skipped", "_limit", "after", "complete", "heap")

    def __init__(self, limit: int | None, after: Position = START) -> None:
        self.heap: list[Position] = []
        self.after = after
        self.complete = limit is None
        self._limit = limit
        self._first_skipped: Position | None = None

    def covers(self, due: int, seq: int) -> bool:
        """Whether a message that waits until `due` belongs into memory now."""
        return self.complete or (due, seq) <= self.after

    def note_skipped(self, due: int, seq: int) -> None:
        """Note a message that went into the store only: a chunk being read may lack it."""
        if self._first_skipped is None or (due, seq) < self._first_skipped:
            self._first_skipped = (due, seq)

    def add(self, due: int, seq: int) -> list[int]:
        """Take a message in; return those that had to make room (they stay in the store)."""
        heapq.heappush(self.heap, (due, seq))
        if self._limit is None or len(self.heap) <= 2 * self._limit:
            return []
        self.heap.sort()
        evicted = self.heap[self._limit :]
        del self.heap[self._limit :]
        self.after = self.heap[-1]
        self.complete = False
        return [seq for _, seq in evicted]

    def request(self) -> Position:
        """Begin to read the store; return from where on."""
        self._first_skipped = None
        return self.after

    def loaded(self, after: Position, *, complete: bool) -> None:
        """Note how far the store has been read since `request`, as far as that still holds."""
        if self._first_skipped is not None:
            due, seq = self._first_skipped
            after = min(after, (due, seq - 1))
            complete = False
        self.after = max(self.after, after)
        self.complete = complete

    def pop_due(self, now: int) -> int | None:
        """Return a message whose time has come, None if there is none in memory."""
        if self.heap and self.heap[0][0] <= now:
            return heapq.heappop(self.heap)[1]
        return None

    def discard(self, seq: int) -> None:
        """Take out a message that is settled otherwise."""
        kept = [position for position in self.heap if position[1] != seq]
        if len(kept) != len(self.heap):
            heapq.heapify(kept)
            self.heap = kept

    def needs_load(self, now: int) -> bool:
        """Whether messages whose time has come may still be in the store only."""
        return not self.complete and self.after[0] <= now and not self.heap

    def next_due(self) -> int | None:
        """Return when something may become due (ms), None for never."""
        if self.heap:
            return self.heap[0][0]
        return None if self.complete else max(self.after[0], 0)


class Tail(Timeline):
    """What was put behind all that waited: a timeline of places instead of times.

    Its positions sort by priority, then place (storage/tail.py). A place compares with seqs: what
    has a lower seq was put before it, what has a higher one after it.
    """

    __slots__ = ()

    def __init__(self, limit: int) -> None:
        super().__init__(limit, tail.START)

    @property
    def needs_read(self) -> bool:
        """Whether only the store can tell what comes first."""
        return not self.complete and not self.heap

    def place(self, level: int) -> int | None:
        """Return the place of the first message, if it is of this priority. There is one."""
        due = self.heap[0][0]
        return tail.place_of(due) if tail.priority_of(due) == level else None

    def blocks(self, level: int) -> bool:
        """Whether something of this priority comes before anything of a lower one."""
        return self.place(level) is not None if self.heap else not self.complete

    def pop(self) -> int:
        """Take the first message."""
        return heapq.heappop(self.heap)[1]


class Stream:
    """The waiting messages of one priority: the first ones in `head`, in seq order.

    Everything up to `after` has passed through memory; `live`: nothing waits in the store.
    """

    __slots__ = ("after", "head", "live")

    def __init__(self, after: int) -> None:
        self.head: deque[int] = deque()
        self.after = after
        self.live = False


class ReadyIndex:
    """Who comes next in one group. `find_key` asks the store for the head of an ordering key."""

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
        self.reset(floor)

    def reset(self, floor: int) -> None:
        """Forget everything; what waits will be loaded again from `floor` on."""
        self.generation += 1
        self.streams = [Stream(floor) for _ in range(PRIORITY_LEVELS)]
        self.requeued: list[list[int]] = [[] for _ in range(PRIORITY_LEVELS)]
        self.entries: dict[int, Entry] = {}
        self.keys: dict[str, int] = {}  # ordering key -> the one message of it that may move
        self.suspects: list[int] = []  # delivered when their host died: one at a time
        self.suspect_leased = False
        self.delayed = Timeline(self._head_max)
        self.retries = Timeline(self._head_max)
        self.keyed = Timeline(None)  # with a key: always in memory, or the key would be stuck
        self.tail = Tail(self._head_max)  # put behind all that waited then
        self.top = PRIORITY_LEVELS - 1  # no priority above it has anything
        self._discarded: set[int] | None = None  # settled while a chunk is being read

    # ------------------------------------------------------------------------- arrivals

    def put_plain(self, first: int, count: int) -> None:
        """Take in plain messages that were just stored."""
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
        now: int,
    ) -> None:
        """Take in one message of any kind that was just stored."""
        if key is None and due is not None:
            self._schedule(self.delayed, due, seq, Entry(priority, max_attempts=max_attempts))
            return
        stream = self.streams[priority]
        self.top = max(self.top, priority)
        if not stream.live or (key is not None and key in self.keys):
            return  # it is found in the store when its turn comes
        # Where memory has not looked an earlier message of the key may wait: loading finds out.
        earlier_may_exist = key is not None and not all(other.live for other in self.streams)
        if earlier_may_exist or len(stream.head) >= self._head_max:
            stream.live = False
            stream.after = seq - 1
            return
        if key is not None:
            self.keys[key] = seq
            entry = Entry(priority, key=key, max_attempts=max_attempts)
            if due is not None and due > now:
                self._schedule(self.keyed, due, seq, entry)
                return
            self.entries[seq] = entry
        stream.head.append(seq)

    def requeue(self, seq: int, entry: Entry) -> None:
        """Make a message ready again, at its old place."""
        self.entries[seq] = entry
        heapq.heappush(self.requeued[entry.priority], seq)
        self.top = max(self.top, entry.priority)

    def retry_at(self, due: int, seq: int, entry: Entry) -> None:
        """Make a message wait for its next attempt."""
        timeline = self.retries if entry.key is None else self.keyed
        self._schedule(timeline, due, seq, entry)

    def to_tail(self, due: int, seq: int, entry: Entry) -> None:
        """Make a message ready again behind others; `due` is its place, see storage/tail.py."""
        self._schedule(self.tail, due, seq, entry)
        self.top = max(self.top, priority_of(due))

    def suspect(self, seq: int, entry: Entry) -> None:
        """Make a message wait that was being delivered when its host or worker died."""
        entry.suspect = True
        self.entries[seq] = entry
        heapq.heappush(self.suspects, seq)

    def _schedule(self, timeline: Timeline, due: int, seq: int, entry: Entry) -> None:
        if timeline.covers(due, seq):
            self.entries[seq] = entry
            for evicted in timeline.add(due, seq):
                del self.entries[evicted]
        else:
            timeline.note_skipped(due, seq)

    # ------------------------------------------------------------------------- takings

    def take(self, limit: int, now: int) -> tuple[list[int], list[tuple[int, Entry]], list[int]]:
        """Remove and return what comes next: fresh plain seqs, others with their entries, order.

        Fewer than `limit` may come although more wait, unless `needs_refill` found nothing to load.
        The order is that of all seqs together; it may be left empty when all of them are fresh.
        """
        fresh: list[int] = []
        others: list[tuple[int, Entry]] = []
        order: list[int] = []
        self.promote(now)
        if self.top == 0 and not self.entries:
            head = self.streams[0].head
            return [head.popleft() for _ in range(min(limit, len(head)))], others, order
        if self.suspects and not self.suspect_leased:
            seq = heapq.heappop(self.suspects)
            others.append((seq, self.entries.pop(seq)))
            order.append(seq)
            self.suspect_leased = True
        for level in range(self.top, -1, -1):
            self._merge(level, limit - len(order), order, fresh, others)
            stream = self.streams[level]
            left = stream.head or self.requeued[level] or not stream.live
            if left or self.tail.blocks(level):
                break  # enough, or the store must be asked before a lower priority's turn
            if level == self.top and level:
                self.top -= 1
        return fresh, others, order

    def take_plain(self, now: int) -> int | None:
        """Take the next message as `take` would, if only plain ones are about; else None."""
        head = self.streams[0].head
        # Whatever came back, waits for a time in memory or is a suspect has an entry, too.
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
                return  # nothing, or the store knows what comes next
            else:
                seq = heapq.heappop(requeued) if requeued_first else head.popleft()
            order.append(seq)
            entry = self.entries.pop(seq, None)
            if entry is not None:
                others.append((seq, entry))
            elif level:
                # A fresh message of some priority: its lease must know it, should it come back.
                others.append((seq, Entry(level)))
            else:
                fresh.append(seq)

    def promote(self, now: int) -> int:
        """Make messages ready whose time has come; return how many."""
        promoted = 0
        for timeline in (self.delayed, self.retries, self.keyed):
            while timeline.heap:
                seq = timeline.pop_due(now)
                if seq is None:
                    break
                entry = self.entries[seq]
                heapq.heappush(self.requeued[entry.priority], seq)
                self.top = max(self.top, entry.priority)
                promoted += 1
        return promoted

    def discard(self, seq: int) -> str | None:
        """Take out a message that is settled otherwise; return the ordering key it blocked.

        Looks through everything in memory: for rare moves only.
        """
        if self._discarded is not None:
            self._discarded.add(seq)
        entry = self.entries.pop(seq, None)
        for stream in self.streams:
            if stream.head and stream.head[0] == seq:
                stream.head.popleft()
            elif seq in stream.head:
                stream.head.remove(seq)
        for heap in (*self.requeued, self.suspects):
            if seq in heap:
                heap.remove(seq)
                heapq.heapify(heap)
        for timeline in (self.delayed, self.retries, self.keyed, self.tail):
            timeline.discard(seq)
        return None if entry is None else entry.key

    # ------------------------------------------------------------------------- loading

    def needs_refill(self, limit: int, now: int) -> int | Timeline | None:
        """Return what must be loaded before `take` can find the next `limit` messages.

        A priority (its stream), a timeline, or None.
        """
        self.promote(now)  # or what is in memory would hide that more is due
        for timeline in (self.delayed, self.retries):
            # Bounded by what is ready: what waits for a later time must not hold up the others.
            if timeline.needs_load(now) and sum(map(len, self.requeued)) < self._head_max:
                return timeline
        tail = self.tail
        if not tail.complete and len(tail.heap) < min(limit, self._head_max):
            return tail
        found = 0  # the tail is left out: at worst more is loaded than needed
        for level in range(self.top, -1, -1):
            stream = self.streams[level]
            found += len(stream.head)
            requeued = self.requeued[level]
            if stream.live:
                found += len(requeued)
            elif found < limit:
                # What comes back from beyond `after` must wait for those before it.
                found += sum(seq <= stream.after for seq in requeued)
            if found >= limit:
                return None
            if not stream.live:
                return level
        return None

    def begin_load(self) -> None:
        """A chunk is going to be read, without the lock: see to what happens meanwhile."""
        self._discarded = set()

    def load(self, level: int, chunk: Chunk, last: int, admit: Callable[[Waiting], None]) -> None:
        """Take in a chunk of a stream. `last`: nothing of the queue has a higher seq.

        `admit` decides about each message that is not plain and fresh.
        """
        stream = self.streams[level]
        if chunk.fresh and level and self.top < level:
            self.top = level
        known, discarded = self.entries, self._discarded or ()
        if known or discarded:
            # What memory has was given back after a rebuild.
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
        """Take in a chunk of a timeline."""
        timeline.loaded(chunk.after, complete=chunk.complete)
        self._admit([w for w in chunk.rows if timeline.covers(w.due or 0, w.seq)], admit)

    def _admit(self, found: list[Waiting], admit: Callable[[Waiting], None]) -> None:
        discarded, self._discarded = self._discarded or (), None
        for waiting in found:
            # Of a key the store is asked again who is the first.
            if waiting.seq not in discarded or waiting.key is not None:
                admit(waiting)

    def place(self, waiting: Waiting, entry: Entry, now: int) -> None:
        """Put a loaded message where it belongs."""
        if waiting.seq in self.entries:
            return
        if is_place(waiting.due) and waiting.due is not None and entry.key is None:
            self.to_tail(waiting.due, waiting.seq, entry)
        elif waiting.due is not None and waiting.due > now:
            if entry.key is not None:
                timeline = self.keyed
            else:
                timeline = self.delayed if waiting.touched is None else self.retries
            self._schedule(timeline, waiting.due, waiting.seq, entry)
        else:
            self.requeue(waiting.seq, entry)

    # ------------------------------------------------------------------- ordering keys

    def open_key(self, key: str, after: int = 0) -> Waiting | None:
        """Let the first message of a key move; None if there is none, or one moves already."""
        if key in self.keys:
            return None
        head = self._find_key(key, after)
        if head is not None:
            self.keys[key] = head.seq
        return head

    def close_key(self, key: str, seq: int) -> Waiting | None:
        """The message that moved is settled: let the next one of its key move."""
        if self.keys.get(key) != seq:
            return None
        del self.keys[key]
        return self.open_key(key, seq)

    # --------------------------------------------------------------------------- bounds

    def floor(self, last: int, leased: int | None) -> int | None:
        """Return a seq up to which nothing waits, None if memory cannot tell.

        `leased` is the lowest seq with a lease. Used to start the next opening's search later.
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
            lowest = min(lowest, *self.entries)
        if leased is not None:
            lowest = min(lowest, leased)
        return lowest - 1

    @property
    def has_ready(self) -> bool:
        """Whether something in memory could be taken now, apart from what a suspect holds up."""
        if self.suspects and not self.suspect_leased:
            return True
        if self.tail.heap:
            return True
        return any(stream.head for stream in self.streams) or any(self.requeued)

    def next_due(self) -> int | None:
        """Return when a waiting message may become ready (ms), None for never."""
        times = [
            due
            for due in (self.delayed.next_due(), self.retries.next_due(), self.keyed.next_due())
            if due is not None
        ]
        return min(times, default=None)

    hungry = needs_refill  # TEMP-ALIAS hungry -> needs_refill
