"""The admission of one scope's messages by all its meters. All access requires the writer lock."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Mapping
from itertools import count
from typing import Final, Protocol

from embedq.broker.limits.meter import Demand, Meter, Request, add_count
from embedq.broker.limits.options import DeliveryLimit, LimitValues, RateDelays, excess_message
from embedq.broker.state import GroupState

#: Crash suspects precede all priorities.
_SUSPECT_LEVEL: Final = -1
_tickets: Final = count()


class GateOwner(Protocol):
    """The part of `Limiter` that its scopes use."""

    group: GroupState
    now: int
    is_claiming: bool

    def is_waiting(self, seq: int) -> bool:
        """Return whether a message in a backlog is still ready."""

    def demand(self) -> Demand:
        """Return whether the group's workers would start a message."""

    def wake(self) -> None:
        """Let a waiting claim search again."""


class Gate:
    """Asks the meters of one `DeliveryLimit`, and remembers which keys they have refused."""

    def __init__(self, limit: DeliveryLimit, owner: GateOwner, quotas: list[Meter]) -> None:
        self.limit = limit
        self.owner = owner
        self.own = None if limit.own_values == LimitValues() else Meter(limit.own_values)
        self.meters = quotas if self.own is None else [self.own, *quotas]
        self.running: Counter[str | None] = Counter()
        #: The accounts in which its reservations delay others, and its highest demand meanwhile.
        self.delaying: set[tuple[Meter, str | None]] = set()
        self._delaying_demand = Demand.NONE
        #: The meters that have refused the first messages of keys, by key.
        self.refused: dict[str, Meter] = {}
        #: The meter whose limits of all keys have refused a message in the latest search.
        self.refused_by: Meter | None = None
        #: Whether that message is a crash suspect, which all others must wait for.
        self.suspect_waits = False
        self._refused_suspect: tuple[str, Meter] | None = None  # by the limits of its key
        #: The keys of the refused messages that can delay others, by seq.
        self._obstacles: dict[int, str] = {}
        self._requests: dict[str, Request] = {}
        #: The keys that were refused outside a claim, and therefore have no reservation.
        self._unreserved: set[str] = set()
        for meter in self.meters:
            meter.members.append(self)
            meter.reset_members()

    def detach(self) -> None:
        """Stop using the meters."""
        self.reconsider_all()
        for meter in self.meters:
            if self in meter.members:
                meter.members.remove(self)
                meter.reset_members()

    def begin(self) -> None:
        """Start a search."""
        self.refused_by, self.suspect_waits, self._refused_suspect = None, False, None
        while self._unreserved and self.owner.is_claiming:
            if (key := self._unreserved.pop()) in self.refused:
                self.update(key)

    def update(self, key: str) -> None:
        """Reconsider a key whose capacity or first message has changed."""
        self.refused.pop(key, None)

    def demand(self) -> Demand:
        """Return whether workers would start the next message."""
        return self.owner.demand()

    def reconsider(self, meter: Meter, key: str | None) -> None:
        """Check a refused message again, because an account may have more capacity."""
        if key is None:
            if self.refused_by is meter:
                self.owner.wake()
        elif key in self.refused or self._is_behind_suspect(key):
            self.update(key)
            self.owner.wake()

    def _is_behind_suspect(self, key: str) -> bool:
        return self._refused_suspect is not None and self._refused_suspect[0] == key

    def notice_demand(self) -> None:
        """Let others use the reserved capacity if the group's workers are busy or have stopped."""
        if self.demand() < self._delaying_demand:
            self._delaying_demand = Demand.NONE
            for meter, account in list(self.delaying):
                meter.reconsider_delayed(account, self)

    def record_delay(self, meter: Meter, key: str | None) -> None:
        """Record that the scope's reservation in an account has delayed another message."""
        self.delaying.add((meter, key))
        self._delaying_demand = max(self._delaying_demand, self.demand())

    def needs_slot(self, meter: Meter, key: str) -> bool:
        """Return whether a refused message waits for the slot of a call with this key."""
        if self.refused_by is meter and not meter.has_slot(None):
            return True
        return self.refused.get(key) is meter and not meter.has_slot(key)

    def reconsider_all(self) -> None:
        """Check all refused messages again, and forget their reservations."""
        for key in list(self._requests):
            self.withdraw(key)
        self.delaying.clear()
        for key in list(self.refused):
            self.update(key)
        self.owner.wake()

    def notice_removed(self, seqs: set[int]) -> None:
        """Reconsider the keys whose refused first messages were removed."""
        for seq in self._obstacles.keys() & seqs:
            self.withdraw(key := self._obstacles.pop(seq))
            self.update(key)
            self.owner.wake()

    def count_running(self, key: str, amount: int) -> None:
        """Count leases that have begun or, with a negative amount, ended."""
        self.running[None] += amount
        add_count(self.running, key, amount)
        for meter in self.meters:
            meter.count_running(key, amount)

    def set_uncertain(self, leases: int) -> None:
        """Tell the quotas how many leased messages of the scope have an unknown key."""
        for meter in self.meters:
            if meter.name and leases:
                meter.uncertain[self] = leases
            else:
                meter.uncertain.pop(self, None)

    def has_rate(self, key: str) -> bool:
        """Return whether a rate counts the messages of a key."""
        return any(any(meter.rates(key)) for meter in self.meters)

    def has_slot(self, key: str | None) -> bool:
        """Return whether a key, or with None the scope, is below all concurrency limits."""
        return all(meter.has_slot(key) for meter in self.meters)

    def excess(self, key: str, cost: int) -> str | None:
        """Return why no period can ever admit a cost, or None."""
        for meter in self.meters:
            for _, rate in meter.rates(key):
                if cost > rate.count:
                    return excess_message(cost, rate, meter.name)
        return None

    def admits(self, seq: int, key: str, cost: int, level: int) -> bool:
        """Return whether all meters admit a key's first message, and record a refusal.

        A message with an `excess` is admitted, so that a claim moves it to the dead letters.
        """
        if self._refused_suspect is not None and self._refused_suspect[0] == key:
            self.refused[key] = self._refused_suspect[1]
            return False
        self._obstacles.pop(seq, None)
        if cost > 1 and self.excess(key, cost):
            return True
        request = self._request_for(key, cost, level)
        if (refusal := self._refusal(key, request)) is None:
            return True
        meter, account = request.refused_by = refusal
        if account is None:
            self.refused_by = meter
        else:
            self.refused[key] = meter
        if cost > 1 or self.limit.quotas:
            self._obstacles[seq] = key
        if not self.limit.quotas:
            return False
        if self.owner.is_claiming:
            self._requests[key] = request
            meter.reserve(account, request)
        elif account is not None:
            self._unreserved.add(key)
        return False

    def _request_for(self, key: str, cost: int, level: int) -> Request:
        """Return the request of a key's first message. It takes the place of an earlier one."""
        if (request := self._requests.get(key)) is None:
            return Request(self, (level, next(_tickets)), cost)
        if (level, cost) != (request.order[0], request.cost):
            request.order, request.cost = (level, request.order[1]), cost
            for meter, account in request.reserved:
                meter.reconsider_delayed(account, self)
        return request

    def _refusal(self, key: str, request: Request) -> tuple[Meter, str | None] | None:
        """Return an account that refuses a request.

        The account that has refused it before comes first. Otherwise, a message that waits long
        for one account would reserve the capacity of others again and again.
        """
        now, last = self.owner.now, request.refused_by
        if last is not None and not last[0].admits(last[1], request, now):
            return last
        for account in (key, None):
            for meter in self.meters:
                if not meter.admits(account, request, now):
                    return meter, account
        return None

    def admits_suspect(self, seq: int, key: str, cost: int) -> bool:
        """Like `admits`. The messages that need the same capacity wait behind a suspect."""
        self.update(key)
        if self.admits(seq, key, cost, _SUSPECT_LEVEL):
            return True
        if key in self.refused:
            self._refused_suspect = key, self.refused[key]
        else:
            self.suspect_waits = True
        return False

    def withdraw(self, key: str) -> None:
        """Cancel the reservations of a key's first message, which was delivered or removed."""
        if (request := self._requests.pop(key, None)) is not None:
            for meter, account in list(request.reserved):
                meter.cancel(account, request)

    def next_expiries(self) -> Iterator[int]:
        """Yield times at which the meters may admit a message that they refuse now."""
        cost = 0 if self.limit.computed_cost else self.limit.cost
        full = [meter for meter in self.meters if not meter.has_room(None, cost)]
        windows = [meter.total for meter in full] or [meter.per_key for meter in self.meters]
        if self.refused_by is not None:
            windows.append(self.refused_by.total)
        return (window.log[0][0] for window in windows if window.log)

    def rate_delays(
        self, now: int, costs: Mapping[str, int], *, has_unscanned: bool
    ) -> RateDelays:
        """Return when the rates next admit a message. An unscanned message can have any key.

        `costs` has the cost of the first waiting message of each key.
        """
        cost = min(costs.values(), default=self.limit.cost)
        full = [meter.total.log for meter in self.meters if not meter.has_room(None, cost)]
        any_at = max([now, *[log[0][0] for log in full if log]])
        due_at = math.inf
        if has_unscanned or any(self._has_room(*each) for each in costs.items()):
            due_at = any_at
        elif costs:
            entries = (entry for meter in self.meters for entry in meter.per_key.log)
            due_at = max(any_at, min((at for at, key, _ in entries if key in costs), default=now))
        return RateDelays((any_at - now) / 1000, (due_at - now) / 1000)

    def _has_room(self, key: str, cost: int) -> bool:
        return all(meter.has_room(key, cost) for meter in self.meters)
