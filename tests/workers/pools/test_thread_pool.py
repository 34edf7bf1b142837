"""Consumers on threads."""

import contextvars
import os
import sys
import threading

import pytest

from embedq.broker.settlement.delivery import Delivery
from embedq.decisions import Reject, Retry
from embedq.envelope.lifecycle import Outcome, Reason
from embedq.errors import StoreBusy
from embedq.policy import QueuePolicy, RetryPolicy
from embedq.workers.pools import thread_pool
from tests.platforms import needs


def test_every_message_is_handled_and_acked(env):
    env.consume(env.seen.append, concurrency=3)
    env.put(*[b"%d" % n for n in range(200)])
    env.until(env.drained)
    assert sorted(env.seen) == list(range(200))
    assert not env.queue.stored


def test_concurrency_is_reached(env):
    together = threading.Barrier(4)

    def handle(order):
        together.wait(60)

    env.consume(handle, concurrency=4)
    env.put(*[b"0"] * 8)
    env.until(env.drained)
    assert not env.dead()


def test_bodies_are_decoded_to_the_annotation(env):
    def handle(order: dict[str, int]):
        env.seen.append(order)

    env.consume(handle)
    env.put(b'{"n":1}')
    env.until(env.drained)
    assert env.seen == [{"n": 1}]


def test_failure_is_retried_then_dead_lettered_with_its_attempts(env):
    def handle(order):
        env.seen.append(order)
        raise LookupError(f"no stock for {order}")

    env.consume(handle, retry=RetryPolicy(max_attempts=3, base=0, cap=0))
    env.put(b"7")
    env.until(env.dead)
    assert env.seen == [7, 7, 7]
    (dead_letter,) = env.dead()
    assert dead_letter.reason == Reason.MAX_ATTEMPTS
    attempts = env.attempts()
    assert [a.attempt for a in attempts] == [1, 2, 3]
    error = attempts[-1].error
    assert error is not None
    assert (error.type, error.message) == ("LookupError", "no stock for 7")
    assert "in handle" in error.traceback
    assert "embedq/workers" not in error.traceback


def stop_everything():
    sys.exit(3)


def interrupt():
    raise KeyboardInterrupt


def leave():
    raise GeneratorExit


def too_large():
    raise ValueError("x" * 50_000_000)


class Unpicklable(Exception):
    def __init__(self, one, two):
        super().__init__(one, two)
        self.lock = threading.Lock()

    def __reduce__(self):
        raise TypeError("never")


def unpicklable():
    raise Unpicklable(1, 2)


class Unprintable(Exception):
    def __str__(self):
        raise SystemExit


def unprintable():
    raise Unprintable


@pytest.mark.parametrize(
    "fault", [stop_everything, interrupt, leave, too_large, unpicklable, unprintable]
)
def test_any_exception_fails_only_its_own_message(env, fault):
    def handle(order):
        if order == 0:
            fault()
        env.seen.append(order)

    manager = env.consume(handle, retry=RetryPolicy(max_attempts=1))
    env.put(b"0", b"1")
    env.until(env.drained)
    assert env.seen == [1]
    assert len(env.dead()) == 1
    assert len(env.dead()[0].attempts or b"") < 10_000
    assert not manager.pools[0].ended


@pytest.mark.parametrize("value", [0, "text", object(), [Retry(1)], Exception("returned")])
def test_ordinary_return_value_acks(env, value):
    env.consume(lambda order: value)
    env.put(b"1")
    env.until(env.drained)
    assert not env.dead()


def test_retry_and_reject_decide_raised_or_returned(env):
    def handle(order):
        env.seen.append(order)
        if env.seen.count(order) == 1 and order < 2:
            if order == 0:
                raise Retry(0)
            return Retry(0)
        if order == 2:
            raise Reject("raised")
        return Reject("returned") if order == 3 else None

    env.consume(handle)
    env.put(b"0", b"1", b"2", b"3")
    env.until(env.drained)
    assert sorted(env.seen) == [0, 0, 1, 1, 2, 3]
    assert sorted(row.detail for row in env.dead()) == ["raised", "returned"]


def test_unawaited_coroutine_fails_the_attempt(env):
    async def inner():
        env.seen.append("never")

    env.consume(lambda order: inner(), retry=RetryPolicy(max_attempts=1))
    env.put(b"0")
    env.until(env.dead)
    error = env.attempts()[0].error
    assert error is not None
    assert "async def" in error.message


def test_an_undecodable_body_is_dead_and_the_next_one_proceeds(env):
    def handle(order: int):
        env.seen.append(order)

    env.consume(handle)
    env.put(b"no number", b"2")
    env.until(env.drained)
    assert env.seen == [2]
    (dead_letter,) = env.dead()
    assert (dead_letter.reason, dead_letter.body) == (Reason.UNDECODABLE, b"no number")


def test_manually_settled_delivery_is_not_settled_again(env):
    def handle(order: int, delivery: Delivery[int]):
        env.seen.append((order, delivery.attempt))
        if order == 0:
            delivery.ack()
            raise ValueError("after the ack")
        if order == 1 and delivery.attempt == 1:
            delivery.nack(delay=0)
        if order == 2:
            delivery.reject("by hand")

    env.consume(handle)
    env.put(b"0", b"1", b"2")
    env.until(env.drained)
    assert sorted(env.seen) == [(0, 1), (1, 1), (1, 2), (2, 1)]
    assert [row.detail for row in env.dead()] == ["by hand"]


def test_context_variables_do_not_leak_between_messages(env):
    name = contextvars.ContextVar("name", default="nobody")
    name.set("the starter")

    def handle(order):
        env.seen.append(name.get())
        name.set("a handler")

    env.consume(handle)
    env.put(b"0", b"1")
    env.until(env.drained)
    assert env.seen == ["the starter", "the starter"]


