"""Compute the limit keys of calls whose producer did not know the job's `limit_key` function."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import partial
from typing import Final

from embedq.broker.backend import Backend
from embedq.errors import EmbedqError
from embedq.jobs.encoding.codec import parse_call
from embedq.jobs.job import AnyJob
from embedq.storage.read.jobs import JOB_GROUP
from embedq.workers.services import ServiceFactory, ServiceThread

_log = logging.getLogger("embedq.jobs")

_WAIT_S: Final = 5.0
_RETRY_S: Final = 0.5


class LimitKeyService(ServiceFactory):
    """The background service that answers the host's requests for the keys of one queue."""

    def __init__(self, queue: str, jobs: Mapping[str, AnyJob]) -> None:
        self._queue = queue
        self._jobs = jobs

    def create_service(self, backend: Backend) -> ServiceThread:
        """Return the thread. Its wait for requests ends when the backend is closed."""
        return ServiceThread("embedq-limit-keys", partial(self._run, backend), stop_timeout_s=0)

    def _run(self, backend: Backend, thread: ServiceThread) -> None:
        while not thread.stopped:
            try:
                self.compute(backend)
                backend.admin.limit_keys_wait(self._queue, JOB_GROUP, _WAIT_S)
            except EmbedqError:  # The consumer reports failures.
                thread.sleep(_RETRY_S)

    def compute(self, backend: Backend) -> bool:
        """Report all keys that the host is waiting for. Return whether there were any."""
        keys: dict[int, str] = {}
        exchange = backend.admin.limit_keys_exchange  # bound to the database that issues the seqs
        while bodies := exchange(self._queue, JOB_GROUP, keys):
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
