"""A signal between threads that an asynchronous exception cannot break."""

from __future__ import annotations

import math
import threading
from contextlib import suppress
from typing import TYPE_CHECKING, TypeVar

from embedq.platform.waits import interruptible

if TYPE_CHECKING:
    from concurrent.futures import Future

T = TypeVar("T")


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
        if self._pending.locked():  # much cheaper than the exception
            with suppress(RuntimeError):  # another thread has just set it
                self._pending.release()

    def wait(self, timeout: float) -> bool:
        """Block until `set` is called, and consume the signal. Return False on timeout."""
        seconds = min(max(timeout, 0.0), threading.TIMEOUT_MAX)
        return interruptible(self._pending.acquire, timeout=seconds)


def wait_for_result(future: Future[T]) -> T:
    """Like `Future.result`, but Ctrl-C interrupts it on every platform."""
    done = Wakeup()
    future.add_done_callback(lambda _: done.set())
    while not future.done():
        done.wait(math.inf)
    return future.result()
