"""What `join` waits for, and what wakes it."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from embedq.broker.limits.options import parse_limits
from embedq.broker.state import Waiter
from embedq.broker.waiting.idle import IdleWait
from embedq.broker.waiting.join import ajoin, join
from embedq.errors import StoreClosed
from embedq.message import draft
from tests.broker.support import TIMEOUT_S, die, open_test_engine
from tests.polling import wait_until


def is_idle(engine, targets=None, *, retries=True):
    return engine.admin.wait_idle(targets, 0, retries).busy is None


@pytest.mark.parametrize("key", [None, "k"])
def test_ready_running_and_retrying_messages_count(engine, queue, group, clock, key):
    assert is_idle(engine)
    engine.put_drafts(queue, [draft(b"x", ordering_key=key)])
    assert not is_idle(engine)
    (lease,) = engine.claim(group)
    assert not is_idle(engine)
    engine.fail(lease, delay_s=60)
    assert not is_idle(engine)
    assert join(engine, timeout=0, retries=False).next_due_ms == engine.now_ms() + 60_000
    clock.advance(60)
    assert not is_idle(engine, retries=False)
    engine.ack(*engine.claim(group))
    assert is_idle(engine)


@pytest.mark.parametrize("key", [None, "k"])
def test_delayed_message_counts_once_it_is_due(engine, queue, group, clock, key):
    due = engine.now_ms() + 5_000
    engine.put_drafts(queue, [draft(b"x", available_at_ms=due, ordering_key=key)])
    assert join(engine, timeout=0).next_due_ms == due
    clock.advance(5)
    assert not is_idle(engine)


def test_paused_queue_counts_only_running_messages(engine, queue, group):
    engine.put_many(queue, [b"a", b"b"])
    leases = engine.claim(group)
    engine.pause(queue)
    assert not is_idle(engine)
    engine.ack(*leases)
    assert is_idle(engine)


def test_targets_select_groups(engine, queue, group):
    engine.group(queue, "audit")
    engine.admin.feed_register("orders", "spark")
    engine.put(queue, b"x")
    engine.ack(*engine.claim(group))
    assert is_idle(engine, [("orders", "default"), ("orders", "spark"), ("missing", None)])
    with pytest.raises(TimeoutError, match=r"'audit' of queue 'orders'.* 1 waiting"):
        join(engine, [("orders", None)], 0.01)


def test_queue_without_groups_counts_only_if_it_is_named(engine, queue):
    engine.put(queue, b"x")
    assert is_idle(engine)
    assert not is_idle(engine, [("orders", None)])


def test_rate_limited_messages_count_like_retries(engine, queue, group, clock):
    engine.admin.set_limits("orders", "default", parse_limits(rate_per_key="1/m"))
    engine.put_many(queue, [b"x"] * 1_000)
    engine.ack(*engine.claim(group))
    assert join(engine, timeout=0, retries=False).next_due_ms == engine.now_ms() + 60_000
    assert not is_idle(engine)
    clock.advance(60)
    assert not is_idle(engine, retries=False)


ACTIONS = {
    "ack": lambda engine, group, _: engine.ack(*engine.claim(group)),
    "reject": lambda engine, group, _: engine.reject(*engine.claim(group)),
    "ack by id": lambda engine, group, seq: engine.settle_by_id(group, seq),
    "cancel": lambda engine, group, seq: engine.cancel(group.queue, seq),
    "pause": lambda engine, group, _: engine.pause(group.queue),
    "purge": lambda engine, *_: engine.admin.purge("orders"),
    "purge group": lambda engine, *_: engine.admin.purge("orders", "default"),
    "remove group": lambda engine, *_: engine.admin.remove_group("orders", "default"),
    "expire": lambda engine, *_: (engine.clock.advance(2), engine.maintenance.run_once()),
}


@pytest.mark.parametrize("action", ACTIONS)
def test_waiter_is_signalled_when_the_last_message_is_removed(engine, queue, group, action):
    now = engine.now_ms()
    drafts = [draft(b"x", expires_at_ms=now + 1_000), draft(b"y", available_at_ms=now + 9_000)]
    receipt, _ = engine.put_drafts(queue, drafts)
    waiter = Waiter()
    wait = IdleWait(engine, None, 0, waiter, retries=True)
    assert wait.check().busy is not None
    assert not waiter.wait(0)
    ACTIONS[action](engine, group, receipt.seq)
    assert waiter.wait(0)
    assert wait.check().busy is None


def test_work_that_moves_between_queues_is_not_missed(engine):
    groups = [engine.group(engine.queue(name)) for name in "abc"]
    route = [groups[n] for n in (2, 0, 1, 0, 2)]
    engine.put(route[0].queue, b"x")
    wait = IdleWait(engine, None, 0, Waiter(), retries=True)
    for position, group in enumerate(route, 1):
        assert wait.check().busy.queue == group.queue.name
        leases = engine.claim(group)
        if position < len(route):
            engine.put(route[position].queue, b"x")
        engine.ack(*leases)
    assert wait.check().busy is None


def test_retry_counts_after_a_crash(path, clock):
    first = open_test_engine(path, clock)
    group = first.group(first.queue("orders"))
    first.put(group.queue, b"x")
    first.fail(*first.claim(group), delay_s=60)
    die(first)
    with open_test_engine(path, clock) as second:
        assert not is_idle(second)


def test_closing_the_engine_ends_the_wait(engine, queue, group):
    engine.put(queue, b"x")
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(join, engine, None, TIMEOUT_S)
        wait_until(lambda: queue.joiners)
        engine.close()
        assert isinstance(waiting.exception(), StoreClosed)


def test_async_join_can_be_cancelled(engine, queue, group):
    async def main():
        cancelled, kept = (asyncio.create_task(ajoin(engine, None, TIMEOUT_S)) for _ in "ab")
        await asyncio.to_thread(wait_until, lambda: len(queue.joiners) == 2)
        cancelled.cancel()
        await asyncio.wait([cancelled])
        assert len(queue.joiners) == 1
        engine.ack(*engine.claim(group))
        await kept

    engine.put(queue, b"x")
    asyncio.run(main())
