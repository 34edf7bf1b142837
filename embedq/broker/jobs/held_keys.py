"""Decide which timed-out calls hold keys, and must therefore stay leased until they return."""

from __future__ import annotations

from collections.abc import Sequence

from embedq.broker.core import Core
from embedq.broker.jobs.blockers import GroupLimits
from embedq.broker.limits.declarations import limits_of
from embedq.broker.limits.options import DeliveryLimit
from embedq.broker.state import GroupState, Lease
from embedq.storage.read.blockers import with_exclusive_key
from embedq.storage.read.jobs import JOB_GROUP


def report_timeout(engine: Core, group: GroupState, seqs: Sequence[int]) -> list[int]:
    """Implement `Admin.report_timeout`. Call it without the writer lock."""
    with engine.writer.entry, engine.writer.lock:
        engine.writer.settle()
        leases = [group.leases[seq] for seq in seqs if seq in group.leases]
        limits = limits_of(group)
        with_slots = {each for each in limits if _has_slots(engine, each)}
    keyed = {lease.seq for lease in leases if lease.key is not None}
    if with_slots:
        classified = GroupLimits(group.id, limits).classify(engine.reader, list(seqs), {})
        keyed.update(seq for seq, limit, *_ in classified if limit in with_slots)
    if group.name == JOB_GROUP:
        keyed.update(engine.reader.read(with_exclusive_key, group.queue.id, list(seqs)))
    _mark(engine, group, [lease for lease in leases if lease.seq in keyed])
    return [lease.seq for lease in leases if lease.seq not in keyed]


def _has_slots(engine: Core, limit: DeliveryLimit) -> bool:
    meters = [engine.quotas.get(name).meter for name in limit.quotas]
    has_quota_slots = any(
        each.has_key_slots or each.allowance(None).concurrency for each in meters
    )
    return bool(limit.concurrency_per_key) or has_quota_slots


def _mark(engine: Core, group: GroupState, leases: list[Lease]) -> None:
    with engine.writer.entry, engine.writer.lock:
        group.timed_out = frozenset(each for each in (*group.timed_out, *leases) if each.is_held)
