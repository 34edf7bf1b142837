"""The limiter of a group with `fair=True`, in which the limit keys take turns.

`scope.Turns` has the order of the turns.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import count
from random import Random
from typing import Final

from embedq.broker.claims.ready import Entry
from embedq.broker.limits.limiter import Limiter
from embedq.broker.limits.options import DeliveryLimit
from embedq.broker.limits.scope import (
    FIRST_TURN,
    LAST_RANK,
    POSITION_MASK,
    FairScope,
    Scope,
    SharedTurnScope,
    Turns,
)

#: Messages that one claim examines before it releases the writer lock.
_FAIR_SCAN_BATCH: Final = 2048


class FairLimiter(Limiter):
    """Selects the deliveries of a group in which keys take turns.

    Any ready message can have a new key, so a delivery waits until the backlogs hold all ready
    messages of its priority. That scan can take many claims, each of which asks for a retry. A
    call whose key a worker must compute takes no turn until then, and delays no other message.
    """

    #: Whether the latest claim ended before it could deliver a message.
    _is_scanning = False
    #: The queue's number of puts when that scan began, and the messages that it has scanned.
    _puts_before_scan = _scan_total = 0

    def take(
        self, limit: int, now: int, *, prefetch: bool = False
    ) -> tuple[list[int], list[tuple[int, Entry]], list[int]]:
        """Remove up to `limit` messages in the order of their turns."""
        fresh, others, order = super().take(limit, now, prefetch=prefetch)
        if not self._is_scanning and self._scanned_rank == LAST_RANK:  # in all priorities
            for scope in self.scopes.values():
                if isinstance(scope, FairScope):
                    scope.forget_idle_keys()
        return fresh, others, order

    def _begin(self, now: int) -> None:
        if self._is_scanning and (self.should_retry or self.needs_refill is not None):
            self._scan_total += self._scanned
        else:
            self._puts_before_scan, self._scan_total = self.group.queue.puts, 0
        self._is_scanning = True
        super()._begin(now)

    def _create_scopes(self, limits: Iterable[DeliveryLimit]) -> Iterable[Scope]:
        rng = Random(self._engine.store.epoch)  # noqa: S311 - reproducible in tests
        numbers, recovered_seq = count(FIRST_TURN), self._index.recovered_seq
        shared = Turns(numbers, rng, recovered_seq)
        for limit in limits:
            quotas = self._quotas_of(limit)
            if limit.fair:
                yield FairScope(limit, self, quotas, Turns(numbers, rng, recovered_seq))
            else:
                yield SharedTurnScope(limit, self, quotas, shared)

    def _find(self, limit: int, now: int) -> tuple[int, Scope, str] | None:
        """Return the message whose turn it is, after scanning the whole of its priority."""
        if self._scanned_rank != LAST_RANK and not self._scan_priority(limit, now):
            return None
        self._is_scanning = False
        best = self._first_in_backlogs()
        return None if best is None or best[0] > self._end_rank else best

    def _scan_priority(self, limit: int, now: int) -> bool:
        """Continue the scan, and return whether the claim may deliver the next turn."""
        while True:
            best = self._first_in_backlogs() if self._scanned_rank >= 0 else None
            if best is not None and self._is_priority_scanned(best[0], now):
                return True
            if self._scanned >= _FAIR_SCAN_BATCH:
                self.should_retry = True
            elif self._scan(limit, now, _FAIR_SCAN_BATCH):
                continue
            elif self.needs_refill is None:
                self._scanned_rank = LAST_RANK
                return True
            if best is None or not self._is_outpaced():
                return False
            _, scope, key = best
            return scope.backlogs[key][0] <= self._scanned_rank  # the key keeps its order

    def _is_priority_scanned(self, rank: int, now: int) -> bool:
        index = self._index
        has_unloaded = index.delayed.needs_load(now) or index.retries.needs_load(now)
        return rank | POSITION_MASK <= self._scanned_rank and not has_unloaded

    def _is_outpaced(self) -> bool:
        """Return whether producers are so fast that the scan may never end."""
        puts = self.group.queue.puts - self._puts_before_scan
        return puts > max(_FAIR_SCAN_BATCH, (self._scan_total + self._scanned) // 2)
