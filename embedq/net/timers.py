"""Timers that follow the broker's clock. With a virtual clock, tests call `run_due`."""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable

from embedq.net.errors import log_callback_error


class Timer:
    """A scheduled callback."""

    __slots__ = ("at", "call")

    def __init__(self, at: float, call: Callable[[], object] | None) -> None:
        self.at = at
        self.call = call

    def cancel(self) -> None:
        """Cancel the callback. Does nothing if it has already run."""
        self.call = None


class Timers:
    """The timers of one event loop. Use it only on the listener thread."""

    def __init__(self, loop: asyncio.AbstractEventLoop, monotonic: Callable[[], float]) -> None:
        self._loop = loop
        self._monotonic = monotonic
        self._heap: list[tuple[float, int, Timer]] = []
        self._count = 0
        self._armed: tuple[float, asyncio.TimerHandle] | None = None

    def add(self, seconds: float, call: Callable[[], object]) -> Timer:
        """Schedule `call` after `seconds`."""
        timer = Timer(self._monotonic() + seconds, call)
        self._count += 1
        heapq.heappush(self._heap, (timer.at, self._count, timer))
        self._arm()
        return timer

    def run_due(self) -> None:
        """Run all callbacks that are due."""
        now = self._monotonic()
        while self._heap and (self._heap[0][0] <= now or self._heap[0][2].call is None):
            timer = heapq.heappop(self._heap)[2]
            call, timer.call = timer.call, None  # the callback may refer to its timer
            if call is not None:
                try:
                    call()
                except BaseException:  # noqa: BLE001
                    log_callback_error()
        self._arm()

    def _arm(self) -> None:
        if not self._heap:
            return
        at = self._heap[0][0]
        if self._armed is not None:
            if self._armed[0] <= at:
                return
            self._armed[1].cancel()
        delay = max(0.0, at - self._monotonic())
        self._armed = (at, self._loop.call_later(delay, self._due))

    def _due(self) -> None:
        self._armed = None
        self.run_due()
