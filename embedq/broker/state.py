"""In-memory state of queues and groups, with their leases and waiters.

Unless noted otherwise, this state changes only under the writer lock.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

from embedq.broker.ready import Entry, ReadyIndex
from embedq.policy import QueuePolicy
from embedq.storage import reentry
from embedq.storage.ops import PutPlain
from embedq.storage.port import Store
from embedq.storage.rows import GroupRow, QueueRow, Stored


class Lease:
    """The exclusive right of one consumer to one message, until `deadline`.

    `counter` is the fencing token: a later delivery of the same message has a higher one, and
    the next host goes on with the same one for a client that shows it. `attempt` counts
    deliveries started, the first is 1.
    """

    __slots__ = (
        "attempt",
        "counter",
        "deadline",
        "entry",
        "group",
        "liveness_check",
        "message",
        "seq",
    )

    #: The message, from the moment the claim returns.
    message: Stored

    def __init__(
        self, group: GroupState, seq: int, attempt: int, counter: int, deadline: float
    ) -> None:
        self.group = group
        self.seq = seq
        self.attempt = attempt
        self.counter = counter
        self.deadline = deadline
        #: What the ready index knew of a message that was not plain and fresh.
        self.entry: Entry | None = None
        #: While it says yes, the lease is renewed when its time is over.
        self.liveness_check: Callable[[], bool] | None = None

    @property
    def key(self) -> str | None:
        """The ordering key that is blocked while the lease is held."""
        return None if self.entry is None else self.entry.key

    @property
    def is_suspect(self) -> bool:
        """Whether the message was being delivered when its worker or host died."""
        return self.entry is not None and self.entry.suspect

    @property
    def max_attempts(self) -> int:
        """How many attempts there may be; 0 is endless."""
        own = self._message_max_attempts
        return self.group.max_attempts if own is None else own

    @property
    def _message_max_attempts(self) -> int | None:
        """What the message itself says about its attempts."""
        # A claim that was interrupted before it read the message leaves leases without one.
        message = getattr(self, "message", None)
        if message is not None:
            own: int | None = message.max_attempts
            return own
        return None if self.entry is None else self.entry.max_attempts

    def requeue_entry(self, attempt: int) -> Entry:
        """Return what the ready index must know of the message when it comes back."""
        old = self.entry or Entry()
        return Entry(old.priority, attempt, old.crashes, old.key, self._message_max_attempts)

    @property
    def is_held(self) -> bool:
        """Whether the lease still counts. Only the broker's lock makes the answer last."""
        return self.group.leases.get(self.seq) is self

    def __repr__(self) -> str:
        """Show what identifies the delivery."""
        return f"<Lease of message {self.seq}, attempt {self.attempt}, token {self.counter}>"


class ClaimOptions(NamedTuple):
    """What a waiter would claim: how many messages, leased for how long, for which session."""

    group: GroupState
    limit: int
    lease_s: float
    session: int | None


class Waiter:
    """Somebody who waits: one for each thread, used again and again.

    Everything but `wait` happens under the broker's lock.
    """

    __slots__ = ("_signal", "cancelled", "claim_options", "handoff", "woken")

    #: Nobody can come back to it: what it were given would only come back with its lease.
    is_abandoned: bool = False

    def __init__(self) -> None:
        self._signal = threading.Lock()
        self._signal.acquire()
        #: It will not wait any more: claims return at once.
        self.cancelled = False
        #: It was woken and has not got anything yet: if it must wait again, it is the first.
        self.woken = False
        #: None: it can only be woken.
        self.claim_options: ClaimOptions | None = None
        #: What a put has handed over to it.
        self.handoff: Sequence[Lease] = ()

    def signal(self) -> None:
        """Let `wait` return."""
        # Asked, not remembered: a note of ours could be interrupted half-way, and no signal come.
        if self._signal.locked():
            self._signal.release()

    def reset(self) -> None:
        """Take back a signal for which nobody waits any more."""
        self._signal.acquire(blocking=False)

    def handed_leases(self) -> list[Lease]:
        """Return what a put has handed over, as far as it still counts. Needs no lock."""
        # A put that was interrupted half-way may have left leases that nobody has entered.
        return [lease for lease in self.handoff if lease.is_held]

    def wait(self, timeout: float | None = None) -> bool:
        """Wait to be woken or cancelled, without the lock. False: `timeout` seconds are over."""
        # -1 is for ever; the operating system cannot count farther than a few centuries.
        seconds = -1 if timeout is None else min(max(timeout, 0.0), 1e6)
        return self._signal.acquire(timeout=seconds)

    handed = handed_leases  # TEMP-ALIAS handed -> handed_leases


