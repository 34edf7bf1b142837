"""A published message has the application's attempt limit, unless the listener sets one."""

from __future__ import annotations

from contextlib import ExitStack, closing

import pytest

from embedq import Broker, RetryPolicy
from tests.interop.phpmq_client import PhpmqClient
from tests.polling import wait_until

URL = "phpmq://127.0.0.1:0"


def publish(path, body=b"x", url=URL):
    """Publish through a server that knows nothing about the application."""
    with Broker(path) as server, closing(PhpmqClient(server.listen(url).address)) as client:
        client.publish(b"q", body)
        wait_until(lambda: any(each.stored for each in server.stats().queues))


@pytest.fixture(params=["host", "client"])
def application(request, path):
    """Return a function that creates the application's broker, in each role."""
    with ExitStack() as stack:

        def create():
            if request.param == "client":
                stack.enter_context(Broker(path, durability="normal"))
            return Broker(path, role=request.param, durability="normal")

        yield create


@pytest.mark.parametrize("limit", [2, 5, None])
def test_stored_limit_of_the_queue_applies(path, application, limit):
    with Broker(path) as broker:
        broker.queue("q", **({} if limit is None else {"max_attempts": limit})).stats()
    publish(path)
    with application() as broker:
        queue = broker.queue("q")
        for attempt in range(1, (limit or 5) + 1):
            delivery = queue.get(timeout=60)
            assert (delivery.attempt, delivery.max_attempts) == (attempt, limit or 5)
            assert delivery.headers == {}
            delivery.nack(delay=0)
        assert queue.stats().dead == 1


def test_unlimited_attempts_of_the_listener_override_the_limit_of_the_queue(path):
    publish(path, url=URL + "?attempts=0")
    with Broker(path) as broker:
        assert broker.queue("q", max_attempts=2).get(timeout=60).max_attempts is None


def test_limit_of_a_later_consumer_applies(path, application):
    publish(path)
    broker, runs = application(), []
    queue = broker.queue("q", bytes)

    @queue.consumer(retry=RetryPolicy(2, base=0))
    def fail(body: bytes) -> None:
        runs.append(body)
        raise ValueError

    with broker:
        wait_until(lambda: queue.stats().dead)
    assert len(runs) == 2


@pytest.mark.parametrize(("option", "expected"), [("", 1), ("?attempts=3", 3)])
def test_limit_of_a_later_job_applies_unless_the_listener_has_one(
    path, application, option, expected
):
    publish(path, b'{"job": "fail", "args": []}', URL + option)
    broker, runs = application(), []

    @broker.job(name="fail", queue="q", retry=RetryPolicy(1, base=0))
    def fail() -> None:
        runs.append(None)
        raise ValueError

    with broker:
        wait_until(lambda: broker.queue("q").stats().dead)
    assert len(runs) == expected
