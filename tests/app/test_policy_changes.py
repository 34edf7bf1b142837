"""A queue's new retry policy applies to the next call in every pool, within its concurrency."""

import asyncio
import os
import random
from contextlib import ExitStack

import pytest

from embedq import Broker, RetryPolicy
from tests.jobs.deploy import LOCATION, VARIABLE, declare_in_worker, deploy, folder
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

FATAL = RetryPolicy(3, base=0, give_up_on=ValueError)


def record(event):
    with (folder() / "events").open("a") as file:
        file.write(f"{event}\n")


def events():
    return (folder() / "events").read_text().splitlines()


def fails(name: str):
    record(f"start {name}")
    if name == "slow":
        wait_until((folder() / "continue").exists)
    record(f"end {name}")
    raise ValueError("declined")


async def fails_async(name: str):
    await asyncio.to_thread(fails, name)


def fails_in_batch(names: list[str]):
    fails(*names)


HANDLERS = [
    pytest.param("consumer", fails, {}, id="thread"),
    pytest.param("consumer", fails_async, {}, id="async"),
    pytest.param("consumer", fails_in_batch, {"batch": 1}, id="batch"),
    pytest.param("job", fails, {}, id="job"),
]
KINDS = ["consumer", "job"]


def declare(broker, kind, function, options):
    if kind == "job":
        return broker.job(function, name="j", queue="q", concurrency=1, **options).enqueue
    broker.queue("q").consumer(function, concurrency=1, **options)
    return broker.queue("q").put


@pytest.fixture(params=["host", pytest.param("client", marks=pytest.mark.slow)])
def database(request, location, tmp_path, monkeypatch):
    monkeypatch.setenv(VARIABLE, str(tmp_path))
    monkeypatch.setenv(LOCATION, os.fspath(location))
    (tmp_path / "events").touch()
    with ExitStack() as stack:
        if request.param == "client":
            stack.enter_context(Broker(location, durability="normal"))
        yield


def change_during_a_call(kind, function, options, observe_s):
    broker, put = deploy(declare, kind, function, options)
    queue = broker.queue("q", retry=RetryPolicy(3, base=0))
    with broker:
        put("slow")
        wait_until(events)
        broker.queue("q", retry=RetryPolicy(4))
        broker.queue("q", retry=FATAL)
        put("next")
        with pytest.raises(TimeoutError):
            queue.join(observe_s)
        during_the_call = events()
        (folder() / "continue").touch()
        queue.join(TIMEOUT_S)
    assert during_the_call == ["start slow"]
    # The running call has kept its policy, and each later one has the new policy.
    assert (events().count("start slow"), events().count("start next")) == (2, 1)


@pytest.mark.parametrize(("kind", "function", "options"), HANDLERS)
def test_new_policy_starts_no_call_beside_a_running_one(database, kind, function, options):
    change_during_a_call(kind, function, options, observe_s=0.2)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_new_policy_starts_no_worker_beside_a_busy_one(database, kind):
    change_during_a_call(kind, fails, {"pool": "process"}, observe_s=2)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_starting_or_idle_worker_starts_no_call_with_the_old_policy(database, kind, caplog):
    broker, put = deploy(declare, kind, fails, {"pool": "process"})
    with broker:
        for name, policy in [("starting", FATAL), ("idle", RetryPolicy(2, base=0))]:
            queue = broker.queue("q", retry=policy)
            put(name)
            queue.join(TIMEOUT_S)
    assert (events().count("start starting"), events().count("start idle")) == (1, 2)
    assert "before it was ready" not in caplog.text


def test_client_does_not_use_the_global_random_generator(location):
    with Broker(location), Broker(location, role="client") as client:
        before = random.getstate()
        client.queue("q").consumer(lambda body: 1 / body, timeout="1m")
        queue = client.queue("q", retry=RetryPolicy(2, base="1ms"))
        queue.put(0)
        wait_until(queue.dead.list)
        assert random.getstate() == before


WORKER = declare_in_worker()
