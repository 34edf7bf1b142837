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
        self._config = config
        self._sender = sender
        self._ready_at = SystemClock.monotonic()
        self._messages = 0
        self._is_near = False
        if config.max_rss is not None and (rss := resident_bytes(os.getpid())) >= config.max_rss:
            sender.send_now(Notification("above_max_rss", str(rss)))

    def call_started(self, count: int) -> None:
        """Count a call's messages, and request the successor in time for it to start."""
        config, before = self._config, self._messages
        self._messages += count
        if config.max_messages is None or self._is_near:
            return
        rate = before / max(SystemClock.monotonic() - self._ready_at, 1e-6)
        if config.max_messages - self._messages <= rate * (self._ready_at - config.spawned_at):
            self._is_near = True
            self._sender.send_now(Notification("near_limit"))

    def check(self) -> bool:
        """Return whether another call may start. Otherwise, report the limit."""
        config = self._config
        if config.max_messages is not None and self._messages >= config.max_messages:
            reason = f"{self._messages} messages"
        elif config.max_rss is not None and (rss := resident_bytes(os.getpid())) >= config.max_rss:
            reason = f"{rss >> 20} MB of memory"
        else:
            return True
        self._sender.send_now(Notification("recycle", reason))
        return False
