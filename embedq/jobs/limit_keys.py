"""Compute the limit keys of calls whose producer did not know the job's `limit_key` function."""

from __future__ import annotations

import logging
import threading
from collections.abc import Mapping
from typing import Final

from embedq.broker.backend import Backend
from embedq.errors import EmbedqError
from embedq.jobs.codec import parse_call
from embedq.jobs.host import JobBroker
from embedq.jobs.job import AnyJob
from embedq.storage.read.jobs import JOB_GROUP
from embedq.workers.supervision import supervised_thread

_log = logging.getLogger("embedq.jobs")

_WAIT_S: Final = 5.0
_RETRY_S: Final = 0.5


class LimitKeyService:
    """The background service that answers the host's requests for the keys of one queue."""

    def __init__(self, broker: JobBroker, queue: str, jobs: Mapping[str, AnyJob]) -> None:
        self._broker = broker
        self._queue = queue
        self._jobs = jobs
        self._stopped = threading.Event()

    def start(self) -> None:
        """Start the thread."""
        stopped = self._stopped = threading.Event()
        supervised_thread(lambda: self._run(stopped), "embedq-limit-keys").start()

    def stop(self) -> None:
        """Ask the thread to exit."""
        self._stopped.set()

    def _run(self, stopped: threading.Event) -> None:
        while not stopped.is_set():
            # Unlike `broker.backend`, this never reopens the database of a stopped broker.
            node = self._broker.holder.current
            if node is None:
                stopped.wait(_RETRY_S)
                continue
            try:
                self.compute(node.backend)
                node.backend.admin.limit_keys_wait(self._queue, JOB_GROUP, _WAIT_S)
            except EmbedqError:  # The consumer reports failures, and an older host needs no keys.
                stopped.wait(_RETRY_S)

    def compute(self, backend: Backend) -> bool:
        """Report all keys that the host is waiting for. Return whether there were any."""
        keys: dict[int, str] = {}
        while bodies := backend.admin.limit_keys_exchange(self._queue, JOB_GROUP, keys):
            keys = {seq: self._key_of(body) for seq, body in bodies.items()}
        return bool(keys)

    def _key_of(self, body: bytes) -> str:
        try:
            call = parse_call(body)
            job = self._jobs[call.job]
            args, kwargs = job.codec.decode(call)
        except Exception:  # noqa: BLE001 - validators are application code
            return ""  # the attempt reports the invalid call
        try:
            return job.limit_key_of(args, kwargs) or ""
        except Exception:  # noqa: BLE001 - logged
            _log.exception("limit_key of job %r failed; the call gets the shared key", job.name)
            return ""
