"""Pacing of network producers on a queue that drops its oldest messages.

Puts commit in larger batches than deliveries. Without pacing, a burst would overflow the queue
although a consumer takes every message promptly. Producers therefore wait for each group that has
network consumers, for as long as the group's `WaitBudget` lasts.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Final

from embedq.broker.backend import Backend, QueueHandle

#: The largest budget, and how long a group counts as active after its last request or delivery.
MAX_WAIT_S: Final = 2.0
#: The slowest consumption for which producers wait indefinitely.
_MIN_MESSAGES_PER_S: Final = 100
_MIN_BYTES_PER_S: Final = 1 << 20
#: The budget that a group regains per second without consuming anything.
_RECOVERY_RATE: Final = 0.1
#: Waiting producers resume once this many messages fit, or the queue is half empty.
_RESUME_CAPACITY: Final = 100
#: How long a measurement of the free capacity is used.
_MEASUREMENT_TTL_S: Final = 0.1
_POLL_S: Final = (0.001, 0.02)


def _now() -> float:
    return asyncio.get_running_loop().time()


class WaitBudget:
    """A token bucket of the seconds that producers may wait for one group. Acks refill it."""

    def __init__(self) -> None:
        #: Whether the budget ran out. Producers then ignore the group until it has caught up.
        self.is_lagging = False
        self._seconds = MAX_WAIT_S
        self._spent_at = self._active_at = -math.inf

    @property
    def is_active(self) -> bool:
        """Whether a consumer polled or was served recently, and is thus expected to continue."""
        return _now() - self._active_at < MAX_WAIT_S

    def mark_active(self) -> None:
        """Record that a consumer polled or was served."""
        self._active_at = _now()

    def earn(self, sizes: Sequence[int], commit_s: float) -> None:
        """Add the time for acked messages of these sizes, whose commit took `commit_s`.

        Their claim took about as long. A slow disk must not count against the consumer.
        """
        seconds = len(sizes) / _MIN_MESSAGES_PER_S + sum(sizes) / _MIN_BYTES_PER_S + 2 * commit_s
        self._seconds = min(MAX_WAIT_S, self._seconds + seconds)
        self.mark_active()

    def spend(self, since: float) -> None:
        """Subtract a wait that began at the loop time `since`."""
        now = _now()
        recovered = _RECOVERY_RATE * (since - self._spent_at)
        self._seconds = max(0, min(MAX_WAIT_S, self._seconds + recovered) - (now - since))
        self._spent_at = now
        self.is_lagging = not self._seconds


#: Returns the budgets of a queue's groups that have network consumers, by group name.
ReadyGroups = Callable[[str], Mapping[str, WaitBudget]]


class Pacer:
    """Decides how many messages one queue can accept without a loss for a prompt consumer."""

    def __init__(self, backend: Backend, ready_groups: ReadyGroups) -> None:
        self._backend = backend
        self._ready_groups = ready_groups
        self._capacity = 0
        self._measured_at = -math.inf

    async def admit(self, queue: QueueHandle, count: int) -> int:
        """Wait until some of `count` messages may be stored, and return how many."""
        delay = _POLL_S[0]
        if _now() - self._measured_at > _MEASUREMENT_TTL_S:
            self._capacity = 0
        while self._ready_groups(queue.name) and queue.policy.when_full == "drop_oldest":
            if self._capacity:
                count = min(count, self._capacity)
                break
            self._capacity, full = await self._measure(queue.name, count)
            self._measured_at = _now()
            if full:
                await asyncio.sleep(delay)
                delay = min(2 * delay, _POLL_S[1])
                for budget in full:
                    budget.spend(self._measured_at)
        self._capacity = max(0, self._capacity - count)
        return count

    async def _measure(self, queue: str, count: int) -> tuple[int, list[WaitBudget]]:
        """Return the free capacity, or 0 and the budgets of the groups to wait for."""
        stats = await asyncio.to_thread(self._backend.admin.queue_stats, queue)
        if stats.max_length is None or stats.paused:
            return count, []
        capacity, full, budgets = stats.max_length, [], self._ready_groups(queue)
        for group in stats.groups:
            budget = budgets.get(group.name)
            # A claim that waits beside a backlog is held up by a delay, a key or a limit.
            if budget is None or (group.waiters and group.waiting):
                continue
            free = stats.max_length - group.waiting - group.leased
            # Leased messages are never dropped, so a group with no others cannot lose any.
            if not group.waiting or 2 * free >= stats.max_length:
                budget.is_lagging = False
            elif budget.is_lagging:
                continue
            elif free < _RESUME_CAPACITY:
                full.append(budget)
            capacity = min(capacity, free)
        return 0 if full else max(1, capacity), full
