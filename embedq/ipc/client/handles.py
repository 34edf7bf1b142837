"""Client-side handles for the host's queues, groups and leases."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, cast
from weakref import WeakSet

from embedq.broker.claims.ready import Entry
from embedq.broker.producer_admin.queues import GroupInfo, QueueInfo
from embedq.broker.settlement.attempt_limits import AttemptLimits
from embedq.broker.state import NO_TIMES, Lease
from embedq.envelope.ids import MessageIds
from embedq.ipc.client.pending_request import PendingRequest
from embedq.ipc.progress.table import Progress, encode_word
from embedq.ipc.protocol import REPORTED_SLOT, HeldLease, WireLease
from embedq.support.locks import new_lock

_NO_ID: Final = 0


class RemoteQueue:
    """A cached copy of a queue's settings and groups.

    If a recreated or restored database lacks a queue or group, its handle `is_lost`, and has an
    id that no host issues.
    """

    __slots__ = ("all_groups", "groups", "id", "is_lost", "name", "paused", "policy")

    def __init__(self, info: QueueInfo) -> None:
        self.name = info.name
        self.groups: list[RemoteGroup] = []
        #: Also includes the removed groups to which a consumer or listener still refers.
        self.all_groups: WeakSet[RemoteGroup] = WeakSet()
        self.update(info)

    def update(self, info: QueueInfo) -> None:
        """Refresh the copy, preserving the identity of existing group objects."""
        self.id, self.is_lost = info.id, False
        self.policy = info.policy
        self.paused = info.paused
        known = {group.id: group for group in self.groups}
        self.groups = [known.get(each.id) or RemoteGroup(each, self) for each in info.groups]

    def rebind(self, info: QueueInfo | None) -> None:
        """Take the ids that the same names have in another database."""
        ids = {} if info is None else {each.name: each.id for each in info.groups}
        for group in self.all_groups:
            group.id, group.is_lost = ids.get(group.name, _NO_ID), group.name not in ids
        if info is None:
            self.id, self.is_lost, self.groups = _NO_ID, True, []
        else:
            self.update(info)

    def add_group(self, info: GroupInfo) -> RemoteGroup:
        """Return the handle for a group, creating it if necessary."""
        for known in self.groups:
            if known.id == info.id:
                known.use = info.use
                return known
        group = RemoteGroup(info, self)
        self.groups.append(group)
        return group

    def __repr__(self) -> str:
        return f"<RemoteQueue {self.name!r}>"


class RemoteGroup(AttemptLimits):
    """A consumer group. `leases` contains only the leases of this process, by seq."""

    __slots__ = (
        "__weakref__",
        "id",
        "is_lost",
        "leases",
        "name",
        "queue",
        "use",
    )

    queue: RemoteQueue

    def __init__(self, info: GroupInfo, queue: RemoteQueue) -> None:
        super().__init__()
        self.id, self.is_lost = info.id, False
        self.name = info.name
        self.use = info.use
        self.queue = queue
        self.leases: dict[int, Lease] = {}
        queue.all_groups.add(self)

    def __repr__(self) -> str:
        return f"<RemoteGroup {self.queue.name!r}/{self.name!r}>"


class RemoteLease(Lease):
    """A lease issued by the host. `slot` is its index in the progress table."""

    __slots__ = (
        "_host_limit",
        "for_listener",
        "is_begun",
        "needs_permit",
        "permit",
        "progress",
        "slot",
    )

    def __init__(self, group: RemoteGroup, wire: WireLease, now: float) -> None:
        message, deadline = wire.message, now + wire.lease_ms / 1000
        # Consumers use only the attributes that GroupState and RemoteGroup have in common.
        Lease.__init__(self, group, message.seq, wire.attempt, wire.counter, deadline)  # type: ignore[arg-type]
        self.message = message
        self._host_limit = wire.max_attempts
        self.slot = wire.mark
        self.needs_permit = wire.mark == REPORTED_SLOT
        if self.needs_permit:
            #: Whether the host has granted or refused the permit, or None if it must be asked.
            self.permit: bool | None = wire.permitted or None
            self.is_begun = False
        if wire.timed:
            self.times = NO_TIMES
        self.progress: Progress | None = None
        self.for_listener = False
        if wire.suspect or message.key is not None:
            entry = Entry(message.priority, wire.attempt, 0, message.key, wire.max_attempts)
            entry.suspect = wire.suspect
            self.entry = entry

    @property
    def max_attempts(self) -> int:
        """The effective attempt limit. The host's applies unless this process has declared one."""
        group = cast("RemoteGroup", self.group)
        if group.max_attempts_override is not None or group.job_attempts:
            return super().max_attempts
        return self._host_limit

    def use_permit(self) -> bool:
        """Return whether the handler may start. If so, the permit can no longer be returned."""
        self.is_begun = True  # `return_permit` has the opposite order, so at most one succeeds
        if self.permit:
            return True
        self.is_begun = False
        return False

    def return_permit(self) -> bool:
        """Give up the permit, and return whether there was an unused one."""
        if not (self.needs_permit and self.permit):
            return False
        self.permit = None
        return not self.is_begun


