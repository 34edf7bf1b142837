"""A signal between threads that an asynchronous exception cannot break."""

from __future__ import annotations

import threading
from contextlib import suppress


class Wakeup:
    """Wakes one thread. Use it instead of `threading.Event` on the application's threads.

    `Event` takes a mutex in Python code. An exception such as KeyboardInterrupt in its `set` or
    `wait` can leave that mutex held, which blocks every later call.
    """

    __slots__ = ("_pending",)

    def __init__(self) -> None:
        self._pending = threading.Lock()
        self._pending.acquire()

    def set(self) -> None:
        """End the current or next `wait`. Never blocks."""
        with suppress(RuntimeError):  # already set
            self._pending.release()

    def wait(self, timeout: float) -> bool:
        """Block until `set` is called, and consume the signal. Return False on timeout."""
        return self._pending.acquire(timeout=min(max(timeout, 0.0), threading.TIMEOUT_MAX))
