"""A call that enqueues its successor with its own unique key."""

import asyncio
import multiprocessing
import os
import signal
import sqlite3
from contextlib import closing

import pytest

from embedq import Broker, QueueFull, Reject, RetryPolicy, current_job, gather, sleep
from embedq.testing import Sandbox
from tests.jobs import deploy
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

HOURLY = RetryPolicy(base="1h", cap="1h", jitter="none")


class Chain:
    """A job whose first call runs `first`. `finished` lists the calls that have returned."""

    def __init__(self, sandbox):
        self.sandbox = sandbox
        self.broker = Broker("app.db")
        self.finished = []

    def start(self, first):
        @self.broker.job(name="poll", retry=HOURLY)
        def poll(number: int):
            if number == 1:
                first()
            self.finished.append(number)

        self.poll = poll.using(unique_key="feed")
        handle = self.poll.enqueue(1)
        self.sandbox.run_until_idle()
        return handle


@pytest.fixture
def chain(sandbox_storage):
    with Sandbox() as sandbox:
        yield Chain(sandbox)


def fail_once():
    if current_job().attempt == 1:
        raise OSError


@pytest.mark.parametrize("method", ["enqueue", "aenqueue", "enqueue_many", "aenqueue_many"])
def test_retries_and_other_callers_get_the_one_successor(chain, method):
    def first():
        if method.endswith("many"):
            stored = getattr(chain.broker.jobs, method)([chain.poll.call(2), chain.poll.call(3)])
        else:
            stored = getattr(chain.poll, method)(2)
        stored = asyncio.run(stored) if method.startswith("a") else stored
        handles.extend(stored if isinstance(stored, list) else [stored, chain.poll.enqueue(3)])
        fail_once()

    handles = []
    handle = chain.start(first)
    chain.sandbox.advance("30m")
    handles.append(chain.poll.enqueue(4))
    assert (handle.status().state, chain.finished) == ("retrying", [])
    assert handle.id in str(handles[0].why_waiting())
    chain.sandbox.advance("1d")
    assert [each.duplicate for each in handles] == [False, True, True, True, True]
    assert {each.id for each in handles} == {handles[0].id} != {handle.id}
    assert chain.finished == [1, 2]


def test_successor_waits_for_a_suspended_call_without_a_limit(chain):
    def first():
        chain.poll.enqueue(2)
        sleep("pause", "1d")

    chain.start(first)
    chain.sandbox.advance("12h")
    assert chain.finished == []
    chain.sandbox.advance("1d")
    assert chain.finished == [1, 2]


@pytest.mark.parametrize("ending", ["cancel", "expire", "purge"])
def test_key_returns_to_the_call_if_its_successor_ends_first(chain, ending):
    def first():
        successors.append(chain.poll.using(ttl="10m").enqueue(2))
        fail_once()

    successors = []
    handle = chain.start(first)
    if ending == "cancel":
        successors[0].cancel()
    chain.sandbox.advance("30m")
    if ending == "purge":
        assert chain.broker.queue("poll").dead.purge(all=True) == 1
    assert chain.poll.enqueue(3).id == handle.id
    chain.sandbox.advance("1d")
    assert chain.finished == [1, 2]


def test_successor_of_a_cancelled_call_runs(chain):
    handle = chain.start(lambda: (chain.poll.enqueue(2), fail_once()))
    handle.cancel()
    chain.sandbox.run_until_idle()
    assert chain.finished == [2]


def test_call_that_is_cancelled_while_it_runs_ends_the_chain(chain):
    def first():
        chain.broker.get_job(current_job().id).cancel(force=True)
        successors.append(chain.poll.enqueue(2))

    successors = []
    handle = chain.start(first)
    assert [(each.id, each.duplicate) for each in successors] == [(handle.id, True)]
    assert not chain.poll.enqueue(3).duplicate


def test_failed_call_can_be_redriven_once_its_successor_has_finished(chain):
    def first():
        chain.poll.using(delay="1h").enqueue(2)
        if not chain.finished:
            raise Reject("the feed is offline")

    handle = chain.start(first)
    assert chain.broker.jobs.redrive([handle.id]) == []
    chain.sandbox.advance("2h")
    assert chain.broker.jobs.redrive([handle.id]) == [handle.id]
    chain.sandbox.advance("2h")
    assert chain.finished == [2, 1, 2]


def test_another_job_gets_a_duplicate(chain):
    other = chain.broker.job(lambda: chain.poll.enqueue(2).id, name="other")
    handle = chain.start(fail_once)
    assert other.using(unique_key="feed").enqueue().result() == handle.id


