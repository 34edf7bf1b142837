"""Callers that wait for jobs to finish."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from embedq.support.locks import new_rlock


class JobWaiters:
    """One-shot callbacks by job seq. They may run under the writer lock, so must not block."""

    def __init__(self) -> None:
        self._lock = new_rlock()
        self._waiters: dict[int, dict[Callable[[], object], float]] = {}

    def add(self, seq: int, callback: Callable[[], object], deadline: float) -> None:
        """Call `callback` when the job finishes, or after the monotonic time `deadline`."""
        with self._lock:
            self._waiters.setdefault(seq, {})[callback] = deadline

    def seqs(self) -> list[int]:
        """Return the jobs that have waiters."""
        return list(self._waiters)

    def wake(self, seqs: Iterable[int]) -> None:
        """Call and remove the waiters of these jobs."""
        if self._waiters:
            with self._lock:
                callbacks = [each for seq in seqs for each in self._waiters.pop(seq, ())]
            for callback in callbacks:
                callback()

    def expire(self, now: float) -> None:
        """Call and remove the waiters whose deadline has passed."""
        expired = []
        with self._lock:
            for seq, waiters in list(self._waiters.items()):
                for callback in [each for each, deadline in waiters.items() if deadline <= now]:
                    expired.append(callback)
                    del waiters[callback]
                if not waiters:
                    del self._waiters[seq]
        for callback in expired:
            callback()
