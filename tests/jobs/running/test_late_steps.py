"""A step that finishes after a timeout is stored, unless it was interrupted or superseded."""

import asyncio
import subprocess
import sys
import threading
from contextlib import ExitStack, closing, suppress
from contextvars import copy_context
from sqlite3 import connect

import pytest

from embedq import Broker, RetryPolicy, StaleLease, astep, current_job, step
from embedq.broker.jobs.suspension import WaitRequest
from embedq.jobs.context import JobContext
from embedq.jobs.workflows.run_end import end_delivery
from embedq.workers.calling.invocation import Invocation
from tests.jobs.deploy import declare_in_worker, deploy, folder
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

IS_OVERDUE = Invocation.is_overdue


def allow_timeout():
    (folder() / current_job().id).touch()


def is_overdue_once_allowed(invocation, now):
    """Move the deadline until the step has started, which can take long on a busy machine."""
    is_allowed = any((folder() / each.id).exists() for each in invocation.deliveries)
    if not is_allowed and invocation.deadline is not None and invocation.deadline <= now:
        invocation.deadline = now + LIMIT_S
    return IS_OVERDUE(invocation, now)


@pytest.fixture
def timeouts_in_steps(job_folder, monkeypatch):
    monkeypatch.setattr(Invocation, "is_overdue", is_overdue_once_allowed)


def pay():
    """Return after the timeout, as a function that knows nothing about it would."""
    delivery = current_job()._delivery
    allow_timeout()
    deadline = delivery.backend.monotonic() + LIMIT_S
    wait_until(lambda: delivery.cancelled or delivery.backend.monotonic() > deadline)
    return "receipt"


async def apay():
    return pay()


def in_a_step():
    step("pay", pay)


def in_another_thread():
    thread = threading.Thread(target=copy_context().run, args=(pay_quietly,))
    thread.start()
    thread.join()


def pay_quietly():
    with suppress(StaleLease):
        step("pay", pay)


async def on_the_loop():
    await astep("pay", apay)


async def in_a_thread_of_the_loop():
    await asyncio.to_thread(step, "pay", pay)


async def in_a_shielded_task():
    task = asyncio.create_task(astep("pay", asyncio.to_thread, pay))
    try:
        await asyncio.shield(task)
    finally:
        await task


async def withdraw_cancellation():
    try:
        allow_timeout()
        await asyncio.Event().wait()
    except asyncio.CancelledError:
        asyncio.current_task().uncancel()


async def uncancels():
    await astep("fallback", withdraw_cancellation)


async def ignore_cancellation():
    with suppress(asyncio.CancelledError):
        allow_timeout()
        await asyncio.Event().wait()


async def falls_back_in_a_child_task():
    await asyncio.gather(astep("fallback", ignore_cancellation))


def catch_exception():
    with suppress(TimeoutError):
        allow_timeout()
        threading.Event().wait(TIMEOUT_S)


def catches_the_timeout():
    step("fallback", catch_exception)


def wait_for_a_subprocess():
    command = [sys.executable, "-Sc", f"import time; time.sleep({TIMEOUT_S})"]
    with subprocess.Popen(command) as process:
        allow_timeout()
        return process.wait()


async def loses_its_subprocess():
    done = asyncio.ensure_future(asyncio.to_thread(step, "fallback", wait_for_a_subprocess))
    try:
        await asyncio.shield(done)
    finally:
        await done


LIMIT_S = 0.2
ASYNC = [on_the_loop, in_a_thread_of_the_loop, in_a_shielded_task]
FALLBACKS = [uncancels, falls_back_in_a_child_task]
#: For each pool, the jobs whose step finishes, and those whose step is interrupted.
POOLS = {
    "asyncio": (ASYNC, FALLBACKS),
    "thread": ([in_a_step, in_another_thread, *ASYNC], FALLBACKS),
    "process": (
        [in_another_thread, *ASYNC],
        [*FALLBACKS, catches_the_timeout, loses_its_subprocess],
    ),
}


def declare(broker, pool):
    options = {"pool": "process"} if pool == "process" else {}
    retry = RetryPolicy(max_attempts=1)
    return {
        function: broker.job(function, queue="q", timeout=LIMIT_S, retry=retry, **options)
        for functions in POOLS[pool]
        for function in functions
    }


def time_out(job):
    handle = job.enqueue()
    wait_until(lambda: handle.status().failures)
    assert handle.status().error.type == "Timeout", job
    return handle


