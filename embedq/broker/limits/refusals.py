"""Find why quotas delay one message. This runs only on request."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Literal

import msgspec

from embedq.broker.core import Core
from embedq.broker.limits.limiter import Limiter
from embedq.broker.limits.meter import Meter
from embedq.broker.limits.options import Rate
from embedq.broker.state import GroupState
from embedq.clock import to_ms


class Refusal(msgspec.Struct, frozen=True):
    """One reason why a quota delays a message.

    Attributes:
        quota: The name of the quota.
        kind: The limit. "turn" means that the capacity is reserved for earlier messages.
        is_per_key: Whether the limit is that of the message's key.
        limit: The rate or concurrency that is reached.
        until: When the reason ends, in milliseconds, if that is known.
    """

    quota: str
    kind: Literal["hold", "rate", "concurrency", "turn"]
    is_per_key: bool
    limit: Rate | int | None = None
    until: int | None = None


def host_refusals(engine: Core, limiter: Limiter, seq: int) -> list[Refusal]:
    """Return why quotas delay a waiting message. Requires the writer lock."""
    now = engine.now_ms()
    limiter.can_deliver(now)  # brings the meters and the refusals up to date
    scope, key, cost = limiter.classify_waiting(seq)
    quotas = [meter for meter in scope.meters if meter.name]
    if found := refusals_of(quotas, key, cost, now - to_ms(engine.monotonic())):
        return found
    ahead = (scope.refused_by, False), (None if key is None else scope.refused.get(key), True)
    return [Refusal(by.name, "turn", is_per_key) for by, is_per_key in ahead if by and by.name]


def refusing_quota(engine: Core, group: GroupState, seq: int) -> str | None:
    """Return the quota of one of `host_refusals`, whatever the size of the windows."""

    def find() -> str | None:
        if not isinstance(limiter := group.index.limiter, Limiter):
            return None
        limiter.can_deliver(engine.now_ms())
        scope, key, cost = limiter.classify_waiting(seq)
        full = [
            meter
            for meter in scope.meters
            for account in (None, key)
            if not (meter.has_room(account, cost) and meter.has_slot(account))
        ]
        ahead = scope.refused_by, None if key is None else scope.refused.get(key)
        return next((meter.name for meter in (*full, *ahead) if meter and meter.name), None)

    with engine.writer.entry, engine.writer.lock:
        engine.writer.settle()
        return engine.writer.change(find)


def refusals_of(
    meters: Iterable[Meter], key: str | None, cost: int, clock_offset: int
) -> list[Refusal]:
    """Return the limits that a message has reached. `key` is None if it is unknown.

    `clock_offset` is the wall-clock time minus the time of the meters.
    """
    return [
        refusal
        for meter in meters
        for account in dict.fromkeys((None, key))
        for refusal in _reached(meter, account, cost, clock_offset)
    ]


def _reached(meter: Meter, account: str | None, cost: int, offset: int) -> Iterator[Refusal]:
    (rate, slots), is_per_key = meter.allowance(account), account is not None
    if account in meter.holds:
        yield Refusal(meter.name, "hold", is_per_key, until=meter.holds[account] + offset)
    if rate is not None and cost:
        until = meter.window(account).falls_to(account or "", rate.count - cost)
        if until is not None:
            yield Refusal(meter.name, "rate", is_per_key, rate, until + offset)
    if not meter.has_slot(account):
        yield Refusal(meter.name, "concurrency", is_per_key, slots)
