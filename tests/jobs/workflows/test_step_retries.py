"""Steps with their own retry policy."""

import asyncio
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from datetime import timedelta

import pytest

from embedq import (
    InvalidOption,
    JobFailed,
    Reject,
    Retry,
    RetryPolicy,
    asleep,
    astep,
    await_for,
    current_job,
    step,
)
from embedq.testing import Crash
from tests.jobs.workflows.conftest import Service
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

ONCE = RetryPolicy(max_attempts=1)
THRICE = RetryPolicy(max_attempts=3, base="1m", jitter="none")


def test_backoff_uses_no_attempt_and_no_worker(app, box, caplog):
    service, started = Service(2), box.now
    job = app.job(lambda: step.using(retry=THRICE)("charge", service), name="job", retry=ONCE)
    handle = job.enqueue()
    box.run_until_idle()
    wait = handle.status().waiting_for
    assert (wait.name, wait.kind, wait.deadline) == ("charge", "retry", started + timedelta(0, 60))
    assert "failed attempt 1 with ConnectionError; retrying in 60.0 s" in caplog.text
    assert (handle.result(), box.now - started) == (3, timedelta(minutes=3))
    status = handle.status()
    assert (status.attempts, [each.name for each in status.steps]) == (1, ["charge"])


@pytest.mark.parametrize("error", [OSError, Crash])
def test_final_failure_survives_retries_and_crashes(app, box, error):
    card, mail = Service(3), Service(2, error)

    @app.job
    def job():
        try:
            return step.using(retry=THRICE)("card", card)
        except ConnectionError as declined:
            step("mail", mail)
            return str(declined)

    assert (job.enqueue().result(), card.calls) == ("call 3 failed", 3)


def test_crashes_count_for_the_job_and_keep_the_attempts_of_the_step(app, box):
    errors = [OSError, Crash] * 3

    def fail():
        raise errors.pop(0)

    policy = RetryPolicy(max_attempts=4)
    handle = app.job(lambda: step.using(retry=policy)("s", fail), name="job").enqueue()
    with pytest.raises(JobFailed, match="3 crashes"):
        handle.result()
    errors += [KeyError]
    app.jobs.redrive([handle.id])
    with pytest.raises(JobFailed, match="KeyError"):
        handle.result()


def test_uncaught_final_failure_ends_the_job_and_a_redrive_reopens_only_that(app, box):
    handled, uncaught = Service(3), Service(5)

    @app.job
    def job():
        with contextlib.suppress(ConnectionError):
            step.using(retry=THRICE)("handled", handled)
        return step.using(retry=THRICE)("uncaught", uncaught)

    handle = job.enqueue()
    with pytest.raises(JobFailed, match="call 3 failed"):
        handle.result()
    assert handle.status().attempts == 1
    app.jobs.redrive([handle.id])
    assert (handle.result(), handled.calls) == (6, 3)


@pytest.mark.parametrize(
    ("options", "error", "calls", "seconds"),
    [
        ({"retry_on": KeyError}, OSError, 1, 0),
        ({"give_up_on": OSError}, OSError, 1, 0),
        ({}, Reject, 1, 0),
        ({"retry_on": KeyError}, lambda _: Retry("7s"), 5, 28),
        ({"max_attempts": None, "max_age": 25}, OSError, 3, 30),
    ],
    ids=["retry_on", "give_up_on", "Reject", "Retry", "max_age"],
)
def test_policy_decides_when_to_give_up(app, box, options, error, calls, seconds):
    service, started = Service(99, error), box.now
    policy = RetryPolicy(base=10, jitter="none", **options)
    with pytest.raises(JobFailed):
        app.job(lambda: step.using(retry=policy)("s", service), name="job").enqueue().result()
    assert (service.calls, (box.now - started).total_seconds()) == (calls, seconds)


def test_concurrent_async_steps_are_retried_separately(app, box):
    services = [Service(n % 3) for n in range(6)]

    @app.job(retry=ONCE)
    async def job():
        retried = astep.using(retry=RetryPolicy(max_attempts=3))
        async with asyncio.TaskGroup() as group:
            calls = [retried(f"s{n}", asyncio.to_thread, each) for n, each in enumerate(services)]
            tasks = list(map(group.create_task, calls))
        return [task.result() for task in tasks]

    assert job.enqueue().result() == [each.calls for each in services] == [1, 2, 3] * 2


