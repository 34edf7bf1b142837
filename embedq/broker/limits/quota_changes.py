"""Declaring, changing and holding quotas on the host."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

import msgspec

from embedq.broker.core import Core
from embedq.broker.limits.limiter import Limiter
from embedq.broker.limits.options import QuotaValues, check_quota_fields, parse_values
from embedq.broker.limits.quotas import QuotaState, hold_name
from embedq.broker.recovery.call_records import commit_recorded
from embedq.clock import to_ms
from embedq.errors import invalid_value
from embedq.limits import LIMITS
from embedq.names import check_quota_name
from embedq.storage.ops import Op, RecordUsage
from embedq.storage.ops.limits import EndHold, SaveQuota
from embedq.storage.read.limits import QUOTA_GROUP, Usage
from embedq.storage.writer import Task

_MAX_HOLD_S: Final = 366 * 86_400


def quota_users(engine: Core, names: Collection[str] | None) -> list[Limiter]:
    """Return the limiters that use one of the quotas, or any. Requires the writer lock."""
    limiters = (group.index.limiter for group in engine.groups())
    return [
        each
        for each in limiters
        if isinstance(each, Limiter)
        and any(names is None or name in names for limit in each.limits for name in limit.quotas)
    ]


def _reconsider(engine: Core, name: str) -> None:
    """Return the prefetched messages of a quota, and let waiting claims search again."""
    for limiter in quota_users(engine, [name]):
        engine.recalls.recall(limiter.group.queue.id)
        limiter.group.waiters.wake_all()
        limiter.group.queue.joiners.wake_all()


def _encode(value: object) -> str:
    return msgspec.json.encode(value).decode()


def _for_key(key: str | None) -> str:
    return "" if key is None else " for one key"  # a key can be a redacted argument


def _periods(quota: QuotaState, key: str | None) -> list[int]:
    values = parse_values(quota.values(key))
    return [rate.period_ms if rate else 0 for rate in (values.rate, values.rate_per_key)]


class ChangeQuota(Task):
    """Store and apply the declared values of a quota, or a change of its overrides."""

    exclusive = True  # a claim must be prepared and applied under the same limits

    def __init__(
        self,
        engine: Core,
        name: str,
        *,
        declared: QuotaValues | None = None,
        key: str | None = None,
        added: QuotaValues | None = None,
        removed: Collection[str] = (),
        by: str = "a declaration",
        replaces: bool = True,
    ) -> None:
        """Without `replaces`, `declared` applies only to a quota that has no declaration."""
        super().__init__(64)
        self._engine, self._name, self._key, self._by = engine, name, key, by
        self._requested, self._replaces = declared, replaces
        self._added, self._removed = added or {}, removed

    def prepare(self) -> Sequence[Op]:
        """Merge the change with the current values."""
        quota, key = self._engine.quotas.get(self._name), self._key
        self._declared, kept = quota.declared, quota.overrides.get(key, {})
        if self._requested is not None and (self._replaces or quota.declared is None):
            self._declared, kept = self._requested, quota.overrides_after(self._requested)
        self._overrides = {k: v for k, v in kept.items() if k not in self._removed} | self._added
        declared = None if key is not None or self._declared is None else _encode(self._declared)
        overrides = _encode(self._overrides) if self._overrides else None
        return (SaveQuota(self._name, _encode(key), declared, overrides),)

    def apply(self) -> None:
        """Configure the meter."""
        engine, key = self._engine, self._key
        quota = engine.quotas.get(self._name)
        is_new = quota.declared is None and self._requested is not None
        before, periods = quota.values(key), _periods(quota, key)
        quota.declared = self._declared
        quota.overrides[key] = self._overrides
        if not self._overrides:
            del quota.overrides[key]
        quota.configure(key)
        if any(new < old for old, new in zip(periods, _periods(quota, key), strict=True)):
            engine.quotas.outdated.add(self._name)  # no cost may count for more than a period
        _reconsider(engine, self._name)
        after = quota.values(key)
        changes = [
            f"{name}: {before.get(name) or 'unlimited'} -> {after.get(name) or 'unlimited'}"
            for name in sorted({*before, *after})
            if before.get(name) != after.get(name)
        ]
        if changes and not is_new:
            text = ", ".join(changes) + _for_key(key)
            engine.events.emit("quota_changed", quota=self._name, changes=text, by=self._by)


class HoldQuota(Task):
    """Store and apply a hold."""

    exclusive = True

    def __init__(self, engine: Core, name: str, key: str | None, duration_ms: int) -> None:
        super().__init__(64)
        self._engine, self._name, self._key, self._duration_ms = engine, name, key, duration_ms

    def prepare(self) -> Sequence[Op]:
        """Add a hold, of which the longest applies, or delete all."""
        window = hold_name(self._name, self._key)
        if not self._duration_ms:
            return (EndHold(window),)
        until = self._engine.now_ms() + self._duration_ms
        return (RecordUsage(QUOTA_GROUP, [Usage(window, 1, until)]),)

    def apply(self) -> None:
        """Tell the meter."""
        engine = self._engine
        until = to_ms(engine.monotonic()) + self._duration_ms if self._duration_ms else None
        engine.quotas.get(self._name).meter.hold(self._key, until)
        _reconsider(engine, self._name)


def _check_account(name: str, key: str | None) -> None:
    """Check what becomes an index entry, whose size PostgreSQL limits."""
    check_quota_name(name)
    if key is not None and len(key.encode()) > LIMITS.key_bytes:
        hint = "let limit_key return a shorter value, such as an id or a hash"
        raise invalid_value("key", key, f"at most {LIMITS.key_bytes} bytes long", hint)


def declare_missing(engine: Core, name: str, values: QuotaValues) -> None:
    """Implement `Admin.quota_declare`."""
    check_quota_name(name)
    parse_values(values)
    if (quota := engine.quotas.by_name.get(name)) is None or quota.declared is None:
        engine.writer.run(ChangeQuota(engine, name, declared=values, replaces=False))


def set_values(engine: Core, name: str, key: str | None, values: QuotaValues, by: str) -> None:
    """Implement `Admin.quota_set`."""
    _check_account(name, key)
    check_quota_fields(values, key)
    parse_values(values)
    commit_recorded(engine, ChangeQuota(engine, name, key=key, added=values, by=by))


def reset_values(engine: Core, name: str, key: str | None, fields: list[str], by: str) -> None:
    """Implement `Admin.quota_reset`."""
    _check_account(name, key)
    removed = check_quota_fields(fields, key)
    commit_recorded(engine, ChangeQuota(engine, name, key=key, removed=fields or removed, by=by))


def hold(engine: Core, name: str, key: str | None, seconds: float, by: str) -> None:
    """Implement `Admin.quota_hold`."""
    _check_account(name, key)
    if not 0 <= seconds <= _MAX_HOLD_S:
        raise invalid_value("duration", seconds, "from 0 seconds to 366 days")
    duration_ms = max(to_ms(seconds), 1) if seconds else 0
    commit_recorded(engine, HoldQuota(engine, name, key, duration_ms))
    change = f"a hold of {seconds:g} s" if seconds else "the end of its hold"
    engine.events.emit("quota_changed", quota=name, changes=change + _for_key(key), by=by)
