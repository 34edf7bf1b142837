"""OpenTelemetry tracing. It is off, and OpenTelemetry is not imported, until `enable()`."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING

from embedq.errors import MissingExtra
from embedq.limits import Limits
from embedq.message import Draft, Receipt
from embedq.support.extras import install_hint

if TYPE_CHECKING:
    from opentelemetry.trace import TracerProvider

    from embedq.tracing.spans import MessageTracer

__all__ = ["disable", "enable"]

#: Creates the spans of this process, or None while tracing is off.
tracer: MessageTracer | None = None


def enable(tracer_provider: TracerProvider | None = None) -> None:
    """Trace the puts and handler calls of this process.

    Call it in the module that defines the consumers, so that worker processes call it too.

    Args:
        tracer_provider: The provider to use instead of the global one.

    Raises:
        MissingExtra: opentelemetry-api is not installed.
    """
    global tracer  # noqa: PLW0603
    try:
        from embedq.tracing.spans import MessageTracer  # noqa: PLC0415
    except ImportError as error:
        raise MissingExtra(
            "tracing requires opentelemetry-api", hint=install_hint(["opentelemetry"])
        ) from error
    tracer = MessageTracer(tracer_provider)


def disable() -> None:
    """Stop tracing in this process."""
    global tracer  # noqa: PLW0603
    tracer = None


def send_span(
    queue: str, drafts: list[Draft], limits: Limits
) -> AbstractContextManager[list[Receipt]]:
    """Return `MessageTracer.send`, or just a list for the receipts while tracing is off."""
    current = tracer
    return nullcontext([]) if current is None else current.send(queue, drafts, limits)
