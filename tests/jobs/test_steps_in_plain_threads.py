"""A step in another thread is stored in its own job, or is refused."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from contextvars import Context, copy_context

import pytest

from embedq import Broker, JobFailed, RetryPolicy, UsageError, astep, current_job, sleep, step
from embedq.testing import Sandbox
from embedq.workers.running_job import RUNNING_JOBS


@pytest.fixture
def broker(path):
    RUNNING_JOBS.clear()  # earlier tests may have abandoned threads
    return Broker(path)


@pytest.fixture
def run(broker):
    with Sandbox():
        yield lambda f: broker.job(f, name="job", retry=RetryPolicy(1)).enqueue().result()


def in_thread(function, *args):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *args).result()


@pytest.mark.parametrize("is_async", [False, True])
def test_step_without_a_job_is_refused_before_its_effect(run, is_async):
    paid = []

    def pay():
        if is_async:
            asyncio.run(astep("pay", paid.append, 1))
        else:
            step("pay", paid.append, 1)

    with pytest.raises(JobFailed, match=r"current_job\(\)\.step"):
        run(lambda: in_thread(pay))
    assert paid == []


def test_steps_inside_the_step_method_are_stored(run):
    paid = []

    def pay():
        step("inner", paid.append, 1)
        raise ConnectionError

    def job():
        for _ in range(1 + (not paid)):
            with pytest.raises((ConnectionError, UsageError)):
                in_thread(current_job().step, "outer", pay)
        sleep("pause", 1)

    run(job)
    assert paid == [1]


def test_step_is_called_while_no_job_runs_and_on_the_main_thread(run):
    assert run(lambda: Context().run(step, "direct", int, 1)) == 1
    assert in_thread(step, "after", int, 2) == 2


def total() -> int:
    return step("one", int, 1) + in_thread(current_job().step, "two", int, 2)


async def async_total() -> int:
    return await asyncio.create_task(astep("one", int, 1)) + 2


def test_direct_call_just_calls_its_steps_while_another_job_runs(broker, run):
    plain, coroutine = broker.job(total), broker.job(async_total)
    assert run(lambda: [in_thread(plain), in_thread(lambda: asyncio.run(coroutine()))]) == [3, 3]


@pytest.mark.parametrize("has_hook", [False, True])
def test_context_of_a_job_that_has_succeeded_has_no_job(broker, run, has_hook):
    contexts = []
    if has_hook:
        broker.around_handler(nullcontext)
    run(lambda: contexts.append(copy_context()))
    assert contexts[0].run(current_job).id is None
    assert contexts[0].run(step, "later", int, 1) == 1


def test_shared_pool_does_not_keep_a_running_job(broker, run):
    """In free-threaded builds, the pool's thread inherits the context of the outer job."""

    @broker.job
    def inner() -> str | None:
        return pool.submit(lambda: current_job().id).result()

    def outer():
        pool.submit(int).result()
        return inner.enqueue().result()

    with ThreadPoolExecutor(1) as pool:
        assert run(outer) is None
