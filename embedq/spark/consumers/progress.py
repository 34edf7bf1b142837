"""Store the task counts of a job's Spark work as its progress."""

from __future__ import annotations

import threading
from contextlib import suppress
from typing import Any, Final

from embedq.broker.settlement.delivery import Delivery
from embedq.errors import EmbedqError
from embedq.storage.read.jobs import JobProgress
from embedq.support.locks import new_lock

_MESSAGE: Final = "Spark tasks"


class ProgressWriter:
    """Stores `Delivery.progress` until the job reports its own progress. Thread-safe."""

    def __init__(self, delivery: Delivery[Any], url: str | None) -> None:
        self._delivery, self._url = delivery, url
        self._lock = new_lock()
        self._is_stopped = False
        self._stored: JobProgress | None = None

    def write_later(self) -> None:
        """Call `write` on another thread, so that a slow host cannot delay cancellations."""
        if not self._lock.locked() and self._unsaved() is not None:
            threading.Thread(target=self.write, name="embedq-spark-progress", daemon=True).start()

    def _unsaved(self) -> JobProgress | None:
        done, tasks = self._delivery.progress or (0, 0)
        report = JobProgress(done, tasks, _MESSAGE, self._url)
        return report if tasks and report != self._stored and not self._is_stopped else None

    def write(self) -> None:
        """Store the counts if they have changed. After an error, the next call tries again."""
        delivery, admin = self._delivery, self._delivery.backend.admin
        with self._lock, suppress(EmbedqError):
            if self._stored is None and self._unsaved() is not None:
                record = admin.job_get(delivery.seq)  # an earlier run may have reported progress
                earlier = None if record is None else record.progress
                self._is_stopped = earlier is not None and earlier.message != _MESSAGE
            if (report := self._unsaved()) is not None:
                admin.job_save_progress(delivery.queue, delivery.seq, delivery.lease.token, report)
                self._stored = report

    def stop(self) -> None:
        """Wait for a running write, and prevent further ones."""
        with self._lock:
            self._is_stopped = True
