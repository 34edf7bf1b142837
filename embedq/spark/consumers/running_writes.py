"""Track the running writes of a call that must finish before it stops, and report that wait."""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from embedq.broker.backend import Backend
from embedq.clock import SystemClock
from embedq.errors import EmbedqError
from embedq.support.locks import new_rlock

_log = logging.getLogger("embedq.spark")

_POLL_S: Final = 0.2
#: Seconds between the reports to the host, and for which the host shows each one.
_REPORT_INTERVAL_S: Final = 2.0
_REPORT_LIFETIME_S: Final = 3 * _REPORT_INTERVAL_S


class RunningWrites:
    """The running writes of one call that are unsafe to cancel. Thread-safe."""

    def __init__(self) -> None:
        self._changed = threading.Condition(new_rlock())
        #: Whether each write belongs to a streaming query.
        self._writes: dict[object, bool] = {}
        #: Whether the call's queries must stop, so that they may begin no further write.
        self.are_streams_stopping = False

    @contextmanager
    def add(self, *, is_stream: bool) -> Iterator[None]:
        """Count the block as a write."""
        key = object()
        with self._changed:
            self._writes[key] = is_stream
        try:
            yield
        finally:
            with self._changed:
                del self._writes[key]
                self._changed.notify_all()

    def stop_streams(self) -> None:
        """Record that the call's queries must stop."""
        self.are_streams_stopping = True

    def delays_stop(self) -> bool:
        """Return whether the call must wait for a write before it stops."""
        return bool(self._writes)

    def delays_streams(self) -> bool:
        """Return whether the call's queries must wait for a write before they stop."""
        return any(self._writes.copy().values())

    def wait(self, timeout: float = math.inf) -> bool:
        """Wait for the writes that have begun, and return whether they have ended.

        The writes of queries count only after `stop_streams`.
        """
        deadline = SystemClock.monotonic() + timeout
        with self._changed:
            is_stopping = self.are_streams_stopping
            begun = {
                key for key, is_stream in self._writes.items() if is_stopping or not is_stream
            }
            while begun & self._writes.keys():
                if SystemClock.monotonic() >= deadline:
                    return False
                self._changed.wait(_POLL_S)
        return True


def report_wait(writes: RunningWrites, backend: Backend, name: str, job_seq: int | None) -> None:
    """Log that a stopped call finishes its writes, and show that in the status of a job.

    This does not block, so that an outage of the host delays no cancellation.
    """

    def report(seconds: float) -> None:
        if job_seq is not None:
            with suppress(EmbedqError):  # the host is unavailable
                backend.admin.job_report_write(job_seq, seconds)

    def run() -> None:
        _log.warning(
            "%s stops when its Spark write has finished, because cancelling the write could lose "
            "rows; a shutdown also waits for it, until a second signal",
            name,
        )
        report(_REPORT_LIFETIME_S)
        while not writes.wait(_REPORT_INTERVAL_S):
            report(_REPORT_LIFETIME_S)
        report(0.0)

    if writes.delays_stop():
        with suppress(RuntimeError):  # the system's thread limit is reached
            threading.Thread(target=run, name="embedq-spark-write", daemon=True).start()
