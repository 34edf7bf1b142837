"""A job that has seen a shutdown in `cancelled` stores nothing that may be partial."""

import asyncio
import threading

import pytest

from embedq import Broker, JobCancelled, continue_as, current_job, gather, sleep, step
from embedq.jobs.context import delivery_token
from embedq.workers import shutdown
from tests.jobs.django_project import run_project
from tests.polling import wait_until


class Restart:
    """Shuts a broker down while a job is in `work`, and starts it again."""

    def __init__(self, broker):
        self.broker = broker
        self.results = []
        self._is_working = threading.Event()

    def work(self) -> str:
        is_first = not self._is_working.is_set()
        self._is_working.set()
        self.results.append("partial" if is_first and current_job().cancelled.wait(20) else "all")
        return self.results[-1]

    def __call__(self, handle):
        assert self._is_working.wait(20)
        self.broker.stop(grace=0.01)
        self.broker.start()
        wait_until(lambda: handle.status().finished)
        return handle.status()


@pytest.fixture
def app(path, monkeypatch):
    monkeypatch.setattr(shutdown, "CANCEL_GRACE_S", 60.0)
    with Broker(path) as broker:
        yield broker


@pytest.fixture
def restart(app):
    return Restart(app)


def test_job_runs_again_without_using_an_attempt(app, restart, caplog):
    status = restart(app.job(restart.work, name="work").enqueue())
    assert (status.result, status.attempts) == ("all", 1)
    assert sum("continue_as" in each.getMessage() for each in caplog.records) == 1


def test_job_that_does_not_look_at_the_token_succeeds(app):
    runs = []

    @app.job
    def late():
        runs.append(1)
        wait_until(lambda: "drain" in repr(delivery_token()))
        current_job().cancelled  # noqa: B018
        return step("last", str, "stored")

    handle = late.enqueue()
    wait_until(lambda: runs)
    assert app.stop(grace=0.01).finished == 1
    assert handle.status().result == "stored"


@pytest.mark.parametrize("shape", ["step", "nested", "argument", "sleep", "gather"])
def test_partial_result_is_not_replayed(app, restart, shape):
    earlier, echo = [], app.job(lambda text: text, name="echo")

    @app.job
    def flow():
        step("earlier", earlier.append, 1)
        if shape == "nested":
            return step("outer", step, "work", restart.work)
        if shape == "argument":
            return step("send", str, restart.work())
        result = step("work", restart.work)
        if shape == "sleep":
            sleep("pause", 0.01)
        return gather("echo", [echo.call(result)])[0] if shape == "gather" else result

    status = restart(flow.enqueue())
    assert (status.result, restart.results, earlier) == ("all", ["partial", "all"], [1])


def test_partial_result_of_a_thread_in_an_async_job_is_not_replayed(app, restart):
    @app.job
    async def flow():
        thread = asyncio.ensure_future(asyncio.to_thread(step, "work", restart.work))
        try:
            return await asyncio.shield(thread)
        except asyncio.CancelledError:
            return await thread

    assert restart(flow.enqueue()).result == "all"


def test_continue_as_keeps_a_partial_result(app, restart):
    @app.job
    def flow(result=None):
        return result or continue_as(flow.call(step("work", restart.work)))

    assert (restart(flow.enqueue()).result, restart.results) == ("partial", ["partial"])


@pytest.mark.parametrize("ending", ["return", "raise"])
def test_interrupted_compensation_runs_again(app, restart, ending):
    @app.job
    def flow():
        try:
            sleep("long", "1d")
        except JobCancelled:
            step("undo", restart.work)
            if ending == "raise":
                raise

    handle = flow.enqueue()
    wait_until(lambda: handle.status().waiting_for)
    handle.cancel(cleanup=True)
    assert (restart(handle).state, restart.results) == ("cancelled", ["partial", "all"])


DJANGO_TASK = """
import django, threading
django.setup()
from django.tasks import signals, task
from embedq import current_job
from embedq.contrib.django import broker
from embedq.workers import shutdown

shutdown.CANCEL_GRACE_S = 60
is_working, finished = threading.Event(), []

@task
def work():
    is_first = not is_working.is_set()
    is_working.set()
    return "partial" if is_first and current_job().cancelled.wait(60) else "all"

def receive(task_result, **_):
    finished.append(task_result.return_value)

signals.task_finished.connect(receive)
broker.start()
work.enqueue()
assert is_working.wait(60)
broker.stop(grace=0.01)
with broker:
    broker.join(60)
assert finished == ["all"], finished
"""


@pytest.mark.slow
def test_interrupted_django_task_is_not_reported_as_finished(tmp_path):
    run_project(tmp_path, DJANGO_TASK, {})
