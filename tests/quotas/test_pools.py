"""Quotas on real pools, in hosts and clients, and across a kill of the host."""

import asyncio
import multiprocessing
import os
import threading
from contextlib import ExitStack, contextmanager

import pytest

import embedq
from embedq import Broker, RetryPolicy
from tests.jobs.deploy import LOCATION, VARIABLE, declare_in_worker, deploy, folder, load
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.quotas import simulated_work

pytestmark = pytest.mark.slow


@pytest.fixture
def job_folder(tmp_path, monkeypatch):
    monkeypatch.setenv(VARIABLE, str(tmp_path))
    return tmp_path


@contextmanager
def only_call():
    """Raise FileExistsError if another call is running, in any process."""
    (marker := folder() / "running").touch(exist_ok=False)
    try:
        yield
    finally:
        marker.unlink()


def work(cost: int) -> int:
    with only_call():
        simulated_work.call_api()
    return cost


async def async_work(cost: int) -> int:
    with only_call():
        await simulated_work.acall_api()
    return cost


def other_work(cost: int) -> int:
    return work(cost)


def declare(broker, pool):
    quota = broker.quota("vendor", concurrency=1, rate="100/h")
    shared = {"quota": quota, "cost": lambda cost: cost, "retry": RetryPolicy(1), "concurrency": 2}
    options = {"pool": "process"} if pool == "processes" else {}
    function = async_work if pool == "tasks" else work
    first = broker.job(function, name="work", queue="first", **shared, **options)
    return quota, first, broker.job(other_work, name="other", queue="second", **shared)


@pytest.mark.parametrize(
    ("pool", "role"),
    [("threads", "client"), ("tasks", "host"), ("tasks", "client"), ("processes", "host")],
)
def test_queues_share_a_quota_on_each_pool(job_folder, pool, role):
    with ExitStack() as stack:
        if role == "client":
            stack.enter_context(Broker(job_folder / "q.db", role="host", durability="normal"))
        broker, (quota, first, second) = deploy(declare, pool, role=role)
        stack.enter_context(broker)
        jobs = (first, second, broker.jobs.named("work", "first"))
        handles = [job.enqueue(5) for _ in range(6) for job in jobs]
        assert [each.result(TIMEOUT_S) for each in handles] == [5] * 18
        refused = jobs[2].enqueue(11)
        wait_until(lambda: "vendor" in str(refused.why_waiting()))
        quota.set(rate="101/h")
        assert refused.result(TIMEOUT_S) == 11


@pytest.mark.parametrize("pool", ["threads", "tasks"])
def test_stopped_worker_keeps_no_reservation(job_folder, pool):
    path = job_folder / "q.db"
    remaining = Broker(path, durability="normal")
    quota = remaining.quota("vendor", rate="10/d")
    cheap = remaining.job(other_work, name="cheap", quota=quota)
    stopping = Broker(path, durability="normal")
    function = async_work if pool == "tasks" else work
    expensive = stopping.job(function, name="expensive", quota=stopping.quota("vendor"), cost=10)
    with remaining, stopping:
        cheap.enqueue(1).result(TIMEOUT_S)
        reserving = expensive.enqueue(1)
        wait_until(lambda: remaining.queue("expensive").stats().group("default").waiters)
        wait_until(lambda: "vendor" in str(reserving.why_waiting()))
        delayed = cheap.enqueue(2)
        wait_until(lambda: "vendor" in str(delayed.why_waiting()) or delayed.status().attempts)
        stopping.stop()
        assert delayed.result(TIMEOUT_S) == 2


def record(number: int) -> None:
    (folder() / f"start-{number}-{os.getpid()}").touch()


def other_record(number: int) -> None:
    record(number)


def declare_recorders(broker):
    quota = broker.quota("vendor", rate="10/d")
    options = {"quota": quota, "cost": 2, "limit_key": lambda number: number}
    first = broker.job(record, name="first", queue="first", **options)
    return quota, first, broker.job(other_record, name="second", queue="second", **options)


def run_host():
    broker, _ = load(role="host")
    with broker:
        (folder() / "ready").touch()
        simulated_work.serve_until_killed()


def test_usage_values_and_holds_survive_a_kill_of_the_host(job_folder, location, monkeypatch):
    monkeypatch.setenv(LOCATION, str(location))
    broker, (quota, *jobs) = deploy(declare_recorders)

    def started():
        return sorted(int(each.name.split("-")[1]) for each in job_folder.glob("start-*"))

    host = multiprocessing.get_context("spawn").Process(target=run_host)
    host.start()
    try:
        wait_until((job_folder / "ready").exists)
        with broker:
            quota.set(rate="12/d")
            quota.hold("1d", key=0)
            held = jobs[0].enqueue(0)
            for number in range(1, 5):
                jobs[number % 2].enqueue(number).result(TIMEOUT_S)
            host.kill()
            host.join()
            for number in (5, 6):
                jobs[number % 2].enqueue(number).result(TIMEOUT_S)
            refused = jobs[1].enqueue(7)
            wait_until(lambda: "vendor" in str(refused.why_waiting()))
            assert started() == [1, 2, 3, 4, 5, 6]
            quota.set(rate="16/d")
            refused.result(TIMEOUT_S)
            assert held.status().attempts == 0
            quota.hold(0, key=0)
            held.result(TIMEOUT_S)
    finally:
        host.kill()
        host.join()
    assert started() == list(range(8))


def test_hold_stops_prefetched_messages(broker):
    quota, queue, seen = broker.quota("vendor", concurrency=100), broker.queue("q", int), []
    queue.put_many(range(1000))

    @queue.consumer(concurrency=1, prefetch=50, quota=quota)
    def handle(number: int):
        seen.append(number)
        if number == 510:
            quota.hold("1d")

    wait_until(lambda: len(seen) > 510 and queue.stats().group("default").waiters)
    assert seen == list(range(511))
    quota.hold(0)
    queue.join(TIMEOUT_S)
    assert seen == list(range(1000))


def test_timed_out_thread_keeps_its_slot(broker):
    quota, may_return = broker.quota("vendor", concurrency=1), threading.Event()

    @broker.job(queue="first", quota=quota, timeout="50ms", retry=RetryPolicy(1))
    def stuck() -> None:
        may_return.wait(TIMEOUT_S)

    @broker.job(queue="second", quota=quota)
    def check() -> bool:
        return may_return.is_set()

    handle = stuck.enqueue()
    try:
        wait_until(lambda: broker.backend.group(broker.backend.queue("first")).timed_out)
        later = check.enqueue()
        wait_until(lambda: "vendor" in str(later.why_waiting()))
    finally:
        may_return.set()
    assert later.result(TIMEOUT_S)
    wait_until(lambda: handle.status().state == "failed")


@pytest.mark.parametrize("has_task", [False, True])
def test_async_parent_does_not_block_its_child_in_another_queue(broker, has_task):
    quota = broker.quota("vendor", concurrency=1)

    @broker.job(queue="children", quota=quota)
    async def child() -> int:
        return 1

    async def heartbeat():
        for _ in range(100_000 if has_task else 0):
            await asyncio.sleep(0.01)

    @broker.job(queue="parents", quota=quota)
    async def parent() -> list[int]:
        task = asyncio.create_task(heartbeat())
        try:
            return await embedq.agather("all", [child.call()])
        finally:
            task.cancel()

    assert parent.enqueue().result(TIMEOUT_S) == [1]


declared = declare_in_worker()
