"""Callers that wait for jobs to finish or to change."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from embedq.support.locks import new_rlock


class JobWaiters:
    """One-shot callbacks by job seq. They may run under the writer lock, so must not block."""

    def __init__(self) -> None:
        self._lock = new_rlock()
        #: Other code may only test this, which needs no lock.
        self.callbacks: dict[int, set[Callable[[], object]]] = {}

    @contextmanager
    def watch(self, seq: int, callback: Callable[[], object]) -> Iterator[None]:
        """Call `callback` if the job's waiters are woken before the block exits."""
        try:
            with self._lock:
                self.callbacks.setdefault(seq, set()).add(callback)
            yield
        finally:
            with self._lock:
                callbacks = self.callbacks.get(seq, set())
                callbacks.discard(callback)
                if not callbacks:
                    self.callbacks.pop(seq, None)

    def seqs(self) -> list[int]:
        """Return the jobs that have waiters."""
        return list(self.callbacks)

    def wake(self, seqs: Iterable[int]) -> None:
        """Call and remove the waiters of these jobs."""
        if self.callbacks:
            with self._lock:
                callbacks = [each for seq in seqs for each in self.callbacks.pop(seq, ())]
            for callback in callbacks:
                callback()
