"""`retain=` on jobs, and the history of their steps."""

import asyncio
import os
import sqlite3
import sys
from contextlib import closing, suppress

import pytest

from embedq import InvalidOption, JobFailed, Retry, RetryPolicy, astep, current_job, step
from tests.jobs import deploy
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

ONCE = RetryPolicy(max_attempts=1)
TWICE = RetryPolicy(max_attempts=2, base=0)


def step_runs(path):
    """Return the attempt, name and failure flag of each run. The flag is None without an end."""
    query = "SELECT attempt,name,iif(ended IS NULL,NULL,failed) FROM step_run ORDER BY id"
    with closing(sqlite3.connect(path)) as db:
        return db.execute(query).fetchall()


def charge() -> int:
    return 1 // (current_job().attempt - 1)


async def acharge() -> int:
    return charge()


def order():
    step("reserve", int)
    with suppress(ValueError):
        step("coupon", int, "x")
    step("charge", charge)


async def aorder():
    await astep("reserve", asyncio.sleep, 0)
    with suppress(TimeoutError):
        async with asyncio.timeout(None) as limit:

            async def hang():
                limit.reschedule(0)
                await asyncio.Event().wait()

            await astep("coupon", hang)
    try:
        await astep("charge", acharge)
    except ZeroDivisionError as error:
        raise Retry(reopen=["coupon"]) from error


def exit_once():
    step("exit", lambda: current_job().attempt > 1 or os._exit(1))


def declare(broker, name, pool):
    return broker.job(getattr(sys.modules[__name__], name), retain="7d", retry=TWICE, pool=pool)


@pytest.mark.parametrize(
    ("name", "pool"),
    [("order", None), ("aorder", None), pytest.param("order", "process", marks=pytest.mark.slow)],
)
def test_each_run_of_a_step_is_recorded(job_folder, name, pool):
    broker, job = deploy.deploy(declare, name, pool)
    with broker:
        job.enqueue().result(TIMEOUT_S)
    assert step_runs(job_folder / "q.db") == [
        (1, "reserve", 0),
        (1, "coupon", 1),
        (1, "charge", 1),
        *[(2, "coupon", 1)] * (name == "aorder"),  # it has reopened the step
        (2, "charge", 0),
    ]


@pytest.mark.slow
def test_step_of_a_crashed_worker_has_no_end(job_folder):
    broker, job = deploy.deploy(declare, "exit_once", "process")
    with broker:
        job.enqueue().result(TIMEOUT_S)
    assert step_runs(job_folder / "q.db") == [(1, "exit", None), (2, "exit", 0)]


@pytest.mark.slow
def test_step_that_times_out_has_no_end(idle, clock, path):
    @idle.job(retain="1d", timeout="1m", retry=ONCE)
    def slow():
        step("wait", current_job().cancelled.wait, TIMEOUT_S)

    handle = slow.enqueue()
    idle.start()
    wait_until(lambda: step_runs(path))
    wait_until(lambda: clock.advance(61) or handle.status().state == "failed")
    idle.stop()
    assert step_runs(path) == [(1, "wait", None)]


def test_queue_without_retention_records_nothing(idle, path):
    handle = idle.job(order, retry=TWICE).enqueue()
    idle.start()
    handle.result(TIMEOUT_S)
    assert step_runs(path) == []


@pytest.mark.parametrize("removal", ["retention", "purge", "seek", "delete"])
def test_history_outlives_the_result_and_is_deleted_with_the_call(idle, clock, path, removal):
    job = idle.job(lambda: step("one", int), name="job", retain="7d", result_ttl="1h")
    handle, queue = job.enqueue(), idle.queue("job")
    idle.start()
    handle.result(TIMEOUT_S)
    queue.pause()
    idle.backend.maintenance.stop()
    clock.advance(86_400)
    idle.backend.maintenance.run_once()
    assert idle.jobs.list() == []
    assert step_runs(path) == [(1, "one", 0)]
    if removal == "seek":
        idle.backend.admin.seek("job", "default", 0)
    elif removal != "retention":
        getattr(queue, removal)()
    clock.advance(7 * 86_400 if removal == "retention" else 61)
    idle.backend.maintenance.run_once()
    assert step_runs(path) == []


def test_redrive_keeps_the_history_and_the_finished_steps(idle, path):
    job = idle.job(order, retain="1d", retry=ONCE)
    handle = job.using(unique_key="key").enqueue()
    idle.start()
    with pytest.raises(JobFailed):
        handle.result(TIMEOUT_S)
    idle.queue(job.queue).dead.redrive(handle.id)
    with pytest.raises(JobFailed):
        handle.result(TIMEOUT_S)
    names = [name for _, name, _ in step_runs(path)]
    assert names == ["reserve", "coupon", "charge", "charge"]


def test_retain_applies_to_the_whole_queue(idle):
    idle.job(order, queue="shop")
    idle.job(aorder, queue="shop", retain="1h")
    assert idle.backend.queues["shop"].policy.retain_ms == 3_600_000
    for retain, queue in (("2h", "shop"), ("soon", "other")):
        with pytest.raises(InvalidOption) as raised:
            idle.job(charge, queue=queue, retain=retain)
        assert raised.value.details["argument"] == "retain"
    idle.job(aorder, queue="shop", retain=None)
    assert idle.backend.queues["shop"].policy.retain_ms is None


deploy.declare_in_worker()
