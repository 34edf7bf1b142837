"""A claim with a liveness check creates leases that are renewed from the start."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import pytest

from embedq import Broker
from embedq.broker.claims import claim
from embedq.broker.core import CompositeTask
from embedq.broker.settlement.acks import ReleaseTask
from embedq.broker.state import Waiter
from embedq.errors import StoreFailed
from embedq.message import draft
from tests.polling import wait_until


@pytest.fixture
def group(engine):
    return engine.group(engine.queue("q"))


def expire(engine, clock):
    clock.advance(31)
    return engine.expire_leases()


@pytest.mark.parametrize("handoff", [False, True], ids=["ready", "direct handoff"])
@pytest.mark.parametrize("priority", [0, 1])
@pytest.mark.parametrize("count", [1, 3])
def test_leases_are_renewed_while_the_check_passes(engine, clock, group, handoff, priority, count):
    ended = threading.Event()

    def take():
        options = {"timeout": None, "auto_renew": lambda: not ended.is_set()}
        return engine.settle_and_claim(group, (), count, **options).leases

    with ThreadPoolExecutor(1) as pool:
        if handoff:
            claimed = pool.submit(take)
            wait_until(lambda: group.waiters)
        engine.put_drafts(group.queue, [draft(b"a", priority=priority)] * count)
        assert len(claimed.result() if handoff else take()) == count
    assert expire(engine, clock) == 0
    ended.set()
    assert expire(engine, clock) == count


def test_true_does_not_renew_a_lease_in_the_host(engine, clock, group):
    engine.put(group.queue, b"a")
    engine.settle_and_claim(group, auto_renew=True)
    assert expire(engine, clock) == 1


@pytest.mark.parametrize("handoff", [False, True], ids=["ready", "direct handoff"])
@pytest.mark.parametrize("release_fails", [False, True], ids=["released", "release fails"])
def test_abandoned_claim_keeps_no_lease(engine, clock, group, monkeypatch, handoff, release_fails):
    class InterruptedWaiter(Waiter):
        def wait(self, timeout=None):
            engine.put(group.queue, b"a")
            raise KeyboardInterrupt

    def interrupt(_engine, task):
        if task.leases:
            raise KeyboardInterrupt
        return []

    def fail(_):
        raise StoreFailed("planted")

    with monkeypatch.context() as patch:
        if not handoff:
            engine.put(group.queue, b"a")
            patch.setattr(claim, "deliverable_leases", interrupt)
        if release_fails:
            patch.setattr(ReleaseTask, "prepare", fail)
        with pytest.raises(KeyboardInterrupt):
            engine.settle_and_claim(
                group, timeout=None, waiter=InterruptedWaiter(), auto_renew=lambda: True
            )
        committed = threading.Event()
        engine.writer.send(CompositeTask([]), committed.set)
        assert committed.wait(30)
    assert expire(engine, clock) == release_fails
    assert [lease.attempt for lease in engine.claim(group)] == [1 + release_fails]


@pytest.mark.parametrize("kind", ["thread", "async", "batch"])
@pytest.mark.parametrize("role", ["host", "client"])
def test_consumer_keeps_a_lease_whose_deadline_passes_before_the_handler_starts(
    path, monkeypatch, role, kind
):
    expired, handled = [], []

    def pass_deadline(result):
        for lease in result.leases:
            engine.extend(lease, 0)
            expired.append(engine.expire_leases() or not lease.is_held)
        return result

    async def async_claim(*args, **options):
        return pass_deadline(await asettle_and_claim(*args, **options))

    def handler(body):
        handled.append(body)

    def batch_handler(batch):
        handled.extend(batch)

    async def async_handler(body):
        handled.append(body)

    with Broker(path, durability="normal") as host:
        engine = host.backend
        settle_and_claim, asettle_and_claim = engine.settle_and_claim, engine.asettle_and_claim
        monkeypatch.setattr(engine, "asettle_and_claim", async_claim)
        monkeypatch.setattr(
            engine, "settle_and_claim", lambda *a, **k: pass_deadline(settle_and_claim(*a, **k))
        )
        broker = host if role == "host" else Broker(path, role="client")
        queue = broker.queue("q", max_attempts=1)
        if kind == "batch":
            queue.consumer(batch=2, linger=0)(batch_handler)
        else:
            queue.consumer(async_handler if kind == "async" else handler)
        with nullcontext() if broker is host else broker:
            queue.put_many(range(40))  # enough for prefetching
            queue.join(30)
    assert handled == list(range(40))
    assert expired
    assert not any(expired)


def test_lease_expires_if_the_event_loop_closes_during_the_claim(clock, monkeypatch):
    async def handler(body):
        pass

    async def main():
        async with broker:
            engine = broker.backend
            group = engine.group(engine.queue("q"))
            await asyncio.to_thread(wait_until, lambda: group.waiters)
            queue.put(1)
            assert group.leases
            with monkeypatch.context() as patch:
                patch.setattr(asyncio.get_running_loop(), "is_closed", lambda: True)
                expire(engine, clock)
                assert not group.leases

    broker = Broker(":memory:", clock=clock)
    queue = broker.queue("q", max_attempts=1)
    queue.consumer(handler)
    asyncio.run(main())
