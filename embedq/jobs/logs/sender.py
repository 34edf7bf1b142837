"""`LogSender`: sends the records of running jobs to the host from a background thread."""

from __future__ import annotations

import threading
from contextlib import suppress
from itertools import groupby
from typing import TYPE_CHECKING, Final

from embedq.broker.backend import Backend
from embedq.errors import EmbedqError, StorageError
from embedq.support.locks import new_rlock
from embedq.support.wakeup import Wakeup
from embedq.workers.supervision import supervised_thread

if TYPE_CHECKING:
    from embedq.jobs.logs import run_log

#: A record is sent at the first or second interval after it was logged.
INTERVAL_S: Final = 0.3
_CHUNKS_PER_COMMIT: Final = 50


class LogSender:
    """The sender of one consumer. Its thread runs only while jobs have records. Thread-safe."""

    def __init__(self) -> None:
        self._lock = new_rlock()
        self._wakeup = Wakeup()
        self._thread: threading.Thread | None = None
        #: For a run that has ended, the value is set when its records are stored or lost.
        self._logs: dict[run_log.RunLog, Wakeup | None] = {}

    def watch(self, log: run_log.RunLog, done: Wakeup | None = None) -> None:
        """Send the records of a run periodically, or with `done`, its last records now."""
        with self._lock:
            self._logs[log] = done
            if self._thread is None or not self._thread.is_alive():  # also after a fork
                self._thread = supervised_thread(self._run, "embedq-job-logs")
                with suppress(RuntimeError):  # no thread is available, which must not fail a job
                    self._thread.start()
        if done is not None:
            self._wakeup.set()

    def forget(self, log: run_log.RunLog) -> None:
        """Stop sending the records of a run."""
        if (done := self._logs.pop(log, None)) is not None:
            done.set()

    def _run(self) -> None:
        seen: dict[run_log.RunLog, Wakeup | None] = {}
        while True:
            self._wakeup.wait(INTERVAL_S)
            with self._lock:
                if not self._logs:
                    self._thread = None
                    return
                current = self._logs.copy()
            # A short job sends all its records with its result, and needs no commit here.
            due = [log for log, done in current.items() if done is not None or log in seen]
            seen = current
            for backend, group in groupby(due, lambda log: log.delivery.backend):
                logs = list(group)
                for start in range(0, len(logs), _CHUNKS_PER_COMMIT):
                    self._send(backend, logs[start : start + _CHUNKS_PER_COMMIT])

    def _send(self, backend: Backend, logs: list[run_log.RunLog]) -> None:
        ended = [log for log in logs if log.is_closed]
        save = backend.admin.job_save_logs  # fails if the database is replaced from now on
        logs = [log for log in logs if log.delivery.lease.token]
        try:
            for log in logs:
                if log.needs_journal:
                    _check_journal(log)
            chunks = [(log, chunk) for log in logs if (chunk := log.chunk()) is not None]
            if chunks:
                save([(log.delivery.seq, chunk) for log, chunk in chunks])
            for log, chunk in chunks:
                log.confirm(chunk)
        except EmbedqError as error:
            if isinstance(error, StorageError) and error.retryable:
                return  # the next interval repeats it
        for log in ended:
            self.forget(log)


def _check_journal(log: run_log.RunLog) -> None:
    stored = log.delivery.backend.admin.job_journal(log.delivery.seq)
    entries = stored.steps or stored.sleeps or stored.waits or stored.errors or stored.interrupted
    if not (entries and log.follows_suspension(stored.state)):
        log.release_held()
