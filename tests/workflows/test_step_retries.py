"""Steps with their own retry policy."""

import asyncio
import contextlib
from datetime import timedelta

import pytest

from embedq import InvalidOption, JobFailed, Reject, Retry, RetryPolicy, astep, step
from embedq.testing import Crash
from tests.workflows.conftest import Service

ONCE = RetryPolicy(max_attempts=1)
THRICE = RetryPolicy(max_attempts=3, base="1m", jitter="none")


def test_backoff_uses_no_attempt_and_no_worker(app, box, caplog):
    service, started = Service(2), box.now
    job = app.job(lambda: step.using(retry=THRICE)("charge", service), name="job", retry=ONCE)
    handle = job.enqueue()
    box.run_until_idle()
    wait = handle.status().waiting_for
    assert (wait.name, wait.kind, wait.deadline) == ("charge", "sleep", started + timedelta(0, 60))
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
