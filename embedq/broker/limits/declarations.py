"""Storing and installing the limits that consumers declare."""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence

import msgspec

from embedq.broker.claims.ready import FRESH, Entry
from embedq.broker.claims.refill import rebuild_index, recover_counted_leases
from embedq.broker.core import Core
from embedq.broker.limits.fair import FairLimiter
from embedq.broker.limits.limiter import Limiter
from embedq.broker.limits.options import DeliveryLimit, QuotaValues, RateDelays, parse_values
from embedq.broker.limits.quota_changes import ChangeQuota, quota_users
from embedq.broker.recovery.call_records import commit_recorded
from embedq.broker.state import GroupState
from embedq.errors import InvalidOption
from embedq.storage.ops import Op, SaveLimits
from embedq.storage.read import limits as limit_queries
from embedq.storage.writer import Task

_log = logging.getLogger("embedq")


def limits_of(group: GroupState) -> tuple[DeliveryLimit, ...]:
    """Return a group's limits."""
    limiter = group.index.limiter
    return () if limiter is None else limiter.limits


def rate_delays(engine: Core, group: GroupState) -> RateDelays:
    """Implement `Admin.rate_delays`."""
    with engine.writer.entry, engine.writer.lock:
        if isinstance(limiter := group.index.limiter, Limiter):
            return limiter.rate_delays()
    return RateDelays()


def _install(engine: Core, group: GroupState, limits: Sequence[DeliveryLimit]) -> None:
    index = group.index
    if isinstance(index.limiter, FairLimiter):
        rebuild_index(engine, group)  # its backlogs can hold millions of messages
    elif index.limiter is not None:
        for seq in list(index.limiter.backlog()):
            entry = index.entries[seq]
            index.requeue(seq, Entry() if entry is FRESH else entry)
    if index.limiter is not None:
        index.limiter.detach()
    index.limiter, group.is_watched = None, True
    if limits:
        kind = FairLimiter if any(limit.fair for limit in limits) else Limiter
        limiter = kind(engine, group, limits)
        names = {name for limit in limits for name in limit.quotas}
        limiter.peers = quota_users(engine, names) if names else []
        for peer in limiter.peers:
            peer.peers.append(limiter)
        index.limiter = limiter


def load_limits(engine: Core) -> None:
    """Apply the stored limits. Requires the writer lock once the engine is open."""
    engine.store.query(engine.quotas.load_values)
    stored = engine.store.query(limit_queries.stored_limits)
    for group in engine.groups():
        try:
            encoded = stored.get(group.id, "[]")
            limits = msgspec.json.decode(encoded, type=tuple[DeliveryLimit, ...])
        except (msgspec.MsgspecError, TypeError) as error:
            _log.warning("ignoring the damaged limits of %r: %s", group, error)
            continue
        if limits != limits_of(group):
            group.index.recovered_seq = engine.store.last_seq
            _install(engine, group, limits)


class _SetLimitsTask(Task):
    __slots__ = ("_engine", "_group", "_limits")

    exclusive = True  # a claim must be prepared and applied under the same limits

    def __init__(self, engine: Core, group: GroupState, limits: Sequence[DeliveryLimit]) -> None:
        super().__init__(64)
        self._engine = engine
        self._group = group
        self._limits = limits

    def prepare(self) -> Sequence[Op]:
        encoded = msgspec.json.encode(self._limits).decode() if self._limits else None
        return (SaveLimits(self._group.id, encoded),)

    def apply(self) -> None:
        engine, group = self._engine, self._group
        previous = limits_of(group)
        _install(engine, group, self._limits)
        recover_counted_leases(engine, group)
        group.waiters.wake_all()  # their claims may allow a direct handoff
        group.queue.joiners.wake_all()
        engine.recalls.recall(group.queue.id)
        if not set(previous) <= set(self._limits):
            old, new = (", ".join(map(str, each)) or "none" for each in (previous, self._limits))
            changes = f"the limits of group {group.name!r}: {old} -> {new}"
            engine.events.emit("settings_changed", queue=group.queue.name, changes=changes)


def set_limits(
    engine: Core,
    group: GroupState,
    limits: Sequence[DeliveryLimit],
    quotas: Mapping[str, QuotaValues],
) -> None:
    """Store and apply a group's limits, replacing the previous ones, and declare quotas."""
    if len({limit.scope for limit in limits}) < len(limits):
        raise InvalidOption(
            f"group {group.name!r} was given several limits for the same messages",
            hint="combine them into one limit",
        )
    for name, values in quotas.items():
        parse_values(values)
        if (quota := engine.quotas.by_name.get(name)) is None or quota.declared != values:
            engine.writer.run(ChangeQuota(engine, name, declared=values))
    if set(limits) != set(limits_of(group)):
        commit_recorded(engine, _SetLimitsTask(engine, group, limits))
    elif isinstance(limiter := group.index.limiter, Limiter):
        with engine.writer.entry, engine.writer.lock:
            limiter.expect_keys()