class Waiters:
    """The waiters of one group. False when nobody waits, which is all the hot path asks."""

    __slots__ = ("_queue",)

    def __init__(self) -> None:
        self._queue: deque[Waiter] = deque()

    def __bool__(self) -> bool:
        """Whether anybody waits."""
        return bool(self._queue)

    def __len__(self) -> int:
        """How many wait."""
        return len(self._queue)

    def enqueue(self, waiter: Waiter) -> bool:
        """Let a waiter wait its turn; False if it was cancelled."""
        if waiter.cancelled:
            return False
        waiter.handoff = ()
        if waiter.woken:  # another one was quicker: its turn is still the next
            self._queue.appendleft(waiter)
        else:
            self._queue.append(waiter)
        return True

    def remove(self, waiter: Waiter) -> bool:
        """Take a waiter out; False if it is not there: it has been woken."""
        try:
            self._queue.remove(waiter)
        except ValueError:
            return False
        return True

    def first(self) -> Waiter | None:
        """Return the one who has waited longest."""
        self._drop_abandoned()
        return self._queue[0] if self._queue else None

    def _drop_abandoned(self) -> None:
        queue = self._queue
        while queue and queue[0].is_abandoned:
            queue.popleft()

    def restore(self, waiter: Waiter) -> None:
        """Let a waiter that was taken out wait on, as the first."""
        if waiter not in self._queue:
            self._queue.appendleft(waiter)

    def wake(self, count: int = 1) -> None:
        """Wake those who have waited longest: `count` messages may have become ready."""
        queue = self._queue
        for _ in range(min(count, len(queue))):
            self._drop_abandoned()
            if not queue:
                return
            waiter = queue[0]
            waiter.woken = True
            waiter.signal()
            queue.popleft()  # last: interrupted here it is woken twice, and not never

    def wake_all(self) -> None:
        """Wake everybody."""
        self.wake(len(self._queue))


class QueueState:
    """A queue. `stored` counts messages in the store, `dead` its dead letters.

    `last`: no message of the queue has a higher seq.
    """

    __slots__ = (
        "blocked_puts",
        "dead",
        "groups",
        "has_large_bodies",
        "has_waiters",
        "id",
        "last",
        "name",
        "needs_collect",
        "paused",
        "policy",
        "puts",
        "reserved",
        "stored",
    )

    def __init__(self, row: QueueRow) -> None:
        self.id = row.id
        self.name = row.name
        self.policy: QueuePolicy = row.policy
        self.paused = row.paused
        self.stored = row.stored
        self.dead = row.dead
        self.last = row.last
        #: Bodies are read outside the lock: some are so large that others would notice.
        self.has_large_bodies = False
        self.groups: list[GroupState] = []
        self.puts = 0  # messages stored since the host opened
        self.blocked_puts = Waiters()  # puts that wait for room, where max_length bounds the queue
        self.needs_collect = False  # there may be messages that every group has settled
        self.reserved = 0  # places that puts of the commit under way have taken
        #: Somebody may wait for messages: a put has to look. Without the lock it is a hint.
        self.has_waiters = False

    def __repr__(self) -> str:
        """Show the name and the counts."""
        return f"<Queue {self.name!r}: {self.stored} stored, {self.dead} dead>"

    def event_counts(self) -> dict[str, int]:
        """Return the counts of the per-message events, which bypass the event dispatcher."""
        return {
            "put": self.puts,
            "delivered": sum(group.delivered for group in self.groups),
            "acked": sum(group.acked for group in self.groups),
        }

    def put_applied(self, op: PutPlain) -> None:
        """Count plain messages that were just stored and offer them to every group."""
        count, first = op.count, op.first
        self.stored += count
        self.last = first + count - 1
        self.puts += count
        for group in self.groups:
            group.index.put_plain(first, count)
            if group.waiters:
                group.waiters.wake(count)

    def count_removed(self, count: int) -> None:
        """Note that messages left that every group had settled."""
        self.stored -= count
        for group in self.groups:
            group.settled -= count
        if self.blocked_puts:
            self.blocked_puts.wake(count)

    # TEMP-ALIAS large -> has_large_bodies
    large = property(
        lambda s: s.has_large_bodies, lambda s, v: setattr(s, "has_large_bodies", v)
    )  # TEMP-ALIAS
    # TEMP-ALIAS space -> blocked_puts
    space = property(
        lambda s: s.blocked_puts, lambda s, v: setattr(s, "blocked_puts", v)
    )  # TEMP-ALIAS


