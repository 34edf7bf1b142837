"""A handler that has seen `cancelled` become true and returns was interrupted."""

import asyncio

import pytest

from embedq import Batch, Delivery, Reject, RetryPolicy
from embedq.broker.settlement.delivery import CancelToken
from embedq.envelope.lifecycle import Outcome
from embedq.workers import shutdown
from embedq.workers.pools import task_pool, thread_pool
from tests.polling import wait_until
from tests.workers.process_app import App, until

OBSERVATIONS = {
    "wait": lambda token: token.wait(20),
    "bool": lambda token: wait_until(lambda: bool(token)),
    "reason": lambda token: wait_until(lambda: token.reason),
}


@pytest.fixture(autouse=True)
def no_abandonment(monkeypatch):
    for module in (shutdown, task_pool, thread_pool):
        monkeypatch.setattr(module, "CANCEL_GRACE_S", 60.0)


def drain(env, handler, *bodies, **options):
    env.put(*bodies)
    manager = env.consume(handler, **options)
    env.until(lambda: env.seen)
    return manager.drain(0.01)


def remaining(env):
    return [(lease.message.body, lease.attempt) for lease in env.engine.claim(env.group, 10)]


def explanations(caplog):
    return [each.getMessage() for each in caplog.records if "`cancelled`" in each.getMessage()]


@pytest.mark.parametrize("observe", OBSERVATIONS.values(), ids=OBSERVATIONS)
def test_drain_releases_the_message(env, observe):
    def handle(order, delivery: Delivery):
        env.seen.append(order)
        observe(delivery.cancelled)
        return "partial"

    report = drain(env, handle, b"1")
    assert (report.finished, report.released, report.stuck) == (0, 1, 0)
    assert remaining(env) == [(b"1", 1)]


def test_drain_releases_the_message_of_a_task(env):
    async def handle(order, delivery: Delivery):
        env.seen.append(order)
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            if not delivery.cancelled:
                raise

    drain(env, handle, b"1")
    assert remaining(env) == [(b"1", 1)]


def test_timeout_fails_each_attempt_and_is_explained_once(env, caplog):
    def handle(order, delivery: Delivery):
        delivery.cancelled.wait(20)

    env.consume(handle, timeout=0.02, retry=RetryPolicy(2, base=0))
    env.put(b"1")
    env.until(env.dead)
    assert [each.outcome for each in env.attempts()] == [Outcome.TIMED_OUT] * 2
    (text,) = explanations(caplog)
    assert "delivery.ack()" in text


def test_handler_that_saw_only_false_and_finishes_late_is_acked(env):
    def handle(order, delivery: Delivery):
        env.seen.append(bool(delivery.cancelled))
        wait_until(lambda: "drain" in repr(delivery.cancelled))

    assert drain(env, handle, b"1").finished == 1
    assert (env.seen, remaining(env)) == ([False], [])


@pytest.mark.parametrize("outcome", ["ack", "reject"])
def test_explicit_outcome_stands(env, caplog, outcome):
    def handle(order, delivery: Delivery):
        env.seen.append(order)
        delivery.cancelled.wait(20)
        return delivery.ack() if outcome == "ack" else Reject

    drain(env, handle, b"1")
    assert (remaining(env), len(env.dead())) == ([], outcome == "reject")
    assert not explanations(caplog)


def test_batch_keeps_its_explicit_outcomes(env, caplog):
    def handle(batch: Batch[int]):
        batch.ack(0)
        batch.reject(1)
        env.seen.append(len(batch))
        batch.deliveries[0].cancelled.wait(20)

    drain(env, handle, b"1", b"2", b"3", batch=3)
    assert (remaining(env), len(env.dead())) == ([(b"3", 1)], 1)
    (text,) = explanations(caplog)
    assert "batch.ack(index) for each message that it has finished" in text


def test_prefetched_message_is_released(env):
    def handle(order, delivery: Delivery):
        if order == 60:
            env.seen.append(order)
            delivery.cancelled.wait(20)

    drain(env, handle, *[b"%d" % n for n in range(62)], prefetch=32)
    assert remaining(env) == [(b"60", 1), (b"61", 1)]


def test_delivery_uses_the_token_that_it_is_given(env):
    env.put(b"1")
    token = CancelToken()
    assert Delivery(env.engine, *env.engine.claim(env.group), cancel=token).cancelled is token


IN_PROCESS = """
jobs = broker.queue("jobs", retry=RetryPolicy(1))

@jobs.consumer(pool="process", timeout=0.2)
def work(n: int, delivery: Delivery) -> None:
    while not delivery.cancelled:
        try:
            time.sleep(60)
        except TimeoutError:
            pass
"""


@pytest.mark.slow
def test_timeout_fails_the_attempt_in_a_worker_process(tmp_path, caplog):
    with App(tmp_path, IN_PROCESS) as app:
        app.put("jobs", 1)
        app.wait("jobs")
        assert len(app.dead_letters("jobs")) == 1
        until(lambda: explanations(caplog))