def test_successor_needs_space_in_a_full_queue(chain):
    def first():
        try:
            chain.poll.enqueue(2)
        except QueueFull:
            chain.finished.append("full")

    chain.broker.queue("poll", max_length=1, when_full="reject")
    chain.start(first)
    assert chain.finished == ["full", 1]


def test_gather_of_the_successor_fails_instead_of_waiting_forever(chain):
    def first():
        chain.poll.enqueue(2)
        gather("next", [chain.poll.call(3)])

    assert chain.start(first).status().state == "failed"


def test_successor_in_an_outbox_is_stored_while_the_call_is_unfinished(chain, tmp_path):
    def connect():
        return sqlite3.connect(tmp_path / "shop.db")

    def first():
        with closing(connect()) as connection, connection:
            chain.poll.using(transaction=connection).enqueue(2)
        chain.broker.transactions.outboxes.relay_now()
        fail_once()

    chain.broker.outbox(connect).create_table()
    chain.start(first)
    chain.sandbox.advance("1d")
    assert chain.finished == [1, 2]


def record(event):
    with (deploy.folder() / "events").open("a") as file:
        file.write(f"{event} ")


def events():
    return (deploy.folder() / "events").read_text().split()


JOBS = {}


def enqueue_next(number):
    """Return a barrier. When it has run, a free worker has passed over the successor."""
    record(f"start{number}")
    if number < 3:
        JOBS["poll"].using(unique_key="feed").enqueue(number + 1)
    return JOBS["barrier"].enqueue()


def sync_poll(number: int):
    enqueue_next(number).result(TIMEOUT_S)
    if multiprocessing.parent_process() and (number, current_job().attempt) == (2, 1):
        os.kill(os.getpid(), getattr(signal, "SIGKILL", signal.SIGTERM))
    record(f"end{number}")


async def async_poll(number: int):
    await enqueue_next(number).aresult(TIMEOUT_S)
    record(f"end{number}")


def sync_barrier():
    pass


async def async_barrier():
    pass


def declare_chain(broker, pool):
    options = {"queue": "polls", "concurrency": 2, "retry": RetryPolicy(base=0.01)}
    if pool == "process":
        options["pool"] = pool
    is_async = pool == "async"
    JOBS["barrier"] = broker.job(async_barrier if is_async else sync_barrier, **options)
    JOBS["poll"] = broker.job(async_poll if is_async else sync_poll, **options)
    return JOBS["poll"]


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["thread", "async", "process"])
def test_calls_of_a_chain_run_one_after_another(deploy_pool, pool):
    broker, poll = deploy_pool(declare_chain, pool)
    poll.using(unique_key="feed").enqueue(1)
    with broker:
        broker.join(TIMEOUT_S)
    killed = ["start2"] if pool == "process" else []
    assert events() == ["start1", "end1", *killed, "start2", "end2", "start3", "end3"]


@pytest.mark.slow
def test_call_can_wait_for_the_result_of_its_successor(location):
    broker = Broker(location)

    @broker.job(concurrency=2)
    def count(number: int) -> int:
        return number or count.using(unique_key="k").enqueue(1).result(TIMEOUT_S)

    with broker:
        assert count.using(unique_key="k").enqueue(0).result(TIMEOUT_S) == 1


@pytest.mark.slow
def test_successor_still_waits_after_a_restart(location):
    def declare():
        broker = Broker(location)

        @broker.job(name="poll", retry=HOURLY, concurrency=1)
        def poll(number: int):
            if number == 1:
                poll.using(unique_key="feed").enqueue(2)
                fail_once()
            finished.append(number)

        return broker, poll

    finished = []
    broker, poll = declare()
    with broker:
        handle = poll.using(unique_key="feed").enqueue(1)
        wait_until(lambda: handle.status().state == "retrying")
    broker, poll = declare()
    with broker:
        poll.enqueue(9).result(TIMEOUT_S)
        broker.get_job(handle.id).run_now()
        broker.join(TIMEOUT_S)
    assert finished == [9, 1, 2]


@pytest.mark.slow
def test_hook_can_enqueue_the_successor_after_the_function_has_returned(path):
    broker, finished = Broker(path), []
    poll = broker.job(lambda number: finished.append(number), name="poll")  # noqa: PLW0108

    @broker.around_handler
    def commit():
        yield
        if finished == [1]:
            poll.using(unique_key="feed").enqueue(2)

    with broker:
        poll.using(unique_key="feed").enqueue(1)
        broker.join(TIMEOUT_S)
    assert finished == [1, 2]


deploy.declare_in_worker()
