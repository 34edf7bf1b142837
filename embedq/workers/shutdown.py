"""TODO."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from queue import Empty, SimpleQueue
from types import FrameType
from typing import Any, Final, Protocol, Self

from embedq.workers.timeout_monitor import Notifier

#: Seconds that handlers get to notice that they were cancelled, once the grace is over.
CANCEL_GRACE_S: Final = 0.5
#: Seconds that what was given up gets to be settled by its crew, before it is done from here.
SETTLE_TIMEOUT_S: Final = 2.0
#: Seconds between two looks whether all have ended, should nobody tell.
_POLL_S: Final = 0.5


SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)

Handler = Callable[[int, FrameType | None], Any]


#: Maps each (signal, handler) that embedq has installed to the handler it replaced.
_installed: dict[tuple[signal.Signals, Handler], Any] = {}
#: The signal mask of each thread that is currently forking.
_masks_before_fork: dict[int, set[int | signal.Signals]] = {}


class Pool(Protocol):
    """What can be drained."""

    @property
    def finished(self) -> int:
        """How many messages have come to their own end."""
        ...

    @property
    def released(self) -> int:
        """How many were given back."""
        ...

    @property
    def stuck(self) -> int:
        """How many handlers run on although nobody waits for them."""
        ...

    @property
    def ended(self) -> bool:
        """Whether nothing of it runs any more."""
        ...

    @property
    def running(self) -> int:
        """How many messages are in handlers."""
        ...

    @property
    def cancel_grace_s(self) -> float:
        """Seconds that its handlers need to end once they are told to; 0: as all have."""
        ...

    def close(self) -> None:
        """Claim nothing more."""
        ...

    def cancel(self) -> None:
        """Ask what still runs to end early."""
        ...

    def abandon(self) -> None:
        """Give back what still runs."""
        ...

    def release_remaining(self) -> None:
        """Settle what the crew itself does not."""
        ...


@dataclass(frozen=True, slots=True)
class DrainReport:
    """What came of a drain: messages whose handlers ended in time, messages given back.

    `stuck`: handlers that still run although nobody waits for them. They end with the process.
    """

    finished: int
    released: int
    stuck: int
    seconds: float

    @property
    def is_clean(self) -> bool:
        """Whether everything that had been started came to its own end."""
        return not self.released and not self.stuck


class Drain:
    """One drain of several crews. `end_grace_period` may be called from any thread."""

    def __init__(
        self, pools: Sequence[Pool], notifier: Notifier, monotonic: Callable[[], float]
    ) -> None:
        self._pools = pools
        self._notifier = notifier
        self._monotonic = monotonic
        self._grace_ended = False
        # Before anybody hears of the drain: a handler that waits for that may end at once.
        self._finished = sum(pool.finished for pool in pools)
        self._released = sum(pool.released for pool in pools)

    def end_grace_period(self) -> None:
        """End the grace now."""
        self._grace_ended = True
        self._notifier.notify()

    def run(self, grace_s: float) -> DrainReport:
        """Drain; returns at most `grace_s` and a few seconds later."""
        pools = self._pools
        started = self._monotonic()
        for pool in pools:
            pool.close()
        if not self._wait(grace_s, after_grace=False):
            for pool in pools:
                pool.cancel()
            cancel_grace_s = max([CANCEL_GRACE_S, *(pool.cancel_grace_s for pool in pools)])
            if not self._wait(cancel_grace_s, after_grace=True):
                for pool in pools:
                    pool.abandon()
                self._wait(SETTLE_TIMEOUT_S, after_grace=True)
        for pool in pools:
            if not pool.ended:
                pool.release_remaining()
        return DrainReport(
            finished=sum(pool.finished for pool in pools) - self._finished,
            released=sum(pool.released for pool in pools) - self._released,
            stuck=sum(pool.stuck for pool in pools),
            seconds=self._monotonic() - started,
        )

    def _wait(self, seconds: float, *, after_grace: bool) -> bool:
        """Wait for all crews to end. False: the time is over, or somebody is in a hurry."""
        deadline = self._monotonic() + seconds
        while True:
            seen = self._notifier.version
            if all(pool.ended for pool in self._pools):
                return True
            remaining = deadline - self._monotonic()
            if remaining <= 0 or (self._grace_ended and not after_grace):
                return False
            # Not all of it: a signal that comes right before the main thread falls asleep wakes
            # nobody, and Python would hear of it at the end of the grace.
            self._notifier.wait(seen, min(remaining, _POLL_S))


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
    `on_signal` is called with every signal, in the signal handler: it must not wait for anything.
    """

    def __init__(self, on_signal: Callable[[], object] | None = None) -> None:
        self._on_signal = on_signal
        # A signal handler may interrupt the main thread anywhere, even inside this queue: the
        # put of a SimpleQueue is made for that. A lock or an Event here could deadlock.
        self._received: SimpleQueue[int | None] = SimpleQueue()
        self._previous: dict[signal.Signals, Any] = {}
        #: What one of the application's own handlers raised, SystemExit for instance.
        self.failure: BaseException | None = None

    @property
    def installed(self) -> tuple[signal.Signals, ...]:
        """The signals that are collected."""
        return tuple(self._previous)

    def __enter__(self) -> Self:
        """Install the handlers, if this is the main thread."""
        if threading.current_thread() is threading.main_thread():
            for number in SIGNALS:
                previous = signal.getsignal(number)
                # None: set by other means than Python, which could not be put back.
                if previous not in (signal.SIG_IGN, None):
                    self._previous[number] = previous
                    install_handler(number, self._handle)
        return self

    def __exit__(self, *_: object) -> None:
        """Put the former handlers back, except where somebody else has put one meanwhile."""
        for number, previous in self._previous.items():
            if signal.getsignal(number) == self._handle:
                signal.signal(number, previous)
            _installed.pop((number, self._handle), None)
        self._previous = {}

    def _handle(self, number: int, frame: FrameType | None) -> None:
        previous = self._previous.get(signal.Signals(number))
        self._received.put(number)
        if self._on_signal is not None:
            self._on_signal()
        # Python's own handler would raise KeyboardInterrupt here: that is what we are instead of.
        if callable(previous) and previous is not signal.default_int_handler:
            try:
                previous(number, frame)
            except BaseException as error:  # noqa: BLE001 - raised once all is drained
                self.failure = self.failure or error

    def stop(self) -> None:
        """End a wait as a signal would. From any thread."""
        self._received.put(None)

    def wait(self) -> int | None:
        """Wait for a signal and return its number; None: `stop` was called."""
        while True:
            # Python runs signal handlers only when the main thread is woken, and a signal that
            # comes right before it falls asleep wakes nobody: hence the look now and then.
            with suppress(Empty):
                return self._received.get(timeout=_POLL_S)


