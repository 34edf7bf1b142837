"""`Sandbox(raise_errors=True)` raises a handler's exception after it has recorded the attempt."""

import asyncio
import traceback
from contextlib import suppress

import pytest

import embedq
from embedq import Broker, InvalidOption, InvalidPayload, JobFailed, Reject, Retry, RetryPolicy
from embedq.testing import Crash, Sandbox

TWICE = RetryPolicy(max_attempts=2, base="1m")


@pytest.fixture
def sandbox():
    with Sandbox(raise_errors=True) as sandbox:
        yield sandbox


@pytest.fixture
def app(sandbox):
    return Broker("app.db")


def look_up(key: str):
    return {"known": 1}[key]


async def async_look_up(key: str):
    return look_up(key)


def outcomes(sandbox):
    return [attempt.outcome for attempt in sandbox.attempts]


CALLS = {
    "run_until_idle": lambda sandbox, _: sandbox.run_until_idle(),
    "advance": lambda sandbox, _: sandbox.advance("1h"),
    "run_until": lambda sandbox, _: sandbox.run_until(bool, "1h"),
    "result": lambda _, handle: handle.result(),
    "arun_until_idle": lambda sandbox, _: asyncio.run(sandbox.arun_until_idle()),
    "aadvance": lambda sandbox, _: asyncio.run(sandbox.aadvance("1h")),
    "aresult": lambda _, handle: asyncio.run(handle.aresult()),
}


@pytest.mark.parametrize("function", [look_up, async_look_up])
@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_call_that_ran_the_job_raises_its_error(app, sandbox, function, call):
    job = app.job(function, retry=TWICE)
    failing, healthy, start = job.enqueue("missing"), job.enqueue("known"), sandbox.now
    with pytest.raises(KeyError) as raised:
        call(sandbox, failing)
    assert traceback.extract_tb(raised.tb)[-1].name == "look_up"
    assert raised.value.__context__ is None
    assert [(each.outcome, each.error) for each in sandbox.attempts] == [("retry", raised.value)]
    assert (failing.status().state, sandbox.now) == ("retrying", start)

    assert healthy.result() == 1
    with pytest.raises(KeyError):
        sandbox.advance("1h")
    with pytest.raises(JobFailed):
        failing.result()


@pytest.mark.parametrize("is_async", [False, True])
def test_eager_enqueue_raises(app, sandbox, is_async):
    sandbox.eager, job = True, app.job(look_up)
    with pytest.raises(KeyError):
        asyncio.run(job.aenqueue("missing")) if is_async else job.enqueue("missing")
    assert job.enqueue("known").status().state == "succeeded"


def test_attribute_is_off_by_default_and_can_be_changed(embedq_sandbox):
    job = Broker("app.db").job(look_up, retry=RetryPolicy(max_attempts=1))
    job.enqueue("earlier")
    embedq_sandbox.run_until_idle()
    embedq_sandbox.raise_errors = True
    assert job.enqueue("known").result() == 1
    job.enqueue("later")
    with pytest.raises(KeyError, match="later"):
        embedq_sandbox.run_until_idle()
    with pytest.raises(InvalidOption):
        embedq_sandbox.raise_errors = "no"


@pytest.mark.parametrize("batch", [None, 2])
@pytest.mark.parametrize("error", [KeyError(), StopIteration(), SystemExit(1)])
def test_error_of_a_consumer_is_raised_unchanged(app, sandbox, batch, error):
    queue = app.queue("events")

    @queue.consumer(batch=batch)
    def handle(body):
        raise error

    queue.put("a")
    with pytest.raises(type(error)) as raised:
        app.join()
    assert raised.value is error
    assert outcomes(sandbox) == ["retry"]


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (Retry(60), "retry"),
        (Reject("invalid"), "dead"),
        (ExceptionGroup("tasks", [Retry(60)]), "retry"),
        (Crash(), "crashed"),
    ],
)
def test_decisions_and_crashes_are_not_errors(app, sandbox, error, outcome):
    errors = [error]

    @app.job
    def job():
        if errors:
            raise errors.pop() from KeyError()

    job.enqueue()
    assert sandbox.run_until_idle()[0].outcome == outcome


@pytest.mark.parametrize("options", [{}, {"cleanup": True}])
def test_suspensions_and_cancellations_are_not_errors(app, sandbox, options):
    job = app.job(lambda: embedq.wait_for("approval"), name="job")
    handle = job.enqueue()
    sandbox.run_until_idle()
    handle.cancel(**options)
    sandbox.run_until_idle()
    assert handle.status().state == "cancelled"


def test_forced_cancellation_of_a_running_job_is_not_an_error(app, sandbox):
    @app.job
    def job():
        handle.cancel(force=True)
        embedq.step("look up", look_up, "known")

    handle = job.enqueue()
    [attempt] = sandbox.run_until_idle()
    assert isinstance(attempt.error, embedq.StaleLease)


@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    ("policy", "outcome"),
    [(None, "retry"), (TWICE, "suspended"), (RetryPolicy(max_attempts=1), "dead")],
)
def test_error_of_a_step_is_raised(app, sandbox, is_async, policy, outcome):
    def run():
        step = embedq.step.using(retry=policy) if policy else embedq.step
        step("look up", look_up, "missing")

    async def arun():
        step = embedq.astep.using(retry=policy) if policy else embedq.astep
        await step("look up", async_look_up, "missing")

    app.job(arun if is_async else run).enqueue()
    with pytest.raises(KeyError):
        sandbox.run_until_idle()
    assert outcomes(sandbox) == [outcome]


def test_step_that_asks_for_a_retry_or_whose_error_is_caught_is_not_an_error(app):
    def poll():
        raise Retry(1)

    @app.job
    def job():
        with suppress(KeyError):
            embedq.step("look up", look_up, "missing")
        embedq.step.using(retry=TWICE)("poll", poll)

    with pytest.raises(JobFailed):
        job.enqueue().result()


def test_result_that_cannot_be_stored_is_an_error(app):
    with pytest.raises(InvalidPayload):
        app.job(lambda: print, name="job").enqueue().result()


def test_error_of_a_job_that_a_handler_runs_reaches_the_test_instead_of_the_handler(app, sandbox):
    sandbox.eager, job, queue = True, app.job(look_up), app.queue("events")

    @queue.consumer
    def handle(key: str):
        job.enqueue(key)

    queue.put("missing")
    with pytest.raises(KeyError):
        sandbox.run_until_idle()
    assert outcomes(sandbox) == ["retry", "acked"]
    assert sandbox.run_until_idle() == []
