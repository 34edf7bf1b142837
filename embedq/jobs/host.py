"""The interface through which jobs use their broker."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol

from embedq.broker.backend import Backend
from embedq.message import Draft, Receipt
from embedq.policy import Duration
from embedq.workers.services import ServiceFactory
from embedq.workers.spec import ConsumerSpec

#: By queue name: the bodies of some calls, and the options of `Queue.put` for each.
Batches = Mapping[str, tuple[list[bytes], list[Mapping[str, Any]]]]


class BatchProducer(Protocol):
    """Stores calls in several queues in one commit."""

    def put(self, batches: Batches, timeout: Duration | None) -> list[Receipt]:
        """Return the receipts of the first queue, followed by those of the next."""

    async def aput(self, batches: Batches, timeout: Duration | None) -> list[Receipt]:
        """Async variant of `put`."""

    def put_in_outbox(
        self, batches: Batches, timeout: Duration | None, transaction: object
    ) -> list[Receipt]:
        """Like `put`, but insert the calls in a transaction of the application's database."""

    async def aput_in_outbox(
        self, batches: Batches, timeout: Duration | None, transaction: object
    ) -> list[Receipt]:
        """Async variant of `put_in_outbox`."""

    def templates(self, queue: str, options: Sequence[Mapping[str, Any]]) -> list[Draft]:
        """Declare a queue, and return a draft without a body for each set of options."""


class JobBroker(Protocol):
    """The part of `Broker` that jobs depend on."""

    holder: Any

    @property
    def backend(self) -> Backend:
        """The local or remote engine."""

    def queue(self, name: str, *, retain: Duration | None = ...) -> Any:  # noqa: ANN401
        """Declare a queue."""

    def add_consumer(self, spec: ConsumerSpec) -> None:
        """Register a consumer."""

    def add_service(self, service: ServiceFactory) -> None:
        """Register a background service."""
