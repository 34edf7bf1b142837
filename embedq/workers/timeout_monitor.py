"""TODO."""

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
    """Rung when a slot ends. Safe to use from any thread."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._version = 0
        self._waiting = 0
        self._monitor_wakeup = threading.Event()
        #: The watch sleeps until somebody starts something it has to look at.
        self.monitor_idle = False

    def notify(self) -> None:
        """Wake whoever waits for a change."""
        with self._changed:
            self._version += 1
            self._changed.notify_all()

    def notify_if_waiting(self) -> None:
        """Do the same, for callers that come by with every message."""
        if self._waiting:
            self.notify()

    @property
    def version(self) -> int:
        """How often it was rung: read it before looking, then wait for more."""
        return self._version

    def wait(self, seen: int, timeout: float | None) -> bool:
        """Wait until it was rung more than `seen` times; False: `timeout` seconds are over."""
        with self._changed:
            self._waiting += 1
            try:
                return self._changed.wait_for(lambda: self._version != seen, timeout)
            finally:
                self._waiting -= 1

    def wake_monitor(self) -> None:
        """Let the watch look, should it sleep. Costs next to nothing if it does not."""
        if self.monitor_idle:
            self.monitor_idle = False
            self._monitor_wakeup.set()

    def monitor_sleep(self, timeout: float | None) -> None:
        """Sleep, as the watch, until woken or for `timeout` seconds."""
        self._monitor_wakeup.wait(timeout)
        self._monitor_wakeup.clear()

    def interrupt_monitor(self) -> None:
        """Wake the watch for the last time."""
        self._monitor_wakeup.set()


class Monitored(Protocol):
    """What the watch looks at."""

    @property
    def busy(self) -> bool:
        """Whether there may be anything to find."""
        ...

    def check(self, now: float) -> None:
        """Look, at `now` (monotonic seconds)."""
        ...


class TimeoutMonitor:
    """Looks at crews while they are busy."""

    def __init__(self, notifier: Notifier, monotonic: Callable[[], float]) -> None:
        self._notifier = notifier
        self._monotonic = monotonic
        self._pools: list[Monitored] = []
        self._tick = _TICK_S[1]
        self._stopping = False
        self._thread: threading.Thread | None = None

    def add(self, pool: Monitored, timeout: float | None) -> None:
        """Look at one more; a tenth of its shortest timeout is how often."""
        self._pools.append(pool)
        if timeout is not None:
            self._tick = max(_TICK_S[0], min(self._tick, timeout / 10))
        if self._thread is None:
            self._thread = supervised_thread(self._run, "embedq-watch")
            self._thread.start()

    def _run(self) -> None:
        while not self._stopping:
            self._notifier.monitor_idle = True
            # After it said so: who starts something now either is seen here or sees that.
            if not any(pool.busy for pool in self._pools):
                self._notifier.monitor_sleep(None)
            self._notifier.monitor_idle = False
            self._notifier.monitor_sleep(self._tick)
            self.check_all()

    def check_all(self) -> None:
        """Look at everything once."""
        now = self._monotonic()
        for pool in list(self._pools):
            try:
                pool.check(now)
            except Exception:  # noqa: BLE001 - logged; it must not hide the others
                _log.exception("the watch could not look at a consumer: %r", pool)

    def stop(self) -> None:
        """End the thread."""
        self._stopping = True
        self._notifier.interrupt_monitor()
        if self._thread is not None:
            self._thread.join()
