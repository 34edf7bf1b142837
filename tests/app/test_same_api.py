"""The API behaves the same on a host, on a client of each route and with a sidecar."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from embedq import Broker, DuplicateConsumer, Empty, Queue, QueueFull, RetryPolicy
from tests.app.harness import wait_until
from tests.app.postgres_cluster import on_another_machine
from tests.routes import DATABASE

ONCE = RetryPolicy(max_attempts=1)


@pytest.fixture(
    scope="module",
    params=["host", "client", pytest.param("sidecar", marks=pytest.mark.slow), DATABASE],
)
def broker(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Broker]:
    """A running broker shared by all tests, each of which uses its own queue."""
    path = tmp_path_factory.mktemp(request.param) / "app.db"
    with ExitStack() as stack:
        if request.param == "client":
            stack.enter_context(Broker(path, role="host"))
            broker = Broker(path, role="client")
        elif request.param == "database":
            url = request.getfixturevalue("postgres").new_schema()
            stack.enter_context(Broker(url, role="host", endpoint="off"))
            broker = Broker(on_another_machine(url), role="client")
            assert broker.backend.route == "database"
        else:
            broker = Broker(path, sidecar=request.param == "sidecar")
        yield stack.enter_context(broker)


@pytest.fixture
def queue(broker: Broker, request: pytest.FixtureRequest) -> Queue[Any]:
    return broker.queue(request.node.originalname.removeprefix("test_"), retry=ONCE)


def test_put_get_ack_reject_and_cancel(queue: Queue[Any]) -> None:
    receipts = queue.put_many([{"n": n} for n in range(3)], headers={"from": "here"})
    with queue.get(60) as first:
        assert (first.body, dict(first.headers), first.attempt) == ({"n": 0}, {"from": "here"}, 1)
    second = queue.get(60)
    second.reject("no")
    assert queue.cancel(receipts[2].id)
    with pytest.raises(Empty):
        queue.get(0)
    assert (queue.stats().stored, queue.stats().dead) == (0, 1)


def test_handlers_run_on_threads_and_on_a_loop(broker: Broker, queue: Queue[Any]) -> None:
    done: list[tuple[str, Any]] = []
    queue.consumer(group="threads")(lambda body: done.append(("thread", body)))

    @queue.consumer(group="tasks")
    async def handle(body: object) -> None:
        await asyncio.sleep(0)
        done.append(("task", body))

    queue.put("x")
    wait_until(lambda: len(done) == 2)
    assert sorted(done) == [("task", "x"), ("thread", "x")]
    assert broker.running


def test_failed_message_is_dead_lettered_and_redriven(queue: Queue[Any]) -> None:
    fail = threading.Event()
    fail.set()
    done: list[str] = []

    @queue.consumer
    def handle(body: str) -> None:
        if fail.is_set():
            raise ValueError(f"not {body}")
        done.append(body)

    queue.put("x")
    wait_until(lambda: len(queue.dead) == 1)
    (letter,) = queue.dead.list()
    assert "not x" in str(letter.attempts[-1].error)
    fail.clear()
    assert len(queue.dead.redrive(all=True)) == 1
    wait_until(lambda: done == ["x"])


def test_duplicate_consumer_is_refused(queue: Queue[Any]) -> None:
    queue.consumer(name="mine")(lambda _: None)
    with pytest.raises(DuplicateConsumer):
        queue.consumer(name="mine")(lambda _: 1)


def test_pause_peek_and_purge(broker: Broker, queue: Queue[Any]) -> None:
    received = threading.Event()
    unsubscribe = broker.on("paused", lambda _: received.set(), queue=queue.name)
    queue.put_many(["a", "b"])
    queue.pause()
    assert received.wait(20)
    unsubscribe()
    with pytest.raises(Empty):
        queue.get(0)
    assert [message.body for message in queue.peek(5)] == [b"a", b"b"]
    queue.resume()
    assert queue.purge() == 2
    assert queue.name in [each.name for each in broker.queues]
    assert broker.stats().queues


def test_a_full_queue_refuses(broker: Broker) -> None:
    full = broker.queue("full", max_length=1, when_full="reject")
    full.put("x")
    with pytest.raises(QueueFull):
        full.put("y")


def test_dedup_key_suppresses_a_duplicate(queue: Queue[Any]) -> None:
    first, second = (queue.put("x", dedup_key="k") for _ in range(2))
    assert (first.id, second.duplicate) == (second.id, True)


def test_coroutines_put_and_get(queue: Queue[Any]) -> None:
    async def run() -> list[object]:
        await asyncio.gather(*(queue.aput(n) for n in range(20)))
        found = []
        for _ in range(20):
            async with await queue.aget(10) as delivery:
                found.append(delivery.body)
        return found

    assert sorted(asyncio.run(run())) == list(range(20))