class GroupState:
    """A consumer group: its ready index, its leases, and `settled`, which it is done with."""

    __slots__ = (
        "acked",
        "delivered",
        "floor",
        "hold_ms",
        "id",
        "index",
        "isolated",
        "last_put_commit",
        "leases",
        "loader",
        "loading",
        "max_attempts_override",
        "name",
        "queue",
        "retired",
        "settled",
        "waiters",
    )

    def __init__(self, row: GroupRow, queue: QueueState, store: Store, head_max: int) -> None:
        self.id = row.id
        self.name = row.name
        self.queue = queue
        self.floor = row.floor
        #: Of a position (feeds.py): how long messages are held for it (ms), 0: for ever. None: the
        #: group has consumers.
        self.hold_ms = row.hold_ms
        self.settled = row.settled
        self.retired = 0  # closing number up to which retained messages have been looked at
        self.leases: dict[int, Lease] = {}
        self.waiters = Waiters()
        #: Attempts of a message that does not say, where a consumer has its own bound.
        self.max_attempts_override: int | None = None
        self.isolated = False  # a suspect is out beside which nothing else may run
        #: The latest commit with a put of which something waits, and not in the index yet.
        self.last_put_commit = 0
        self.delivered = 0  # since the host opened
        self.acked = 0
        #: Held by the one who loads, so that others wait for the chunk instead of reading it too.
        self.loading = threading.Lock()
        self.loader = reentry.mine()
        self.index = ReadyIndex(
            row.floor,
            head_max=head_max,
            find_key=lambda key, after: store.next_of_key(row.id, key, after),
        )

    @property
    def waiting(self) -> int:
        """Messages that the group has neither settled nor leased, delayed ones included."""
        return self.queue.stored - self.settled - len(self.leases)

    def __repr__(self) -> str:
        """Show the names and what waits."""
        return f"<Group {self.queue.name!r}/{self.name!r}: {self.waiting} waiting>"

    @property
    def max_attempts(self) -> int:
        """How many attempts there may be of a message that does not say; 0 is endless."""
        return (
            self.queue.policy.max_attempts
            if self.max_attempts_override is None
            else self.max_attempts_override
        )

    @property
    def ack_deletes(self) -> bool:
        """Whether an ack removes the message: no other group, nothing retained."""
        return len(self.queue.groups) == 1 and self.queue.policy.retain_ms is None

    def count_settled(self, count: int, removed: int) -> None:
        """Note that the group is done with messages, some of which thereby left the store."""
        self.settled += removed if self.ack_deletes else count
        if removed:
            self.queue.count_removed(removed)

    def add_lease(self, lease: Lease) -> None:
        """Enter a lease that counts, and what it blocks."""
        self.leases[lease.seq] = lease
        if lease.is_suspect:
            self.index.suspect_leased = True
        key = lease.key
        if key is not None:
            self.index.keys[key] = lease.seq

    def remove_lease(self, lease: Lease) -> None:
        """Take a lease out of the table."""
        self.leases.pop(lease.seq, None)
        if lease.is_suspect:
            self.suspect_ended()
        elif self.index.suspects:
            self.waiters.wake()  # one may have waited for the last of the others to end

    def suspect_ended(self) -> None:
        """Let the next message run that may have ended its host."""
        self.index.suspect_leased = False
        if self.isolated:
            self.isolated = False
            self.waiters.wake_all()
        elif self.waiters:
            self.waiters.wake()

    def limit_for_suspects(self, limit: int) -> int:
        """Return how many of `limit` messages may be taken now, given the suspects (P5).

        A suspect that one more crash would end runs alone in its group: so what is dead for its
        crashes has been alone at the last of them, and no killer takes a neighbour with it.
        """
        if self.isolated:
            if self.leases:
                return 0
            self.isolated = False
        if not self.suspect_may_run:
            return limit
        if not self._is_final_attempt(self.index.suspects[0]):
            return limit
        if self.leases:
            return 0
        self.isolated = True
        return 1

    @property
    def suspect_may_run(self) -> bool:
        """Whether it is the turn of a suspect."""
        index = self.index
        return bool(index.suspects) and not index.suspect_leased

    def _is_final_attempt(self, seq: int) -> bool:
        """Whether one more crash would be its end. One that is at its end is not run at all."""
        entry = self.index.entries[seq]
        limit = self.max_attempts if entry.max_attempts is None else entry.max_attempts
        crashes_left = (self.queue.policy.max_crashes or entry.crashes + 2) - entry.crashes
        attempts_left = (limit or entry.attempt + 2) - entry.attempt
        return min(crashes_left, attempts_left) == 1

    def rebuild(self, open_deliveries: dict[int, int]) -> None:
        """Start again from what the store has; leases it does not know are gone."""
        previous = self.leases
        self.leases = {}
        self.isolated = False
        self.index.reset(self.floor)
        for seq, lease in previous.items():
            if open_deliveries.get(seq) == lease.counter:
                self.add_lease(lease)
        self.waiters.wake_all()

    # TEMP-ALIAS most -> max_attempts_override
    most = property(
        lambda s: s.max_attempts_override, lambda s, v: setattr(s, "max_attempts_override", v)
    )  # TEMP-ALIAS
