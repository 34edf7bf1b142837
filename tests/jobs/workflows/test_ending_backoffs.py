"""`run_now` ends the backoff of a step."""

import asyncio

import pytest

import embedq
import embedq.web
from embedq import Broker, JobCancelled, step, wait_for
from tests.cli.conftest import Command
from tests.jobs.backoffs import DAILY
from tests.jobs.workflows.conftest import Service
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.web.harness import TOKEN, Client


@pytest.mark.usefixtures("sandbox_storage")
def test_each_call_starts_one_attempt_of_the_step(app, box):
    service, started = Service(failures=100), box.now
    handle = app.job(lambda: step.using(retry=DAILY)("call", service), name="job").enqueue()
    for calls in (1, 2):
        box.run_until_idle()
        assert (service.calls, handle.status().state) == (calls, "suspended")
        assert handle.run_now() is True
    box.run_until_idle()
    assert (service.calls, handle.status().state, box.now) == (3, "failed", started)
    app.jobs.redrive([handle.id])
    box.run_until_idle()
    assert app.jobs.run_now([handle.id]) == [handle.id]


@pytest.mark.usefixtures("sandbox_storage")
def test_all_backoffs_of_an_async_job_end_but_no_wait(app, box):
    services = {name: Service(failures=1) for name in "ab"}

    @app.job
    async def job():
        calls = [embedq.astep.using(retry=DAILY)(*each) for each in services.items()]
        await asyncio.gather(*calls, embedq.asleep("pause", "2d"))

    handle = job.enqueue()
    box.run_until_idle()
    assert handle.run_now() is True
    box.run_until_idle()
    assert [each.calls for each in services.values()] == [2, 2]
    assert (handle.run_now(), [each.name for each in handle.status().waits]) == (False, ["pause"])


def test_second_cancellation_does_not_end_the_backoff_of_a_compensation(app, box):
    service = Service(failures=1)

    @app.job
    def job():
        try:
            wait_for("never")
        except JobCancelled:
            step.using(retry=DAILY)("undo", service)

    handle = job.enqueue()
    box.run_until_idle()
    for _ in range(2):
        handle.cancel(cleanup=True)
        box.run_until_idle()
    assert service.calls == 1


@pytest.mark.parametrize("source", ["client", "filter", "job page", "selection", "all pages"])
def test_interfaces_end_a_backoff_and_skip_other_waits(path, source):
    service = Service(failures=1)
    with Broker(path, durability="normal") as broker:

        @broker.job(name="job")
        def job(signal: str) -> int:
            return wait_for(signal) if signal else step.using(retry=DAILY)("call", service)

        handle, waiting = job.enqueue(""), job.enqueue("never")
        wait_until(lambda: broker.jobs.counts()["suspended"] == 2)
        ids, web = [handle.id, waiting.id], Client(embedq.web.app(broker, token=TOKEN))
        if source == "client":
            with Broker(path, role="client") as client:
                assert client.jobs.run_now(ids) == [handle.id]
        elif source == "filter":
            result = Command(path).json("jobs", "run-now", "--name", "job")
            assert result == {"changed": [handle.id], "skipped": []}
        elif source == "job page":
            assert "/job/run" not in web.page("/job", id=waiting.id)
            assert "due now" in web.submit(web.page("/job", id=handle.id)).text
        else:
            query = "all=1" if source == "all pages" else f"id={handle.id}&id={waiting.id}"
            form = web.page(f"/jobs/run?{query}")
            assert "Run 1 job now?" in form
            web.submit(form)
        assert handle.result(TIMEOUT_S) == 2
