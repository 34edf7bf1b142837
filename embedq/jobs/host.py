"""The interface through which jobs use their broker, and the check that its host supports jobs."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Protocol

from embedq.broker.backend import Backend
from embedq.errors import InvalidOption, UnsupportedOption
from embedq.workers.spec import ConsumerSpec, Service


class JobBroker(Protocol):
    """The part of `Broker` that jobs depend on."""

    holder: Any

    @property
    def backend(self) -> Backend:
        """The local or remote engine."""

    def queue(self, name: str) -> Any:  # noqa: ANN401
        """Declare a queue."""

    def add_consumer(self, spec: ConsumerSpec) -> None:
        """Register a consumer."""

    def add_service(self, service: Service) -> None:
        """Register a background service."""


@contextmanager
def require_job_support() -> Iterator[None]:
    """Raise UnsupportedOption if the host rejects a job RPC method as unknown."""
    try:
        yield
    except InvalidOption as error:
        # Hosts have no separate error code for an unknown method, but they quote its name.
        if error.details or not ("'job_" in error.message or "'schedule_" in error.message):
            raise
        raise UnsupportedOption(
            "the process that hosts this database runs a version of embedq without jobs",
            hint="upgrade and restart the host process",
        ) from error
