"""`retry_on` and `give_up_on` apply to a timeout in the same way in every pool."""

import asyncio
import threading

import pytest

from embedq import Batch, Broker, Delivery, RetryPolicy, current_job
from embedq.envelope.lifecycle import Outcome
from tests.workers.process_app import App

FILTERS = pytest.mark.parametrize(
    ("option", "error", "attempts"),
    [
        ("give_up_on", TimeoutError, 1),
        ("retry_on", ConnectionError, 2),
        ("give_up_on", Exception, 1),
        ("give_up_on", ValueError, 2),
    ],
)


@FILTERS
@pytest.mark.parametrize("kind", ["abandoned", "returns", "raises", "task", "batch"])
def test_consumer(env, kind, option, error, attempts):
    finish = threading.Event()

    def abandoned(order):
        finish.wait(20)

    def returns(order, delivery: Delivery):
        delivery.cancelled.wait(20)

    def raises(order, delivery: Delivery):
        delivery.cancelled.wait(20)
        raise InterruptedError

    async def task(order):
        await asyncio.Event().wait()

    def batch(orders: Batch[int]):
        orders.deliveries[0].cancelled.wait(20)

    handlers = {each.__name__: each for each in (abandoned, returns, raises, task, batch)}
    options = {"batch": 2} if kind == "batch" else {}
    policy = RetryPolicy(2, base=0, **{option: error})
    env.consume(handlers[kind], timeout=0.02, retry=policy, **options)
    env.put(b"1")
    env.until(env.dead)
    finish.set()
    assert [each.outcome for each in env.attempts()] == [Outcome.TIMED_OUT] * attempts


@FILTERS
def test_job(option, error, attempts):
    runs = []
    with Broker(":memory:") as broker:

        @broker.job(timeout=0.02, retry=RetryPolicy(2, base=0, **{option: error}))
        def slow():
            runs.append(current_job().cancelled.wait(20))

        handle = slow.enqueue()
        broker.join(20)
        assert (handle.status().state, len(runs)) == ("failed", attempts)


IN_PROCESS = """
jobs = broker.queue("jobs", retry=RetryPolicy(2, base=0, {option}={error}))

@jobs.consumer(pool="process", timeout=0.2)
def work(kind: str) -> None:
    note(kind)
    while kind == "killed":
        try:
            time.sleep(60)
        except BaseException:
            pass
    time.sleep(60)
"""


@pytest.mark.slow
@FILTERS
@pytest.mark.parametrize("kind", ["killed", "interrupted"])
def test_worker_process(tmp_path, kind, option, error, attempts):
    with App(tmp_path, IN_PROCESS.format(option=option, error=error.__name__)) as app:
        app.put("jobs", kind)
        app.wait("jobs")
        assert (len(app.dead_letters("jobs")), len(app.records())) == (1, attempts)