class Drainable(Protocol):
    """What can be ended (see crews.ConsumerRunner)."""

    def drain(self, grace_s: float, *, reason: str = "stop") -> DrainReport:
        """Come to an end within `grace_s` seconds."""
        ...

    def end_grace_period(self) -> None:
        """End the grace of the drain."""
        ...


def drain_on_signal(consumers: Drainable, signals: Signals, grace_s: float) -> DrainReport:
    """Wait for the first signal (or for `stop`), then drain; a second signal ends the grace.

    The drain has a thread of its own: the calling one, which gets the signals, stays free.
    Afterwards it raises what one of the application's own signal handlers raised.
    """
    number = signals.wait()
    reason = "stop" if number is None else signal.Signals(number).name
    results: list[DrainReport | BaseException] = []

    def work() -> None:
        try:
            results.append(consumers.drain(grace_s, reason=reason))
        except BaseException as error:  # noqa: BLE001 - raised below, on the caller's thread
            results.append(error)
        signals.stop()

    thread = threading.Thread(target=work, name="embedq-drain")
    thread.start()
    while not results:
        if signals.wait() is not None:
            (getattr(consumers, "hurry", None) or consumers.end_grace_period)()
    thread.join()
    if isinstance(results[0], BaseException):
        raise results[0]
    if signals.failure is not None:
        raise signals.failure
    return results[0]
