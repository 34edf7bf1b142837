"""Locks for code that an exception from a signal handler can interrupt."""

from __future__ import annotations

import sys
import threading
from itertools import repeat, starmap
from typing import cast


class _SignalSafeLock:
    """Wraps a lock so that a signal exception cannot leave it held on CPython 3.14.

    That version runs signal handlers after a C `__enter__` returns, before the `with` block is
    protected. It does not run them after a Python function returns or an iterator advances, so
    the lock is acquired by an iterator. `__exit__` must remain the lock's own C method, because
    handlers also run on entry to a Python function.
    """

    _DELEGATED = ("__exit__", "_is_owned", "acquire", "locked", "release")
    __slots__ = (*_DELEGATED, "_acquisitions")

    def __init__(self, lock: threading.Lock | threading.RLock) -> None:
        self._acquisitions = starmap(lock.acquire, repeat(()))
        for name in self._DELEGATED:
            setattr(self, name, getattr(lock, name, None))

    def __enter__(self) -> bool:
        for acquired in self._acquisitions:
            return acquired
        raise StopIteration  # a signal handler raised it during the wait, which ended the loop


_NEEDS_WRAPPER = sys.version_info[:2] == (3, 14)


def new_lock() -> threading.Lock:
    """Create a lock that an interrupted `with` statement always releases."""
    lock = threading.Lock()
    return cast("threading.Lock", _SignalSafeLock(lock)) if _NEEDS_WRAPPER else lock


def new_rlock() -> threading.RLock:
    """Create a reentrant lock that an interrupted `with` statement always releases."""
    lock = threading.RLock()
    return cast("threading.RLock", _SignalSafeLock(lock)) if _NEEDS_WRAPPER else lock
