"""Modules that a short-lived process imports only if it uses them.

A process that keeps running calls `load_runtime_modules`, so that it does not depend on free file
descriptors, or on installed files that an upgrade may have replaced, at some later time.
"""

import logging  # noqa: F401  # See the fork hooks below.
import threading
from contextlib import suppress
from importlib import import_module
from typing import Any, Final

from embedq.errors import UsageError
from embedq.platform.processes import register_at_fork
from embedq.support.fork import detect_fork
from embedq.support.imports import imported_module, is_importing
from embedq.support.locks import new_rlock
from embedq.support.runtime_modules import HOST_MODULES, JOB_MODULES
from embedq.support.wakeup import Wakeup

#: Held during an import. A child would deadlock on a module that was half imported at its fork.
_lock = new_rlock()
#: The wait is bounded, because a signal handler of the holder may wait for the calling thread.
_LOCK_TIMEOUT_S: Final = 30.0
#: How long a `DelayedLoader` waits, which is longer than a short script or command runs.
LOAD_DELAY_S: Final = 1.0
_pending: dict["_LazyModule", None] = {}
_is_eager = False
_has_runtime_modules = False


class _LazyModule:
    """Imports a module on the first attribute access, and then replaces itself with it."""

    __slots__ = ("__name", "__namespace")

    def __init__(self, name: str, namespace: dict[str, Any]) -> None:
        self.__name, self.__namespace = name, namespace

    def __getattr__(self, attribute: str) -> object:
        if attribute.startswith("__"):  # Introspection, as by `inspect.unwrap`, is not a use.
            raise AttributeError(attribute)
        return getattr(self.__load__(), attribute)

    def __load__(self) -> object:  # The name must not hide one of the module.
        module = imported_module(self.__name) or _import(self.__name)
        for key, value in self.__namespace.copy().items():
            if value is self:
                self.__namespace[key] = module
        _pending.pop(self, None)
        return module


def _acquire() -> None:
    detect_fork()
    _lock.acquire(timeout=_LOCK_TIMEOUT_S)


def _release() -> None:
    with suppress(RuntimeError):  # The wait timed out or was interrupted.
        _lock.release()


# Later hooks run first, so this one precedes that of `logging`, whose lock an import needs.
register_at_fork(before=_acquire, after_in_parent=_release, after_in_child=_release)


def _import(name: str) -> object:
    is_nested = _lock._is_owned()  # type: ignore[attr-defined]  # noqa: SLF001
    try:
        _acquire()
        module = import_module(name)
        if not is_importing(name):
            return module
    except ImportError:
        if not is_nested:
            raise
    finally:
        _release()
    raise UsageError(
        f"cannot use {name} in a signal handler that interrupted the import of this module or of "
        "one that it needs",
        hint="in a signal handler, only set a flag or event, or let broker.run() handle signals",
    )


def lazy_module(name: str, namespace: dict[str, Any]) -> object:
    """Return a module, or a placeholder for it that must be assigned to a name in `namespace`.

    Args:
        name: The module's full name.
        namespace: The caller's `globals()`.
    """
    if (module := imported_module(name)) is not None:
        return module
    placeholder = _LazyModule(name, namespace)
    _pending[placeholder] = None  # first, because another thread may be in `load_lazy_modules`
    if not _is_eager:
        return placeholder
    _pending.pop(placeholder, None)
    return import_module(name)


def load_lazy_modules() -> None:
    """Import the lazy modules now, and import those that are declared later immediately."""
    global _is_eager  # noqa: PLW0603
    _is_eager = True
    for placeholder in _pending.copy():
        placeholder.__load__()


def load_runtime_modules(*, can_host: bool = True) -> None:
    """Import the lazy modules, and those that the functions of a running broker import.

    Args:
        can_host: False in a worker process, which never becomes the host.
    """
    global _has_runtime_modules  # noqa: PLW0603
    load_lazy_modules()
    names = list(JOB_MODULES)
    if can_host:
        names += HOST_MODULES
    for name in names:
        if imported_module(name) is None:
            # The platform may lack the module, or the interpreter may be exiting. The first use
            # of the module, if there is one, reports that.
            with suppress(ImportError, RuntimeError, UsageError):
                _import(name)
    _has_runtime_modules = True


class DelayedLoader:
    """Calls `load_runtime_modules` in the background, unless it is stopped first."""

    def __init__(self) -> None:
        self._stop = Wakeup()
        self._thread = threading.Thread(target=self._run, name="embedq-imports", daemon=True)

    def start(self) -> None:
        """Start the delay, unless the modules are already loaded."""
        if _pending or not (_is_eager and _has_runtime_modules):
            self._thread.start()

    def stop(self) -> None:
        """End the delay, or wait for the imports."""
        self._stop.set()
        if self._thread.is_alive():
            self._thread.join()

    def _run(self) -> None:
        while not self._stop.wait(LOAD_DELAY_S):
            with suppress(OSError, ImportError):  # No descriptor is free, so try again later.
                load_runtime_modules()
                return
