"""The thread that detects handler timeouts, lost leases and blocked event loops.

It sleeps indefinitely while no handler is running, so idle consumers use no CPU.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from typing import Final, Protocol

from embedq.workers.supervision import (
    supervised_thread,
)

_log = logging.getLogger("embedq.workers")

_TICK_S: Final = (0.02, 0.5)


class Notifier:
    """Lets pools wake a waiting drain or the timeout monitor. Thread-safe."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._version = 0
        self._waiting = 0
        self._monitor_wakeup = threading.Event()
        self.monitor_idle = False

    def notify(self) -> None:
        """Wake all callers of `wait`."""
        with self._changed:
            self._version += 1
            self._changed.notify_all()

    def notify_if_waiting(self) -> None:
        """Like `notify`, but cheap enough to call for every message."""
        if self._waiting:
            self.notify()

    @property
    def version(self) -> int:
        """The notification count. Read it before checking a condition, then pass it to `wait`."""
        return self._version

    def wait(self, seen: int, timeout: float | None) -> bool:
        """Wait until `version` differs from `seen`. Return False on timeout."""
        with self._changed:
            self._waiting += 1
            try:
                return self._changed.wait_for(lambda: self._version != seen, timeout)
            finally:
                self._waiting -= 1

    def wake_monitor(self) -> None:
        """Wake the monitor if it is idle."""
        if self.monitor_idle:
            self.monitor_idle = False
            self._monitor_wakeup.set()

    def monitor_sleep(self, timeout: float | None) -> None:
        """Block the monitor until it is woken or `timeout` seconds have passed."""
        self._monitor_wakeup.wait(timeout)
        self._monitor_wakeup.clear()

    def interrupt_monitor(self) -> None:
        """Wake the monitor even if it is not idle."""
        self._monitor_wakeup.set()


class Monitored(Protocol):
    """A pool that the monitor checks."""

    @property
    def busy(self) -> bool:
        """Whether any handler is running."""
        ...

    def check(self, now: float) -> None:
        """Check the running handlers at monotonic time `now`."""
        ...


class TimeoutMonitor:
    """Checks pools periodically while they are busy."""

    def __init__(self, notifier: Notifier, monotonic: Callable[[], float]) -> None:
        self._notifier = notifier
        self._monotonic = monotonic
        self._pools: list[Monitored] = []
        self._tick = _TICK_S[1]
        self._stopping = False
        self._thread: threading.Thread | None = None

    def add(self, pool: Monitored, timeout: float | None) -> None:
        """Monitor a pool. The check interval is about a tenth of the shortest timeout."""
        self._pools.append(pool)
        if timeout is not None:
            self._tick = max(_TICK_S[0], min(self._tick, timeout / 10))
        if self._thread is None:
            self._thread = supervised_thread(self._run, "embedq-watch")
            self._thread.start()

    def _run(self) -> None:
        while not self._stopping:
            self._notifier.monitor_idle = True
            # The flag is set first: a handler that starts now is either seen here or wakes us.
            if not any(pool.busy for pool in self._pools):
                self._notifier.monitor_sleep(None)
            self._notifier.monitor_idle = False
            self._notifier.monitor_sleep(self._tick)
            self.check_all()

    def check_all(self) -> None:
        """Check every pool once."""
        now = self._monotonic()
        for pool in list(self._pools):
            try:
                pool.check(now)
            except Exception:  # noqa: BLE001 - the other pools must still be checked
                _log.exception("timeout check failed for %r", pool)

    def stop(self) -> None:
        """Stop the thread and wait for it."""
        self._stopping = True
        self._notifier.interrupt_monitor()
        if self._thread is not None:
            self._thread.join()
