"""The warning about a step in a thread that lacks the job's context."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from itertools import count

import pytest

from embedq import Broker, current_job, sleep, step
from embedq.jobs import context
from embedq.testing import Sandbox
from embedq.workers.running_job import RUNNING_JOBS


@pytest.fixture
def run(path, monkeypatch):
    monkeypatch.setattr(context, "_unstored_steps", count())
    RUNNING_JOBS.clear()  # earlier tests may have abandoned threads
    broker = Broker(path)
    with Sandbox():
        yield lambda function: broker.job(function, name="job").enqueue().result()


def in_thread(function, name):
    with ThreadPoolExecutor(1) as pool:
        # In free-threaded builds, a thread inherits the context.
        return pool.submit(Context().run, function, name, lambda: 1).result()


def unstored():
    return in_thread(step, "first") + in_thread(step, "second")


async def async_unstored():
    return unstored()


def stored():
    in_thread(current_job().step, "stored")
    sleep("pause", 0)


async def async_stored():
    await asyncio.to_thread(step, "stored", lambda: 1)


@pytest.mark.parametrize("function", [unstored, async_unstored])
def test_first_unstored_step_logs_a_warning(run, caplog, function):
    in_thread(step, "before")
    assert run(function) == 2
    assert [(each.levelname, each.args[0]) for each in caplog.records] == [("WARNING", "first")]


@pytest.mark.parametrize("function", [stored, async_stored])
def test_no_warning_for_a_stored_step_or_after_the_job(run, caplog, function):
    run(function)
    in_thread(step, "after")
    assert not caplog.records


def test_no_warning_on_the_main_thread(run, caplog):
    run(lambda: Context().run(step, "direct", lambda: 1))
    assert not caplog.records