@pytest.mark.slow
def test_a_handler_that_runs_longer_than_its_lease_keeps_it(env):
    env.engine.queue("orders", QueuePolicy(lease_ms=100))
    go = threading.Event()

    def handle(order):
        env.seen.append(order)
        go.wait(60)

    env.consume(handle, concurrency=2)
    env.put(b"0")
    env.until(lambda: env.seen)
    threading.Event().wait(0.5)
    go.set()
    env.until(env.drained)
    assert env.seen == [0]
    assert not env.count("lease_expired")


def test_lost_lease_cancels_the_delivery(env):
    def handle(order, delivery: Delivery):
        env.seen.append(delivery.lease)
        delivery.cancelled.wait(60)
        env.seen.append(delivery.cancelled.reason)

    env.consume(handle)
    env.put(b"0")
    env.until(lambda: env.seen)
    env.engine.settle_by_id(env.group, env.seen[0].seq)  # as an operator would
    env.until(lambda: len(env.seen) == 2)
    assert env.seen[1] == "lease_lost"
    assert env.drained()


@pytest.mark.slow
def test_a_stuck_slot_is_reported_and_replaced_and_its_message_tried_again(env):
    release = threading.Event()
    calls = []

    def handle(order):
        calls.append(order)
        if order == 0 and calls.count(0) == 1:
            release.wait(60)
        env.seen.append(order)

    manager = env.consume(handle, timeout=1.0)  # Only the blocked call times out.
    env.put(b"0", b"1", b"2")
    env.until(env.drained)
    assert sorted(env.seen) == [0, 1, 2]
    assert calls.count(0) == 2
    assert (env.count("handler_timeout"), env.count("stuck_slot")) == (1, 1)
    assert env.count("slot_replaced") == 1
    assert manager.stuck == 1
    release.set()
    env.until(lambda: not manager.stuck)
    assert manager.pools[0].running == 0
    env.put(b"3")
    env.until(lambda: 3 in env.seen)


def test_timeouts_are_recorded_in_the_dead_letter(env):
    never = threading.Event()

    def handle(order):
        never.wait(60)

    env.consume(handle, timeout=0.05, retry=RetryPolicy(max_attempts=2, base=0, cap=0))
    env.put(b"0")
    env.until(env.dead)
    never.set()
    attempts = env.attempts()
    assert [a.outcome for a in attempts] == [Outcome.TIMED_OUT] * 2
    assert attempts[0].error is not None
    assert "0.05 seconds" in attempts[0].error.message


def test_cooperative_handler_is_not_stuck(env, monkeypatch):
    monkeypatch.setattr(thread_pool, "CANCEL_GRACE_S", 60.0)

    def handle(order, delivery: Delivery):
        delivery.cancelled.wait(60)
        env.seen.append(delivery.cancelled.reason)
        raise TimeoutError("cancelled")

    env.consume(handle, timeout=0.05, retry=RetryPolicy(max_attempts=1))
    env.put(b"0")
    env.until(env.dead)
    (attempt,) = env.attempts()
    assert attempt.error is not None
    assert (attempt.outcome, attempt.error.type) == (Outcome.TIMED_OUT, "TimeoutError")
    assert env.seen == ["timeout"]
    assert not env.count("stuck_slot")


def test_handler_that_returns_after_its_timeout_is_acked(env, monkeypatch):
    monkeypatch.setattr(thread_pool, "CANCEL_GRACE_S", 60.0)

    def handle(order, delivery: Delivery):
        env.until(lambda: delivery.cancelled.requested)

    env.consume(handle, timeout=0.05)
    env.put(b"0")
    env.until(env.drained)
    assert not env.dead()
    assert env.count("handler_timeout") == 1


def test_late_settlement_by_a_stuck_handler_is_stale(env, monkeypatch):
    monkeypatch.setattr(thread_pool, "CANCEL_GRACE_S", 0.2)
    release = threading.Event()
    errors: list[BaseException] = []

    def handle(order, delivery: Delivery):
        if delivery.attempt > 1:
            return
        release.wait(60)
        try:
            delivery.reject("too late")
        except BaseException as error:
            errors.append(error)
            raise

    manager = env.consume(handle, timeout=0.05)
    env.put(b"0")
    env.until(env.drained)
    release.set()
    env.until(lambda: not manager.stuck)
    assert [type(error).__name__ for error in errors] == ["StaleLease"]
    assert not env.dead()


def test_thread_replacement_is_limited(env, monkeypatch):
    monkeypatch.setattr(thread_pool, "STUCK_MAX", 2)
    release = threading.Event()
    manager = env.consume(lambda order: release.wait(60), timeout=0.02)
    env.put(*[b"0"] * 10)
    env.until(lambda: manager.stuck == 3)
    env.until(lambda: manager.pools[0].ended)
    assert manager.stuck == 3
    release.set()


@pytest.mark.slow
def test_an_ack_that_cannot_be_stored_at_once_is_tried_again(env, monkeypatch):
    store = env.engine.store
    commit = store.commit
    left = [3]

    def busy(ops):
        if left[0] and env.seen:
            left[0] -= 1
            raise StoreBusy("another program holds the lock")
        return commit(ops)

    monkeypatch.setattr(store, "commit", busy)
    env.consume(env.seen.append)
    env.put(b"0")
    env.until(env.drained)
    assert env.seen == [0]
    assert env.count("consumer_error") == 3


@needs("fork")
def test_handler_that_returns_in_parent_and_child_is_acked_once(env):
    def handle(order):
        child = os.fork()
        if child:
            _, status = os.waitpid(child, 0)
            env.seen.append(status)

    env.consume(handle)
    env.put(b"0")
    env.until(env.drained)
    assert env.seen == [0]
