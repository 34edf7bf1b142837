"""Detect that the tasks of a job have finished reacting to an event."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final
from weakref import WeakKeyDictionary

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

#: A result takes about two iterations to pass one level of `asyncio.gather` or `TaskGroup`.
_ITERATIONS: Final = 32
#: A token for each detector that has a callback on a loop.
_counting: Final[WeakKeyDictionary[AbstractEventLoop, set[int]]] = WeakKeyDictionary()


class IdleDetector:
    """Calls `on_idle` a few iterations of the loop after the latest call of `restart`."""

    def __init__(self, loop: AbstractEventLoop, on_idle: Callable[[], None]) -> None:
        self._loop = loop
        self._on_idle = on_idle
        self._remaining = 0
        self._counting = _counting.setdefault(loop, set())

    @property
    def is_counting(self) -> bool:
        """Whether `on_idle` is about to be called."""
        return self._remaining > 0

    def restart(self) -> None:
        """Start counting the iterations again."""
        if not self._remaining:
            self._loop.call_soon(self._count)
            self._counting.add(id(self))
        self._remaining = _ITERATIONS

    def _count(self) -> None:
        self._remaining -= 1
        # Further iterations could change nothing if the loop has no other callback to run.
        ready = getattr(self._loop, "_ready", None)
        if self._remaining and (ready is None or len(ready) >= len(self._counting)):
            self._loop.call_soon(self._count)
            return
        self._remaining = 0
        self._counting.discard(id(self))
        self._on_idle()
