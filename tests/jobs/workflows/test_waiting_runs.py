"""A run that a task keeps in memory during a wait uses neither a slot nor its timeout."""

import asyncio
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, asynccontextmanager
from subprocess import PIPE

import pytest

import embedq
from embedq import Broker, RetryPolicy, agather, asleep, astep, await_for, step
from embedq.broker.jobs import suspension
from embedq.jobs.workflows import parked_waits
from embedq.workers.pools import task_pool
from tests.jobs.deploy import declare_in_worker, deploy, folder
from tests.jobs.workflows.conftest import Service
from tests.polling import wait_until
from tests.processes import TIMEOUT_S, kill

#: The options with which a queue runs one call at a time.
LIMITS = {
    "pool": {},
    "shared": {"concurrency": 4, "concurrency_per_key": 1},
    "key": {"concurrency": 4, "concurrency_per_key": 1, "limit_key": lambda *_: "tenant"},
    "fair": {"concurrency_per_key": 1, "limit_key": lambda *_: "tenant", "fair": True},
}


@pytest.fixture
def short_waits(monkeypatch):
    monkeypatch.setattr(parked_waits, "LONG_WAIT_S", 0.05)


async def until(condition):
    while not condition():  # noqa: ASYNC110
        await asyncio.sleep(0.01)


async def with_heartbeat(coroutine):
    """Await a coroutine in a way that never suspends the job."""
    task = asyncio.create_task(coroutine)
    await until(task.done)
    return await task


def reported(broker):
    """Return the slot of each run that the host knows to be waiting."""
    groups = broker.backend.local_engine.groups()
    return [v.slot for g in groups for k, v in g.waiting_runs.copy().items() if k.is_held]


@pytest.mark.parametrize("is_client", [False, True])
@pytest.mark.parametrize("limit", LIMITS)
def test_parent_shares_one_slot_with_its_children(location, limit, is_client):
    broker, runs = Broker(location), []

    @broker.job(**LIMITS[limit])
    async def job(n):
        runs.append(n)
        return n or await with_heartbeat(agather("all", [job.call(1), job.call(2)]))

    with ExitStack() as stack:
        if is_client:
            stack.enter_context(Broker(location, role="host"))
        stack.enter_context(broker)
        handle = job.enqueue(0)
        assert (handle.result(TIMEOUT_S), runs) == ([1, 2], [0, 1, 2])
        assert handle.status().warnings == []


def test_children_that_are_prefetched_finish_before_their_parent(app):
    @app.job(prefetch=64)
    async def job(n):
        calls = map(job.call, range(1, 301))
        return n or sum(await with_heartbeat(agather("all", calls)))

    with app:
        assert job.enqueue(0).result(TIMEOUT_S) == 45_150


class Contest:
    """One slot for three calls: `waiter`, `holder` once that waits, and then `later`."""

    def __init__(self, broker, limit, resume):
        self.events, self.may_resume, self.may_finish = [], threading.Event(), threading.Event()

        @broker.job(name="job", **LIMITS[limit])
        async def job(name):
            self.events.append(name)
            if name == "waiter":
                await resume(self)
            elif name == "holder":
                await until(self.may_finish.is_set)
                self.events.append("finished")

        self.job = job

    def start(self):
        self.waiter = self.job.enqueue("waiter")
        self.job.enqueue("holder")
        wait_until(lambda: "holder" in self.events)
        self.later = self.job.enqueue("later")

    def resume(self):
        self.may_resume.set()
        self.waiter.signal("go")

    def note(self):
        self.events.append("resumed")

    def check(self):
        self.may_finish.set()
        self.later.result(TIMEOUT_S)
        self.waiter.result(TIMEOUT_S)
        assert self.events == ["waiter", "holder", "finished", "resumed", "later"]


@asynccontextmanager
async def during_a_wait(contest):
    stop = asyncio.create_task(await_for("stop"))
    await until(contest.may_resume.is_set)
    yield
    stop.cancel()


async def by_outcome(contest):
    await with_heartbeat(await_for("go"))
    contest.note()


async def by_nested_wait(contest):
    async def inner():
        await await_for("go")
        contest.note()

    await with_heartbeat(astep("outer", inner))


async def by_step(contest):
    async with during_a_wait(contest):
        await astep("step", contest.note)


async def by_thread_step(contest):
    async with during_a_wait(contest):
        await asyncio.to_thread(step, "step", contest.note)


def requests_a_slot(broker):
    (pool,) = broker.holder.runner.pools
    return "requested" in reported(broker) or any(pool._waiting.copy().values())


