"""`JobHandle.run_now` and the actions on a selection of jobs."""

import asyncio
import random
import signal
import subprocess
import sys
import threading

import pytest

from embedq import Broker, Delivery, InvalidOption, JobNotFound
from embedq.testing import Sandbox
from tests.jobs.backoffs import DAILY
from tests.polling import wait_until
from tests.processes import TIMEOUT_S


@pytest.fixture
def box():
    with Sandbox() as active:
        yield active


@pytest.fixture
def app(box, path):
    return Broker(path)


def declare(broker, calls, **options):
    """Declare a job that records its argument, and fails the first time if that is negative."""

    @broker.job(**{"name": "work", "retry": DAILY, **options})
    def work(n):
        calls.append(n)
        if n < 0 and calls.count(n) == 1:
            raise OSError("first attempt")
        return n

    return work


@pytest.mark.parametrize("key", [None, "k"])
def test_delayed_and_retrying_jobs_run_once_without_waiting(app, box, key):
    calls, started = [], box.now
    handle = declare(app, calls).using(delay="1d", ordering_key=key).enqueue(-1)
    for attempts, state in enumerate(["delayed", "retrying"]):
        box.run_until_idle()
        assert (handle.status().state, len(calls)) == (state, attempts)
        assert handle.run_now() is True
        assert handle.status().run_at == started
    box.run_until_idle()
    assert (handle.status().state, handle.status().attempts, box.now) == ("succeeded", 2, started)
    assert handle.run_now() is False
    box.advance("23h")
    box.advance("2d")
    assert calls == [-1, -1]
    with pytest.raises(JobNotFound):
        handle.run_now()


def test_job_does_not_overtake_its_ordering_key(app, box):
    calls = []
    job = declare(app, calls).using(delay="1d", ordering_key="k")
    first, second, third = map(job.enqueue, (1, 2, 3))
    assert second.run_now()
    box.run_until_idle()
    assert calls == []
    first.run_now()
    box.run_until_idle()
    assert (calls, third.status().state) == ([1, 2], "delayed")


def test_rate_limit_and_priority_still_apply(app, box):
    calls = []
    job = declare(app, calls, rate="1/h")
    ids = [job.using(delay="1d", priority=n).enqueue(n).id for n in (1, 2, 3)]
    assert app.jobs.run_now(ids) == ids
    box.run_until_idle()
    assert calls == [3]
    box.advance("3h")
    assert calls == [3, 2, 1]


def test_every_group_receives_a_delayed_call_once(idle, clock):
    job = declare(idle, [])
    queue = idle.queue(job.queue)
    queue.get_many(1, timeout=0, group="audit")
    job.using(delay="1h").enqueue(1).run_now()
    for expected in (1, 0):
        for group in ("default", "audit"):
            assert len(queue.get_many(5, timeout=0, group=group, auto_ack=True)) == expected
        clock.advance(7200)


@pytest.mark.parametrize("seed", range(4))
def test_jobs_beyond_the_ready_index_run_exactly_once(path, clock, seed):
    choose = random.Random(seed)
    broker = Broker(path, clock=clock, durability="normal")
    job = declare(broker, [])
    queue = broker.queue(job.queue)
    job.enqueue(0).cancel()
    (group,) = broker.backend.groups()
    group.index._head_max = broker.backend.load_chunk = 2
    group.index.reset(group.floor)

    def drain(settle):
        seen = []
        while batch := queue.get_many(3, timeout=0):
            seen += [each.id for each in batch]
            for each in batch:
                settle(each)
        return sorted(seen)

    ids = [job.using(delay=choose.randint(10, 999)).enqueue(n).id for n in range(30)]
    retry, ack = (lambda each: each.nack(delay=choose.randint(2000, 3000))), Delivery.ack
    for settle, seconds in ((retry, 1000), (ack, 5000)):
        early = sorted(choose.sample(ids, 12))
        assert drain(settle) == []
        assert broker.jobs.run_now(early) == early
        assert drain(settle) == early
        clock.advance(seconds)
        assert drain(settle) == sorted(set(ids) - set(early))
    assert queue.stats().length == 0
    broker.stop()


