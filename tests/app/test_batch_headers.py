"""Large headers count toward `batch_bytes`, in a host and in a client."""

import asyncio
from collections.abc import Iterator
from contextvars import ContextVar

import pytest

from embedq import Broker, LimitExceeded
from embedq.cli.commands.enqueue import _batches
from embedq.limits import Limits
from embedq.message import Draft
from embedq.net.puts import _next_batch

LIMITS = Limits(body_bytes=10_000, batch_bytes=10_000)
#: A header of 2,024 bytes, of which 1,000 count.
HEADERS = {"é": "é" * 1_011}


@pytest.fixture(params=["host", "client"])
def broker(request, location) -> Iterator[Broker]:
    with (
        Broker(location, role="host", limits=LIMITS) as host,
        Broker(location, role="client", limits=LIMITS) as client,
    ):
        yield host if request.param == "host" else client


def test_each_kind_of_batch_counts_its_headers(broker: Broker) -> None:
    orders, bounded = broker.queue("orders"), broker.queue("bounded", max_length=100)
    first, second = (
        broker.job(name=name)(lambda: None).using(queue="orders" if name == "a" else "bounded")
        for name in "ab"
    )
    calls = [first.using(headers=HEADERS).call()] * 11
    mixed = [*calls[:5], *[second.using(headers=HEADERS).call()] * 6]
    batches = [
        lambda: orders.put_many([b""] * 11, headers=HEADERS),
        lambda: orders.put_many([b"x"] * 10, headers=HEADERS),
        lambda: bounded.put_many([b""] * 11, headers=HEADERS),
        lambda: asyncio.run(orders.aput_many([b""] * 11, headers=HEADERS)),
        lambda: broker.jobs.enqueue_many(calls),
        lambda: broker.jobs.enqueue_many(mixed),
        lambda: asyncio.run(broker.jobs.aenqueue_many(mixed)),
    ]
    for put in batches:
        with pytest.raises(LimitExceeded) as caught:
            put()
        assert caught.value.details["limit"] == "batch_bytes"
    assert orders.stats().stored == bounded.stats().stored == 0
    assert len(orders.put_many([b""] * 10, headers=HEADERS)) == 10


def test_full_batch_has_space_for_the_headers_that_the_broker_adds(broker: Broker) -> None:
    request_id = ContextVar("request_id")
    broker.propagate(request_id)
    request_id.set("a" * 36)
    orders = broker.queue("orders")
    orders.put_many([bytes(LIMITS.batch_bytes // 2)] * 2)
    assert [each.headers for each in orders.peek()] == [
        {"embedq-context-request_id": "a" * 36}
    ] * 2


def test_largest_message_may_have_headers(broker: Broker) -> None:
    orders = broker.queue("orders")
    orders.put(bytes(LIMITS.body_bytes), headers=HEADERS)
    asyncio.run(orders.aput(bytes(LIMITS.body_bytes), headers=HEADERS))
    assert orders.stats().stored == 2


@pytest.mark.slow
def test_largest_batch_may_have_the_longest_keys_and_uncounted_headers(path) -> None:
    limits = Limits(body_bytes=1 << 20, batch_bytes=1 << 20)
    keys = [f"{number:0{limits.key_bytes}}" for number in range(limits.batch_messages)]
    with Broker(path, limits=limits), Broker(path, role="client", limits=limits) as client:
        job = client.job(name="job")(lambda: None).using(headers={"a": "b" * 1_023})
        calls = [job.using(ordering_key=key, dedup_key=key, delay="1h").call() for key in keys]
        assert len(client.jobs.enqueue_many(calls)) == len(keys)


def test_backfill_counts_the_headers_of_its_calls(broker: Broker) -> None:
    job = broker.job(name="report")(lambda: None).using(headers=HEADERS)
    broker.jobs.set_schedule("daily", job, every="1d")
    with pytest.raises(LimitExceeded) as caught:
        broker.jobs.backfill_schedule("daily", 0, 20 * 86_400)
    assert caught.value.details["limit"] == "batch_bytes"


def test_listener_counts_headers_when_it_combines_puts() -> None:
    puts = [(Draft(b"", headers=HEADERS), None, None)] * 20
    assert len(_next_batch(puts, len(puts), 5_000)) == 5


def test_command_counts_headers_when_it_splits_rows() -> None:
    rows = [(number, b"x") for number in range(5)]
    header_bytes = Limits().batch_bytes // 2 - 1
    assert list(map(len, _batches(rows, header_bytes))) == [2, 2, 1]
