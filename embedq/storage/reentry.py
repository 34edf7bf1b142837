"""Detect a signal handler that would deadlock on a lock held by the thread it interrupted."""

from __future__ import annotations

import sys
import threading
from contextlib import AbstractContextManager
from types import CodeType, FrameType
from typing import Protocol, cast

from embedq.errors import UsageError
from embedq.support.locks import new_rlock


class Guard(AbstractContextManager[object], Protocol):
    """A reentrant lock, acquired before a plain lock to record which thread holds that lock."""

    def acquire(self, *, timeout: float) -> bool:
        """Acquire the lock, and return whether that succeeded in time."""

    def release(self) -> None:
        """Release the lock."""

    def _is_owned(self) -> bool: ...


#: Threads that hold or await the writer lock without a `Guard`, as a backup does.
unguarded_holders: set[int] = set()


def new_guard() -> Guard:
    """Create a `Guard`."""
    return cast("Guard", new_rlock())


def check(guard: Guard, lock: threading.Lock, fast_path: CodeType | None = None) -> None:
    """Raise UsageError if the current thread already holds `lock`.

    `fast_path` is the code of a function that takes the lock without the guard. It is looked up
    on the stack of the main thread, where signal handlers run.
    """
    if not lock.locked():
        return
    owned = guard._is_owned() or threading.get_ident() in unguarded_holders  # noqa: SLF001
    if owned or (fast_path is not None and _is_on_stack(fast_path)):
        raise error()


def is_owned(lock: Guard | threading.RLock) -> bool:
    """Return whether the current thread holds a reentrant lock."""
    return cast("Guard", lock)._is_owned()  # noqa: SLF001


def check_guard(guard: Guard | threading.RLock) -> None:
    """Raise UsageError if the current thread already holds `guard`."""
    if is_owned(guard):
        raise error()


def error() -> UsageError:
    """Return the error for a signal handler that would deadlock."""
    return UsageError(
        "a signal handler called the broker while its thread was inside another broker call",
        hint="only set a flag or event in the handler, or let broker.run() handle signals",
    )


def _is_on_stack(function: CodeType) -> bool:
    if threading.get_ident() != threading.main_thread().ident:
        return False
    frame: FrameType | None = sys._getframe(1)  # noqa: SLF001
    while frame is not None and frame.f_code is not function:
        frame = frame.f_back
    return frame is not None
