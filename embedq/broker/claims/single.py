"""Fast paths for `Queue.get` and `Delivery.ack` of one plain message.

Each of these calls waits for a sync of its own, and then runs with cold processor caches, where a
Python call costs about a microsecond. The tasks here have the effect of their base classes for a
first delivery without a priority, delay or ordering key, with fewer calls.
"""

from __future__ import annotations

from collections.abc import Sequence
from zlib import crc32

from embedq.broker.claims.claim import ClaimTask, abandon_claim, deliverable_leases
from embedq.broker.claims.large_bodies import LARGE_BODY_BYTES
from embedq.broker.core import Core
from embedq.broker.settlement.acks import AckTask
from embedq.broker.state import GroupState, Lease
from embedq.storage.ops import Ack as AckOp, Op, Start


def claim_one(engine: Core, group: GroupState) -> list[Lease]:
    """Lease the next message without waiting, if it is plain and in the ready index.

    An empty result does not mean that no message is ready. The caller must then use `run_claim`.
    """
    index = group.index
    if index.entries or index.limiter is not None or not index.streams[0].head:
        return []  # only a hint, because the writer lock is not held
    claim = ClaimOneTask(engine, group)
    try:
        engine.writer.run(claim)
        if messages := claim.messages:
            message = messages[0]
            body = message.body
            if (
                message.headers is None
                and message.expires is None
                and type(body) is bytes
                and len(body) <= LARGE_BODY_BYTES
                and crc32(body) == message.crc
            ):
                claim.leases[0].message = message
                return claim.leases
        return deliverable_leases(engine, claim)
    except BaseException:
        abandon_claim(engine, group, claim)
        raise


class ClaimOneTask(ClaimTask):
    """Lease the next message if it is plain, for the host's session. Otherwise, do nothing."""

    __slots__ = ()

    def __init__(self, engine: Core, group: GroupState) -> None:
        self.size = 64
        self.gate = self.error = self.done = self._start = self._withhold = None
        self.leases = []
        self.oversized = ()
        self._engine = engine
        self._group = group

    def prepare(self) -> Sequence[Op]:
        """Take the message from the ready index and create its lease."""
        engine = self._engine
        group = self._group
        queue = group.queue
        index = group.index
        # `prepare` runs again after a failed commit.
        self.leases = []
        self._start = None
        is_restricted = (
            queue.paused or group.isolated or index.suspects or index.limiter is not None
        )
        if is_restricted or group not in queue.groups:
            return ()
        now = engine.now_ms()
        seq = index.take_plain(now)
        if seq is None:
            return ()
        counter = engine.next_counter(1)
        self._start = start = Start(group.id, now, engine.session, counter, [seq], [], reads=True)
        start.max_body = LARGE_BODY_BYTES if queue.has_large_bodies else None
        deadline = engine.monotonic() + queue.policy.lease_ms / 1000
        lease = Lease(group, seq, 1, counter, deadline, engine.session)
        self.leases = [lease]  # set first, so that an interrupted caller can release it
        group.leases[seq] = lease
        return (start,)

    def apply(self) -> None:
        """Count the delivery and track its deadline."""
        if leases := self.leases:
            self._group.delivered += 1
            self._engine.deadlines.add(leases[0].deadline, leases)


class AckOneTask(AckTask):
    """Acknowledge one delivery whose lease has no index entry."""

    __slots__ = ()

    def __init__(self, engine: Core, lease: Lease) -> None:
        self.size = 16
        self.gate = self.error = self.done = None
        self._engine = engine
        self._group = lease.group
        self._leases = (lease,)
        self._valid, self._successors = [], ()

    def prepare(self) -> Sequence[Op]:
        """Remove the lease from the group, unless it is stale (guarantee P6)."""
        group, (lease,) = self._group, self._leases
        if group.leases.get(lease.seq) is not lease:
            self._valid, self.stale = [], [lease]
            return ()
        self._valid, self.stale = [lease], []
        del group.leases[lease.seq]
        self._op = AckOp(group.id, self._engine.now_ms(), [lease.seq])
        return (self._op,)

    def apply(self) -> None:
        """Update the counts and unblock suspects."""
        if self._valid:
            group = self._group
            group.acked += 1
            group.count_settled(1, self._op.removed)
            group.unblock(self._op.seqs)
            if group.index.suspects:
                group.waiters.wake()  # a suspect may be waiting for the last lease to end
