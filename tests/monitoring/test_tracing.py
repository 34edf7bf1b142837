"""OpenTelemetry spans and context propagation."""

import asyncio
import sys

import pytest
from opentelemetry import trace
from opentelemetry.trace import SpanKind

from embedq import LIMITS, Batch, Broker, Delivery, QueueFull, Reject, RetryPolicy, Snooze
from tests import processes

PROCESS_APP = """
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from embedq import Broker, tracing

trace.set_tracer_provider(TracerProvider())
tracing.enable()
broker = Broker("q.db")

@broker.job(pool="process")
def trace_id() -> str:
    return str(trace.get_current_span().get_span_context().trace_id)

if __name__ == "__main__":
    with broker, trace.get_tracer("app").start_as_current_span("request"):
        print(trace_id(), trace_id.enqueue().result(timeout=60))
"""


def fail_once(body: int, delivery: Delivery):
    trace.get_current_span().set_attribute("body", body)
    if delivery.attempt == 1:
        raise ValueError("key-" + str(body))


async def fail_once_async(body: int, delivery: Delivery):
    fail_once(body, delivery)


@pytest.mark.parametrize("handler", [fail_once, fail_once_async])
def test_each_attempt_is_a_child_of_the_put(spans, handler):
    with Broker(":memory:", redact=[r"key-\d+"]) as broker:
        queue = broker.queue("q", retry=RetryPolicy(base=0))
        queue.consumer(handler)
        receipt = queue.put(7) if handler is fail_once else asyncio.run(queue.aput(7))
        queue.join(60)
    (send,), (first, second) = spans(SpanKind.PRODUCER), spans(SpanKind.CONSUMER)
    assert (send.name, send.attributes["messaging.message.id"]) == ("send q", receipt.id)
    assert first.parent.span_id == second.parent.span_id == send.context.span_id
    assert (first.status.is_ok, first.attributes["error.type"]) == (False, "ValueError")
    assert "key-7" not in first.to_json()
    assert dict(second.attributes) == {
        "messaging.system": "embedq",
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.destination.name": "q",
        "messaging.consumer.group.name": "default",
        "messaging.message.id": receipt.id,
        "messaging.embedq.attempt": 2,
        "body": 7,
    }


def test_batch_links_to_each_put(spans, broker):
    queue = broker.queue("q")
    queue.put(b"a")
    queue.put_many([b"b", b"c"])

    @queue.consumer(batch=3)
    def reject(batch: Batch[bytes]):
        return Reject("invalid")

    queue.join(60)
    (span,) = spans(SpanKind.CONSUMER)
    sends = {send.context.span_id for send in spans(SpanKind.PRODUCER)}
    assert {link.context.span_id for link in span.links} == sends
    assert (len(sends), span.attributes["messaging.batch.message_count"]) == (2, 3)
    assert not span.status.is_ok


@pytest.mark.parametrize(
    "headers", [{"traceparent": "invalid"}, {f"h{n}": "" for n in range(LIMITS.headers_count)}]
)
def test_explicit_or_full_headers_are_unchanged(spans, broker, headers):
    queue, received = broker.queue("q"), []

    @queue.consumer
    def record(body: int, delivery: Delivery):
        received.append(delivery.headers)

    queue.put(1, headers=headers)
    queue.join(60)
    assert received == [headers]
    assert spans(SpanKind.CONSUMER)[0].parent is None


def test_failed_put_is_an_error_span(spans, broker):
    queue = broker.queue("q", max_length=1, when_full="reject")
    queue.put(1)
    with pytest.raises(QueueFull):
        queue.put(2)
    assert [span.status.is_ok for span in spans(SpanKind.PRODUCER)] == [True, False]


def test_enqueue_many_has_a_send_span_for_each_queue(broker, spans):
    handles = broker.jobs.enqueue_many(broker.job(abs, name=name).call(-1) for name in "ab")
    sent = {span.attributes["messaging.message.id"]: span for span in spans(SpanKind.PRODUCER)}
    for handle in handles:
        assert f"{sent[handle.id].context.span_id:016x}" in handle.status().headers["traceparent"]


@pytest.mark.slow
def test_context_reaches_a_job_in_a_worker_process(tmp_path):
    (tmp_path / "app.py").write_text(PROCESS_APP)
    done = processes.run([sys.executable, "app.py"], cwd=tmp_path, capture_output=True, check=True)
    producer, worker = done.stdout.split()
    assert producer == worker != b"0"


@pytest.mark.slow
def test_disabled_tracing_adds_no_header_and_no_import():
    code = (
        "import sys, embedq; q = embedq.Broker(':memory:').queue('q'); q.put(1, priority=1);"
        "print(dict(q.get().headers), 'opentelemetry' in sys.modules)"
    )
    assert (
        processes.run([sys.executable, "-c", code], capture_output=True).stdout.strip()
        == b"{} False"
    )


def test_snooze_is_not_an_error(spans):
    outcomes = [None, Snooze(0.002)]
    with Broker(":memory:") as broker:
        queue = broker.queue("q")
        queue.consumer(lambda body: outcomes.pop())
        queue.put(7)
        queue.join(60)
    first, _ = spans(SpanKind.CONSUMER)
    assert (first.status.is_ok, first.events) == (True, ())
    assert first.attributes["messaging.embedq.snooze_s"] == 0.002