@pytest.mark.slow
@pytest.mark.usefixtures("timeouts_in_steps")
@pytest.mark.parametrize("pool", POOLS)
def test_every_pool_stores_finished_steps_and_no_fallbacks(pool):
    broker, jobs = deploy(declare, pool)
    finished, interrupted = POOLS[pool]
    with broker:
        handles = {function: time_out(jobs[function]) for function in interrupted}
        for function in finished:
            handle = time_out(jobs[function])
            wait_until(lambda: handle.status().steps)  # noqa: B023
        assert [each for each in interrupted if handles[each].status().steps] == []


@pytest.fixture(params=["host", "client"])
def worker(request, path):
    """A broker with one call in queue "q", which the test claims itself."""
    with ExitStack() as stack:
        if request.param == "client":
            stack.enter_context(Broker(path, durability="normal"))
        broker = Broker(path, durability="normal", role=request.param)
        stack.callback(broker.stop)
        broker.job(lambda: None, name="q", retain="1d").enqueue()
        yield broker


@pytest.mark.slow
@pytest.mark.usefixtures("timeouts_in_steps")
@pytest.mark.parametrize("attempts", [1, 2])
def test_abandoned_thread_stores_its_step_for_a_redrive_or_a_retry(worker, attempts):
    payments, abandoned = [], threading.Event()

    def pay_once():
        allow_timeout()
        abandoned.wait(TIMEOUT_S)
        payments.append(1)
        return "receipt"

    @worker.job(timeout=LIMIT_S, retry=RetryPolicy(attempts, base="1d", cap="1d", jitter="none"))
    def checkout():
        return step("pay", pay_once)

    worker.start()
    handle = time_out(checkout)
    abandoned.set()
    wait_until(lambda: handle.status().steps)
    assert handle.run_now() or worker.jobs.redrive([handle.id])
    assert (handle.result(TIMEOUT_S), payments) == ("receipt", [1])


def suspend(queue):
    delivery = queue.get(TIMEOUT_S)
    with suppress(BaseException):
        (waits := JobContext(delivery).waits).enter(WaitRequest("go", "signal", None))
    end_delivery(waits)


#: What happens between the timeout and the end of the step, and whether the step is stored.
EVENTS = {
    "nothing": (lambda *_: None, True),
    "retry is waiting": (lambda first, *_: first.nack(0), True),
    "job has failed": (lambda first, *_: first.reject("timeout"), True),
    "retry is running": (lambda first, queue, _: (first.nack(0), queue.get(TIMEOUT_S)), False),
    "retry is suspended": (lambda first, queue, _: (first.nack(0), suspend(queue)), False),
    **{
        f"retry was settled with {name}": (
            lambda first, queue, _, settle=settle: (first.nack(0), settle(queue.get(TIMEOUT_S))),
            False,
        )
        for name, settle in {
            "nack": lambda second: second.nack(0),
            "release": lambda second: second.release(),
            "reject": lambda second: second.reject("no"),
            "ack": lambda second: second.ack(),
        }.items()
    },
    "cancelled": (lambda first, _, jobs: (first.nack(0), jobs.cancel([first.id])), False),
    "redriven": (lambda first, _, jobs: (first.reject("no"), jobs.redrive([first.id])), False),
}


@pytest.mark.parametrize("event", EVENTS)
def test_step_is_stored_until_another_attempt_starts(worker, path, event):
    (happen, is_stored), queue = EVENTS[event], worker.queue("q")
    first, others = queue.get(TIMEOUT_S), []

    def outlast_the_timeout():
        first.cancelled.set("timeout")
        others.append(happen(first, queue, worker.jobs))

    with pytest.raises(StaleLease):
        JobContext(first).step("pay", outlast_the_timeout)
    with closing(connect(path)) as db:
        assert db.execute("SELECT count(*) FROM job_step").fetchone() == (is_stored,)
        assert db.execute("SELECT count(ended) FROM step_run").fetchone() == (is_stored,)


@pytest.mark.parametrize(
    "notice",
    [
        lambda context: context.cancelled,
        lambda context: context.progress(1),
        lambda context: context.step("inner", str),
    ],
    ids=["cancelled", "progress", "inner step"],
)
def test_step_that_notices_the_timeout_is_not_stored(worker, notice):
    first = worker.queue("q").get(TIMEOUT_S)
    context = JobContext(first)

    def fall_back():
        first.cancelled.set("timeout")
        first.nack(0)
        with suppress(StaleLease):
            notice(context)

    with pytest.raises(StaleLease):
        context.step("fetch", fall_back)
    assert worker.get_job(first.id).status().steps == []


WORKER = declare_in_worker()
if WORKER:
    Invocation.is_overdue = is_overdue_once_allowed
