"""SIGTERM and SIGINT while a broker runs: the first asks for an end, the second insists.

Knows: which handlers were there before, and calls the application's own ones as well.
Does not know: how consumers are drained.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from contextlib import suppress
from queue import Empty, SimpleQueue
from types import FrameType
from typing import Any, Final, Protocol, Self

from embedq.workers.drain import Report

SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)

Handler = Callable[[int, FrameType | None], Any]


#: Maps each (signal, handler) that embedq has installed to the handler it replaced.
_installed: dict[tuple[signal.Signals, Handler], Any] = {}
#: The signal mask of each thread that is currently forking.
_masks_before_fork: dict[int, set[int | signal.Signals]] = {}


def install_handler(number: signal.Signals, handler: Handler) -> None:
    """Install a signal handler that forked children do not inherit.

    A child that inherited it would survive SIGTERM, which hangs `multiprocessing.Pool.terminate`.
    """
    _installed[number, handler] = signal.getsignal(number) or signal.SIG_DFL
    signal.signal(number, handler)


def _block_signals() -> None:
    # Python discards signals that reach a new child before its fork hooks have run.
    if _installed:
        numbers = {number for number, _ in list(_installed)}
        _masks_before_fork[threading.get_ident()] = signal.pthread_sigmask(
            signal.SIG_BLOCK, numbers
        )


def _unblock_signals() -> None:
    mask = _masks_before_fork.pop(threading.get_ident(), None)
    if mask is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _restore_handlers() -> None:
    try:
        while _installed:
            (number, handler), previous = _installed.popitem()
            if signal.getsignal(number) == handler:
                signal.signal(number, previous)
    finally:
        _unblock_signals()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_block_signals, after_in_parent=_unblock_signals, after_in_child=_restore_handlers
    )


class Signals:
    """A context in which SIGTERM and SIGINT are collected instead of ending the process.

    Only the main thread can set handlers. In another thread nothing is installed, `installed`
    stays empty and only `stop` ends a wait. A signal that was ignored stays ignored.
    `told` is called with every signal, in the signal handler: it must not wait for anything.
    """

    def __init__(self, told: Callable[[], object] | None = None) -> None:
        self._told = told
        # A signal handler may interrupt the main thread anywhere, even inside this queue: the
        # put of a SimpleQueue is made for that. A lock or an Event here could deadlock.
        self._came: SimpleQueue[int | None] = SimpleQueue()
        self._before: dict[signal.Signals, Any] = {}
        #: What one of the application's own handlers raised, SystemExit for instance.
        self.failure: BaseException | None = None

    @property
    def installed(self) -> tuple[signal.Signals, ...]:
        """The signals that are collected."""
        return tuple(self._before)

    def __enter__(self) -> Self:
        """Install the handlers, if this is the main thread."""
        if threading.current_thread() is threading.main_thread():
            for number in SIGNALS:
                before = signal.getsignal(number)
                # None: set by other means than Python, which could not be put back.
                if before not in (signal.SIG_IGN, None):
                    self._before[number] = before
                    install_handler(number, self._handle)
        return self

    def __exit__(self, *_: object) -> None:
        """Put the former handlers back, except where somebody else has put one meanwhile."""
        for number, before in self._before.items():
            if signal.getsignal(number) == self._handle:
                signal.signal(number, before)
            _installed.pop((number, self._handle), None)
        self._before = {}

    def _handle(self, number: int, frame: FrameType | None) -> None:
        before = self._before.get(signal.Signals(number))
        self._came.put(number)
        if self._told is not None:
            self._told()
        # Python's own handler would raise KeyboardInterrupt here: that is what we are instead of.
        if callable(before) and before is not signal.default_int_handler:
            try:
                before(number, frame)
            except BaseException as error:  # noqa: BLE001 - raised once all is drained
                self.failure = self.failure or error

    def stop(self) -> None:
        """End a wait as a signal would. From any thread."""
        self._came.put(None)

    def wait(self) -> int | None:
        """Wait for a signal and return its number; None: `stop` was called."""
        while True:
            # Python runs signal handlers only when the main thread is woken, and a signal that
            # comes right before it falls asleep wakes nobody: hence the look now and then.
            with suppress(Empty):
                return self._came.get(timeout=_LOOK_S)


class Drainable(Protocol):
    """What can be ended (see crews.ConsumerRunner)."""

    def drain(self, grace_s: float, *, reason: str = "stop") -> Report:
        """Come to an end within `grace_s` seconds."""
        ...

    def hurry(self) -> None:
        """End the grace of the drain."""
        ...


def drain_at_signal(consumers: Drainable, signals: Signals, grace_s: float) -> Report:
    """Wait for the first signal (or for `stop`), then drain; a second signal ends the grace.

    The drain has a thread of its own: the calling one, which gets the signals, stays free.
    Afterwards it raises what one of the application's own signal handlers raised.
    """
    number = signals.wait()
    reason = "stop" if number is None else signal.Signals(number).name
    ended: list[Report | BaseException] = []

    def work() -> None:
        try:
            ended.append(consumers.drain(grace_s, reason=reason))
        except BaseException as error:  # noqa: BLE001 - raised below, on the caller's thread
            ended.append(error)
        signals.stop()

    thread = threading.Thread(target=work, name="embedq-drain")
    thread.start()
    while not ended:
        if signals.wait() is not None:
            consumers.hurry()
    thread.join()
    if isinstance(ended[0], BaseException):
        raise ended[0]
    if signals.failure is not None:
        raise signals.failure
    return ended[0]
