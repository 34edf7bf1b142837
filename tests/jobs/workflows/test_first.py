"""`first` waits for the earliest of some signals and children, and stores which one that was."""

import asyncio
import contextlib

import pytest

from embedq import (
    InvalidName,
    InvalidOption,
    JobCancelled,
    JobFailed,
    RetryPolicy,
    UsageError,
    afirst,
    asleep,
    astep,
    continue_as,
    first,
    sleep,
    step,
    wait_for,
)
from embedq.testing import Crash
from tests.jobs.workflows.conftest import Service

ONCE = RetryPolicy(max_attempts=1)


@pytest.fixture
def child(app):
    @app.job(name="child", retry=ONCE, result_ttl="1d")
    def child(minutes: int) -> set[int]:
        sleep("work", abs(minutes) * 60)
        if minutes < 0:
            raise ConnectionError
        return {minutes}

    return child


@pytest.mark.usefixtures("sandbox_storage")
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize(
    "case",
    [
        ([30, 20], None, "('stop', 7)"),
        ([30, 5, 6], "1h", "(1, {5})"),
        ([], "1h", "('stop', 7)"),
        ([30], "5m", "TimeoutError"),
        ([-5, 6], None, "JobFailed"),
    ],
    ids=["signal", "child", "no calls", "timeout", "failure"],
)
def test_every_run_gets_the_earliest_outcome(app, box, child, case, is_async):
    (minutes, timeout, expected), seen, crash = case, [], Service(1, Crash)
    calls = list(map(child.call, minutes))
    options = {"signals": ["pause", "stop"], "calls": calls, "timeout": timeout}

    def in_thread():
        try:
            seen.append(repr(first("race", **options)))
        except (TimeoutError, JobFailed) as error:
            seen.append(type(error).__name__)
        sleep("until all have ended", "2h")
        step("crash", crash)

    async def in_task():
        (outcome,) = await asyncio.gather(afirst("race", **options), return_exceptions=True)
        seen.append(repr(outcome) if type(outcome) is tuple else type(outcome).__name__)
        await asleep("until all have ended", "2h")
        await astep("crash", crash)

    job = app.job(in_task if is_async else in_thread, name="job")
    handle = job.enqueue()
    box.advance("10m")
    assert handle.signal("stop", 7)
    box.advance("1m")
    assert handle.signal("pause")
    handle.result()
    assert seen == [expected] * 3
    states = [each.state for each in app.jobs.list(name="child")]
    assert sorted(states) == sorted("failed" if n < 0 else "succeeded" for n in minutes)


@pytest.mark.parametrize("order", ["ab", "ba"])
def test_signals_that_arrive_early_are_received_in_their_order(app, sandbox_storage, box, order):
    @app.job
    async def job():
        key, _ = await afirst("one", signals=["a", "b"])
        other, _ = await afirst("two", signals=sorted({"a", "b"} - {key}))
        return key + other

    handle = job.enqueue()
    for name in order:
        handle.signal(name)
    assert handle.result() == order


@pytest.mark.parametrize("name", ["round-{}", "stop"])
def test_signal_can_be_awaited_again_after_a_timeout(app, box, name):
    @app.job
    def job():
        for n in range(5):
            with contextlib.suppress(TimeoutError):
                return n, *first(f"again-{n}" if n else name, signals=["stop"], timeout="1d")
            sleep(f"pause-{n}", "1h")
        return None

    handle = job.enqueue()
    box.advance("49.5h")
    assert handle.signal("stop", 1)
    assert handle.result() == (2, "stop", 1)


def test_losing_signal_is_left_for_wait_for(app, box):
    job = app.job(lambda: [*first("race", signals=["a", "b"]), wait_for("b")], name="job")
    handle = job.enqueue()
    box.run_until_idle()
    assert [handle.signal("a", 1), handle.signal("b", 2), handle.signal("a", 3)] == [1, 1, 0]
    assert handle.result() == ["a", 1, 2]


@pytest.mark.parametrize("name", ["race", "next"])
def test_continue_as_discards_only_the_winning_signal(app, sandbox_storage, box, name):
    @app.job
    def job(values):
        key, value = first(name, signals=["next", "stop"])
        if key == "stop":
            return [*values, value]
        return continue_as(job.call([*values, value]))

    handle = job.enqueue([])
    for value in range(2):
        assert handle.signal("next", value)
        box.run_until_idle()
    assert handle.signal("next", 2)
    assert handle.signal("stop", 3)
    assert handle.result() == [0, 1, 2, 3]


def test_signal_that_the_job_has_received_cannot_be_awaited_again(app, box):
    job = app.job(lambda: [first(name, signals=["go"]) for name in "ab"], name="job")
    job.enqueue().signal("go")
    assert "already waited for the signal 'go'" in box.run_until_idle()[-1].error.message


@pytest.mark.parametrize("cleanup", [False, True])
def test_cancellation_reaches_the_losing_children(app, box, child, cleanup):
    undo = Service()

    @app.job
    def job():
        first("race", calls=[child.call(1), child.call(99)])
        try:
            first("confirmation", signals=["yes", "no"])
        except JobCancelled:
            step("undo", undo)

    handle = job.enqueue()
    box.advance("2m")
    assert handle.cancel(cleanup=cleanup)
    box.run_until_idle()
    states = sorted(each.state for each in app.jobs.list())
    assert (states, undo.calls) == (["cancelled", "cancelled", "succeeded"], cleanup)


@pytest.mark.parametrize("change", ["signal", "calls", "kind"])
def test_job_cannot_catch_a_first_that_has_changed(app, box, child, change):
    fallback, options = Service(), {"signals": ["go"], "calls": [child.call(99)]}

    @app.job
    def job():
        try:
            first("race", **options) if options else wait_for("race")
        except Exception:  # noqa: BLE001
            step("fallback", fallback)
        sleep("pause", "1h")

    handle = job.enqueue()
    box.run_until_idle()
    handle.signal("go")
    box.run_until_idle()
    options.update({"signals": ["other"]} if change == "signal" else {"calls": [child.call(98)]})
    if change == "kind":
        options.clear()
    with pytest.raises(JobFailed, match="'race'"):
        handle.result()
    assert fallback.calls == 0


@pytest.mark.parametrize(
    ("options", "error", "text"),
    [
        ({}, InvalidOption, "at least one signal or call"),
        ({"signals": "stop"}, InvalidOption, "must be a list"),
        ({"signals": [1]}, InvalidName, "signal name"),
        ({"signals": [f"s{n}" for n in range(1001)]}, InvalidOption, "at most 1000"),
        ({"calls": [print]}, InvalidOption, "iterable of job calls"),
        ({"signals": ["a"], "timeout": "soon"}, InvalidOption, "timeout"),
    ],
    ids=range(6),
)
def test_invalid_arguments(app, box, options, error, text):
    app.job(lambda: first("race", **options), name="job", retry=ONCE).enqueue()
    (attempt,) = box.run_until_idle()
    assert isinstance(attempt.error, error)
    assert text in attempt.error.message


def test_first_needs_a_running_job():
    with pytest.raises(UsageError, match="not running a job"):
        first("race", signals=["stop"])
