"""The interface between a runner and the harness that wraps the handler calls of Spark."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from embedq.broker.backend import Backend
from embedq.errors import EmbedqError
from embedq.workers.calling.invocation import CancelReason, Invocation, Settlements
from embedq.workers.services import Service


class Harness(Protocol):
    """Wraps the handler calls of one consumer; implemented for Spark. Must be thread-safe."""

    def adapt(self, function: Callable[..., object]) -> Callable[..., object]:
        """Return the function to call with the body and delivery in place of `function`."""

    def service(self, runner: HarnessRunner, /) -> Service | None:
        """Return a `Service` that runs as long as the consumer, or None."""

    def call(
        self, runner: HarnessRunner, invocation: Invocation, handler: Callable[[], object], /
    ) -> Settlements:
        """Call `handler` for an invocation, and return the settlements.

        Exceptions from the handler must not propagate.
        """

    @property
    def cancel_grace_s(self) -> float:
        """Seconds that a handler has to stop after cancellation."""


class HarnessRunner(Protocol):
    """The part of a `Runner` that a harness uses."""

    backend: Backend

    @property
    def spec(self) -> ConsumerIdentity:
        """The consumer whose handler the runner calls."""

    def returned(self, invocation: Invocation, value: object) -> Settlements:
        """Return the settlements after the handler returned `value`."""

    def raised(self, invocation: Invocation, error: BaseException) -> Settlements:
        """Return the settlements after the handler raised `error`."""

    def abandoned(self, invocation: Invocation, cancel_reason: CancelReason) -> Settlements:
        """Return the settlements for a handler that timed out or was stopped."""

    def emit(self, event: str, **fields: object) -> None:
        """Emit an event with the consumer's queue, group and name."""

    def stop_consumer(self, error: EmbedqError) -> None:
        """Stop the consumer because of an error that only a new process can resolve."""


class ConsumerIdentity(Protocol):
    """The part of a `ConsumerSpec` that a harness uses."""

    queue: str
    group: str
    name: str

    @property
    def is_registered(self) -> bool:
        """Whether the broker has this consumer, and no later declaration has replaced it."""
