"""Recovery of deliveries that a previous host left open.

If the client that holds a delivery may still be running, the delivery becomes a lease again when
its message is loaded or the client presents it. Otherwise it counts as a failed attempt, which
`interruptions` normally records before the message is loaded.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from embedq.broker.claims.leases import RecoveredLease, RecoveredLeases, is_unique_counter
from embedq.broker.claims.ready import Entry
from embedq.broker.core import Core
from embedq.broker.state import GroupState, Lease, LivenessCheck
from embedq.envelope.lifecycle import Outcome
from embedq.storage.ops import Op, Reissue
from embedq.storage.read import journal, ranges
from embedq.storage.read.jobs import JOB_GROUP
from embedq.storage.read.open_deliveries import open_before, resumable_sessions
from embedq.storage.read.sessions import awaited_sessions
from embedq.storage.rows import DeliveryRow, LastDelivery
from embedq.storage.writer import Task


class PresentedLease(NamedTuple):
    """A lease from an earlier host that a reconnecting client claims to hold."""

    group: int
    seq: int
    counter: int
    liveness_check: LivenessCheck | None = None


def expect_sessions(engine: Core, tokens: Collection[bytes]) -> None:
    """Preserve the open deliveries of these sessions and of the awaited ones in the store.

    Must be called before the first claim.
    """
    awaited = engine.store.query(awaited_sessions)
    if not engine.store.is_local:  # the progress tables can be on the previous host's machine
        holders = {row.session or 0 for row in left_open(engine)}
        resumable = engine.store.query(lambda db: resumable_sessions(db, holders))
        awaited |= {id_: token for id_, token in resumable.items() if token not in tokens}
    if tokens or awaited:
        found = {id_: token for token, id_ in engine.store.find_sessions(tokens).items()}
        engine.recovered_leases = RecoveredLeases(found | awaited, awaited)


def left_open(engine: Core) -> list[DeliveryRow]:
    """Return the open deliveries of earlier hosts in seq order. Does not require the lock."""
    # Everything up to a group's floor is settled, so the scan skips that part of the history.
    spans = ranges.merged(
        span
        for group in engine.groups()
        if group.hold_ms is None
        for span in group.queue.spans(group.floor)
    )
    return engine.store.query(lambda db: open_before(db, spans, engine.store.epoch))


def adopt_delivery(engine: Core, group: GroupState, seq: int, entry: Entry) -> bool:
    """Keep a previous host's open delivery leased if its client may reconnect.

    Returns False if the caller must requeue the message. Requires the writer lock.
    """
    recovered = engine.recovered_leases
    if recovered is None:
        return False
    row = engine.store.latest(group.id, seq)
    if row is None or row.ended is not None or row.epoch == engine.store.epoch:
        return True  # reissued or settled since the chunk was read
    if row.session not in recovered.sessions:
        return False
    _restore_lease(engine, recovered, group, row, entry, _recovered_counter(engine, row))
    # Restore the leased successors too, so that a failure of this delivery releases them.
    while entry.key is not None and (found := group.index.keys.find(entry.key, seq)):
        seq, later = found.seq, engine.store.latest(group.id, found.seq)
        if later is None or later.ended is not None or later.session != row.session:
            break
        if seq not in group.leases:
            entry = Entry(found.priority, key=found.key, max_attempts=found.max_attempts)
            _restore_lease(engine, recovered, group, later, entry, later.counter)
    return True


def has_start_marker(engine: Core, group: GroupState, seq: int) -> bool:
    """Return whether a group has started a message as a job with `at_most_once`."""
    return group.name == JOB_GROUP and engine.reader.read(journal.has_start_marker, seq)


def _restore_lease(
    engine: Core,
    recovered: RecoveredLeases,
    group: GroupState,
    row: DeliveryRow,
    entry: Entry,
    counter: int,
) -> Lease:
    deadline = engine.monotonic() + group.queue.policy.lease_ms / 1000
    entry.attempt, entry.crashes = row.attempt, row.crashes
    entry.suspect = row.crashes > 0
    entry.chances = group.chances_left(row.seq, entry, row.attempt - 1) if entry.suspect else 0
    lease = Lease(group, row.seq, row.attempt, counter, deadline, row.session)
    lease.entry = entry
    lease.has_start_marker = has_start_marker(engine, group, row.seq)
    group.add_lease(lease)
    group.rescan_keys.add(entry.key)  # the previous host may have run a seek
    engine.deadlines.add(deadline, [lease])
    recovered.notify(RecoveredLease(row.session or 0, lease, row.epoch, row.counter))
    return lease


def _recovered_counter(engine: Core, row: DeliveryRow) -> int:
    """Return the fencing token for a recovered delivery.

    The original token is kept, so that the progress a client recorded under it stays valid across
    repeated failovers. A token that is not unique across epochs is replaced.
    """
    return row.counter if is_unique_counter(row.counter) else engine.next_counter(1)


class ReissueTask(Task):
    """Reissue a reconnecting client's valid leases under the current epoch."""

    exclusive = True  # `prepare` reads the open deliveries from the store

    def __init__(
        self,
        engine: Core,
        recovered_leases: RecoveredLeases,
        session: int,
        epoch: int,
        presented: Sequence[PresentedLease],
    ) -> None:
        super().__init__(64 * len(presented))
        self._engine = engine
        self._recovered = recovered_leases
        self._session = session
        self._epoch = epoch
        self._presented = presented
        #: The valid leases, keyed by their index in `presented`.
        self.leases: dict[int, Lease] = {}

    def prepare(self) -> Sequence[Op]:
        """Find the presented deliveries that are still open."""
        engine = self._engine
        groups = {group.id: group for group in engine.groups()}
        self._open: list[tuple[int, GroupState, DeliveryRow, int]] = []
        for position, item in enumerate(self._presented):
            group = groups.get(item.group)
            if group is None:
                continue
            row = engine.store.latest(item.group, item.seq)
            if row is not None and self._is_open(group, row, item):
                held = group.leases.get(item.seq)
                counter = _recovered_counter(engine, row) if held is None else held.counter
                self._open.append((position, group, row, counter))
        reissued = [
            (row.seq, row.group, row.attempt, counter) for _, _, row, counter in self._open
        ]
        return (Reissue(reissued),) if reissued else ()

    def _is_open(self, group: GroupState, row: DeliveryRow, presented: PresentedLease) -> bool:
        if row.ended is not None or row.session != self._session:
            return False
        same_token = (row.epoch, row.counter) == (self._epoch, presented.counter)
        # An intermediate host reissued it and died before responding. The client never saw that
        # epoch, so this cannot be a different delivery.
        reissued_since = self._epoch < row.epoch < self._engine.store.epoch
        # A message that has already been requeued cannot be reissued.
        return (same_token or reissued_since) and row.seq not in group.index.entries

    def apply(self) -> None:
        """Create the leases that a refill has not already restored."""
        for position, group, row, counter in self._open:
            lease = group.leases.get(row.seq)
            if lease is None:
                (message,) = self._engine.store.messages([row.seq]) or (None,)
                if message is None:
                    continue
                entry = Entry(message.priority, key=message.key)
                entry.max_attempts = message.max_attempts
                lease = _restore_lease(self._engine, self._recovered, group, row, entry, counter)
            lease.liveness_check = self._presented[position].liveness_check
            self.leases[position] = lease


def open_delivery_outcome(engine: Core, row: DeliveryRow) -> Outcome:
    """Return the outcome to record for a delivery that an earlier host left open.

    A handler may have crashed the host, so its message becomes a suspect. A listener client
    runs no code in the host, so its delivery counts as a timeout. It still costs an attempt,
    because recording whether the message was sent would take one more commit per delivery.
    """
    return Outcome.TIMED_OUT if row.session == engine.listener_session else Outcome.CRASHED


def count_open_delivery(
    engine: Core, group: GroupState, touched: LastDelivery, entry: Entry
) -> None:
    """Charge a delivery that an earlier host left open to `entry`. Requires the writer lock."""
    row = engine.store.latest(group.id, touched.seq)
    engine.history.record_interrupted(group, touched.seq, touched.attempt)
    entry.crashed_epoch = touched.epoch
    if row is not None:
        entry.open_outcome = open_delivery_outcome(engine, row)
    entry.attempt = touched.attempt
    entry.crashes = touched.crashes + (entry.open_outcome is Outcome.CRASHED)
