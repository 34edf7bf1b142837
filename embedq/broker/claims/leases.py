"""Lease bookkeeping: fencing tokens, deadlines, renewal and background releases.

`Lease` itself is defined in `state`, next to the group that owns it.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from typing import Final, NamedTuple

from embedq.broker.state import GroupState, Lease
from embedq.errors import EmbedqError
from embedq.storage.writer import Task, Writer

#: Number of tracked seqs (about 250 KB) that triggers the first sweep for settled leases.
_SWEEP_THRESHOLD: Final = 8_000
#: Seconds until an expired lease is reported again if its expiry was not committed.
_EXPIRY_RETRY_S: Final = 1.0
#: A fencing token holds a per-epoch count in these low bits and the epoch in the high bits.
_COUNT_BITS: Final = 36


def counter_before(epoch: int) -> int:
    """Return the value just below the first fencing token of an epoch."""
    return epoch << _COUNT_BITS


def is_unique_counter(counter: int) -> bool:
    """Return whether a fencing token is unique across epochs.

    In stored data of early releases, the tokens restart at 1 in each epoch.
    """
    return counter > 1 << _COUNT_BITS


def leases_by_group(leases: Iterable[Lease]) -> dict[GroupState, list[Lease]]:
    """Partition leases by consumer group."""
    by_group: dict[GroupState, list[Lease]] = {}
    for lease in leases:
        by_group.setdefault(lease.group, []).append(lease)
    return by_group


class Deadlines:
    """A heap of lease deadlines, with one entry per claim or extension.

    Entries hold seqs instead of leases, so that settled messages can be freed immediately.
    """

    __slots__ = ("_count", "_heap", "_sweep_at", "watched")

    def __init__(self) -> None:
        #: (deadline, tie-breaker, group, highest fencing token, seqs)
        self._heap: list[tuple[float, int, GroupState, int, list[int]]] = []
        self._count = 0
        self._sweep_at = _SWEEP_THRESHOLD
        #: Number of seqs in the heap, including settled ones.
        self.watched = 0

    def add(self, deadline: float, leases: list[Lease]) -> None:
        """Track a non-empty list of leases that share a group and a deadline."""
        if len(leases) == 1:
            newest, seqs = leases[0].counter, [leases[0].seq]
        else:
            newest = max([lease.counter for lease in leases])
            seqs = [lease.seq for lease in leases]
        self._count += 1
        heapq.heappush(self._heap, (deadline, self._count, leases[0].group, newest, seqs))
        self.watched += len(seqs)
        if self.watched > self._sweep_at:
            self._sweep()

    def _sweep(self) -> None:
        """Drop settled seqs. Doubling the threshold keeps the amortized cost constant."""
        swept = []
        for deadline, number, group, newest, seqs in self._heap:
            held = [lease.seq for lease in _held(group, newest, seqs)]
            if held:
                swept.append((deadline, number, group, newest, held))
        heapq.heapify(swept)
        self._heap = swept
        self.watched = sum(len(entry[4]) for entry in swept)
        self._sweep_at = max(_SWEEP_THRESHOLD, 2 * self.watched)

    def reset(self, leases: Iterable[Lease]) -> None:
        """Track only these leases, because an interruption may have left the heap inconsistent."""
        self._heap.clear()
        self.watched = 0
        for lease in leases:
            self.add(lease.deadline, [lease])

    def next(self) -> float | None:
        """Return the earliest tracked deadline in monotonic seconds, or None."""
        return self._heap[0][0] if self._heap else None

    def expired(self, now: float) -> list[Lease]:
        """Return the expired leases, and renew those whose liveness check passes."""
        expired: dict[Lease, None] = {}
        renewed: list[Lease] = []
        while self._heap and self._heap[0][0] <= now:
            _, _, group, newest, seqs = heapq.heappop(self._heap)
            self.watched -= len(seqs)
            for lease in _held(group, newest, seqs):
                if lease.deadline > now:
                    continue
                alive = lease.liveness_check  # read once: it is cleared without the lock
                if alive is not None and alive():
                    lease.deadline = now + group.queue.policy.lease_ms / 1000
                    renewed.append(lease)
                else:
                    expired[lease] = None
        for lease in renewed:
            self.add(lease.deadline, [lease])
        # Keep tracking them, because committing the expiry may fail or be interrupted.
        for lease in expired:
            self.add(now + _EXPIRY_RETRY_S, [lease])
        return list(expired)


def _held(group: GroupState, newest: int, seqs: list[int]) -> list[Lease]:
    """Return the valid leases. A token above `newest` belongs to a later delivery."""
    found = map(group.leases.get, seqs)
    return [lease for lease in found if lease is not None and lease.counter <= newest]


class PendingReleases:
    """Background releases on behalf of interrupted callers, retried on failure. Thread-safe.

    A lost release would block its message until the lease expired and cost an attempt.
    """

    def __init__(self, writer: Writer) -> None:
        self._writer = writer
        self._failed: deque[Task] = deque()

    def send(self, task: Task) -> None:
        """Submit a release without waiting for its commit."""
        self._writer.send(task, lambda: self._keep_if_retryable(task))

    def _keep_if_retryable(self, task: Task) -> None:
        if isinstance(task.error, EmbedqError) and task.error.retryable:
            self._failed.append(task)

    def retry(self) -> None:
        """Retry failed releases. One that fails again raises and is kept for the next call."""
        while self._failed:
            task = self._failed.popleft()
            task.error = None
            try:
                self._writer.run(task)
            finally:
                self._keep_if_retryable(task)


class RecoveredLease(NamedTuple):
    """A lease restored from an earlier host, with its original session, epoch and token."""

    session: int
    lease: Lease
    epoch: int
    counter: int


class RecoveredLeases:
    """The sessions of previous hosts that may reconnect. Guarded by the writer lock."""

    def __init__(self, sessions: Mapping[int, bytes], awaited: Iterable[int] = ()) -> None:
        #: Maps session ids to their tokens.
        self.sessions = dict(sessions)
        #: The ids of the sessions that have no progress table.
        self.awaited = frozenset(awaited)
        self._buffered: list[RecoveredLease] = []
        self._callback: Callable[[RecoveredLease], object] = self._buffered.append
        #: The fencing tokens of all leases recovered so far.
        self.counters: set[int] = set()
        #: The number of unstarted deliveries that were released at startup, by session id.
        self.released: dict[int, int] = {}
        #: The seqs of the running deliveries that were closed at startup, by session id.
        self.interrupted: dict[int, list[int]] = {}

    def notify(self, recovered: RecoveredLease) -> None:
        """Record a recovered lease and pass it to the subscriber."""
        self.counters.add(recovered.lease.counter)
        self._callback(recovered)

    def subscribe(self, callback: Callable[[RecoveredLease], object]) -> list[RecoveredLease]:
        """Return the leases recovered so far and pass later ones to `callback`.

        The callback runs under the writer lock, so it must not block or call the engine.
        """
        self._callback = callback
        buffered, self._buffered = self._buffered, []
        return buffered