@pytest.mark.parametrize("role", ["host", "client", "async"])
def test_idle_worker_is_woken(path, role):
    with Broker(path, durability="normal") as broker, Broker(path, role="client") as client:
        job_id = declare(broker, []).using(delay="1d").enqueue(-1).id
        handle = (broker if role == "host" else client).get_job(job_id)
        for state in ("delayed", "retrying"):
            wait_until(lambda: handle.status().state == state)  # noqa: B023
            assert asyncio.run(handle.arun_now()) if role == "async" else handle.run_now()
        assert handle.result(TIMEOUT_S) == -1


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [{}, {"concurrency_per_key": 1, "limit_key": lambda n: str(n % 5)}],
    ids=["plain", "limited"],
)
def test_jobs_run_once_per_attempt_while_the_index_is_refilled(path, options):
    calls, broker = [], Broker(path, durability="normal")
    job = declare(broker, calls, concurrency=3, **options)
    numbers = range(-100, 100)
    later = (
        job.using(delay=86_400 + n, ordering_key=f"k{n}" if n % 9 == 0 else None) for n in numbers
    )
    handles = broker.jobs.enqueue_many(
        each.call(n) for each, n in zip(later, numbers, strict=True)
    )
    (group,) = broker.backend.groups()
    group.index._head_max = broker.backend.load_chunk = 4
    group.index.reset(group.floor)

    def run_all():
        for handle in random.sample(handles, len(handles)):
            handle.run_now()
        return broker.jobs.counts()["succeeded"] == len(handles)

    with broker:
        wait_until(run_all)
    assert sorted(calls) == sorted([*numbers, *range(-100, 0)])


def test_job_precedes_prefetched_jobs(path):
    calls, reached, proceed = [], threading.Event(), threading.Event()
    broker = Broker(path, durability="normal")

    @broker.job(concurrency=1)
    def work(n):
        calls.append(n)
        if n == 300:
            reached.set()
            assert proceed.wait(TIMEOUT_S)

    urgent = work.using(delay="1d").enqueue(-1)
    last = broker.jobs.enqueue_many(map(work.call, range(400)))[-1]
    with broker:
        assert reached.wait(TIMEOUT_S)
        assert urgent.run_now()
        proceed.set()
        last.result(TIMEOUT_S)
    assert calls == [*range(301), -1, *range(301, 400)]


@pytest.mark.slow
def test_run_now_survives_a_kill(path):
    program = (
        "import embedq, os, sys\n"
        "job = embedq.Broker(sys.argv[1]).job(abs, name='work')\n"
        "delayed, retried = job.using(delay='1d').enqueue(1), job.enqueue(2)\n"
        "job.producer._broker.queue('work').get(timeout=0).nack(delay='1d')\n"
        "assert delayed.run_now() and retried.run_now()\n"
        "os.kill(os.getpid(), 9)"
    )
    killed = subprocess.run([sys.executable, "-c", program, path], timeout=TIMEOUT_S, check=False)
    assert killed.returncode == -signal.SIGKILL
    calls = []
    with Broker(path) as broker:
        declare(broker, calls)
        wait_until(lambda: sorted(calls) == [1, 2])


def test_actions_on_a_selection_skip_jobs_in_other_states(app, box):
    job = declare(app, [])
    failed, done = job.using(max_attempts=1).enqueue(-1), job.enqueue(1)
    box.run_until_idle()
    delayed = job.using(delay="1d").enqueue(2)
    ids = [failed.id, done.id, delayed.id, delayed.id]
    assert app.jobs.run_now(ids) == [delayed.id]
    assert app.jobs.cancel(ids) == [delayed.id]
    assert app.jobs.redrive(ids) == [failed.id]
    assert app.jobs.redrive(ids) == app.jobs.run_now([]) == []
    with pytest.raises(InvalidOption):
        app.jobs.cancel(failed.id)
    with pytest.raises(JobNotFound):
        app.jobs.cancel([failed.id, "4711"])
    assert failed.result() == -1
