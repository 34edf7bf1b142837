"""Consumers on an event loop."""

import asyncio
import sys
import threading
import time

import pytest

from embedq.broker.settlement.delivery import Delivery
from embedq.decisions import Reject
from embedq.envelope.lifecycle import Outcome, Reason
from embedq.policy import QueuePolicy, RetryPolicy
from embedq.workers.consumer.spec_factory import make_spec
from embedq.workers.manager import ConsumerManager
from embedq.workers.pools import task_pool
from tests.polling import async_wait_until
from tests.processes import TIMEOUT_S


def test_every_message_is_handled_and_acked(env):
    async def handle(order: int):
        await yield_to_loop()
        env.seen.append(order)

    env.consume(handle, concurrency=20)
    env.put(*[b"%d" % n for n in range(500)])
    env.until(env.drained)
    assert sorted(env.seen) == list(range(500))


def test_concurrency_is_reached_and_not_exceeded(env):
    running, peak = [0], [0]

    async def handle(order):
        running[0] += 1
        peak[0] = max(peak[0], running[0])
        await yield_to_loop()
        running[0] -= 1

    env.consume(handle, concurrency=7)
    env.put(*[b"0"] * 70)
    env.until(env.drained)
    assert peak == [7]


def test_one_slow_message_does_not_keep_the_others_from_being_settled(env):
    go = threading.Event()

    async def handle(order: int):
        if order == 0:
            await async_wait_until(go.is_set)
        env.seen.append(order)

    env.consume(handle, concurrency=2)
    env.put(*[b"%d" % n for n in range(20)])
    env.until(lambda: len(env.group.leases) == 1 and env.queue.stored == 1)
    go.set()
    env.until(env.drained)


async def yield_to_loop():
    future = asyncio.get_running_loop().create_future()
    asyncio.get_running_loop().call_later(0.005, future.set_result, None)
    await future


async def leave():
    sys.exit(3)


async def interrupt():
    raise KeyboardInterrupt


async def cancelled_inside():
    raise asyncio.CancelledError


async def awaits_what_is_cancelled():
    future = asyncio.get_running_loop().create_future()
    future.cancel()
    await future


@pytest.mark.parametrize("fault", [leave, interrupt, cancelled_inside, awaits_what_is_cancelled])
def test_any_exception_fails_only_its_own_message(env, fault):
    async def handle(order: int):
        if order == 0:
            await fault()
        env.seen.append(order)

    env.consume(handle, retry=RetryPolicy(max_attempts=1))
    env.put(b"0", b"1")
    env.until(env.drained)
    assert env.seen == [1]
    assert [row.reason for row in env.dead()] == [Reason.MAX_ATTEMPTS]


def test_failures_rejections_and_undecodable_bodies_end_as_on_threads(env):
    async def handle(order: int, delivery: Delivery[int]):
        env.seen.append((order, delivery.attempt))
        if order == 1:
            raise ValueError("no")
        if order == 2:
            raise Reject("never")

    env.consume(handle, retry=RetryPolicy(max_attempts=2, base=0, cap=0))
    env.put(b"0", b"1", b"2", b"?")
    env.until(env.drained)
    assert sorted(env.seen) == [(0, 1), (1, 1), (1, 2), (2, 1)]
    assert sorted(row.reason for row in env.dead()) == [
        Reason.MAX_ATTEMPTS,
        Reason.REJECTED,
        Reason.UNDECODABLE,
    ]


def test_a_handler_may_settle_its_delivery_itself(env):
    async def handle(order: int, delivery: Delivery[int]):
        if delivery.attempt == 1:
            await delivery.anack(delay=0)
        else:
            await delivery.aack()
            env.seen.append(delivery.attempt)

    env.consume(handle)
    env.put(b"0")
    env.until(lambda: env.seen == [2])
    assert env.drained()


def test_a_timeout_cancels_the_task(env, monkeypatch):
    monkeypatch.setattr(task_pool, "CANCEL_GRACE_S", 60.0)

    async def handle(order):
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            env.seen.append("cancelled")
            raise

    env.consume(handle, timeout=0.05, retry=RetryPolicy(max_attempts=1))
    env.put(b"0")
    env.until(env.dead)
    (attempt,) = env.attempts()
    assert attempt.error is not None
    assert (attempt.outcome, attempt.error.type) == (Outcome.TIMED_OUT, "Timeout")
    assert env.seen == ["cancelled"]
    assert not env.count("stuck_slot")


@pytest.mark.slow
def test_a_task_that_ignores_its_cancellation_loses_its_slot(env, monkeypatch):
    monkeypatch.setattr(task_pool, "CANCEL_GRACE_S", 0.05)
    end = threading.Event()

    async def handle(order: int):
        while order == 0 and not end.is_set():
            try:
                await asyncio.sleep(0.01)
            except asyncio.CancelledError:
                env.seen.append("ignored")
        env.seen.append(order)

    # Long enough that message 1 does not time out.
    manager = env.consume(handle, timeout=1.0, retry=RetryPolicy(max_attempts=1))
    env.put(b"0", b"1")
    env.until(env.drained)
    assert env.seen == ["ignored", 1]
    assert env.count("stuck_slot") == 1
    assert manager.stuck == 1
    end.set()
    env.until(lambda: manager.stuck == 0)


@pytest.mark.slow
def test_blocked_loop_is_reported_with_its_stack_and_keeps_its_leases(env, monkeypatch):
    monkeypatch.setattr(task_pool, "BLOCKED_S", 0.3)
    env.engine.queue("orders", QueuePolicy(lease_ms=100))
    notices: list = []
    env.backend.events.on("loop_blocked", notices.append)

    async def handle(order: int):
        env.seen.append(order)
        if order == 0:
            blocks_the_loop()

    def blocks_the_loop():
        end = time.monotonic() + TIMEOUT_S
        while not notices and time.monotonic() < end:
            threading.Event().wait(0.01)

    env.consume(handle, concurrency=3)
    env.put(b"0", b"1", b"2")
    env.until(env.drained)
    env.backend.events.flush()
    assert sorted(env.seen) == [0, 1, 2]
    assert "blocks_the_loop" in notices[0].fields["stack"]
    assert not env.count("lease_expired")


def test_handlers_run_on_the_loop_they_are_given(env):
    async def main():
        here = asyncio.get_running_loop()

        async def handle(order):
            env.seen.append(asyncio.get_running_loop() is here)

        spec = make_spec(handle, queue="orders", concurrency=2)
        manager = ConsumerManager(env.backend, [spec], loop=here)
        manager.start()
        env.put(b"0", b"1")
        await async_wait_until(env.drained)
        return await manager.adrain(5)

    report = asyncio.run(main())
    assert env.seen == [True, True]
    assert report.is_clean


def test_messages_are_released_after_the_loop_closes_without_a_drain(env):
    async def main():
        async def handle(order):
            env.seen.append(order)
            await asyncio.Event().wait()

        spec = make_spec(handle, queue="orders")
        manager = ConsumerManager(env.backend, [spec], loop=asyncio.get_running_loop())
        manager.start()
        env.put(b"0")
        await async_wait_until(lambda: env.seen)
        return manager

    manager = asyncio.run(main())
    manager.stop()
    assert not env.group.leases
    (lease,) = env.engine.claim(env.group)
    assert lease.attempt == 1
