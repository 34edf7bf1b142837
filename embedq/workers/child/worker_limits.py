"""The limits after which a worker process is recycled."""

from __future__ import annotations

import os

from embedq.clock import SystemClock
from embedq.platform.processes import resident_bytes
from embedq.workers.child.worker_config import WorkerConfig
from embedq.workers.pools.worker_status import (
    Notification,
    NotificationSender,
)


class WorkerLimits:
    """Applies `max_messages` and `max_rss` to a worker that has just started."""

    def __init__(self, config: WorkerConfig, sender: NotificationSender) -> None:
        self._max_messages = config.pool_options.max_messages
        self._max_rss = config.pool_options.max_rss
        self._spawned_at = config.spawned_at
        self._sender = sender
        self._ready_at = SystemClock.monotonic()
        self._messages = 0
        self._is_near = False
        if self._max_rss is not None and (rss := resident_bytes(os.getpid())) >= self._max_rss:
            sender.send_now(Notification("above_max_rss", str(rss)))

    def call_started(self, count: int) -> None:
        """Count a call's messages, and request the successor in time for it to start."""
        before = self._messages
        self._messages += count
        if self._max_messages is None or self._is_near:
            return
        rate = before / max(SystemClock.monotonic() - self._ready_at, 1e-6)
        if self._max_messages - self._messages <= rate * (self._ready_at - self._spawned_at):
            self._is_near = True
            self._sender.send_now(Notification("near_limit"))

    def check(self) -> bool:
        """Return whether another call may start. Otherwise, report the limit."""
        if self._max_messages is not None and self._messages >= self._max_messages:
            reason = f"{self._messages} messages"
        elif self._max_rss is not None and (rss := resident_bytes(os.getpid())) >= self._max_rss:
            reason = f"{rss >> 20} MB of memory"
        else:
            return True
        self._sender.send_now(Notification("recycle", reason))
        return False
