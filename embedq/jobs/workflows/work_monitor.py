"""Distinguish a run that works outside steps during a wait from one that only has a heartbeat."""

from __future__ import annotations

import asyncio
import sys
from asyncio import AbstractEventLoop, TimerHandle
from collections.abc import Callable
from typing import Final

#: The sampling intervals are not round, so that they do not match the period of a job's loop.
_WORKING_INTERVAL_S: Final = 0.037
_IDLE_INTERVAL_S: Final = 0.43
#: One second of work earns this many seconds of credit, and one second without work uses one.
_CREDIT_RATE: Final = 3
_MAX_CREDIT_S: Final = 10.0
#: The longest pause in which a run keeps its slot, and the credit with which it takes it again.
_PAUSE_S: Final = 1.0
#: The time that an idle thread of an executor gets to start a call.
_HANDOFF_S: Final = 0.01


class WorkMonitor:
    """Samples `has_work`. A run is not suspended while it has credit.

    `has_work` returns None if the run must not count as working, whatever it did before.
    """

    def __init__(self, loop: AbstractEventLoop, has_work: Callable[[], bool | None]) -> None:
        self._loop = loop
        self._has_work = has_work
        self._timer: TimerHandle | None = None
        self._pause_s = 0.0
        self._is_idle = False
        self.credit_s = 0.0

    def sample(self) -> None:
        """Update the credit now, and then regularly until `stop` is called."""
        self.stop()
        has_work = self._has_work()
        self._is_idle = has_work is False
        if has_work is None:
            self.credit_s = 0.0
        elif has_work:
            self._pause_s = 0.0
            self.credit_s = min(self.credit_s + _CREDIT_RATE * _WORKING_INTERVAL_S, _MAX_CREDIT_S)
        else:
            self._pause_s += _WORKING_INTERVAL_S
            self.credit_s = max(self.credit_s - _WORKING_INTERVAL_S, 0.0)
        interval = _WORKING_INTERVAL_S if self.credit_s else _IDLE_INTERVAL_S
        self._timer = self._loop.call_later(interval, self.sample)

    async def confirm_idle(self) -> None:
        """Repeat a sample that would free the slot, if it can have missed a new call.

        Since Python 3.13, an executor hands a call directly to an idle thread. Until that thread
        wakes, the call is neither queued nor running.
        """
        if sys.version_info >= (3, 13) and self._is_idle and not self.needs_slot(has_slot=True):
            await asyncio.sleep(_HANDOFF_S)
            self.sample()

    def stop(self) -> None:
        """Stop sampling, and keep the credit for the next waiting period."""
        if self._timer is not None:
            self._timer.cancel()

    def needs_slot(self, *, has_slot: bool) -> bool:
        """Return whether the run has worked enough to keep its slot, or to take it again."""
        return self._pause_s < _PAUSE_S and self.credit_s > (0 if has_slot else _PAUSE_S)
