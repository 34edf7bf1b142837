"""A step in another thread is stored in its own job, or is refused."""

import asyncio
import weakref
from concurrent.futures import ThreadPoolExecutor, as_completed, wait
from contextlib import nullcontext
from contextvars import Context, copy_context
from functools import partial
from itertools import takewhile
from queue import SimpleQueue
from threading import Event, Thread, main_thread
from types import SimpleNamespace

import pytest

from embedq import (
    Broker,
    JobFailed,
    RetryPolicy,
    UsageError,
    astep,
    current_job,
    patched,
    sleep,
    step,
)
from embedq.support.frames import innermost_frames, walk
from embedq.testing import Sandbox
from embedq.workers.reporting.running_job import RUNNING_JOBS
from tests.polling import wait_until
from tests.processes import TIMEOUT_S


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


def in_request_thread(function):
    """Call a function as a web server would, in an executor that no job refers to."""
    results = []
    thread = Thread(target=lambda: results.append(in_thread(function)))
    thread.start()
    thread.join()
    return results[0]


def test_direct_call_just_calls_its_steps_while_another_job_runs(broker, run):
    plain, coroutine = broker.job(total), broker.job(async_total)
    calls = [plain, lambda: asyncio.run(coroutine())]
    assert run(lambda: [*map(in_request_thread, calls)]) == [3, 3]


def test_direct_call_in_the_executor_of_a_job_is_refused(broker, run):
    plain = broker.job(total)
    with pytest.raises(JobFailed, match=r"current_job\(\)\.step"):
        run(lambda: in_thread(plain))


def test_patched_works_inside_the_step_method(run):
    assert run(lambda: in_thread(current_job().step, "outer", patched, "new")) is True


def test_patched_in_a_thread_without_a_job_is_refused(run):
    with pytest.raises(JobFailed, match="does not know which job"):
        run(lambda: in_thread(patched, "new"))


def test_consumer_just_calls_its_steps_while_a_job_runs(broker):
    queue, results = broker.queue("numbers"), SimpleQueue()

    @queue.consumer
    def consume(text: str):
        results.put(step("parse", int, text))

    @broker.job
    def job() -> int:
        queue.put("7")
        return results.get(timeout=TIMEOUT_S)

    with broker:
        assert job.enqueue().result(TIMEOUT_S) == 7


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


@pytest.fixture
def request_in_executor(broker):
    """Calls a job directly in an executor that the running job does not refer to."""
    return partial(in_request_thread, broker.job(total))


@pytest.mark.usefixtures("paused_gc")
def test_direct_call_does_not_keep_the_values_of_a_running_job(broker, request_in_executor):
    def replace():
        value = set()
        reference = weakref.ref(value)
        with ThreadPoolExecutor(1):
            request_in_executor()
        value = None
        return reference() is None

    def leave():
        value = set()
        with ThreadPoolExecutor(1):
            request_in_executor()
        return weakref.ref(value)

    job = broker.job(lambda: [replace(), leave()() is None], name="job")
    with broker:
        assert job.enqueue().result(TIMEOUT_S) == [True, True]


def test_direct_call_does_not_change_the_namespace_of_a_running_job(run, request_in_executor):
    def with_locals():
        namespace = locals()
        with ThreadPoolExecutor(1):
            request_in_executor()
        return sorted(namespace)

    def with_dir():
        with ThreadPoolExecutor(1):
            request_in_executor()
        return dir()

    assert run(lambda: [with_locals(), with_dir()]) == [["request_in_executor"]] * 2


WAITS = {
    "result": lambda futures: futures[0].result(),
    "exception": lambda futures: futures[0].exception(),
    "wait": wait,
    "as_completed": lambda futures: list(as_completed(futures)),
    "shutdown": lambda _: None,
}


@pytest.mark.parametrize("way", WAITS)
def test_direct_call_in_an_executor_that_a_job_waits_for_is_refused(broker, run, way):
    """The job has no variable for the executor, and the call that it waits for can be another."""
    plain, has_ended = broker.job(total), Event()
    services = SimpleNamespace(pool=ThreadPoolExecutor(2), futures=[])

    def call():
        try:
            wait_until(is_waiting, description="the job waits")
            return plain()
        finally:
            has_ended.set()

    def is_waiting():
        stack = walk(innermost_frames()[main_thread().ident])
        return way in [each.f_code.co_name for each in takewhile(is_in_wait, stack)]

    def is_in_wait(frame):
        return frame.f_code.co_name not in {"job", "submit"}

    def job():
        services.futures += map(services.pool.submit, [has_ended.wait, call])
        WAITS[way](services.futures)
        services.pool.shutdown()

    run(job)
    with pytest.raises(UsageError, match=r"current_job\(\)\.step"):
        services.futures[1].result()
