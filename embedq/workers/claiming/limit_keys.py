"""Compute the limit keys and costs that the producers of messages have not stored."""

from __future__ import annotations

import logging
from functools import partial
from typing import Final

from embedq.broker.backend import Backend
from embedq.broker.limits.options import FAILED_COST, parse_cost
from embedq.errors import EmbedqError
from embedq.payload import decode
from embedq.workers.consumer.spec import ConsumerSpec
from embedq.workers.services import ServiceFactory, ServiceThread

_log = logging.getLogger("embedq")

_WAIT_S: Final = 5.0
_RETRY_S: Final = 0.5


class LimitKeyService(ServiceFactory):
    """The background service that answers the host's requests for one consumer group."""

    def __init__(self, spec: ConsumerSpec) -> None:
        #: The group's latest consumer.
        self.spec = spec

    def serves(self, spec: ConsumerSpec) -> bool:
        """Return whether a consumer belongs to the service's group."""
        return (spec.queue, spec.group) == (self.spec.queue, self.spec.group)

    def create_service(self, backend: Backend) -> ServiceThread:
        """Return the thread. Its wait for requests ends when the backend is closed."""
        return ServiceThread("embedq-limit-keys", partial(self._run, backend), stop_timeout_s=0)

    def _run(self, backend: Backend, thread: ServiceThread) -> None:
        while not thread.stopped:
            try:
                self.compute(backend)
                backend.admin.limit_keys_wait(self.spec.queue, self.spec.group, _WAIT_S)
            except EmbedqError:  # The consumer reports failures.
                thread.sleep(_RETRY_S)

    def compute(self, backend: Backend) -> bool:
        """Report all values that the host is waiting for. Return whether there were any."""
        keys: dict[int, tuple[str, int]] = {}
        exchange = backend.admin.limit_keys_exchange  # bound to the database that issues the seqs
        while bodies := exchange(self.spec.queue, self.spec.group, keys):
            keys = {seq: self._key_and_cost(*each) for seq, each in bodies.items()}
        return bool(keys)

    def _key_and_cost(self, kind: int, body: bytes) -> tuple[str, int]:
        spec = self.spec
        if spec.router is not None:
            return spec.router.key_and_cost(body)
        try:
            decoded = decode(kind, body, spec.body_type)
        except Exception:  # noqa: BLE001 - validators are application code
            return "", 1  # the attempt reports the invalid body
        cost = spec.options.cost
        if not callable(cost):
            return "", 1
        try:
            return "", parse_cost(cost(decoded), "the result of the cost function")
        except Exception:  # noqa: BLE001 - logged
            _log.exception("the cost function of consumer %r failed", spec.name)
            return "", FAILED_COST
