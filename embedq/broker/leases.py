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

#: Seqs watched before the first look for settled ones: a quarter of a megabyte.
_SWEEP_THRESHOLD: Final = 8_000
#: Seconds until a lease that has ended is named again, if nobody could end it.
_EXPIRY_RETRY_S: Final = 1.0
#: Bits of a counter that count within an epoch; the epoch is above them.
_COUNT_BITS: Final = 36


def counter_before(epoch: int) -> int:
    """Return the counter before the first one of an epoch: none is given out in two of them."""
    return epoch << _COUNT_BITS


def is_unique_counter(counter: int) -> bool:
    """Whether no other delivery of the file ever had this counter, but for its own later names.

    Hosts of earlier versions counted from 1 in each epoch.
    """
    return counter > 1 << _COUNT_BITS


def leases_by_group(leases: Iterable[Lease]) -> dict[GroupState, list[Lease]]:
    """Partition leases by consumer group."""
    by_group: dict[GroupState, list[Lease]] = {}
    for lease in leases:
        by_group.setdefault(lease.group, []).append(lease)
    return by_group


class Deadlines:
    """When leases end. One entry serves all leases of a claim; an extension adds its own.

    Entries name messages and do not hold leases: a settled lease must not keep its body in memory
    until its time would have been over.
    """

    __slots__ = ("_count", "_heap", "_sweep_at", "watched")

    def __init__(self) -> None:
        #: (deadline, number of the entry, group, newest token among its leases, their seqs)
        self._heap: list[tuple[float, int, GroupState, int, list[int]]] = []
        self._count = 0
        self._sweep_at = _SWEEP_THRESHOLD
        #: Seqs in all entries, settled ones among them.
        self.watched = 0

    def add(self, deadline: float, leases: list[Lease]) -> None:
        """Watch leases of one group, at least one, that end together."""
        newest = max([lease.counter for lease in leases])
        seqs = [lease.seq for lease in leases]
        self._count += 1
        heapq.heappush(self._heap, (deadline, self._count, leases[0].group, newest, seqs))
        self.watched += len(seqs)
        if self.watched > self._sweep_at:
            self._sweep()

    def _sweep(self) -> None:
        """Drop what has been settled. Twice as many may gather next time: a constant cost each."""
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
        """Forget what was watched: an exception from outside may have struck `add` or `expired`."""
        self._heap.clear()
        self.watched = 0
        for lease in leases:
            self.add(lease.deadline, [lease])

    def next(self) -> float | None:
        """Return when to look again (monotonic seconds), None if nothing is leased."""
        return self._heap[0][0] if self._heap else None

    def expired(self, now: float) -> list[Lease]:
        """Return the leases that have ended, each once; in a second they come again if still held.

        An extended lease is left to the entry of its extension, one that is kept is extended.
        """
        expired: dict[Lease, None] = {}
        renewed: list[Lease] = []
        while self._heap and self._heap[0][0] <= now:
            _, _, group, newest, seqs = heapq.heappop(self._heap)
            self.watched -= len(seqs)
            for lease in _held(group, newest, seqs):
                if lease.deadline > now:
                    continue
                alive = lease.liveness_check  # one look: `stop_auto_renew` needs no lock
                if alive is not None and alive():
                    lease.deadline = now + group.queue.policy.lease_ms / 1000
                    renewed.append(lease)
                else:
                    expired[lease] = None
        for lease in renewed:
            self.add(lease.deadline, [lease])
        # What ends them may fail, or be interrupted.
        for lease in expired:
            self.add(now + _EXPIRY_RETRY_S, [lease])
        return list(expired)


def _held(group: GroupState, newest: int, seqs: list[int]) -> list[Lease]:
    """Return the leases that still count. A token after `newest` is that of a later delivery."""
    found = map(group.leases.get, seqs)
    return [lease for lease in found if lease is not None and lease.counter <= newest]


class PendingReleases:
    """Releases that nobody waits for. Safe to use from any thread.

    Without one its message would stay away for as long as the lease, and use an attempt.
    """

    def __init__(self, writer: Writer) -> None:
        self._writer = writer
        self._failed: deque[Task] = deque()

    def send(self, task: Task) -> None:
        """Commit a release soon; if the disk is full or the file busy, once that is over."""
        self._writer.send(task, lambda: self._keep_if_retryable(task))

    def _keep_if_retryable(self, task: Task) -> None:
        if isinstance(task.error, EmbedqError) and task.error.retryable:
            self._failed.append(task)

    def retry(self) -> None:
        """Commit what could not be. Raises why that still fails: it is tried again next time."""
        while self._failed:
            task = self._failed.popleft()
            task.error = None
            try:
                self._writer.run(task)
            finally:
                self._keep_if_retryable(task)


class RecoveredLease(NamedTuple):
    """A delivery of an earlier epoch, held as a lease now. `counter`: what it was given out as."""

    session: int
    lease: Lease
    epoch: int
    counter: int


class RecoveredLeases:
    """The sessions of previous hosts that may reconnect. Guarded by the writer lock."""

    def __init__(self, sessions: Mapping[int, bytes]) -> None:
        #: Maps session ids to their tokens.
        self.sessions = dict(sessions)
        self._buffered: list[RecoveredLease] = []
        self.notify: Callable[[RecoveredLease], object] = self._buffered.append

    def subscribe(self, callback: Callable[[RecoveredLease], object]) -> list[RecoveredLease]:
        """Return the leases recovered so far and pass later ones to `callback`.

        The callback runs under the writer lock, so it must not block or call the engine.
        """
        self.notify = callback
        buffered, self._buffered = self._buffered, []
        return buffered

    listen = subscribe  # TEMP-ALIAS listen -> subscribe


from embedq.broker.state import Lease as Lease  # noqa: E402, F811  # TEMP-ALIAS

is_singular = is_unique_counter  # TEMP-ALIAS
