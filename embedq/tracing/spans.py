"""Producer and consumer spans that follow the OpenTelemetry messaging conventions."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Protocol

from msgspec.structs import replace
from opentelemetry import context, propagate, trace
from opentelemetry.trace import Link, Span, SpanKind, StatusCode, TracerProvider

from embedq.decisions import DeliveryOutcome, snooze_in
from embedq.envelope.headers import checked_headers
from embedq.errors import EmbedqError
from embedq.limits import Limits
from embedq.message import Draft, ErrorInfo, Receipt
from embedq.version import __version__


class TracedDelivery(Protocol):
    """The part of a `Delivery` that a span describes."""

    @property
    def id(self) -> str:
        """The message id."""

    @property
    def attempt(self) -> int:
        """The attempt number."""

    @property
    def headers(self) -> Mapping[str, str]:
        """The headers, which carry the producer's trace context."""


class MessageTracer:
    """Creates spans, and propagates their context in message headers."""

    def __init__(self, provider: TracerProvider | None) -> None:
        self._tracer = trace.get_tracer("embedq", __version__, provider)

    @contextmanager
    def send(self, queue: str, drafts: list[Draft], limits: Limits) -> Iterator[list[Receipt]]:
        """Trace a put. Adds the context to `drafts`, and yields a list for the receipts."""
        with self._span("send", queue, SpanKind.PRODUCER, {}) as span:
            carrier: dict[str, str] = {}
            propagate.inject(carrier)
            if carrier:
                drafts[:] = [_with_context(draft, carrier, limits) for draft in drafts]
            receipts: list[Receipt] = []
            try:
                yield receipts
            except BaseException as error:
                _record_failure(span, error)
                raise
            if len(drafts) > 1:
                span.set_attribute("messaging.batch.message_count", len(drafts))
            elif receipts:
                span.set_attribute("messaging.message.id", receipts[0].id)

    @contextmanager
    def process(
        self,
        queue: str,
        group: str,
        deliveries: Sequence[TracedDelivery],
        redact: Callable[[str], str],
    ) -> Iterator[Callable[[object], object]]:
        """Trace a handler call. Yields a function that records and returns the handler's result.

        The span links to the producer of each message. For one message, that is also its parent.
        """
        producers = [propagate.extract(each.headers, context.Context()) for each in deliveries]
        contexts = (trace.get_current_span(producer).get_span_context() for producer in producers)
        links = [Link(each) for each in {c.span_id: c for c in contexts if c.is_valid}.values()]
        attributes: dict[str, str | int] = {"messaging.consumer.group.name": group}
        if len(deliveries) == 1:
            attributes["messaging.message.id"] = deliveries[0].id
            attributes["messaging.embedq.attempt"] = deliveries[0].attempt
        else:
            attributes["messaging.batch.message_count"] = len(deliveries)

        def record_result(result: object) -> object:
            if isinstance(result, DeliveryOutcome):
                _record_failure(span, result, redact)
            return result

        # Attaching the context also makes the producer's baggage available to the handler.
        token = context.attach(producers[0] if len(deliveries) == 1 else context.Context())
        try:
            with self._span("process", queue, SpanKind.CONSUMER, attributes, links) as span:
                try:
                    yield record_result
                except BaseException as error:
                    _record_failure(span, error, redact)
                    raise
        finally:
            context.detach(token)

    def _span(
        self,
        operation: str,
        queue: str,
        kind: SpanKind,
        attributes: Mapping[str, str | int],
        links: Sequence[Link] = (),
    ) -> AbstractContextManager[Span]:
        return self._tracer.start_as_current_span(
            f"{operation} {queue}",
            kind=kind,
            attributes={
                "messaging.system": "embedq",
                "messaging.operation.name": operation,
                "messaging.operation.type": operation,
                "messaging.destination.name": queue,
                **attributes,
            },
            links=links,
            # OpenTelemetry would record the exception's text without redaction.
            record_exception=False,
            set_status_on_exception=False,
        )


def _with_context(draft: Draft, carrier: dict[str, str], limits: Limits) -> Draft:
    """Add the trace headers. The caller's own headers take precedence."""
    try:
        return replace(
            draft, headers=checked_headers({**carrier, **(draft.headers or {})}, limits)
        )
    except EmbedqError:  # Tracing must not make a valid put exceed the header limits.
        return draft


def _record_failure(span: Span, error: BaseException, redact: Callable[[str], str] = str) -> None:
    if (snooze := snooze_in(error)) is not None:
        span.set_attribute("messaging.embedq.snooze_s", snooze.delay_s)
        return
    # Truncate only after redaction: a truncated secret might not match its pattern.
    info = ErrorInfo.from_exception(error, limit=1 << 20)
    info = ErrorInfo.capped(info.type, redact(info.message), redact(info.traceback))
    span.set_attribute("error.type", info.type)
    span.set_status(StatusCode.ERROR, info.message)
    span.add_event(
        "exception",
        {
            "exception.type": info.type,
            "exception.message": info.message,
            "exception.stacktrace": info.traceback,
        },
    )
