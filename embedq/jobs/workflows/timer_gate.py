"""Postpones the timers of asyncio, so that a slow host or event loop cannot change a replay."""

from __future__ import annotations

from asyncio import AbstractEventLoop, Future, TimerHandle
from collections.abc import Callable
from typing import Any, Final

from embedq.jobs.workflows import turns
from embedq.support import awaiting
from embedq.support.awaiting import Timer, due

#: How long before its time a timer is stopped. Some event loops round to milliseconds.
_MARGIN_S: Final = 0.002


class TimerGate:
    """Holds each timer that becomes due until the scheduler releases it, or for a bounded time.

    Timers are stored by their `id`, because stopped timers with the same time are equal.
    """

    def __init__(self, loop: AbstractEventLoop, on_change: Callable[[], None]) -> None:
        self._loop = loop
        self._on_change = on_change
        #: The callbacks that stop the timers, or that limit how long they are held.
        self._handles: dict[int, TimerHandle] = {}
        #: The stopped timers, and the functions that let them expire.
        self.held: dict[int, tuple[Timer, Callable[[], None]]] = {}
        #: False once the run has nothing more to replay.
        self.is_active = True
        #: Whether a timer has expired although the scheduler had not released it.
        self.has_overrun = False

    def watch(self, task: Future[Any] | None) -> None:
        """Hold the timers of a suspended task when they become due."""
        if self.is_active and awaiting.is_task(task) and awaiting.waiter(task) is not None:
            for timer in awaiting.timers(task):
                if id(timer) not in self._handles:
                    self._hold(timer, until=self._loop.time() + 2 * _MARGIN_S)

    def _hold(self, timer: Timer, until: float) -> None:
        key, time = id(timer), due(timer)
        if time > until:
            self._handles[key] = self._loop.call_at(time - _MARGIN_S, self._hold, timer, time)
        elif expire := awaiting.stop(timer):
            self.held[key] = (timer, expire)
            self._handles[key] = self._loop.call_later(turns.UNREACHED_S, self._overrun)
            self._on_change()
        else:
            self._handles.pop(key, None)

    def _overrun(self) -> None:
        self.has_overrun = True
        self._release_all()

    def release_first(self) -> None:
        """Let the earliest timer that is held expire, but not before its time."""
        timer, expire = min(self.held.values(), key=lambda each: due(each[0]))
        del self.held[id(timer)]
        self._handles.pop(id(timer)).cancel()
        if (time := timer.when() or 0) > self._loop.time():
            self._loop.call_at(time, expire)
        else:
            expire()
        self._on_change()

    def _release_all(self) -> None:
        while self.held:
            self.release_first()

    def close(self) -> None:
        """Release all timers, and hold no further ones."""
        self.is_active = False
        self._release_all()
        while self._handles:
            self._handles.popitem()[1].cancel()
