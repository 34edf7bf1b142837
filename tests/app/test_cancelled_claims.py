"""A cancelled or interrupted claim does not change the delivery order (P9)."""

import asyncio
import itertools
from contextlib import ExitStack, suppress

import pytest

from embedq import Broker
from embedq.broker import claim
from embedq.ipc.client.engine import RemoteEngine
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

COUNT = 40


@pytest.fixture(params=["host", "client"])
def queue(request, location):
    with ExitStack() as stack:
        broker = stack.enter_context(Broker(location, durability="normal"))
        if request.param == "client":
            broker.wait_until_served()
            broker = stack.enter_context(Broker(location, role="client"))
        queue = broker.queue("q")
        assert not queue.get_many(1)  # creates the group
        yield queue


@pytest.fixture(params=["get", "aget"])
def receive(request, queue):
    """Cancels a claim, and returns its message or else the next one, without waiting for a put."""

    async def after_cancelling(task):
        task.cancel()
        with suppress(asyncio.CancelledError):
            return await task
        return queue.get(0) if request.param == "get" else await queue.aget(0)

    return after_cancelling


def test_cancellation_at_each_point_of_a_claim(queue, receive):
    async def main():
        for number in range(COUNT):
            task = asyncio.create_task(queue.aget())
            for _ in range(number % 10):
                await asyncio.sleep(0)
            delivery = await receive(task)
            assert (delivery.body, delivery.attempt) == (number, 1)

    queue.put_many(list(range(COUNT)))
    asyncio.run(main())


def test_cancellation_after_a_handoff(queue, receive):
    async def main():
        for _ in range(5):
            task = asyncio.create_task(queue.aget())
            await asyncio.to_thread(wait_until, lambda: queue.stats().group("default").waiters)
            queue.put_many([1, 2])
            assert [(await receive(task)).body, queue.get(TIMEOUT_S).body] == [1, 2]

    asyncio.run(main())


def test_interruption_after_the_commit_of_a_claim(queue, monkeypatch):
    interrupts = itertools.cycle([True, False])

    def interrupting(function):
        def wrapper(*args, **kwargs):
            if next(interrupts):
                raise KeyboardInterrupt
            return function(*args, **kwargs)

        return wrapper

    queue.put_many(list(range(COUNT)))
    for owner, name in ((claim, "deliverable_leases"), (RemoteEngine, "_finish_claim")):
        monkeypatch.setattr(owner, name, interrupting(getattr(owner, name)))
    for number in range(0, COUNT, 2):
        with pytest.raises(KeyboardInterrupt):
            queue.get_many(2)
        assert [each.body for each in queue.get_many(2)] == [number, number + 1]
