"""One workflow with every kind of journal entry, on each pool, in a host and in a client."""

import asyncio
import os
import signal
from contextlib import ExitStack
from datetime import UTC, datetime

import pytest

import embedq
from embedq import Broker, JobCancelled, RetryPolicy
from tests.jobs.deploy import declare_in_worker, deploy, folder
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

pytestmark = pytest.mark.slow

TWICE = RetryPolicy(max_attempts=2, base=0.01)
PAST = datetime(2020, 1, 1, tzinfo=UTC)
jobs = {}


class DeclinedError(Exception):
    def __init__(self, *, code):
        super().__init__(f"declined with sk_{code}")
        self.code = code


def log(event):
    with (folder() / "log").open("a+") as file:
        print(event, file=file)
        file.seek(0)
        return file.read().split().count(event)


def decline(name):
    raise DeclinedError(code=log(name))


def crash_once():
    if log("crash") == 1:
        if jobs["pool"] == "process":
            os.kill(os.getpid(), signal.SIGKILL)
        raise ConnectionError


def order(round_: int) -> None:
    if round_ == 0:
        embedq.step("first", log, "first")
        embedq.continue_as(jobs["order"].call(1))
    for name, step in {"card": embedq.step, "bank": embedq.step.using(retry=TWICE)}.items():
        try:
            step(name, decline, name)
        except DeclinedError as error:
            embedq.step(f"after-{name}", log, f"code-{error.code}")
    embedq.sleep("renewal", until=PAST)
    embedq.step("first", crash_once)
    try:
        embedq.wait_for("never")
    finally:
        embedq.step("undo", log, "undo")


async def aorder(round_: int) -> None:
    if round_ == 0:
        await embedq.astep("first", log, "first")
        await embedq.acontinue_as(jobs["order"].call(1))
    for name, step in {"card": embedq.astep, "bank": embedq.astep.using(retry=TWICE)}.items():
        try:
            await step(name, asyncio.to_thread, decline, name)
        except DeclinedError as error:
            await embedq.astep(f"after-{name}", log, f"code-{error.code}")
    await embedq.asleep("renewal", until=PAST)
    await embedq.astep("first", crash_once)
    try:
        await embedq.await_for("never")
    finally:
        await embedq.astep("undo", log, "undo")


def declare(broker, pool, function):
    jobs["pool"] = pool
    jobs["order"] = broker.job(function, name="order", pool=pool, concurrency=1, retry=TWICE)
    return jobs["order"]


@pytest.mark.parametrize(
    ("pool", "function", "role"),
    [
        (None, order, "host"),
        (None, aorder, "host"),
        (None, order, "client"),
        (None, aorder, "client"),
        ("process", order, "host"),
        ("process", aorder, "client"),
    ],
)
def test_workflow(job_folder, monkeypatch, pool, function, role):
    with ExitStack() as stack:
        if role == "client":
            stack.enter_context(Broker(folder() / "q.db", durability="normal")).wait_until_served()
        monkeypatch.setenv("EMBEDQ_REDACT", r"sk_\d")
        broker, job = deploy(declare, pool, function)
        stack.enter_context(broker)
        handle = job.enqueue(0)
        wait_until(lambda: (wait := handle.status().waiting_for) and wait.name == "never")
        assert asyncio.run(handle.acancel(cleanup=True))
        with pytest.raises(JobCancelled):
            handle.result(TIMEOUT_S)
        errors = broker.backend.admin.job_journal(broker.backend.ids.decode(handle.id)).errors
        broker.join(TIMEOUT_S)
    assert " ".join((folder() / "log").read_text().split()) == (
        "first card code-1 bank bank code-2 crash crash undo"
    )
    assert [b"declined with sk_" in each.error for each in errors] == [True, True]


worker_broker = declare_in_worker()