@pytest.mark.parametrize("failures", [2, 3])
@pytest.mark.parametrize("where", ["task", "thread", "nested"])
def test_step_is_retried_in_the_same_run_while_another_one_runs(app, box, where, failures):
    service, heartbeats = Service(failures), []
    started, stop = threading.Event(), threading.Event()
    policy = RetryPolicy(max_attempts=3, base="1ms")

    def heartbeat():
        started.set()
        heartbeats.append(stop.wait(TIMEOUT_S))

    def call():
        started.wait(TIMEOUT_S)
        return service()

    @contextlib.contextmanager
    def stopping():
        try:
            with contextlib.suppress(ConnectionError):
                yield
        finally:
            stop.set()

    async def in_tasks():
        other = asyncio.create_task(astep("heartbeat", asyncio.to_thread, heartbeat))
        with stopping():
            await astep.using(retry=policy)("call", asyncio.to_thread, call)
        await other

    def in_threads():
        retried = step.using(retry=policy)
        with ThreadPoolExecutor() as pool, stopping():
            pool.submit(copy_context().run, step, "heartbeat", heartbeat)
            step("outer", retried, "call", call) if where == "nested" else retried("call", call)

    app.job(in_tasks if where == "task" else in_threads, name="job").enqueue()
    assert [each.outcome for each in box.run_until_idle()] == ["acked"]
    assert (service.calls, heartbeats) == (3, [True])


@pytest.mark.parametrize("delays", [(60, 3600), (3600, 60)], ids=str)
def test_concurrent_backoffs_suspend_the_job_until_the_earliest(app, box, delays):
    start, calls = box.now, []

    async def call(delay):
        calls.append((delay, (box.now - start).total_seconds()))
        if box.now == start:
            raise Retry(delay)

    async def retried(delay):
        await astep.using(retry=THRICE)(f"call-{delay}", call, delay)

    @app.job
    async def job():
        await asyncio.gather(*map(retried, delays))

    job.enqueue().result()
    assert sorted(calls) == [(60, 0), (60, 60), (3600, 0), (3600, 3600)]


def test_backoff_beside_a_step_is_suspended_with_the_other_waits_when_it_ends(app, box, caplog):
    service = Service(1)

    async def heartbeat():
        while "pause" not in current_job().waits.journal.awaited:  # noqa: ASYNC110
            await asyncio.sleep(0)

    async def call():
        return await astep.using(retry=THRICE)("call", service)

    @app.job
    async def job():
        return await asyncio.gather(astep("heartbeat", heartbeat), call(), asleep("pause", "1h"))

    handle = job.enqueue()
    box.advance("59s")
    assert (handle.status().state, service.calls) == ("suspended", 1)
    box.advance("2s")
    assert (handle.status().state, service.calls) == ("suspended", 2)
    handle.result()
    assert "was still running" not in caplog.text


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("depth", [1, 2])
def test_backoff_does_not_repeat_the_steps_around_it(app, box, depth, is_async):
    entered, service = [], Service(2)

    def outer(level):
        entered.append(level)
        if level < depth:
            return step(f"outer-{level}", outer, level + 1)
        return step.using(retry=THRICE)("inner", service)

    async def aouter(level):
        entered.append(level)
        if level < depth:
            return await astep(f"outer-{level}", aouter, level + 1)
        return await astep.using(retry=THRICE)("inner", service)

    async def ajob():
        return await astep("outer", aouter, 1)

    job = app.job(ajob if is_async else lambda: step("outer", outer, 1), name="job", retry=ONCE)
    assert (job.enqueue().result(), entered) == (3, [1, 2][:depth])


@pytest.mark.slow
def test_sandbox_stops_unlimited_retries_inside_a_step(app, box):
    retried = step.using(retry=RetryPolicy(max_attempts=None))
    job = app.job(lambda: step("outer", retried, "inner", Service(10**6)), name="job")
    with pytest.raises(JobFailed, match="step 'inner' has failed 1000 times"):
        job.enqueue().result()


