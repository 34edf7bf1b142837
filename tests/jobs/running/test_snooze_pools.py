"""`Snooze` on real pools, in hosts and clients, and across a kill."""

import multiprocessing
import os
import signal
from contextlib import ExitStack

import pytest

from embedq import Broker, Delivery, RetryPolicy, Snooze, astep, step
from tests.jobs.deploy import declare_in_worker, deploy, folder, load
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

pytestmark = pytest.mark.slow


def call_api(name):
    """Snooze for a day in the first call with a name."""
    if not (marker := folder() / name).exists():
        marker.touch()
        raise Snooze("1d")
    return name


def work():
    return [call_api("job"), step("call", call_api, "step")]


async def async_work():
    return [call_api("job"), await astep("call", call_api, "step")]


def declare(broker, pool):
    options = {"pool": "process"} if pool == "processes" else {}
    function = async_work if pool == "tasks" else work
    return broker.job(function, name="work", retry=RetryPolicy(1), **options)


def finish(handle):
    for count, state in enumerate(["delayed", "suspended"], 1):
        wait_until(lambda state=state: handle.status().state == state)
        assert handle.status().snoozes == count
        assert handle.run_now()
    assert handle.result(TIMEOUT_S) == ["job", "step"]
    status = handle.status()
    assert (status.attempts, status.snoozes, status.failures) == (1, 2, [])


@pytest.mark.parametrize("pool", ["processes", "threads", "tasks"])
def test_job_and_step_snooze_on_each_pool(deploy_pool, pool):
    broker, job = deploy_pool(declare, pool)
    broker.start()
    finish(job.enqueue())


@pytest.mark.parametrize("role", ["client", "host"])
def test_prefetched_messages_snooze_without_an_attempt(path, role):
    seen = []
    with ExitStack() as stack:
        if role == "client":
            stack.enter_context(Broker(path, role="host", durability="normal"))
        broker = Broker(path, role=role, durability="normal")
        queue = broker.queue("q", max_attempts=1)
        queue.put_many(range(500))

        @queue.consumer(concurrency=1)
        def handle(number: int, delivery: Delivery):
            seen.append((number, delivery.attempt))
            if number % 50 == 49 and seen.count((number, 1)) < 3:
                raise Snooze(0)

        with broker:
            queue.join(TIMEOUT_S)
            assert queue.dead.list() == []
    assert sorted(seen) == [(n, 1) for n in range(500) for _ in range(3 if n % 50 == 49 else 1)]


def snooze_and_die():
    broker, job = load()
    broker.start()
    handle = job.enqueue()
    wait_until(lambda: handle.status().snoozes)
    os.kill(os.getpid(), getattr(signal, "SIGKILL", signal.SIGTERM))


def test_snooze_survives_a_kill(job_folder):
    broker, _ = deploy(declare, "threads")
    process = multiprocessing.get_context("spawn").Process(target=snooze_and_die)
    process.start()
    process.join(TIMEOUT_S)
    with broker:
        (status,) = broker.jobs.list()
        finish(broker.get_job(status.id))


declared = declare_in_worker()
