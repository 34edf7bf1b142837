"""Small workflows on which embedq has disagreed with the interpreter of the model test."""

import asyncio
from contextlib import suppress
from functools import partial

import pytest

import embedq
from embedq import RetryPolicy


def failing(calls, error_type=ValueError, times=1):
    """Return a function for a step, which appends to `calls` and fails the first `times` calls."""

    def function() -> None:
        calls.append("step")
        if calls.count("step") <= times:
            error = error_type("failed")
            error.host = "mail"
            raise error

    return function


# asyncio replaces a TimeoutError that leaves a thread with a copy.


@pytest.mark.parametrize("wait", [embedq.await_for, partial(asyncio.to_thread, embedq.wait_for)])
def test_uncaught_timeout_of_an_async_job_is_final_and_reopened(app, box, wait):
    @app.job
    async def review() -> bool:
        return await wait("approved", bool, timeout="1h")

    handle = review.enqueue()
    assert [each.outcome for each in box.advance("2h")] == ["suspended", "dead"]
    app.jobs.redrive([handle.id])
    assert [each.outcome for each in box.run_until_idle()] == ["suspended"]


def test_replayed_timeout_of_an_async_step_keeps_its_attributes(app, box):
    @app.job
    async def send() -> str:
        try:
            await embedq.astep("send", failing([], TimeoutError))
        except TimeoutError as error:
            await embedq.asleep("pause", "1m")
            return error.host
        return "sent"

    assert send.enqueue().result() == "mail"


@pytest.mark.parametrize("step", [embedq.astep, partial(asyncio.to_thread, embedq.step)])
def test_retry_of_an_async_job_repeats_the_step_whose_timeout_it_raised(app, box, step):
    calls = []

    @app.job(retry=RetryPolicy(2))
    async def send() -> None:
        try:
            await step("send", failing(calls, TimeoutError))
        except TimeoutError:
            await embedq.asleep("pause", "1m")
            raise

    send.enqueue().result()
    assert calls == ["step", "step"]


def test_replayed_failure_of_a_child_keeps_its_id_after_the_child_is_redriven(app, box):
    calls, ids = [], []

    @app.job(retry=RetryPolicy(1))
    def child() -> None:
        failing(calls)()

    @app.job
    def parent() -> None:
        try:
            embedq.gather("children", [child.call()])
        except embedq.JobFailed as error:
            ids.append(error.details["id"])
            embedq.sleep("pause", "30d")

    handle = parent.enqueue()
    box.run_until_idle()
    assert app.jobs.redrive(ids)
    handle.result()
    assert ids == [ids[0]] * 2


@pytest.mark.parametrize("attempts", [1, 3])
def test_stored_error_can_be_raised_earlier_after_a_later_step_has_run_again(app, box, attempts):
    charges, refunds = [], []

    @app.job(retry=RetryPolicy(attempts))
    def order() -> None:
        try:
            embedq.step("charge", failing(charges))
        except ValueError:
            try:
                embedq.step("refund", failing(refunds))
            except ValueError:
                embedq.sleep("pause", "1m")
                raise
            raise  # the first run does not get here, so it has handled this error

    handle = order.enqueue()
    for _ in range(2):
        box.advance("1h")
        app.jobs.redrive([handle.id])
    box.advance("1h")
    assert (handle.status().state, len(charges), len(refunds)) == ("failed", 1, 2)
    app.jobs.redrive([handle.id], reopen=["charge"])
    assert (handle.result(), len(charges), len(refunds)) == (None, 2, 2)


def test_redrive_does_not_repeat_a_redriven_child_whose_result_has_expired(app, box):
    calls = []

    @app.job(retry=RetryPolicy(1), result_ttl="1m")
    def child() -> None:
        failing(calls)()

    @app.job(result_ttl="1m")
    def parent() -> None:
        try:
            embedq.gather("children", [child.call()])
        except embedq.JobFailed:
            embedq.sleep("pause", "1h")
            raise

    handle = parent.enqueue()
    box.run_until_idle()
    ids = app.jobs.redrive([job.id for job in app.jobs.list(state="failed")])
    for _ in range(3):
        box.advance("8d")
    assert app.jobs.redrive([handle.id])
    handle.result()
    assert calls == ["step", "step"]

    box.advance("8d")
    with pytest.raises(embedq.JobNotFound):
        app.get_job(ids[0]).status()


def test_failed_compensation_does_not_reopen_a_step_from_before_the_cancellation(app, box):
    calls = []

    @app.job(retry=RetryPolicy(2))
    def order() -> None:
        try:
            try:
                embedq.step("charge", failing(calls))
            except ValueError:
                embedq.sleep("pause", "1d")
        except embedq.JobCancelled:
            if embedq.current_job().attempt == 1:
                raise RuntimeError from None

    handle = order.enqueue()
    box.run_until_idle()
    handle.cancel(cleanup=True)
    box.advance("1h")
    assert (handle.status().state, calls) == ("cancelled", ["step"])


def test_redrive_reopens_the_earlier_of_two_errors_before_a_signal_that_had_arrived(app, box):
    charges = []

    @app.job
    def order() -> None:
        try:
            embedq.step("charge", failing(charges))
        except ValueError:
            with suppress(ValueError):
                embedq.step("notify", failing([]))
            embedq.wait_for("reviewed")
            raise

    handle = order.enqueue()
    handle.signal("reviewed")
    assert box.run_until_idle()[-1].outcome == "dead"
    app.jobs.redrive([handle.id], reopen=["charge"])
    handle.result()
    assert charges == ["step", "step"]
