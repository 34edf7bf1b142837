"""A running call makes `overlap="skip"` drop ticks on every pool, whatever ran after it."""

import asyncio
import time

import pytest

from tests.jobs import deploy
from tests.polling import wait_until
from tests.processes import TIMEOUT_S


def sync() -> None:
    """The first call runs until the file "release" exists, and the others return at once."""
    if not (started := deploy.folder() / "started").exists():
        started.touch()
        wait_until((deploy.folder() / "release").exists)


async def async_sync() -> None:
    await asyncio.to_thread(sync)


def declare(broker, pool):
    options = {"pool": "process"} if pool == "process" else {}
    function = async_sync if pool == "tasks" else sync
    return broker.job(function, name="sync", concurrency=2, **options)


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["threads", "tasks", "process"])
def test_finished_manual_run_does_not_hide_a_running_one(deploy_pool, pool):
    broker, job = deploy_pool(declare, pool)
    jobs = broker.jobs
    broker.start()
    jobs.set_schedule("s", job, every="100ms", overlap="skip")
    wait_until((deploy.folder() / "started").exists)
    manual = jobs.run_schedule("s")
    manual.result(TIMEOUT_S)
    finished = time.time()
    wait_until(lambda: jobs.get_schedule("s").next_run.timestamp() > finished + 0.2)
    assert jobs.get_schedule("s").last_job_id == manual.id
    (deploy.folder() / "release").touch()
    wait_until(lambda: jobs.get_schedule("s").last_job_id != manual.id)


declared = deploy.declare_in_worker()
