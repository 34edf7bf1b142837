"""Signals between embedq's processes on Windows, which has no call that sends one.

A process that accepts signals creates a named event for each, and a thread that runs the signal's
handler when the event is set. Any other process is terminated, which is the default on Linux too.
A handler interrupts Python code and `time.sleep`, but not a wait for a lock or a socket.
"""

from __future__ import annotations

import _thread
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from ctypes.wintypes import HANDLE
from typing import Final

from embedq.platform.windows import api

assert sys.platform == "win32"  # noqa: S101

CANCEL: Final[signal.Signals] = signal.SIGBREAK
KILL: Final[int] = 9
HANGUP: Final[signal.Signals | None] = None

Mask = set[int | signal.Signals]

_ACCEPTED: Final = (signal.SIGTERM, CANCEL)
_MODIFY_EVENT, _TERMINATE_PROCESS = 2, 1


def _event_name(pid: int, number: int) -> str:
    return f"Local\\embedq-{pid}-{int(number)}"


def send_signal(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        try:
            with api.owned(api.OpenEvent(_MODIFY_EVENT, False, _event_name(pid, number))) as event:
                api.SetEvent(event)
        except OSError:
            _terminate(pid, number)


def _terminate(pid: int, number: int) -> None:
    with suppress(OSError), api.owned(api.OpenProcess(_TERMINATE_PROCESS, False, pid)) as process:
        api.TerminateProcess(process, (1 << 32) - number)


def signal_main_thread(number: signal.Signals, *, wake: bool = True) -> None:
    if signal.getsignal(number) is signal.SIG_DFL:
        _terminate(os.getpid(), number)
    _thread.interrupt_main(number)
    if wake and signal.getsignal(signal.SIGINT) is _ignore:
        # Only this signal ends `time.sleep`, but a wait in `multiprocessing` then raises an error.
        signal.raise_signal(signal.SIGINT)


def _ignore(*_: object) -> None:
    pass


def signal_name(number: int) -> str | None:
    try:
        return "SIGKILL" if number == KILL else signal.Signals(number).name
    except ValueError:
        return None


def block(_numbers: Iterable[int], /) -> Mask:
    """Do nothing, because Windows has no signal mask."""
    return set()


def restore_mask(_mask: Mask, /) -> None:
    """Do nothing."""


def block_interrupts_in_workers() -> None:
    """Do nothing, because the only such setting would also affect the application."""


def leave_interrupts_to_parent(is_urgent: Callable[[], bool] = lambda: True, /) -> None:
    api.SetConsoleCtrlHandler(None, True)
    signal.signal(signal.SIGINT, _ignore)
    names = [_event_name(os.getpid(), number) for number in _ACCEPTED]
    events = (HANDLE * len(names))(*(api.CreateEvent(None, False, False, each) for each in names))

    def receive() -> None:
        while True:
            number = _ACCEPTED[api.WaitForObjects(len(events), events, False, api.INFINITE)]
            signal_main_thread(number, wake=number == CANCEL or is_urgent())

    threading.Thread(target=receive, name="embedq-signals", daemon=True).start()


@contextmanager
def alarm(seconds: float, handler: Callable[..., object]) -> Iterator[None]:
    previous = signal.signal(CANCEL, handler)
    timer = threading.Timer(seconds, signal_main_thread, (CANCEL,))
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
        timer.join()
        signal.signal(CANCEL, previous)
