"""The reports of running steps: their thread, and the steps that a timeout or crash interrupts."""

import asyncio
import os
import threading
import time
from unittest import mock

import pytest

from embedq import Broker, RetryPolicy, astep, step
from tests.jobs import deploy
from tests.jobs.conftest import deploy_pool, job_folder, job_location  # noqa: F401
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

#: Long enough for several reports.
JOB_TIMEOUT_S = 3


def entries(broker, handle):
    found = broker.backend.admin.job_timeline(broker.backend.ids.decode(handle.id)).entries
    return [(each.name, each.state, each.error and each.error.type) for each in found]


def released():
    wait_until((deploy.folder() / "released").exists)


def crash():
    released()
    os._exit(1)


def stuck():
    step("reserve", int)
    step("charge", released)


async def async_stuck():
    await astep("reserve", int)
    await astep("charge", asyncio.Event().wait)


def crashing():
    step("charge", crash)


def declare(broker, pool):
    if pool == "crash":
        return broker.job(crashing, name="order", pool="process", retry=RetryPolicy(1))
    options = {"name": "order", "timeout": JOB_TIMEOUT_S}
    if pool == "asyncio":
        return broker.job(async_stuck, retry=RetryPolicy(base="1d", cap="1d"), **options)
    if pool == "process":
        options["pool"] = pool
    return broker.job(stuck, retry=RetryPolicy(1), **options)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("deploy_pool", "pool", "error"),
    [
        ("client", "thread", "timed_out"),
        ("host", "asyncio", "timed_out"),
        ("host", "process", "Timeout"),  # the worker raises it in the step, and stores it
    ],
    indirect=["deploy_pool"],
)
def test_step_that_a_timeout_interrupts_has_failed(deploy_pool, pool, error):  # noqa: F811
    broker, job = deploy_pool(declare, pool)
    broker.start()
    handle = job.enqueue()
    try:
        wait_until(lambda: handle.status().failures)
        found = entries(broker, handle)
    finally:
        (deploy.folder() / "released").touch()
    assert found == [("reserve", "done", None), ("charge", "failed", error)]
    if pool == "thread":  # it stores the result after the attempt
        wait_until(lambda: entries(broker, handle)[1:] == [("charge", "done", None)])


@pytest.mark.slow
def test_step_that_a_crash_interrupts_has_failed(deploy_pool):  # noqa: F811
    broker, job = deploy_pool(declare, "crash")
    broker.start()
    handle = job.enqueue()
    wait_until(lambda: entries(broker, handle) == [("charge", "running", None)])
    (deploy.folder() / "released").touch()
    wait_until(lambda: handle.status().state == "failed")
    assert entries(broker, handle) == [("charge", "failed", "crashed")]


def test_reports_do_not_call_an_applications_mock_of_sleep(path, monkeypatch):
    callers, finish = set(), threading.Event()

    def record(_):
        callers.add(threading.current_thread().name)
        return mock.DEFAULT

    monkeypatch.setattr(time, "sleep", mock.Mock(wraps=time.sleep, side_effect=record))
    with Broker(path, durability="normal") as broker:
        handle = broker.job(lambda: step("wait", finish.wait, TIMEOUT_S), name="flow").enqueue()
        wait_until(lambda: entries(broker, handle) == [("wait", "running", None)])
        finish.set()
    assert "embedq-job-steps" not in callers


def test_stop_ends_the_thread_unless_another_broker_needs_it(path, tmp_path):
    def threads():
        return [each for each in threading.enumerate() if each.name == "embedq-job-steps"]

    finish = threading.Event()
    with Broker(path, durability="normal") as broker:
        handle = broker.job(lambda: step("wait", finish.wait, TIMEOUT_S), name="flow").enqueue()
        wait_until(lambda: entries(broker, handle) == [("wait", "running", None)])
        with Broker(tmp_path / "other.db", durability="normal"):
            pass
        assert len(threads()) == 1
        finish.set()
        handle.result(TIMEOUT_S)
    assert threads() == []


worker = deploy.declare_in_worker()
