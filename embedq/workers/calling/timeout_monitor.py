"""The thread that detects handler timeouts, lost leases and blocked event loops.

It sleeps indefinitely while no handler is running, so idle consumers use no CPU.
"""

from __future__ import annotations

import logging
import math
import random
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Protocol

from embedq.support.locks import new_rlock
from embedq.workers.outcomes import gives_up_on_timeout
from embedq.workers.services import ServiceThread

if TYPE_CHECKING:
    from embedq.ipc.protocol import Timeouts
    from embedq.policy import RetryPolicy
    from embedq.workers.consumer.spec import ConsumerSpec

_log = logging.getLogger("embedq.workers")

_TICK_S: Final = (0.02, 0.5)
_STOP_TIMEOUT_S: Final = 5.0
#: The attempts whose retry delays the host is told. Later ones have the delay of the last.
_DECLARED_ATTEMPTS: Final = range(1, 11)
_RNG: Final = random.SystemRandom()


def timeouts_of(spec: ConsumerSpec) -> Timeouts:
    """Return the timeouts that the host enforces if this process's monitor cannot run."""
    from embedq.ipc.protocol import HandlerTimeout  # noqa: PLC0415  # only clients load it

    def declare(seconds: float | None, retry: RetryPolicy) -> HandlerTimeout | None:
        delays_s = tuple(retry.delay(attempt, _RNG) for attempt in _DECLARED_ATTEMPTS)
        return HandlerTimeout(seconds, delays_s, gives_up_on_timeout(retry)) if seconds else None

    if spec.router is not None:
        routes = filter(None, map(spec.router.route_of, spec.router.members))
        # A job without a timeout is declared too, because one of its calls can have one.
        return {
            ("", each.job or ""): declare(each.timeout or math.inf, each.retry) for each in routes
        }
    # The host cannot tell which of a group's consumers in this process has a message.
    longest = max(spec.members or [spec], key=lambda each: each.options.timeout or math.inf)
    retry = longest.effective_retry(longest.options.retry)
    return {(spec.queue, spec.group): declare(longest.options.timeout, retry)}


class Notifier:
    """Lets pools wake a waiting drain or the timeout monitor. Thread-safe."""

    def __init__(self) -> None:
        self._changed = threading.Condition(new_rlock())
        #: The notification count. Read it before checking a condition, then pass it to `wait`.
        self.version = 0
        self._waiting = 0
        #: The monitor's thread, while it waits for a handler to start.
        self.idle_monitor: ServiceThread | None = None

    def notify(self) -> None:
        """Wake all callers of `wait`."""
        with self._changed:
            self.version += 1
            self._changed.notify_all()

    def notify_if_waiting(self) -> None:
        """Like `notify`, but cheap enough to call for every message."""
        if self._waiting:
            self.notify()

    def wait(self, seen: int, timeout: float | None) -> bool:
        """Wait until `version` differs from `seen`. Return False on timeout."""
        with self._changed:
            self._waiting += 1
            try:
                return self._changed.wait_for(lambda: self.version != seen, timeout)
            finally:
                self._waiting -= 1

    def wake_monitor(self) -> None:
        """Wake the monitor if it is idle."""
        if (monitor := self.idle_monitor) is not None:
            self.idle_monitor = None
            monitor.wake()


class Monitored(Protocol):
    """A pool that the monitor checks."""

    @property
    def busy(self) -> bool:
        """Whether any handler is running."""

    def check(self, now: float) -> None:
        """Check the running handlers at monotonic time `now`."""


class TimeoutMonitor:
    """Checks pools periodically while they are busy."""

    def __init__(self, notifier: Notifier, monotonic: Callable[[], float]) -> None:
        self._notifier = notifier
        self._monotonic = monotonic
        self._pools: list[Monitored] = []
        self._tick = _TICK_S[1]
        self._thread = ServiceThread("embedq-watch", self._run, stop_timeout_s=_STOP_TIMEOUT_S)

    def add(self, pool: Monitored, timeout: float | None) -> None:
        """Monitor a pool. The check interval is about a tenth of the shortest timeout."""
        self._pools.append(pool)
        if timeout is not None:
            self._tick = max(_TICK_S[0], min(self._tick, timeout / 10))
        if len(self._pools) == 1:
            self._thread.start()

    def _run(self, thread: ServiceThread) -> None:
        while True:
            self._notifier.idle_monitor = thread
            # That is set first: a handler that starts now is either seen here or wakes us.
            if not any(pool.busy for pool in self._pools):
                thread.wait()
            self._notifier.idle_monitor = None
            if not thread.sleep(self._tick):
                return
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
        self._thread.stop()
