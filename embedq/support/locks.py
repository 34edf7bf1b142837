"""Locks that are safe across a fork and when an exception from a signal handler interrupts them.

Every mutex of embedq is created here. A plain `threading.Lock` serves only as a one-shot signal
between two threads.
"""

from __future__ import annotations

import sys
import threading
import time
from itertools import repeat, starmap
from typing import Final, TypeVar, cast

from embedq.support.fork import release_on_fork

LockT = TypeVar("LockT", bound="threading.Lock | threading.RLock")

_POLL_S: Final = 0.0005
_MAX_POLLS: Final = 100


class _SignalSafeLock:
    """Wraps a lock so that a signal exception cannot leave it held on CPython 3.14.

    That version runs signal handlers after a C `__enter__` returns, before the `with` block is
    protected. It does not run them after a Python function returns or an iterator advances, so
    the lock is acquired by an iterator. `__exit__` must remain the lock's own C method, because
    handlers also run on entry to a Python function.
    """

    _DELEGATED = ("__exit__", "_at_fork_reinit", "_is_owned", "acquire", "locked", "release")
    __slots__ = (*_DELEGATED, "__weakref__", "_acquisitions")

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
    """Create a lock that an interrupted `with` statement and a forked child always release."""
    return _make_safe(threading.Lock())


def new_rlock() -> threading.RLock:
    """Create a reentrant lock. A forked child releases it unless the forking thread holds it."""
    return _make_safe(threading.RLock())


def wait_until_free(lock: threading.Lock) -> None:
    """Poll a lock that several threads take for each message. Call this before acquiring it.

    A thread that blocks on a lock receives it while another has the GIL. That one then blocks
    too, and the threads continue to switch at each acquisition (a lock convoy). Polling is not
    fair, so it ends after a while, and the caller then waits in the lock's queue.
    """
    polls = _MAX_POLLS
    while lock.locked() and polls:
        polls -= 1
        time.sleep(_POLL_S)


class LazyRLock:
    """The lock of an object that may be created before gevent patches `threading`.

    A native RLock does not exclude greenlets, so there is one lock for each implementation.
    """

    def __init__(self) -> None:
        self._locks: dict[object, threading.RLock] = {}

    def get(self) -> threading.RLock:
        """Return the lock of the current implementation."""
        kind = threading.Lock
        return self._locks.get(kind) or self._locks.setdefault(kind, new_rlock())


def _make_safe(lock: LockT) -> LockT:
    if _NEEDS_WRAPPER:
        lock = cast("LockT", _SignalSafeLock(lock))
    release_on_fork(lock)
    return lock
