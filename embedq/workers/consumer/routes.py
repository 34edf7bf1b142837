"""The route of a message: which function handles it, and with which options."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

import msgspec

from embedq.policy import RetryPolicy


class Route(msgspec.Struct, frozen=True):
    """The function and the options with which one message is handled."""

    #: Receives the body and the delivery.
    call: Callable[..., Any]
    is_async: bool
    timeout: float | None
    retry: RetryPolicy
    #: Whether the attempt also fails if the function returns normally after its timeout.
    strict_timeout: bool = False
    #: The name of the job, or None for the consumer's own handler.
    job: str | None = None
    #: Wraps a function that calls the hooks and `call`, so that it runs as a part of the job.
    enclose: Callable[[Callable[..., Any]], Callable[..., Any]] | None = None
    #: Whether `enclose` is also needed without hooks.
    stores_logs: bool = False
    #: Whether a forced cancellation of the job stops the function.
    interruptible: bool = False


class Router(Protocol):
    """Selects a route for each message of a consumer; implemented for jobs. Thread-safe."""

    #: Whether any of the consumer's own routes is async.
    uses_loop: bool
    #: The names of the jobs that are declared with the consumer's queue.
    members: Sequence[str]
    #: In a worker process: the application's `modules`, which `route` imports when it needs one.
    importable: Mapping[str, str]

    def modules(self) -> dict[str, str]:
        """Return the module of each job, unless that is the main module."""

    def route(self, body: bytes) -> Route | None:
        """Return a message's route, or None to use the consumer's handler. Must not raise."""

    def route_of(self, name: str) -> Route | None:
        """Return the route of a job, or None if the job is unknown."""

    def key_and_cost(self, body: bytes) -> tuple[str, int]:
        """Return the limit key and the cost of a call. Must not raise."""

    def attempt_limits(self) -> dict[str, int | None]:
        """Return each job's attempt limit; 0 means unlimited, and None the queue's default."""
