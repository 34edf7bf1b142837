"""Pacing of network producers on a queue that drops its oldest messages.

Puts commit in larger batches than deliveries. Without pacing, a burst would overflow the queue
although a subscriber is ready for every message.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from embedq.broker.backend import Backend, QueueHandle

#: How long producers wait for a group. A slower group is ignored until it has caught up.
MAX_WAIT_S: Final = 2.0
_POLL_S: Final = (0.001, 0.02)

#: Returns the names of a queue's groups in which a subscriber has room in its window.
ReadyGroups = Callable[[str], set[str]]


class Pacer:
    """Decides how many messages one queue can accept without a loss for a ready subscriber."""

    def __init__(self, backend: Backend, ready_groups: ReadyGroups) -> None:
        self._backend = backend
        self._ready_groups = ready_groups
        self._capacity = 0
        self._lagging: set[str] = set()

    async def admit(self, queue: QueueHandle, count: int) -> int:
        """Wait until some of `count` messages may be stored, and return how many."""
        now = asyncio.get_running_loop().time
        deadline, delay = now() + MAX_WAIT_S, _POLL_S[0]
        while self._ready_groups(queue.name) and queue.policy.when_full == "drop_oldest":
            if self._capacity:
                count = min(count, self._capacity)
                break
            self._capacity = await self._measure(queue.name, count, timed_out=now() >= deadline)
            if not self._capacity:
                await asyncio.sleep(delay)
                delay = min(2 * delay, _POLL_S[1])
        self._capacity = max(0, self._capacity - count)
        return count

    async def _measure(self, queue: str, count: int, *, timed_out: bool) -> int:
        """Return the free capacity of the ready groups, or 0 while one is over half full."""
        stats = await asyncio.to_thread(self._backend.admin.queue_stats, queue)
        if stats.max_length is None or stats.paused:
            return count
        used, ready = 0, self._ready_groups(queue)
        for group in stats.groups:
            # A claim that waits beside a backlog is held up by a delay, a key or a limit.
            if group.name not in ready or (group.waiters and group.waiting):
                continue
            length = group.waiting + group.leased
            # Leased messages are never dropped, so a group with no others cannot lose any.
            if not group.waiting or 2 * length <= stats.max_length:
                self._lagging.discard(group.name)
                used = max(used, length)
            elif timed_out:
                self._lagging.add(group.name)
            elif group.name not in self._lagging:
                return 0
        return max(1, stats.max_length - used)
