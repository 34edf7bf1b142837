"""The duration of a workflow, and the entries of its timeline that no run replays."""

import pytest

import embedq
from embedq import JobFailed, RetryPolicy, sleep, step, wait_for
from embedq.storage.read.timeline import STEP_FAILURES_MAX
from embedq.testing import Sandbox

HOUR = 3600
HOURLY = RetryPolicy(2, base="1h", cap="1h", jitter="none")


def fail_once_each(*errors):
    remaining = list(errors)

    def call():
        if remaining:
            raise remaining.pop(0)

    return call


def entries(app, handle):
    admin = app.backend.admin
    return admin.job_timeline(admin.job_get(app.backend.ids.decode(handle.id)).seq).entries


def test_duration_includes_waits_and_retries(app, box):
    flaky = fail_once_each(OSError())

    @app.job(retry=HOURLY)
    def flow():
        step("first", int)
        sleep("pause", "2h")
        step("flaky", flaky)

    start = box.now
    (handle := flow.enqueue()).result()
    status = handle.status()
    assert (status.started_at, status.duration_s) == (start, 3 * HOUR)
    assert app.jobs.stats()[0].total_s == 3 * HOUR


@pytest.mark.parametrize(("has_step", "hours"), [(True, 1), (False, 0)])
def test_only_a_stored_step_makes_a_retry_count(app, box, has_step, hours):
    flaky = fail_once_each(OSError())

    @app.job(retry=HOURLY)
    def flow():
        if has_step:
            step("first", int)
        flaky()

    (handle := flow.enqueue()).result()
    assert handle.status().duration_s == hours * HOUR


def test_redrive_starts_the_duration_again(app, box):
    flaky = fail_once_each(OSError(), OSError())

    @app.job(retry=RetryPolicy(1))
    def flow():
        sleep("before", "1h")
        step("flaky", flaky)
        sleep("after", "2h")

    handle = flow.enqueue()
    for duration in (HOUR, 0):
        with pytest.raises(JobFailed):
            handle.result()
        assert handle.status().duration_s == duration
        box.advance("5h")
        app.jobs.redrive([handle.id])
    handle.result()
    assert handle.status().duration_s == 2 * HOUR
    states = [each.state for each in entries(app, handle)]
    assert sorted(states) == ["done"] * 3 + ["failed"] * 2 + ["redriven"] * 2


def test_cancelled_workflow_lasts_until_its_cancellation(app, box):
    handle = app.job(lambda: wait_for("never"), name="flow").enqueue()
    box.advance("1h")
    handle.cancel()
    assert handle.status().duration_s == HOUR


def test_continuation_starts_the_duration_again(app, box):
    @app.job
    def flow(hours: int):
        sleep("pause", hours * HOUR)
        if hours == 1:
            embedq.continue_as(flow.call(2))

    (handle := flow.enqueue(1)).result()
    assert handle.status().duration_s == 2 * HOUR


def test_failed_steps_are_bounded_and_stored_without_secrets(path):
    app = embedq.Broker(path, redact_args=["password"])

    @app.job(retry=RetryPolicy(STEP_FAILURES_MAX + 2, base=0))
    def flow(password: str):
        step("login", int, password)

    with Sandbox():
        handle = flow.enqueue("hunter2-secret")
        with pytest.raises(JobFailed):
            handle.result()
        found = entries(app, handle)
    assert [each.attempt for each in found] == list(range(3, STEP_FAILURES_MAX + 3))
    assert "invalid literal" in found[0].error.message
    assert "hunter2" not in str(found)