def test_backoffs_in_one_run_count_towards_max_age_in_the_sandbox(app, box):
    service = Service(9)
    policy = RetryPolicy(max_attempts=None, base="1ms", jitter="none", max_age="5ms")

    @app.job
    async def job():
        stop = asyncio.Event()
        other = asyncio.create_task(astep("heartbeat", stop.wait))
        with contextlib.suppress(ConnectionError):
            await astep.using(retry=policy)("call", service)
        stop.set()
        await other

    job.enqueue().result()
    assert service.calls == 4


@pytest.mark.parametrize("failure", ["step", "wait"])
def test_final_failure_in_a_task_group_ends_the_job(app, box, failure):
    service = Service(1)

    async def fail():
        async with asyncio.TaskGroup() as group:
            if failure == "step":
                group.create_task(astep.using(retry=ONCE)("call", service))
            else:
                group.create_task(await_for("approved", timeout=60))

    @app.job
    async def job():
        async with asyncio.TaskGroup() as group:
            group.create_task(fail())

    handle = job.enqueue()
    box.advance("1h")
    assert (handle.status().state, handle.status().attempts) == ("failed", 1)
    handle.signal("approved")
    app.jobs.redrive([handle.id])
    assert handle.result() is None


@pytest.mark.parametrize("is_interrupted", [False, True])
@pytest.mark.parametrize("then", ["retry", "redrive"])
def test_step_that_finishes_after_its_attempt_has_failed_is_stored(
    app, monkeypatch, then, is_interrupted
):
    monkeypatch.setattr("embedq.jobs.workflows.concurrency.CONCURRENT_STEPS_S", 0.01)
    upload, charge, tasks = Service(), Service(1), []
    started, may_finish = threading.Event(), threading.Event()

    async def slow_upload():
        started.set()
        await asyncio.to_thread(may_finish.wait, TIMEOUT_S)
        return "partial" if is_interrupted and current_job().cancelled else upload()

    @app.job(retry=ONCE if then == "redrive" else RetryPolicy(base="1h", cap="1h", jitter="none"))
    async def job():
        tasks.append(asyncio.create_task(astep("upload", slow_upload)))
        await asyncio.to_thread(started.wait, TIMEOUT_S)
        return await asyncio.gather(tasks[-1], astep("charge", charge))

    with app:
        handle = job.enqueue()
        wait_until(
            lambda: handle.status().state == ("failed" if then == "redrive" else "retrying")
        )
        may_finish.set()
        wait_until(tasks[0].done)
        app.jobs.redrive([handle.id]) if then == "redrive" else handle.run_now()
        assert handle.result(TIMEOUT_S) == [1, 2]


def test_retry_of_an_outer_step_repeats_only_its_failed_inner_step(app, box):
    first, second = Service(), Service(2)

    def outer():
        return [step("first", first), step("second", second)]

    job = app.job(lambda: step.using(retry=THRICE)("outer", outer), name="job", retry=ONCE)
    assert job.enqueue().result() == [1, 3]


def test_outside_a_job_the_function_is_called_once():
    service = Service(1)
    with pytest.raises(ConnectionError):
        step.using(retry=THRICE)("s", service)
    assert asyncio.run(astep.using(retry=THRICE)("s", service)) == 2
    with pytest.raises(InvalidOption, match="RetryPolicy"):
        step.using(retry=3)


def test_invalid_delay_leaves_the_retries_to_the_policy_of_the_step(app, box, caplog):
    times, started = [], box.now

    def ask():
        times.append((box.now - started).total_seconds())
        if len(times) < 3:
            raise Retry("1")  # as in a Retry-After header

    job = app.job(lambda: step.using(retry=THRICE)("ask", ask), name="job", retry=ONCE)
    job.enqueue().result()
    assert times == [0, 60, 180]
    assert "step 'ask' uses the delay of its retry policy" in caplog.text


def test_step_that_gives_up_reports_the_cause_of_its_retry(app, box, caplog):
    def ask():
        raise Retry from ConnectionError("quota exceeded")

    handle = app.job(lambda: step.using(retry=THRICE)("ask", ask), name="job").enqueue()
    with pytest.raises(JobFailed):
        handle.result()
    error = handle.status().error
    assert (error.type, error.message) == ("ConnectionError", "quota exceeded")
    assert "attempt 3 with ConnectionError; giving up: quota exceeded" in caplog.text
