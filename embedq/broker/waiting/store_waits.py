"""The time that a handler has waited for the store, which does not count towards its timeout."""

from __future__ import annotations

from typing import Final

from embedq.support.locks import new_rlock

#: A call that takes this long has waited for the store. Shorter ones are the handler's own work.
WAIT_S: Final = 1.0


class StoreWaits:
    """The calls that embedq makes for one handler. Thread-safe, also in a signal handler."""

    __slots__ = ("_counted_until", "_lock", "_running", "_seconds")

    def __init__(self) -> None:
        self._lock = new_rlock()
        self._running: list[float] = []
        self._counted_until = self._seconds = 0.0

    def start(self, now: float) -> None:
        """Record the start of a call."""
        self._running.append(now)

    def finish(self, started: float, now: float) -> None:
        """Record the end of a call."""
        if now - started >= WAIT_S:
            self._count(started, now)
        self._running.remove(started)

    def _count(self, started: float, now: float) -> None:
        with self._lock:  # concurrent calls count once
            self._seconds += max(0.0, now - max(started, self._counted_until))
            self._counted_until = max(now, self._counted_until)

    def take(self, now: float) -> float:
        """Return the seconds of waiting since the previous call of this method."""
        with self._lock:
            if now - (oldest := min(self._running[:], default=now)) >= WAIT_S:
                self._count(oldest, now)
            seconds, self._seconds = self._seconds, 0.0
        return seconds
