"""The interface through which jobs use their broker."""

from __future__ import annotations

from typing import Any, Protocol

from embedq.broker.backend import Backend
from embedq.policy import Duration
from embedq.workers.spec import ConsumerSpec, Service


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

    def add_service(self, service: Service) -> None:
        """Register a background service."""
