"""The usage of one set of limits, which is that of a job, a consumer or a shared quota.

A meter has one account for all keys together, whose key is None, and one for each limit key. All
access requires the writer lock. Times are monotonic milliseconds.

Several scopes can share a meter. So that none of them is starved, a scope whose next message is
refused reserves its cost and a slot, and later messages of other scopes can use only the rest. A
reservation that the account could satisfy lapses if it is not used. After the first lapse, a
reserved cost is kept for a further period, so that a message can collect the capacity of several
busy quotas.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from enum import IntEnum
from typing import Final, NamedTuple, Protocol

from embedq.broker.limits.options import LimitValues, Rate

#: The time after which an unused reservation lapses. It doubles with each lapse.
_FIRST_TIMEOUT_MS: Final = 250
_MAX_TIMEOUT_MS: Final = 64_000


class Allowance(NamedTuple):
    """The limits of one account."""

    rate: Rate | None
    concurrency: int | None


class Demand(IntEnum):
    """Whether the workers of a group would start a message that a meter admits."""

    NONE = 0
    #: They will when one of them has finished its current message.
    BUSY = 1
    #: One of them is waiting for a message.
    IDLE = 2


class Member(Protocol):
    """The part of `Scope` that its meters use."""

    #: The leased messages of each account.
    running: Counter[str | None]
    #: The accounts in which its reservations delay others.
    delaying: set[tuple[Meter, str | None]]

    def demand(self) -> Demand:
        """Return whether workers would start the scope's next message."""

    def record_delay(self, meter: Meter, key: str | None) -> None:
        """Record that the scope's reservation in an account has delayed another message."""

    def reconsider(self, meter: Meter, key: str | None) -> None:
        """Check a refused message again, because an account may have more capacity."""

    def reconsider_all(self) -> None:
        """Check all refused messages again, and forget their reservations."""


class Request:
    """The next message of one key of a scope, which asks the meters for capacity."""

    __slots__ = ("cost", "member", "order", "refused_by", "reserved", "timeout_ms")

    def __init__(self, member: Member, order: tuple[int, int], cost: int) -> None:
        self.member = member
        #: Its priority and the time of its first refusal. Lower values have precedence.
        self.order = order
        self.cost = cost
        self.timeout_ms = _FIRST_TIMEOUT_MS
        #: The account that refused it last.
        self.refused_by: tuple[Meter, str | None] | None = None
        #: The accounts in which it has a reservation, and when its slot and its cost lapse. That
        #: is None until the account could satisfy the reservation.
        self.reserved: dict[tuple[Meter, str | None], tuple[int, int] | None] = {}


class Window:
    """The costs of the latest period, by key."""

    def __init__(self) -> None:
        self.log: list[tuple[int, str, int]] = []  # a heap of expiry, key and cost
        self.used: Counter[str] = Counter()

    def add(self, expires: int, key: str, cost: int) -> None:
        """Count a cost until `expires`. A negative one is a refund, and zero is only a timer."""
        heapq.heappush(self.log, (expires, key, cost))
        add_count(self.used, key, cost)

    def expire(self, now: int) -> set[str]:
        """Drop expired costs and return their keys."""
        keys = set()
        while self.log and self.log[0][0] <= now:
            _, key, cost = heapq.heappop(self.log)
            add_count(self.used, key, -cost)
            keys.add(key)
        return keys

    def falls_to(self, key: str, limit: int) -> int | None:
        """Return when a key's usage will be at most `limit`, or None if it is."""
        excess, until = self.used[key] - limit, None
        for expires, _, cost in sorted(each for each in self.log if each[1] == key):
            if excess <= 0:
                break
            excess, until = excess - cost, expires
        return until


def add_count(counts: Counter[str] | Counter[str | None], key: str, amount: int) -> None:
    """Add to a count, and delete it at zero."""
    if total := counts[key] + amount:
        counts[key] = total
    else:
        counts.pop(key, None)


