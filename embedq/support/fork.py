"""Release the locks and notify the objects that a forked child inherits.

embedq spawns its workers. These hooks are for applications that fork after starting a broker, such
as daemons, `multiprocessing` and preloading web servers. A program that forks from C may skip
Python's fork hooks, so entry points also call `detect_fork`.
"""

from __future__ import annotations

import ctypes
import functools
import os
import threading
import weakref
from typing import Any, Protocol, TypeVar

from embedq.platform.processes import register_at_fork
from embedq.support.imports import imported_module

T = TypeVar("T")


class ForkAware(Protocol):
    """An object that can be passed to `on_fork`. It must support weak references."""

    def forked_in_child(self) -> None:
        """Disable or reset the object. Runs in the child, in `os.fork` or `detect_fork`.

        The locks of `embedq.support.locks` have been released by then.
        """


# Keyed by id, because objects may define their own equality. Unlike iterating over a WeakSet,
# copying a dict's values is atomic.
_registered: dict[int, weakref.ref[ForkAware]] = {}
_locks: dict[int, weakref.ref[Any]] = {}
_held_at_fork: set[int] = set()
#: The process that owns the registered objects.
_pid = _notifying_pid = os.getpid()
#: By pid, because an inherited lock may be held.
_detecting: dict[int, threading.RLock] = {}
_importing: list[threading.Thread] = []
_IMPORT_TIMEOUT_S = 30.0

# Indexing returns a new function object. Attribute access returns one that the application shares.
_increment_refcount = ctypes.pythonapi["Py_IncRef"]
_increment_refcount.argtypes = [ctypes.py_object]
_increment_refcount.restype = None


def on_fork(obj: ForkAware) -> None:
    """Call `obj.forked_in_child()` in every child that is forked while `obj` is alive.

    Only a weak reference is kept. Registering an object twice has no effect.
    """
    _register(_registered, obj)


def release_on_fork(lock: threading.Lock | threading.RLock) -> None:
    """Release `lock` in every forked child, where the thread that held it no longer exists."""
    _register(_locks, lock)


def was_held_at_fork(lock: object) -> bool:
    """Return whether another thread held `lock` when this process was forked."""
    return id(lock) in _held_at_fork


def _register(registry: dict[int, weakref.ref[T]], obj: T) -> None:
    detect_fork()
    key = id(obj)

    def unregister(dead: weakref.ref[T]) -> None:
        if registry.get(key) is dead:  # the id may have been reused
            del registry[key]

    registry[key] = weakref.ref(obj, unregister)


def detect_fork() -> None:
    """Notify the registered objects once if this process is a new forked child."""
    global _notifying_pid  # noqa: PLW0603
    if os.getpid() != _pid:
        with _detecting.setdefault(os.getpid(), threading.RLock()):
            if os.getpid() != _notifying_pid:  # a hook may call this again
                _notifying_pid = os.getpid()
                _in_child()


def finish_before_fork(thread: threading.Thread) -> None:
    """Make `os.fork` wait for a running, short-lived thread that imports modules.

    A child deadlocks if it imports a module that another thread was importing during the fork.
    """
    _install_import_hook()
    _importing[:] = [*filter(threading.Thread.is_alive, _importing), thread]


@functools.cache
def _install_import_hook() -> None:
    # Hooks that were registered later run first. This one must run before that of `logging`,
    # which takes a lock that the importing thread needs.
    register_at_fork(before=_wait_for_imports)


def _wait_for_imports() -> None:
    detect_fork()
    for thread in _importing:
        if thread is not threading.current_thread():
            thread.join(_IMPORT_TIMEOUT_S)


def immortalise(obj: object) -> None:
    """Prevent `obj` from being finalized, even at interpreter exit.

    A forked child must not close inherited SQLite connections: that could modify shared memory
    that the parent uses, or delete the live WAL. A module-level list is not enough, because the
    interpreter clears modules at exit.
    """
    _increment_refcount(obj)


def _release_locks() -> None:
    _held_at_fork.clear()
    for key, reference in _locks.copy().items():  # a garbage collection can remove entries
        lock = reference()
        if lock is None:
            continue
        # This also succeeds for an RLock of the forking thread, which will release it itself.
        if lock.acquire(blocking=False):
            lock.release()
        else:
            _held_at_fork.add(key)
            lock._at_fork_reinit()  # noqa: SLF001 - as `logging` and `threading` do


def _in_child() -> None:
    global _pid  # noqa: PLW0603
    _release_locks()
    _importing.clear()
    failures: list[Exception] = []
    for reference in list(_registered.values()):
        obj = reference()
        if obj is None:
            continue
        try:
            obj.forked_in_child()
        except Exception as failure:  # noqa: BLE001 - the remaining hooks must still run
            failures.append(failure)
    _pid = os.getpid()
    if failures:
        # The interpreter prints only the group's message and then continues.
        details = "; ".join(map(repr, failures))
        raise ExceptionGroup(f"fork hooks failed in the child process: {details}", failures)


register_at_fork(before=detect_fork, after_in_child=detect_fork)


def is_multiprocessing_child() -> bool:
    """Return whether `multiprocessing` has started this process, which can then skip `atexit`."""
    multiprocessing = imported_module("multiprocessing")
    return multiprocessing is not None and multiprocessing.parent_process() is not None
