"""Imports in advance the modules that a running process would import on their first use.

A process that keeps running calls `load_runtime_modules`, so that it does not depend on free file
descriptors, or on installed files that an upgrade may have replaced, at some later time.
"""

import logging  # noqa: F401  # See the fork hooks below.
import threading
import time
from contextlib import suppress
from importlib import import_module
from itertools import pairwise
from types import FrameType
from typing import Final

from embedq.platform.processes import register_at_fork
from embedq.support.fork import detect_fork
from embedq.support.frames import innermost_frames, walk
from embedq.support.imports import imported_module
from embedq.support.locks import new_rlock
from embedq.support.runtime_modules import HOST_MODULES, JOB_MODULES
from embedq.support.wakeup import Wakeup

#: Held during an import. A child would deadlock on a module that was half imported at its fork.
_lock = new_rlock()
#: The wait is bounded, because a signal handler of the holder may wait for the calling thread.
_LOCK_TIMEOUT_S: Final = 30.0
_POLL_S: Final = 0.005
#: How long a `DelayedLoader` waits, which is longer than a short script or command runs.
LOAD_DELAY_S: Final = 1.0
_has_runtime_modules = False


def _acquire() -> None:
    detect_fork()
    _lock.acquire(timeout=_LOCK_TIMEOUT_S)


def _release() -> None:
    with suppress(RuntimeError):  # The wait timed out or was interrupted.
        _lock.release()


def _runs_import_statement(innermost: FrameType) -> bool:
    """Return whether a stack is in an import statement of embedq."""
    for frame, caller in pairwise(walk(innermost)):
        is_import = frame.f_code.co_filename == "<frozen importlib._bootstrap>"
        if is_import and str(caller.f_globals.get("__name__")).startswith("embedq."):
            return True
    return False


def _is_other_thread_importing() -> bool:
    frames = innermost_frames()
    frames.pop(threading.get_ident(), None)
    return any(map(_runs_import_statement, frames.values()))


def _wait_for_imports() -> None:
    """Wait for `load_runtime_modules`, and for the first use of a feature in another thread."""
    _acquire()
    for _ in range(round(_LOCK_TIMEOUT_S / _POLL_S)):
        if not _is_other_thread_importing():
            return
        time.sleep(_POLL_S)


# Later hooks run first, so this one precedes that of `logging`, whose lock an import needs.
register_at_fork(before=_wait_for_imports, after_in_parent=_release, after_in_child=_release)


def _import(name: str) -> None:
    try:
        _acquire()
        import_module(name)
    finally:
        _release()


def load_runtime_modules(*, can_host: bool = True) -> None:
    """Import the modules that the functions of a running broker import.

    Args:
        can_host: False in a worker process, which never becomes the host.
    """
    global _has_runtime_modules  # noqa: PLW0603
    names = list(JOB_MODULES)
    if can_host:
        names += HOST_MODULES
    for name in names:
        if imported_module(name) is None:
            # The platform may lack the module, or the interpreter may be exiting. The first use
            # of the module, if there is one, reports that.
            with suppress(ImportError, RuntimeError):
                _import(name)
    _has_runtime_modules = True


class DelayedLoader:
    """Calls `load_runtime_modules` in the background, unless it is stopped first."""

    def __init__(self) -> None:
        self._stop = Wakeup()
        self._thread = threading.Thread(target=self._run, name="embedq-imports", daemon=True)

    def start(self) -> None:
        """Start the delay, unless the modules are already loaded."""
        if not _has_runtime_modules:
            self._thread.start()

    def stop(self) -> None:
        """End the delay, or wait for the imports."""
        self._stop.set()
        if self._thread.is_alive():
            self._thread.join()

    def _run(self) -> None:
        while not self._stop.wait(LOAD_DELAY_S):
            with suppress(OSError):  # No descriptor is free, so try again later.
                load_runtime_modules()
                return
