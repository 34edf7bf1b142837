"""The timeout of `JobHandle.watch`, which spans several waits in real or virtual time."""

from __future__ import annotations

import math
from collections.abc import Callable

from embedq.clock import SystemClock
from embedq.jobs.interfaces import JobRuntime
from embedq.storage.read.jobs import FINAL_STATES, JobRecord


class WatchTimeout:
    """Converts the time that remains for a watch to a deadline in real time for each wait."""

    def __init__(self, runtime: JobRuntime, seconds: float | None) -> None:
        self._runtime = runtime
        self._ends_at = None if seconds is None else runtime.wait_time() + seconds

    @property
    def deadline(self) -> float:
        """The deadline for a read that runs no handlers."""
        return _deadline(self._remaining())

    @property
    def has_passed(self) -> bool:
        """Whether no time remains."""
        return self._remaining() == 0

    def prepare_wait(self, done: Callable[[], object]) -> float:
        """Let a sandbox run until `done()` is true, and return the deadline for blocking."""
        return _deadline(self._runtime.prepare_wait(done, self._remaining()))

    async def aprepare_wait(self, done: Callable[[], object]) -> float:
        """Async variant of `prepare_wait`."""
        return _deadline(await self._runtime.aprepare_wait(done, self._remaining()))

    def is_next(self, record: JobRecord, seen: bytes) -> bool:
        """Return whether to yield a job. Constant changes must not postpone the timeout."""
        if record.state in FINAL_STATES:
            return True
        return record.fingerprint() != seen and not self.has_passed

    def _remaining(self) -> float | None:
        if self._ends_at is None:
            return None
        return max(0.0, round(self._ends_at - self._runtime.wait_time(), 3))


def _deadline(seconds: float | None) -> float:
    return math.inf if seconds is None else SystemClock.monotonic() + seconds
