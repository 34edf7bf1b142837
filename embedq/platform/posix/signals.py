"""Signals on Linux and macOS."""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

assert sys.platform != "win32"  # noqa: S101

#: Asks a worker process to interrupt its handler.
CANCEL: Final[signal.Signals] = signal.SIGUSR2
#: Ends a process immediately. Only `send_signal` accepts it on every platform.
KILL: Final[int] = signal.SIGKILL
#: The signal for a closed terminal or a request to reload, if the platform has one.
HANGUP: Final[signal.Signals | None] = signal.SIGHUP

Mask = set[int | signal.Signals]


def send_signal(pids: Iterable[int], number: int) -> None:
    """Signal each process, skipping any that has exited or belongs to another user.

    A process can handle SIGTERM and `CANCEL` after it has called `leave_interrupts_to_parent`.
    """
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def signal_main_thread(number: signal.Signals) -> None:
    """Run the handler of a signal, and interrupt the main thread's wait."""
    signal.pthread_kill(threading.main_thread().ident or 0, number)


def signal_name(number: int) -> str | None:
    """Return the name of a signal, or None for one without a name."""
    try:
        return signal.Signals(number).name
    except ValueError:
        return None


def block(numbers: Iterable[int]) -> Mask:
    """Defer signals in this thread and in the processes that it starts. Return the old mask."""
    return signal.pthread_sigmask(signal.SIG_BLOCK, numbers)


def restore_mask(mask: Mask) -> None:
    """Undo `block`."""
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def block_interrupts_in_workers() -> None:
    """Prevent a traceback from Ctrl-C in the `multiprocessing` children of this thread.

    The resource tracker is started first because starting it unblocks SIGINT.
    """
    from multiprocessing import resource_tracker  # noqa: PLC0415  # slow to import

    resource_tracker.ensure_running()
    block({signal.SIGINT})


def leave_interrupts_to_parent(_is_urgent: Callable[[], bool] = lambda: True, /) -> None:
    """Ignore Ctrl-C in this child process and its own children, and accept `send_signal`.

    On Windows, the handler of SIGTERM runs during a sleep only if `is_urgent()` is true.
    """
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})


@contextmanager
def alarm(seconds: float, handler: Callable[..., object]) -> Iterator[None]:
    """Run a signal handler on the main thread if this block takes longer than `seconds`."""
    previous = signal.signal(signal.SIGALRM, handler)
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous)