class HeldLeases:
    """The leases that a client holds. Thread-safe."""

    def __init__(self) -> None:
        self._lock = new_lock()
        self._by_counter: dict[int, RemoteLease] = {}
        self._presented: list[RemoteLease] = []
        self._renewed: dict[Lease, Callable[[], bool]] = {}
        #: The ids of the current database, and the highest seq that it has leased to this client.
        self.ids: MessageIds | None = None
        self.last_seq = 0

    def add(
        self,
        group: RemoteGroup,
        wire: Iterable[WireLease],
        now: float,
        *,
        for_listener: bool = False,
        claim: PendingRequest | None = None,
        is_renewed: bool = False,
    ) -> list[RemoteLease]:
        """Register and return leases received from the host, only once for each `claim`."""
        leases = [RemoteLease(group, each, now) for each in wire]
        with self._lock:
            if claim is not None:
                if claim.leases is not None:
                    return claim.leases
                claim.leases = leases
            if is_renewed:
                self._renewed.update(dict.fromkeys(leases, _always))
            for lease in leases:
                lease.for_listener, lease.ids = for_listener, self.ids
                self.last_seq = max(self.last_seq, lease.seq)
                self._by_counter[lease.counter] = lease
                # A recalled lease can arrive after the one that has replaced it.
                if group.leases.setdefault(lease.seq, lease).counter <= lease.counter:
                    group.leases[lease.seq] = lease
        return leases

    def drop(self, leases: Iterable[Lease]) -> None:
        """Remove leases, ignoring any that were already removed."""
        with self._lock:
            for lease in leases:
                self._forget(lease)

    def drop_counters(self, counters: Iterable[int]) -> None:
        """Remove leases by counter."""
        with self._lock:
            for lease in self.find(counters):
                self._forget(lease)

    def clear(self) -> None:
        """Remove all leases."""
        with self._lock:
            for lease in list(self._by_counter.values()):
                self._forget(lease)

    def use_database(self, ids: MessageIds) -> None:
        """Invalidate all earlier leases, including those that have already been removed."""
        self.clear()
        if self.ids is not None:
            self.ids.is_replaced = True
        self.ids, self.last_seq = ids, 0

    def _forget(self, lease: Lease) -> None:
        self._by_counter.pop(lease.token, None)
        self._renewed.pop(lease, None)
        table = lease.group.leases
        if table.get(lease.seq) is lease:
            del table[lease.seq]

    def find(self, counters: Iterable[int]) -> list[RemoteLease]:
        """Return the leases with these counters, omitting unknown ones."""
        return list(filter(None, map(self._by_counter.get, counters)))

    def __len__(self) -> int:
        return len(self._by_counter)

    @property
    def any_unfinished(self) -> bool:
        """Whether any delivery is unfinished, and could therefore be abandoned by its thread."""
        with self._lock:
            return any(lease.progress not in _FINISHED for lease in self._by_counter.values())

    def present(self) -> list[HeldLease]:
        """Return the leases for a Hello frame, and remember their order for `apply_tokens`."""
        with self._lock:
            self._presented = list(self._by_counter.values())
            return [
                HeldLease(
                    group=lease.group.id,
                    seq=lease.seq,
                    counter=lease.counter,
                    started=lease.progress is not None,
                    mark=lease.slot,
                    keep=lease in self._renewed,
                    outside=lease.for_listener,
                    times=lease.times,
                )
                for lease in self._presented
            ]

    def apply_tokens(self, tokens: Iterable[tuple[int, int]]) -> None:
        """Apply the (index, counter) pairs of a Welcome frame, and remove the other leases."""
        new_counters = dict(tokens)
        with self._lock:
            presented, self._presented = self._presented, []
            remaining = {}
            for position, lease in enumerate(presented):
                if self._by_counter.get(lease.counter) is not lease:
                    continue  # removed since `present`
                counter = new_counters.get(position)
                if counter is None:
                    self._forget(lease)
                else:
                    lease.counter = counter
                    remaining[counter] = lease
            self._by_counter = remaining

    def progress_words(self) -> list[tuple[int, int]]:
        """Return (slot, word) for each delivery that has started."""
        with self._lock:
            return [
                (lease.slot, encode_word(lease.counter, lease.progress))
                for lease in self._by_counter.values()
                if lease.progress is not None
            ]

    def counters_without_slot(self) -> list[int]:
        """Return the counters of the leases that have no slot in the progress table."""
        with self._lock:
            return [counter for counter, lease in self._by_counter.items() if lease.slot < 0]

    def mark_auto_renewed(
        self, leases: Iterable[Lease], alive: Callable[[], bool] | None = None
    ) -> None:
        """Record that the host already renews these leases, and must while `alive()` is true."""
        with self._lock:
            self._renewed.update(dict.fromkeys(leases, alive or _always))

    def auto_renew(self, lease: Lease, alive: Callable[[], bool]) -> bool:
        """Set a lease's liveness check, and return whether the host must start renewing it."""
        with self._lock:
            if self._by_counter.get(lease.counter) is not lease:
                return False
            known = lease in self._renewed
            self._renewed[lease] = alive
            return not known

    def stop_auto_renew(self, lease: Lease) -> bool:
        """Remove a lease's liveness check, and return whether it had one."""
        with self._lock:
            return self._renewed.pop(lease, None) is not None

    def renewals(self) -> dict[Lease, bool]:
        """Return, for each lease, whether the host must renew it."""
        with self._lock:
            return {lease: lease in self._renewed for lease in self._by_counter.values()}

    def pop_abandoned(self) -> list[Lease]:
        """Return the leases whose liveness check now fails, and stop checking them."""
        with self._lock:
            abandoned = [lease for lease, alive in self._renewed.items() if not alive()]
            for lease in abandoned:
                del self._renewed[lease]
        return abandoned


_FINISHED: Final = (Progress.FAILED, Progress.DONE)


def _always() -> bool:
    return True