@pytest.mark.parametrize("limit", ["pool", "shared", "key"])
@pytest.mark.parametrize("resume", [by_outcome, by_nested_wait, by_step, by_thread_step])
def test_run_takes_the_next_free_slot_before_it_continues(app, limit, resume):
    contest = Contest(app, limit, resume)
    with app:
        contest.start()
        contest.resume()
        wait_until(lambda: requests_a_slot(app))
        contest.check()


@pytest.mark.slow
def test_limit_holds_after_a_failover(location, monkeypatch):
    worker, report, responses = Broker(location, role="client"), suspension.report_waiting, []

    def record(*args):
        responses.append((args[-1].slot, result := report(*args)))
        return result

    contest = Contest(worker, "shared", by_outcome)
    with ExitStack() as stack:
        host = stack.enter_context(Broker(location, role="host"))
        stack.enter_context(worker)
        contest.start()
        host.stop()
        monkeypatch.setattr(suspension, "report_waiting", record)
        stack.enter_context(Broker(location, role="host"))
        wait_until(lambda: ("returned", True) in responses)
        contest.resume()
        wait_until(lambda: ("requested", False) in responses)
        contest.check()
        worker.stop()


def test_claim_that_a_resumed_run_precedes_is_released(app):
    events, may_finish = [], threading.Event()

    @app.job(retry=RetryPolicy(1))
    async def job(waits):
        if waits:
            await with_heartbeat(await_for("go"))
            events.append("resumed")
            await until(may_finish.is_set)
        events.append(waits)

    def group():
        return app.backend.admin.queue_stats(job.name).groups[0]

    with app:
        handle = job.enqueue(True)
        wait_until(lambda: reported(app) and group().waiters)
        handle.signal("go")
        wait_until(lambda: events)
        other = job.enqueue(False)
        wait_until(lambda: (group().delivered, group().leased) == (2, 1))
        may_finish.set()
        other.result(TIMEOUT_S)
    assert events == ["resumed", True, False]


def test_backoff_returns_the_slot(app):
    may_succeed = threading.Event()

    def call():
        if not may_succeed.is_set():
            raise ConnectionError

    @app.job
    async def job(waits):
        if waits:
            retrying = astep.using(retry=RetryPolicy(None, base=0.1, cap=0.1, jitter="none"))
            await with_heartbeat(retrying("call", call))
        may_succeed.set()

    with app:
        handle = job.enqueue(True)
        job.enqueue(False)
        handle.result(TIMEOUT_S)


async def by_blocking_step(contest):
    async with during_a_wait(contest):
        step("blocking", contest.note)


def test_step_that_blocks_the_loop_does_not_exceed_the_limit_of_its_key(app):
    contest = Contest(app, "key", by_blocking_step)
    with app:
        contest.start()
        contest.may_resume.set()
        wait_until(lambda: contest.waiter.status().finished)
        contest.may_finish.set()
        contest.later.result(TIMEOUT_S)
        assert "embedq.astep" in contest.waiter.status().error.message
    assert contest.events == ["waiter", "holder", "finished", "later"]


def test_step_that_blocks_the_loop_takes_a_free_slot_of_its_key(app):
    @app.job(**LIMITS["key"])
    async def job():
        stop = asyncio.create_task(await_for("stop"))
        await until(lambda: reported(app) == ["returned"])
        slots = step("blocking", reported, app)
        stop.cancel()
        return slots

    with app:
        assert job.enqueue().result(TIMEOUT_S) == []


def test_step_that_blocks_the_loop_is_reported(app, caplog):
    contest = Contest(app, "pool", by_blocking_step)
    with app:
        contest.start()
        contest.resume()
        contest.waiter.result(TIMEOUT_S)
        contest.may_finish.set()
        assert "step 'blocking' could not wait for a free worker" in caplog.text
    assert contest.events[:3] == ["waiter", "holder", "resumed"]


@pytest.mark.usefixtures("short_waits")
def test_join_and_why_waiting_name_the_task(location, caplog):
    broker = Broker(location, redact=[r"sk_\w+"])

    @broker.job
    async def job():
        asyncio.current_task().set_name("typing sk_1")
        return await with_heartbeat(await_for("go"))

    with broker:
        handle = job.enqueue()
        broker.join(TIMEOUT_S)
        assert handle.status().state == "running"
        for text in (handle.why_waiting(), caplog.text):
            assert "task 'typing " in text
            assert f"{__file__}:" in text
            assert "sk_1" not in text
        assert handle.id in caplog.text
        handle.signal("go", 7)
        broker.join(TIMEOUT_S)
        assert handle.status().result == 7


