"""The host's view of prefetched deliveries, which hides prefetching from other operations.

A prefetched message is leased before its handler starts and stays leased after it returns. The
host reads the real state from the consumer's progress record and settles the lease itself, so it
never waits for a handler. The consumer's own settlement is then stale and has no effect. The
record of a client on another machine is updated first, which takes one round trip.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import chain, compress, groupby
from operator import attrgetter, not_
from typing import TYPE_CHECKING, Final, NamedTuple

from embedq.broker.dispositions import UNSTARTED, Disposition
from embedq.broker.state import NO_TIMES, GroupState, Lease, ProgressSource, QueueState
from embedq.errors import StorageError

if TYPE_CHECKING:
    from embedq.broker.claims.recalls import Recalls
    from embedq.storage.writer import Writer

_Pairs = list[tuple[Lease, Disposition]]
#: Starts to update the record of some leases, and may return a function that waits for that.
Refresh = Callable[[Sequence[Lease]], Callable[[], object] | None]
_outcome_of: Final = attrgetter("outcome")


class GroupCounts(NamedTuple):
    """The counts of a group that prefetching affects. See `GroupStats`."""

    waiting: int
    leased: int
    delivered: int
    acked: int
    #: How many of the acks are not committed yet.
    uncommitted: int = 0
    #: The floor that the group will have after their commit, if it is known.
    floor: int | None = None
    #: The seqs of the prefetched messages in any state.
    prefetched: Sequence[int] = ()


class MemoryProgress:
    """A `ProgressSource` in the host's memory.

    `Lease.outcome` is `UNSTARTED`, then None, and finally the ack if the handler succeeds.
    """

    def outcomes(self, leases: Sequence[Lease]) -> _Pairs:
        """Return the current state of prefetched deliveries."""
        return [(lease, how) for lease in leases if (how := lease.outcome)]

    def finished(self, leases: Sequence[Lease]) -> list[bool | None]:
        """Return whether each prefetched delivery has succeeded."""
        return [None if how is None else how is not UNSTARTED for how in map(_outcome_of, leases)]

    def load_times(self, leases: Sequence[Lease]) -> None:
        """Do nothing, because the leases have them."""


class Prefetched:
    """The prefetched deliveries of all queues. Thread-safe. A queue of None means all queues."""

    def __init__(
        self, writer: Writer, settle: Callable[[_Pairs], object], recalls: Callable[[], Recalls]
    ) -> None:
        self._writer = writer
        self._settle = settle
        self._recalls = recalls
        #: The queues that may have prefetched deliveries. Modified under the writer lock.
        self._active: set[QueueState] = set()
        self._suspended: list[QueueState | None] = []
        #: The sources of clients on other machines, which the next host cannot read.
        self.remote: dict[ProgressSource | None, Refresh] = {}

    def admit(self, queue: QueueState) -> bool:
        """Return whether a claim may prefetch from a queue. Requires the writer lock."""
        self._active.add(queue)  # first, because `recalled` suspends before it reads this set
        suspended = queue in self._suspended or None in self._suspended
        # In a bounded queue, finished messages would occupy capacity until their commit.
        return not suspended and queue.policy.max_length is None

    def counts(self, group: GroupState) -> GroupCounts:
        """Return the counts that a group would have without prefetching.

        Acks remain uncommitted only if each will delete its message and more messages are waiting.
        That is the usual case, in which polling the statistics should not cause commits.
        """
        self.refresh(group.queue)
        counts = self._counts(group)
        if counts.uncommitted and not (group.ack_deletes and counts.waiting and counts.floor):
            self._commit(_acks(outcomes_of(self._leases(group.queue))))
            return self._counts(group)
        return counts

    def _counts(self, group: GroupState) -> GroupCounts:
        counts = GroupCounts(group.waiting, len(group.leases), group.delivered, group.acked)
        if group.queue not in self._active:
            return counts
        with self._writer.entry, self._writer.lock:
            self._writer.settle()
            by_source = _by_source(group.leases.values())
            others = [lease.seq for lease in by_source.pop(None, ())]
            seqs, states = _states(by_source)
            finished, unstarted = states.count(True), states.count(False)
            oldest_leased = min(chain(others, compress(seqs, map(not_, states))), default=None)
            return GroupCounts(
                waiting=group.waiting + unstarted,
                leased=len(group.leases) - finished - unstarted,
                delivered=group.delivered - unstarted,
                acked=group.acked + finished,
                uncommitted=finished,
                floor=group.index.floor(group.queue.last, oldest_leased),
                prefetched=seqs,
            )

    def has_finished(self, queue: QueueState) -> dict[int, bool]:
        """Map each leased seq that is not running to whether it finished. Requires the lock."""
        leases = (lease for group in queue.groups for lease in group.leases.values())
        seqs, states = _states(_by_source(leases))
        return {seq: state for seq, state in zip(seqs, states, strict=True) if state is not None}

    def refresh(self, queue: QueueState | None = None) -> None:
        """Ask the clients on other machines for their progress. Call it without the lock."""
        if self.remote:
            self._refresh(self._leases(queue))

    def _refresh(self, leases: Iterable[Lease]) -> None:
        if remote := self.remote.copy():
            by_source = _by_source(leases).items()
            waits = [remote[source](own) for source, own in by_source if source in remote]
            for wait in filter(None, waits):
                wait()

    def settle_finished(self, queue: QueueState | None = None) -> None:
        """Commit the acks and job results of handlers that have returned."""
        self.refresh(queue)
        self._commit(_acks(outcomes_of(self._leases(queue))))

    @contextmanager
    def recalled(
        self, queue: QueueState | None, seqs: Iterable[int] | None = None
    ) -> Iterator[None]:
        """Ensure that, in the block, a message is leased only if its handler is running.

        With `seqs`, this holds only for those messages. Call it without the writer lock.
        """
        self._suspended.append(queue)
        try:
            self._recall(self._leases(queue), None if seqs is None else set(seqs))
            yield
        finally:
            self._suspended.remove(queue)

    def _recall(self, leases: Sequence[Lease], seqs: set[int] | None) -> None:
        if seqs is not None:
            selected = [lease for lease in leases if lease.seq in seqs]
            self._refresh(selected)
            wanted = outcomes_of(selected)
            if not wanted:
                return
            if not any(outcome is UNSTARTED for _, outcome in wanted):
                self._commit(_acks(outcomes_of(leases)))
                return
        # A consumer records a start and then checks the counters. The opposite order here ensures
        # that a message which appears as unstarted never starts.
        for queue_id in {lease.group.queue.id for lease in leases}:
            self._recalls().recall(queue_id)
        self._refresh(leases)
        self._commit(outcomes_of(leases))

    def _active_queues(self, only: QueueState | None) -> set[QueueState]:
        if only is None:
            return self._active.copy()
        return self._active & {only}

    def _leases(self, queue: QueueState | None) -> list[Lease]:
        leases: list[Lease] = []
        for each in self._active_queues(queue):
            with self._writer.entry, self._writer.lock:
                self._writer.settle()
                held = (lease for group in each.groups for lease in group.leases.values())
                found = [lease for lease in held if lease.prefetched_by is not None]
                if not found:
                    self._active.discard(each)
            leases += found
        return leases

    def _commit(self, pairs: _Pairs) -> None:
        # Statistics and purges must work on a full disk. The consumer reports the error.
        if pairs:
            with suppress(StorageError):
                self._settle(pairs)


def _by_source(leases: Iterable[Lease]) -> dict[ProgressSource | None, list[Lease]]:
    by_source: dict[ProgressSource | None, list[Lease]] = {}
    for source, claimed in groupby(leases, attrgetter("prefetched_by")):
        by_source.setdefault(source, []).extend(claimed)
    return by_source


def _states(
    by_source: Mapping[ProgressSource | None, list[Lease]],
) -> tuple[list[int], list[bool | None]]:
    """Return the seqs of the prefetched leases, and `ProgressSource.finished` for each."""
    seqs: list[int] = []
    states: list[bool | None] = []
    for source, own in by_source.items():
        if source is not None:
            seqs += [lease.seq for lease in own]
            states += source.finished(own)
    return seqs, states


def outcomes_of(leases: Iterable[Lease]) -> _Pairs:
    """Return `ProgressSource.outcomes` for those of `leases` that are prefetched."""
    pairs: _Pairs = []
    for source, own in _by_source(leases).items():
        if source is not None:
            pairs += source.outcomes(own)
    return pairs


def load_times(leases: Iterable[Lease]) -> None:
    """Read the times that local clients have recorded, but not sent."""
    for source, own in _by_source(lease for lease in leases if lease.times is NO_TIMES).items():
        if source is not None:
            source.load_times(own)


def _acks(pairs: _Pairs) -> _Pairs:
    return [pair for pair in pairs if pair[1] is not UNSTARTED]
