"""Background services: components that start and stop with the consumers."""

from __future__ import annotations

import math
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import TYPE_CHECKING, Protocol

from embedq.support.wakeup import Wakeup
from embedq.workers.supervision import supervised_thread

if TYPE_CHECKING:
    from embedq.broker.backend import Backend


class Service(Protocol):
    """A component that starts and stops with the consumers.

    Its methods must not block or raise.
    """

    def start(self) -> None:
        """Start in the background. Called after the consumers have started."""

    def stop(self) -> None:
        """Stop. Called before the consumers are drained."""


class ServiceFactory(ABC):
    """Creates one of embedq's own services anew for each run of the broker."""

    @abstractmethod
    def create_service(self, backend: Backend) -> Service:
        """Return an unstarted service that uses `backend`. Its `stop` is idempotent."""


class ServiceThread:
    """The thread of a service for one run. Thread-safe.

    `run` receives this object and must return soon after `stopped` becomes true. If it raises, it
    is called again. `stop` is final, even before `start`, and waits at most `stop_timeout_s`.
    """

    def __init__(
        self, name: str, run: Callable[[ServiceThread], object], *, stop_timeout_s: float
    ) -> None:
        self._stop_timeout_s = stop_timeout_s
        #: Whether `stop` has been called.
        self.stopped = False
        self._on_stop, self._on_wake = Wakeup(), Wakeup()
        self._thread = supervised_thread(lambda: self.stopped or run(self), name)

    def start(self) -> None:
        """Start the thread, unless it has been started or stopped."""
        if not self.stopped and self._thread.ident is None:
            self._thread.start()

    def stop(self, timeout: float | None = None) -> None:
        """Ask the thread to exit, and wait for it. `timeout` replaces `stop_timeout_s`."""
        if timeout is None:
            timeout = 0 if self.stopped else self._stop_timeout_s
        self.stopped = True
        self._on_stop.set()
        self._on_wake.set()
        if self._thread.is_alive() and self._thread is not threading.current_thread():
            self._thread.join(timeout)

    def wake(self) -> None:
        """End the current or next `wait`."""
        self._on_wake.set()

    def wait(self, seconds: float = math.inf) -> bool:
        """Block until `wake` or `stop` is called. Return False on timeout."""
        return self.stopped or self._on_wake.wait(seconds)

    def sleep(self, seconds: float) -> bool:
        """Block for `seconds` unless `stop` is called. Return whether the service still runs."""
        return not (self.stopped or self._on_stop.wait(seconds))