@pytest.mark.usefixtures("short_waits")
def test_burst_ends_and_releases_the_run(app):
    @app.job(retry=RetryPolicy(1))
    async def job(waits):
        return waits and await with_heartbeat(await_for("go"))

    handle, other = job.enqueue(True), job.enqueue(False)
    assert app.run(0.01, burst=True).released == 1
    assert other.status().state == "succeeded"
    with app:
        handle.signal("go", 7)
        assert handle.result(TIMEOUT_S) == 7


@pytest.mark.usefixtures("short_waits")
@pytest.mark.parametrize("how", ["force", "cleanup"])
def test_cancelled_run_leaves_one_slot(app, how):
    undo = Service()

    @app.job
    async def job(waits):
        try:
            return waits and await with_heartbeat(await_for("go"))
        except embedq.JobCancelled:
            await astep("undo", undo)
            raise

    with app:
        handle = job.enqueue(True)
        app.join(TIMEOUT_S)
        handle.cancel(**{how: True})
        app.join(TIMEOUT_S)
        assert (handle.status().state, undo.calls) == ("cancelled", how == "cleanup")
        (pool,) = app.holder.runner.pools
        wait_until(lambda: (pool.running, pool._free_slots()) == (0, 1))
        assert job.enqueue(False).result(TIMEOUT_S) is False


# Jobs for every pool


async def waiter(seconds=None, *, hangs=False):
    with (folder() / "runs").open("a") as file:
        file.write("x")
    await with_heartbeat(await_for("go") if seconds is None else asleep("pause", seconds))
    if hangs:
        await asyncio.Event().wait()


async def other():
    pass


def blocking():
    pass


def declare(broker, pool, timeout=None, long_wait_s=None):
    if long_wait_s is not None:
        parked_waits.LONG_WAIT_S = long_wait_s
    options = {"queue": "q", "retry": RetryPolicy(1), "concurrency": 1}
    options |= {"pool": "process"} if pool == "process" else {}
    second = broker.job(blocking if pool == "thread" else other, **options)
    return broker.job(waiter, timeout=timeout, **options), second


@pytest.mark.slow
@pytest.mark.usefixtures("job_folder")
@pytest.mark.parametrize("pool", ["async", "thread", "process"])
def test_only_the_time_outside_waits_counts_towards_the_timeout(pool):
    broker, (job, _) = deploy(declare, pool, 1.5)
    with broker:
        job.enqueue(2).result(TIMEOUT_S)
        assert (folder() / "runs").read_text() == "x"
        with pytest.raises(embedq.JobFailed, match=r"1\.5"):
            job.enqueue(0.3, hangs=True).result(TIMEOUT_S)


@pytest.mark.slow
@pytest.mark.usefixtures("job_folder", "short_waits")
@pytest.mark.parametrize("cause", ["thread", "process", "too many"])
def test_run_that_keeps_its_slot_is_suspended_if_other_calls_wait(cause, monkeypatch):
    broker, (job, second) = deploy(declare, cause, None, 0.05)
    if cause == "too many":
        monkeypatch.setattr(task_pool, "WAITING_MAX", 0)
    with broker:
        handle = job.enqueue()
        second.using(delay="1h").enqueue()
        wait_until((folder() / "runs").exists)
        for _ in range(3):  # A delayed call does not count as waiting.
            time.sleep(parked_waits.LONGEST_POLL_S)
            assert handle.status().state == "running"
        second.enqueue().result(TIMEOUT_S)
        assert handle.status().state == "suspended"
        assert "task 'waiter'" in handle.why_waiting()
        handle.signal("go")
        handle.result(TIMEOUT_S)


FAMILY = """
import asyncio, sys, embedq
broker = embedq.Broker(sys.argv[1])

@broker.job(name="job")
async def job(is_parent):
    if is_parent:
        task = asyncio.create_task(embedq.agather("child", [job.call(False)]))
        while not task.done():
            await asyncio.sleep(0.01)
    print("running", flush=True)
    await asyncio.sleep(3600)

with broker:
    print(job.enqueue(True).id, flush=True)
    sys.stdin.read()
"""


@pytest.mark.slow
def test_parent_does_not_block_a_child_that_the_same_crash_has_interrupted(path):
    command = [sys.executable, "-c", FAMILY, str(path)]
    with subprocess.Popen(command, stdin=PIPE, stdout=PIPE, text=True) as process:
        try:
            (id_,) = {process.stdout.readline().strip() for _ in range(2)} - {"running"}
        finally:
            kill(process)
    broker = Broker(path)

    @broker.job(name="job")
    async def job(is_parent):
        return is_parent and await with_heartbeat(agather("child", [job.call(False)]))

    with broker:
        handle = broker.get_job(id_)
        assert (handle.result(TIMEOUT_S), handle.status().warnings) == ([False], [])


worker_broker = declare_in_worker()
