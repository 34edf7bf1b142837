"""Stops the consumers of a process that exits without `stop()`.

Python exits in this order:

1. It calls the hooks of `threading`, latest first. Those of `concurrent.futures` make every
   executor refuse calls, and wait for the calls that are running.
2. It waits for the non-daemon threads.
3. It calls the `atexit` functions, latest first. One of the last closes the brokers.

The consumers stop at the beginning of step 1. If threads of the application are still running,
which may need the consumers, they stop at the beginning of step 3 instead. A server does not wait
for such threads, because it is killed if they do not end.

A thread performs that later stop during step 2 in two cases: a child of `multiprocessing` can
skip step 3, and step 2 never ends if it waits for a thread that only the stop ends.
"""

from __future__ import annotations

import atexit
import logging
import os
import threading
import time
import weakref
from functools import cache
from typing import TYPE_CHECKING, Final, Protocol

from embedq.broker.waiting import exit_waits
from embedq.support import executors  # registers the hook of ThreadPoolExecutor before ours
from embedq.support.fork import detect_fork, is_multiprocessing_child
from embedq.support.frames import innermost_frames, walk
from embedq.support.imports import imported_module
from embedq.workers.calling.exit_refusals import is_exiting

if TYPE_CHECKING:
    from embedq.workers.manager import ConsumerManager


class Stoppable(Protocol):
    """The part of `Lifecycle` that the exit depends on."""

    #: Whether the broker stops without waiting for the application's threads.
    is_in_server: bool
    #: The non-daemon threads that may end only when the broker stops.
    own_threads: frozenset[threading.Thread]

    @property
    def is_started_here(self) -> bool:
        """Whether this process has started the broker, instead of inheriting it by a fork."""

    @property
    def manager(self) -> ConsumerManager | None:
        """The consumers of the current run, or None if the broker is stopped."""

    @property
    def path(self) -> str:
        """The database of the current run."""

    def stop_at_exit(self) -> None:
        """Stop the consumers, and leave the database open for exit handlers."""


_POLL_S: Final = 0.02
#: The brokers that have been started, in the order of their latest start.
_lifecycles: weakref.WeakKeyDictionary[Stoppable, None] = weakref.WeakKeyDictionary()


def register(lifecycle: Stoppable) -> None:
    """Stop a broker that has just started if it is still running when the process exits."""
    exit_waits.forget(lifecycle.path)
    _lifecycles.pop(lifecycle, None)
    _lifecycles[lifecycle] = None
    if is_exiting():
        _stop_after_threads()
    else:
        _install_hooks(os.getpid())


@cache
def _install_hooks(_pid: int) -> None:
    try:
        getattr(threading, "_register_atexit", atexit.register)(_on_main_thread_end)
    except RuntimeError:  # The main thread has just ended.
        _stop_after_threads()
    if is_multiprocessing_child():
        from multiprocessing.util import Finalize  # noqa: PLC0415

        Finalize(None, _on_child_end, exitpriority=1)


def _on_child_end() -> None:
    """Stop before the finalizers of priority 0 end the worker processes.

    Before Python 3.12.4, the finalizers precede step 1. If the remaining threads may need worker
    processes, steps 1 and 2 therefore run now. Python does not repeat them.
    """
    _on_main_thread_end()
    if any((manager := each.manager) and manager.process_pools for each in _started()):
        getattr(threading, "_shutdown")()  # noqa: B009


def _on_main_thread_end() -> None:
    if _has_application_threads(threading.current_thread()):
        _stop_after_threads()
        _stop([each for each in _started() if each.is_in_server])
    else:
        _stop(_started())


def _stop_after_threads() -> None:
    """Schedule the stop. As the first `atexit` function, it precedes that of the process pools."""
    executors.set_stop_pending(is_pending=True)
    atexit.unregister(_on_last_thread_end)
    atexit.register(_on_last_thread_end)
    with_threads = [each for each in _started() if each.own_threads]
    # An exit handler that starts a broker on the main thread needs it until that handler returns.
    if (with_threads or is_multiprocessing_child()) and _has_application_threads():
        try:
            _StopThread(name="embedq-exit", daemon=False).start()
        except RuntimeError:  # Python 3.12.0 to 3.12.2
            _stop(with_threads)


class _StopThread(threading.Thread):
    """Stops the consumers after the last thread of the application."""

    def run(self) -> None:
        while _has_application_threads():
            time.sleep(_POLL_S)
        _on_last_thread_end()


def _on_last_thread_end() -> None:
    try:
        _stop(_started())
    finally:
        executors.set_stop_pending(is_pending=False)


def _started() -> list[Stoppable]:
    detect_fork()
    lifecycles = (reference() for reference in _lifecycles.keyrefs())
    return [each for each in lifecycles if each is not None and each.is_started_here]


def _stop(lifecycles: list[Stoppable]) -> None:
    """Stop the brokers, latest first. An exception would make Python skip the rest of step 1."""
    managers = {manager: each.path for each in lifecycles if (manager := each.manager)}
    for manager in managers:
        manager.halt()
    for lifecycle in reversed(lifecycles):
        try:
            lifecycle.stop_at_exit()
        except (KeyboardInterrupt, SystemExit):  # from a signal handler
            for manager in managers:
                manager.end_grace_period()
        except Exception:
            logging.getLogger("embedq").exception("could not stop the consumers at exit")
    # Until now, a handler that waits for another broker is released instead of failing.
    for manager, path in managers.items():
        exit_waits.record_stop(path, ((x.spec.queue, x.spec.group) for x in manager.pools))


def _has_application_threads(*ignored: threading.Thread) -> bool:
    """Return whether the exit will wait for a thread that has work to do.

    The threads of handlers are daemons, and so are the threads and executors that they start.
    """
    excluded = {threading.main_thread(), *ignored}.union(
        *(each.own_threads for each in _started())
    )
    return any(
        not (isinstance(thread, _StopThread) or _ends_with_executors(thread))
        for thread in threading.enumerate()
        if not thread.daemon and thread not in excluded
    )


def _ends_with_executors(thread: threading.Thread) -> bool:
    """Return whether a thread manages a ProcessPoolExecutor, or is idle in a thread pool."""
    if type(thread).__module__ == "concurrent.futures.process":
        return True
    module = imported_module("concurrent.futures.thread")
    calls = getattr(module, "_threads_queues", {}).get(thread)
    if calls is None or not calls.empty():
        return False
    stack = walk(innermost_frames().get(thread.ident or 0))
    # A thread also runs the code of `threading` between calls, to report that it is idle.
    frame = next((each for each in stack if each.f_globals is not vars(threading)), None)
    if frame is None:  # It is starting or ending, unless gevent has made it a greenlet.
        return thread.ident in innermost_frames()
    return frame.f_globals is vars(module) and frame.f_code.co_name == "_worker"
