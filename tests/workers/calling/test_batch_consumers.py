"""Batch collection and per-message outcomes."""

import asyncio
import threading

import pytest

from embedq.envelope.lifecycle import Outcome, Reason
from embedq.policy import RetryPolicy
from embedq.workers.calling.batches import Batch


def test_ready_messages_are_batched(env):
    env.put(*[b"%d" % n for n in range(25)])

    def load(batch: Batch[int]):
        env.seen.append(list(batch))

    env.consume(load, batch=10)
    env.until(env.drained)
    assert env.seen == [list(range(10)), list(range(10, 20)), list(range(20, 25))]


def test_list_annotation_receives_the_bodies(env):
    env.put(b"1", b"2")

    def load(orders: list[int]):
        env.seen.append(orders)

    env.consume(load, batch=5)
    env.until(env.drained)
    assert env.seen == [[1, 2]]


def test_linger_waits_for_a_full_batch(env):
    def load(batch: Batch[int]):
        env.seen.append(list(batch))

    env.consume(load, batch=3, linger="15s")
    for body in (b"1", b"2", b"3"):
        env.put(body)
    env.until(env.drained)
    assert env.seen == [[1, 2, 3]]


def test_partial_batch_runs_after_the_linger_period(env):
    env.consume(lambda batch: env.seen.append(list(batch)), batch=3, linger=0.05)
    env.put(b"1")
    env.until(env.drained)
    assert env.seen == [[1]]


def test_each_message_has_its_own_outcome(env):
    def load(batch: Batch[int]):
        env.seen.append(list(batch))
        for index, order in enumerate(batch):
            if order == 1:
                batch.reject(index, "one")
            if order == 2 and len(env.seen) == 1:
                batch.retry(index, 0)

    env.put(b"0", b"1", b"2", b"3")
    env.consume(load, batch=10)
    env.until(env.drained)
    assert env.seen == [[0, 1, 2, 3], [2]]
    assert [row.detail for row in env.dead()] == ["one"]


def test_messages_acked_before_an_exception_are_not_retried(env):
    def load(batch: Batch[int]):
        env.seen.append(list(batch))
        if len(env.seen) == 1:
            batch.ack(0)
            raise ValueError("in the middle")

    env.put(b"0", b"1", b"2")
    env.consume(load, batch=10)
    env.until(env.drained)
    assert env.seen[0] == [0, 1, 2]
    assert sorted(n for later in env.seen[1:] for n in later) == [1, 2]


def test_an_undecodable_body_does_not_reach_the_batch(env):
    def load(batch: Batch[int]):
        env.seen.append(list(batch))

    env.put(b"0", b"?", b"2")
    env.consume(load, batch=10)
    env.until(env.drained)
    assert env.seen == [[0, 2]]
    assert [row.reason for row in env.dead()] == [Reason.UNDECODABLE]


def test_deliveries_may_be_settled_one_by_one(env):
    def load(batch: Batch[int]):
        first, second = batch.deliveries
        env.seen.append((first.id != second.id, first.attempt))
        first.reject("by hand")

    env.put(b"0", b"1")
    env.consume(load, batch=10)
    env.until(env.drained)
    assert env.seen == [(True, 1)]
    assert [row.detail for row in env.dead()] == ["by hand"]


def test_an_async_handler_gets_batches_too(env):
    async def load(batch: Batch[int]):
        await asyncio.to_thread(env.drained)
        env.seen.append(list(batch))
        if len(env.seen) == 1:
            raise SystemExit

    env.put(b"0", b"1")
    env.consume(load, batch=10)
    env.until(env.drained)
    assert env.seen[0] == [0, 1]
    assert sorted(n for later in env.seen[1:] for n in later) == [0, 1]


@pytest.mark.parametrize("is_async", [False, True])
def test_batch_timeout_keeps_explicit_acks(env, is_async):
    release = threading.Event()

    def load(batch: Batch[int]):
        batch.ack(0)
        release.wait(60)

    async def aload(batch: Batch[int]):
        batch.ack(0)
        await asyncio.Event().wait()

    env.put(b"0", b"1")
    handler = aload if is_async else load
    env.consume(handler, batch=2, timeout=0.05, retry=RetryPolicy(max_attempts=1))
    env.until(env.drained)
    release.set()
    assert [row.body for row in env.dead()] == [b"1"]
    assert [attempt.outcome for attempt in env.attempts()] == [Outcome.TIMED_OUT]
