"""Resumable steps and progress reports."""

import asyncio
from datetime import date

import pytest

from embedq import JobFailed, RetryPolicy, StaleLease, UsageError, current_job, step
from embedq.jobs.context import JobContext
from tests.processes import TIMEOUT_S


@pytest.mark.parametrize("resume_by", ["retry", "redrive"])
def test_only_unfinished_steps_run_again(broker, resume_by):
    calls = []

    def extract() -> date:
        calls.append("extract")
        return date(2026, 12, 1)

    def load(day):
        calls.append("load")
        if calls.count("load") == 1:
            raise OSError
        return day.year

    @broker.job(retry=RetryPolicy(2 if resume_by == "retry" else 1, base=0.001))
    def pipeline():
        step("prepare", calls.append, "prepare")
        day = step("extract", extract)
        current_job().progress(1, 2, "extracted")
        return step("load", load, day)

    handle = pipeline.enqueue()
    if resume_by == "redrive":
        with pytest.raises(JobFailed):
            handle.result(TIMEOUT_S)
        broker.queue(pipeline.queue).dead.redrive(handle.id)
    assert handle.result(TIMEOUT_S) == 2026
    assert calls == ["prepare", "extract", "load", "load"]
    status = handle.status()
    assert [each.name for each in status.steps] == ["prepare", "extract", "load"]
    assert dict(status.progress) == {"done": 1, "total": 2, "message": "extracted"}
    assert len(broker.jobs.list()) == 1


def test_first_attempt_receives_a_result_with_its_type(broker):
    @broker.job
    def job():
        return repr(step("pair", lambda: (1, 2)))

    handle = job.enqueue()
    assert (handle.result(TIMEOUT_S), handle.status().attempts) == ("(1, 2)", 1)


def test_step_with_an_unstorable_result_is_not_retried(broker):
    handle = broker.job(lambda: step("load", object), name="job").enqueue()
    with pytest.raises(JobFailed, match="'load'"):
        handle.result(TIMEOUT_S)
    assert handle.status().attempts == 1


@pytest.fixture
def queue(idle):
    idle.job(lambda: None, name="q").enqueue()
    return idle.queue("q")


def test_attempt_that_lost_its_lease_cannot_store_or_start_steps(queue):
    first, second = queue.get(0), []

    def lose_lease():
        first.nack(0)
        second.append(queue.get(0))
        return "stale"

    stale = JobContext(first)
    with pytest.raises(StaleLease):
        stale.step("a", lose_lease)
    with pytest.raises(StaleLease):
        stale.step("b", pytest.fail)
    with pytest.raises(StaleLease):
        stale.progress(1)
    assert JobContext(second[0]).step("a", str, "current") == "current"


def test_forced_cancel_reaches_the_running_job(idle, queue):
    context = JobContext(queue.get(0))
    token = context.cancelled
    assert not token.wait(0.01)
    assert idle.get_job(context.id).cancel(force=True)
    assert token.wait(TIMEOUT_S)
    assert token.reason == "lease_lost"


def test_name_is_reusable_only_after_a_failure(queue):
    context = JobContext(queue.get(0))
    with pytest.raises(ValueError, match="x"):
        context.step("a", int, "x")
    assert context.step("a", int, "1") == 1
    with pytest.raises(UsageError, match="'a'"):
        context.step("a", int, "2")


def test_steps_run_directly_outside_a_job():
    assert current_job().id is None
    current_job().progress(1)
    assert [step("a", lambda name: (name,), name=n) for n in (1, 2)] == [(1,), (2,)]


@pytest.mark.parametrize("args", [("", int), ("a", 3), ("a", object), ("a", asyncio.sleep, 0)])
def test_invalid_step(args):
    with pytest.raises(UsageError):
        step(*args)
