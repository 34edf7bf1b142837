"""Callers that wait for jobs to finish."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from embedq.support.locks import new_rlock


class JobWaiters:
    """One-shot callbacks by job seq. They may run under the writer lock, so must not block."""

    def __init__(self) -> None:
        self._lock = new_rlock()
        self._waiters: dict[int, set[Callable[[], object]]] = {}

    @contextmanager
    def watch(self, seq: int, callback: Callable[[], object]) -> Iterator[None]:
        """Call `callback` if the job finishes before the block exits."""
        try:
            with self._lock:
                self._waiters.setdefault(seq, set()).add(callback)
            yield
        finally:
            with self._lock:
                callbacks = self._waiters.get(seq, set())
                callbacks.discard(callback)
                if not callbacks:
                    self._waiters.pop(seq, None)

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
