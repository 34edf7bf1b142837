"""A cancelled or interrupted claim loses no message and keeps the delivery order (P9)."""

import asyncio
import itertools
import sys
from contextlib import ExitStack, suppress
from subprocess import PIPE, Popen

import pytest

from embedq import Broker
from embedq.broker.claims import claim
from embedq.broker.engine import Engine
from embedq.ipc.client.connection import Connection
from embedq.ipc.client.engine import RemoteEngine
from embedq.support import cancellation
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


def test_releases_of_concurrent_claims_share_a_commit(engine):
    queue = engine.queue("q")
    group = engine.group(queue)
    assert not engine.claim(group)  # loads the ready index
    seqs = engine.put_many(queue, [b""] * COUNT)

    async def main():
        with engine.writer.lock:  # all tasks are queued before the first commit
            tasks = [asyncio.create_task(engine.await_claim(group, 1, 0)) for _ in seqs]
            await asyncio.sleep(0)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)

    before = engine.writer.commits
    asyncio.run(main())
    assert [lease.seq for lease in engine.claim(group, COUNT)] == list(seqs)
    assert engine.writer.commits - before == 2


@pytest.mark.slow
@pytest.mark.parametrize("repetition", range(4))
def test_claim_that_a_killed_host_has_committed(location, monkeypatch, repetition):
    program = (
        "import sys, embedq; broker = embedq.Broker(sys.argv[1]); broker.start(); "
        "broker.wait_until_served(); print(flush=True); input()"
    )
    complete = Connection._complete

    def lose_response(connection, n, response):
        if getattr(response, "leases", None) and host.poll() is None:
            host.kill()
            host.wait()
        else:
            complete(connection, n, response)

    monkeypatch.setattr(Connection, "_complete", lose_response)
    # The connection thread then also completes the requests of call sockets.
    monkeypatch.setattr(Connection, "_take_response", lambda *_: False)
    with Popen([sys.executable, "-c", program, location], stdin=PIPE, stdout=PIPE) as host:
        host.stdout.readline()
        with Broker(location) as broker:
            queue = broker.queue("q")
            queue.put_many([1, 2, 3])
            assert [queue.get(TIMEOUT_S).body for _ in range(3)] == [1, 2, 3]
        assert host.returncode


@pytest.fixture
def on_ack(monkeypatch):
    """A list of functions that are called when an async settlement begins."""
    callbacks = []
    for backend in (Engine, RemoteEngine):

        async def asettle(self, pairs, original=backend.asettle):
            while callbacks:
                callbacks.pop()()
                for _ in range(3):
                    await asyncio.sleep(0)
            return await original(self, pairs)

        monkeypatch.setattr(backend, "asettle", asettle)
    return callbacks


def test_timeout_during_an_auto_ack_returns_the_message(queue, on_ack):
    async def main():
        async with asyncio.timeout(None) as timeout:
            on_ack.append(lambda: timeout.reschedule(0))
            delivery = await queue.aget(auto_ack=True)
        await asyncio.sleep(0)  # the timeout's cancellation must not outlive its block
        return timeout.expired(), delivery.body

    queue.put(1)
    assert asyncio.run(main()) == (True, 1)
    assert queue.stats().length == 0


def test_cancellation_during_an_auto_ack_takes_effect_after_it(queue, on_ack):
    received = []

    async def main():
        on_ack.append(asyncio.current_task().cancel)
        for _ in range(2):
            received.append((await queue.aget(auto_ack=True)).body)  # noqa: PERF401

    queue.put_many([1, 2])
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(main())
    assert (received, queue.get(0).body) == ([1], 2)


def test_cancellation_interrupts_an_ack_that_does_not_finish(monkeypatch):
    async def main():
        async with asyncio.timeout(0):
            await cancellation.defer_cancellation(asyncio.Event().wait())

    monkeypatch.setattr(cancellation, "_MAX_DELAY_S", 0)
    with pytest.raises(TimeoutError):
        asyncio.run(main())
