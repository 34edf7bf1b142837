"""A retry does not overlap with the steps that the failed attempt has left running."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from embedq import RetryPolicy, StaleLease, astep, current_job, step
from embedq.jobs.workflows import concurrency, failing, turns
from tests.jobs.workflows.conftest import Service
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

AT_ONCE = RetryPolicy(max_attempts=2, base=0.001, jitter="none")


class Charge:
    """A step whose first call lasts until its attempt waits for it, or until a second call."""

    def __init__(self):
        self.calls, self.started, self.may_finish = 0, threading.Event(), threading.Event()

    def __call__(self):
        self.calls += 1
        self.started.set()
        if self.calls > 1:
            self.may_finish.set()
        self.may_finish.wait(TIMEOUT_S)


@pytest.fixture
def charge(monkeypatch):
    charge = Charge()

    def pauses_until(*args):
        charge.may_finish.set()
        return concurrency.pauses_until(*args)

    monkeypatch.setattr(failing, "pauses_until", pauses_until)
    yield charge
    charge.may_finish.set()


@pytest.mark.parametrize("place", ["task", "thread"])
def test_async_attempt_lets_a_running_step_finish(app, charge, place):
    outage = Service(1)

    async def fail():
        await asyncio.to_thread(charge.started.wait, TIMEOUT_S)
        outage()

    @app.job(retry=AT_ONCE)
    async def job():
        if place == "task":
            await asyncio.gather(astep("charge", asyncio.to_thread, charge), fail())
        else:
            await asyncio.gather(asyncio.to_thread(step, "charge", charge), fail())

    with app:
        job.enqueue().result(TIMEOUT_S)
    assert charge.calls == 1


def test_thread_finishes_its_step_but_starts_no_other(app, charge):
    ship, futures = Service(), []

    def work(context):
        context.step("charge", charge)
        context.step("ship", ship)

    @app.job(retry=AT_ONCE)
    def job():
        futures.append(pool.submit(work, current_job()))
        if len(futures) == 1:
            charge.started.wait(TIMEOUT_S)
            raise ConnectionError
        futures[-1].result()

    with ThreadPoolExecutor(2) as pool, app:
        job.enqueue().result(TIMEOUT_S)
    assert (charge.calls, ship.calls, type(futures[0].exception())) == (1, 1, StaleLease)


def test_waiting_does_not_turn_the_failure_into_a_timeout(app):
    charge = Charge()

    @app.job(retry=RetryPolicy(base="1h", cap="1h", jitter="none"), timeout=4)
    def job():
        pool.submit(current_job().step, "charge", charge)
        charge.started.wait(TIMEOUT_S)
        raise ConnectionError

    with ThreadPoolExecutor(1) as pool, app:
        handle = job.enqueue()
        wait_until(lambda: handle.status().state == "retrying")
        charge.may_finish.set()
        assert handle.status().error.type == "ConnectionError"


def test_attempt_does_not_wait_for_the_backoff_of_a_step_in_a_thread(app, monkeypatch):
    monkeypatch.setattr(concurrency, "CONCURRENT_STEPS_S", 3600)
    monkeypatch.setattr(turns, "UNREACHED_S", 3600)
    hourly, outage = RetryPolicy(base="1h", cap="1h", jitter="none"), Service(1)

    async def fail():
        await astep("poll", asyncio.to_thread, wait_until, lambda: outage.calls)
        raise ConnectionError

    @app.job(retry=hourly)
    async def job():
        charge = asyncio.to_thread(step.using(retry=hourly), "charge", outage)
        await asyncio.gather(charge, fail())

    with app:
        handle = job.enqueue()
        wait_until(lambda: handle.status().state == "retrying")
