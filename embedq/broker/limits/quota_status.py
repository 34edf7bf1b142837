"""The values, the usage and the waiting messages of quotas."""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Iterable, Sequence
from datetime import datetime
from typing import Any

import msgspec

from embedq.broker.claims.refill import recover_counted_leases
from embedq.broker.core import Core
from embedq.broker.limits.limiter import Limiter, reload_usage
from embedq.broker.limits.meter import Meter
from embedq.broker.limits.options import DeliveryLimit, LimitValues, QuotaValues, decode_limits
from embedq.broker.limits.quota_changes import quota_users
from embedq.broker.limits.quotas import Quotas, QuotaState
from embedq.clock import from_ms, to_ms
from embedq.storage.database import Connection
from embedq.storage.read.limits import stored_limits_by_queue
from embedq.support.serializable import Serializable


class QuotaKeyStatus(Serializable, msgspec.Struct, frozen=True, kw_only=True):
    """The limits and the usage of one key of a quota.

    Attributes:
        key: The limit key. Calls without a key have the empty one.
        rate: The key's rate, or None if it is unlimited.
        concurrency: The number of its calls that can run at once, or None.
        used: The costs that count against its rate now.
        running: Its running calls.
        waiting: Its calls that the key's limits are delaying.
        held_until: When its hold ends, or None.
        overridden: The names of the values that come from `Quota.set`.
    """

    key: str
    rate: str | None
    concurrency: int | None
    used: int
    running: int
    waiting: int
    held_until: datetime | None
    overridden: list[str]


class QuotaStatus(Serializable, msgspec.Struct, frozen=True, kw_only=True):
    """The limits and the usage of a quota. A limit of None means unlimited.

    Attributes:
        name: The name of the quota.
        rate: The rate of all keys together.
        concurrency: The number of calls that can run at once.
        rate_per_key: The rate of each key without a value of its own.
        concurrency_per_key: The concurrency of each key without a value of its own.
        used: The costs that count against `rate` now.
        running: The running calls.
        waiting: The calls that the quota is delaying, as far as workers have asked for them.
        held_until: When the hold of the whole quota ends, or None.
        overridden: The names of the values that come from `Quota.set`.
        queues: The queues whose jobs or consumers use the quota.
        keys: The requested keys. Those with the most waiting calls come first.
    """

    name: str
    rate: str | None
    concurrency: int | None
    rate_per_key: str | None
    concurrency_per_key: int | None
    used: int
    running: int
    waiting: int
    held_until: datetime | None
    overridden: list[str]
    queues: list[str]
    keys: list[QuotaKeyStatus]


class QuotaQuery(msgspec.Struct, frozen=True):
    """Selects all quotas, one quota or one key. `keys` is the number of keys to include."""

    name: str | None = None
    key: str | None = None
    keys: int = 0
    #: The values that apply if no worker has declared the quota.
    declared: QuotaValues | None = None


def host_statuses(engine: Core, query: QuotaQuery) -> list[QuotaStatus]:
    """Implement `Admin.quota_list`."""
    name = query.name

    def collect() -> list[QuotaStatus]:
        limiters = quota_users(engine, None if name is None else [name])
        now = engine.now_ms()
        for limiter in limiters:
            recover_counted_leases(engine, limiter.group)
            limiter.can_deliver(now)  # brings the meters and the refusals up to date
        if name is not None:
            engine.quotas.get(name)
        if engine.quotas.outdated:
            reload_usage(engine)
        monotonic = to_ms(engine.monotonic())
        for quota in engine.quotas.by_name.values():
            quota.meter.expire(monotonic)
        users = [(each.group.queue.name, limit) for each in limiters for limit in each.limits]
        return _statuses(engine.quotas, users, limiters, query, now - monotonic)

    with engine.writer.entry, engine.writer.lock:
        engine.writer.settle()
        return engine.writer.change(collect)


def stored_quotas(db: Connection, names: Iterable[str], now: int) -> Quotas:
    """Return the quotas of a database without a host. Their meters use the wall clock."""
    quotas = Quotas()
    for name in names:
        quotas.get(name)
    quotas.load_values(db)
    quotas.load_usage(db, now, now)
    return quotas


def stored_statuses(db: Connection, query: QuotaQuery, now: int) -> list[QuotaStatus]:
    """Like `host_statuses`, for a database without a host."""
    users = [
        (queue, limit)
        for queue, encoded in stored_limits_by_queue(db)
        for limit in decode_limits(encoded)
    ]
    names = [each for _, limit in users for each in limit.quotas]
    quotas = stored_quotas(db, names if query.name is None else [query.name], now)
    return _statuses(quotas, users, [], query, 0)


def _statuses(
    quotas: Quotas,
    users: Sequence[tuple[str, DeliveryLimit]],
    limiters: Sequence[Limiter],
    query: QuotaQuery,
    clock_offset: int,
) -> list[QuotaStatus]:
    """Return the statuses. A quota that is neither used nor changed is listed only by name.

    `clock_offset` is the wall-clock time minus the time of the meters.
    """
    found = []
    for name, quota in sorted(quotas.by_name.items()):
        queues = sorted({queue for queue, limit in users if name in limit.quotas})
        is_listed = query.name is None and (queues or quota.overrides or quota.meter.holds)
        if is_listed or name == query.name:
            found.append(
                _status(quota, queues, _waiting(quota.meter, limiters), query, clock_offset)
            )
    return found


def _waiting(meter: Meter, limiters: Sequence[Limiter]) -> Counter[str | None]:
    """Count the messages that a meter delays, by key and with None in total."""
    counts: Counter[str | None] = Counter()
    for limiter in limiters:
        group, total = limiter.group, 0
        for scope in limiter.scopes.values():
            by_key = {k: scope.count_waiting(k) for k, by in scope.refused.items() if by is meter}
            counts.update(dict(by_key.items()))
            if scope.refused_by is not meter:
                total += sum(by_key.values())
            elif len(limiter.scopes) == 1:  # no claim has examined those behind the first
                total += group.waiting - group.index.count_delayed() - group.count_suspended()
            else:
                total += sum(map(scope.count_waiting, scope.backlogs))
        counts[None] += max(0, min(total, group.waiting))  # inexact until a recount after a crash
    return counts


def _status(
    quota: QuotaState,
    queues: list[str],
    waiting: Counter[str | None],
    query: QuotaQuery,
    clock_offset: int,
) -> QuotaStatus:
    meter = quota.meter

    def fields(key: str | None) -> dict[str, Any]:
        until = meter.holds.get(key)
        without_key = meter.uncertain.total() if key is None else 0
        return quota.values(key, query.declared) | {
            "used": meter.used(key),
            "running": meter.running[key] + without_key,
            "waiting": waiting[key],
            "held_until": None if until is None else from_ms(until + clock_offset),
            "overridden": sorted(quota.overrides.get(key, ())),
        }

    def activity(key: str) -> tuple[int, bool, int, int, str]:
        is_plain = key not in meter.holds and key not in quota.overrides
        return -waiting[key], is_plain, -meter.running[key], -meter.used(key), key

    keys = [] if query.key is None else [query.key]
    if query.key is None and query.keys:
        known = {*waiting, *meter.holds, *quota.overrides, *meter.running, *meter.per_key.used}
        keys = heapq.nsmallest(query.keys, (k for k in known if k is not None), key=activity)
    unlimited: dict[str, Any] = dict.fromkeys(LimitValues.__struct_fields__)
    return QuotaStatus(
        name=quota.name,
        queues=queues,
        keys=[QuotaKeyStatus(key=key, **fields(key)) for key in keys],
        **unlimited | fields(None),
    )
