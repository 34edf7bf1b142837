"""A job that has nothing to compensate does not start again after `cancel(cleanup=True)`."""

import asyncio
import threading

import pytest

from embedq import Broker, JobCancelled, JobFailed, Retry, RetryPolicy, current_job, step
from embedq.testing import Sandbox
from tests.processes import TIMEOUT_S

AT_ONCE = RetryPolicy(3, base=0)


@pytest.fixture(params=["host", "client"])
def broker(request, location):
    with Broker(location, durability="normal") as host:
        if request.param == "host":
            yield host
            return
        host.wait_until_served()
        with Broker(location, durability="normal") as client:
            yield client


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("error", [ConnectionError, Retry])
def test_failed_attempt_is_not_repeated(broker, error, is_async):
    attempts = []

    def work():
        attempts.append(current_job().attempt)
        if len(attempts) == 1:
            broker.get_job(current_job().id).cancel(cleanup=True)
            raise error

    async def async_work():
        await asyncio.to_thread(work)

    handle = broker.job(async_work if is_async else work, name="work", retry=AT_ONCE).enqueue()
    with pytest.raises(JobCancelled):
        handle.result(TIMEOUT_S)
    assert attempts == [1]


def test_redrive_runs_a_call_whose_last_attempt_failed_after_the_request(broker):
    seen = []

    @broker.job(queue="q", retry=RetryPolicy(1))
    def work():
        seen.append("embedq-cancelled" in current_job().headers)
        if len(seen) == 1:
            broker.get_job(current_job().id).cancel(cleanup=True)
            raise ConnectionError
        return step("finish", lambda: "done")

    handle = work.enqueue()
    with pytest.raises(JobFailed):
        handle.result(TIMEOUT_S)
    broker.queue("q").dead.redrive(all=True)
    assert (handle.result(TIMEOUT_S), seen) == ("done", [False, False])


def test_attempt_that_a_shutdown_has_released_is_not_repeated(location):
    broker, attempts = Broker(location, durability="normal"), []
    started, finish = threading.Event(), threading.Event()

    @broker.job
    def work():
        attempts.append(current_job().attempt)
        if len(attempts) == 1:
            started.set()
            finish.wait(TIMEOUT_S)

    with broker:
        handle = work.enqueue()
        assert started.wait(TIMEOUT_S)
        assert handle.cancel(cleanup=True)
        assert broker.stop(0).released == 1
    finish.set()
    with broker, pytest.raises(JobCancelled):
        broker.get_job(handle.id).result(TIMEOUT_S)
    assert attempts == [1]


def test_job_that_stores_its_first_step_after_the_request_compensates(path):
    broker, log = Broker(path), []

    @broker.job(retry=AT_ONCE)
    def work():
        step("reserve", lambda: broker.get_job(current_job().id).cancel(cleanup=True))
        if current_job().attempt == 1:
            raise Retry
        try:
            step("charge", log.append, "charged")
        except JobCancelled:
            step("release", log.append, "released")
            raise

    with Sandbox(), pytest.raises(JobCancelled):
        work.enqueue().result()
    assert log == ["released"]


def test_call_with_the_copied_headers_of_a_cancelled_job_runs(path):
    broker = Broker(path)
    job = broker.job(lambda: "done", name="work")
    with Sandbox():
        assert job.using(headers={"embedq-cancelled": "1"}).enqueue().result() == "done"