class Meter:
    """Admits messages within rates and concurrency limits. Only a quota has a `name`."""

    def __init__(self, values: LimitValues, name: str = "") -> None:
        self.name = name
        self.members: list[Member] = []
        self.total, self.per_key = Window(), Window()
        self.running: Counter[str | None] = Counter()
        #: When the hold of an account ends.
        self.holds: dict[str | None, int] = {}
        #: The leased messages whose keys are unknown, by member. `running` does not include them.
        self.uncertain: Counter[Member] = Counter()
        self._reservations: dict[str | None, dict[Member, Request]] = {}
        self.configure(values, {})

    def configure(self, values: LimitValues, keys: Mapping[str, Allowance]) -> None:
        """Replace the limits. `keys` has those that differ from the limits of each key."""
        self._default = Allowance(values.rate_per_key, values.concurrency_per_key)
        self._allowances: dict[str | None, Allowance] = dict(keys.items())
        self._allowances[None] = Allowance(values.rate, values.concurrency)
        #: Whether any key may have a concurrency limit.
        self.has_key_slots = any(each.concurrency for each in (self._default, *keys.values()))
        self.reset_members()

    def configure_key(self, key: str, allowance: Allowance | None) -> None:
        """Replace the limits of one key. None restores those of each key."""
        if allowance is None:
            self._allowances.pop(key, None)
        else:
            self._allowances[key] = allowance
            self.has_key_slots |= allowance.concurrency is not None
        for request in list(self._reservations.get(key, {}).values()):
            self.cancel(key, request)
        self._notify(key)

    def reset_members(self) -> None:
        """Count the members' leases again, and let them check their refused messages."""
        self.running = sum((member.running for member in self.members), Counter())
        self.uncertain = Counter({k: n for k, n in self.uncertain.items() if k in self.members})
        self._reservations = {}
        for member in self.members:
            member.reconsider_all()

    def allowance(self, key: str | None) -> Allowance:
        """Return the limits of an account."""
        return self._allowances.get(key, self._default)

    def window(self, key: str | None) -> Window:
        """Return the window in which an account is stored under `key or ""`."""
        return self.total if key is None else self.per_key

    def used(self, key: str | None) -> int:
        """Return the costs of an account in its latest period."""
        return self.window(key).used[key or ""]

    def rates(self, key: str) -> Iterator[tuple[str | None, Rate]]:
        """Yield the accounts whose rates count a message with this key."""
        for account in (None, key):
            if (rate := self.allowance(account).rate) is not None:
                yield account, rate

    def load(self, costs: Iterable[tuple[str | None, int, int]], now: int) -> None:
        """Replace the usage. Each item has an account, a cost and its remaining time."""
        self.total, self.per_key = Window(), Window()
        for key, cost, remaining in costs:
            if (rate := self.allowance(key).rate) is not None:
                # The period may have been shortened, or the wall clock may have moved back.
                self.window(key).add(now + min(remaining, rate.period_ms), key or "", cost)

    def hold(self, key: str | None, until: int | None) -> None:
        """Refuse all messages of an account until at least `until`. None ends the hold."""
        if until is None:
            self.holds.pop(key, None)
            self._notify(key)
        elif until > self.holds.get(key, -math.inf):
            self.holds[key] = until
            self.window(key).add(until, key or "", 0)

    def expire(self, now: int) -> None:
        """Drop the costs and holds that have expired."""
        if self.total.log and self.total.log[0][0] <= now:
            self.total.expire(now)
            self._expired(None, now)
        if self.per_key.log and self.per_key.log[0][0] <= now:
            for key in self.per_key.expire(now):
                self._expired(key, now)

    def _expired(self, key: str | None, now: int) -> None:
        if key in self.holds and self.holds[key] <= now:
            del self.holds[key]
        self._notify(key)

    def _notify(self, key: str | None) -> None:
        for member in self.members:
            member.reconsider(self, key)

    def count_running(self, key: str, amount: int) -> None:
        """Count leases that have begun or, with a negative amount, ended."""
        self.running[None] += amount
        add_count(self.running, key, amount)
        if amount < 0:
            self._notify(None)
            self._notify(key)

    def refund(self, key: str | None, expires: int, cost: int) -> None:
        """Stop counting a cost that has not expired."""
        self.window(key).add(expires, key or "", -cost)
        self._notify(key)

    def has_slot(self, key: str | None) -> bool:
        """Return whether an account is below its concurrency limit."""
        slots = self.allowance(key).concurrency
        return slots is None or self.running[key] < slots

    def has_room(self, key: str | None, cost: int) -> bool:
        """Return whether an account is not on hold, and its rate allows a cost."""
        rate = self.allowance(key).rate
        fits = rate is None or not cost or self.used(key) + cost <= rate.count
        return fits and key not in self.holds

    def admits(self, key: str | None, request: Request, now: int) -> bool:
        """Return whether an account has capacity for a message, besides earlier reservations."""
        rate, slots = self._allowances.get(key, self._default)
        if key in self.holds or (self.uncertain and key is None and (slots or self.has_key_slots)):
            return False
        room = math.inf if rate is None else rate.count - self.used(key)
        free = math.inf if slots is None else slots - self.running[key]
        if free <= 0 or request.cost > max(room, 0):
            return False
        return key not in self._reservations or self._fits_behind(key, request, (room, free), now)

    def _fits_behind(
        self, key: str | None, request: Request, capacity: tuple[float, float], now: int
    ) -> bool:
        """Return whether earlier reservations leave enough of the cost and slots available."""
        room, free = capacity
        counted: list[Request] = []
        for other in sorted(self._reservations[key].values(), key=lambda each: each.order):
            if other.order >= request.order:
                break
            demand = Demand.NONE if other.member is request.member else other.member.demand()
            # A busy group loses nothing to a message that needs as much as its own.
            if demand is Demand.NONE or (demand is Demand.BUSY and other.cost <= request.cost):
                continue
            keeps_slot = demand is Demand.IDLE
            if other.cost <= max(room, 0):
                slot_lapses, cost_lapses = self._lapse_times(key, other, now)
                if cost_lapses <= now:
                    other.timeout_ms = min(2 * other.timeout_ms, _MAX_TIMEOUT_MS)
                    self.cancel(key, other)
                    continue
                keeps_slot &= now < slot_lapses
            room, free = room - other.cost, free - keeps_slot
            counted.append(other)
            if free <= 0 or request.cost > max(room, 0):
                for each in counted:
                    each.member.record_delay(self, key)
                return False
        return True

    def _lapse_times(self, key: str | None, request: Request, now: int) -> tuple[int, int]:
        """Start the timers of a reservation that could be used, and return when they end."""
        if (times := request.reserved[self, key]) is None:
            rate, at = self.allowance(key).rate, now + request.timeout_ms
            has_lapsed = request.timeout_ms > _FIRST_TIMEOUT_MS
            extension = rate.period_ms if rate and has_lapsed and request.cost else 0
            times = request.reserved[self, key] = at, at + extension
            for each in set(times):
                self.window(key).add(each, key or "", 0)
        return times

    def reserve(self, key: str | None, request: Request) -> None:
        """Reserve capacity for a refused message. A member has one reservation in an account."""
        if len(self.members) > 1:
            previous = self._reservations.get(key, {}).get(request.member)
            if previous is not None and previous is not request:
                self.cancel(key, previous)
            self._reservations.setdefault(key, {})[request.member] = request
            request.reserved[self, key] = None

    def reconsider_delayed(self, key: str | None, reserving: Member) -> None:
        """Let the other members check the messages that a member's reservation has delayed."""
        if (self, key) in reserving.delaying:
            reserving.delaying.remove((self, key))
            for member in self.members:
                if member is not reserving:
                    member.reconsider(self, key)

    def cancel(self, key: str | None, request: Request) -> None:
        """Remove a reservation, and let the other members use its capacity."""
        del request.reserved[self, key]
        reservations = self._reservations.get(key, {})
        if reservations.get(request.member) is request:
            del reservations[request.member]
            if not reservations:
                del self._reservations[key]
            self.reconsider_delayed(key, request.member)
