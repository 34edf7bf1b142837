"""What a redrive reopens in the journal of a job."""

import asyncio

import pytest

import embedq
from embedq import Reject, Retry, RetryPolicy, first, sleep, step
from tests.workflows.conftest import Service

ONCE = RetryPolicy(max_attempts=1)

pytestmark = pytest.mark.usefixtures("sandbox_storage")


def redrive(app, box, handle, **options):
    assert app.jobs.redrive([handle.id], **options) == [handle.id]
    box.run_until_idle()
    return handle.status()


def flaky_job(app):
    """Return a job that fails once, and then returns its number of runs."""
    service = Service(failures=1)
    return app.job(lambda: service(), name="flaky", retry=ONCE)  # noqa: PLW0108


def failed(box, handle):
    box.run_until(lambda: handle.status().finished)
    assert handle.status().state == "failed"
    return handle


def test_redrive_gives_a_loop_of_retries_all_its_attempts_again(app, box):
    service = Service(failures=100)

    @app.job(retry=RetryPolicy(max_attempts=3))
    def job():
        try:
            step("call", service)
        except ConnectionError:
            sleep(f"pause-{service.calls}", "1m")
            raise Retry from None

    handle = failed(box, job.enqueue())
    assert service.calls == 3
    redrive(app, box, handle)
    failed(box, handle)
    assert service.calls == 6


def test_redrive_repeats_the_failed_winner_of_first(app, box):
    flaky = flaky_job(app)
    slow = app.job(lambda: sleep("long", "1d"), name="slow")
    job = app.job(lambda: first("race", calls=[slow.call(), flaky.call()]), name="job")
    assert redrive(app, box, failed(box, job.enqueue())).result == [1, 2]


def test_reopened_first_forgets_its_winner(app, box):
    broken = app.job(lambda: sleep("work", "2h") or 1 / 0, name="broken", retry=ONCE)

    @app.job
    def job():
        return first("race", signals=["stop"], calls=[broken.call()], timeout="3h")

    handle = failed(box, job.enqueue())
    app.jobs.redrive([handle.id])
    seq = app.backend.admin.job_get(app.backend.ids.decode(handle.id)).seq
    (wait,) = app.backend.admin.job_journal(seq, with_order=True).order.other_waits
    assert (wait.state, wait.winner, wait.deadline) == ("repeat", None, None)


def test_redrive_restarts_the_timeout_of_first(app, box):
    job = app.job(lambda: first("race", signals=["a", "b"], timeout="1h"), name="job")
    handle = failed(box, job.enqueue())
    assert redrive(app, box, handle).state == "suspended"
    handle.signal("b", 5)
    assert handle.result() == ["b", 5]


def test_redrive_keeps_the_successful_winner_of_first(app, box):
    service = Service(failures=100)
    quick = app.job(lambda: "won", name="quick")
    late = app.job(lambda: sleep("work", "1m") or service(), name="late", retry=ONCE)

    @app.job
    def job():
        first("race", calls=[late.call(), quick.call()])
        raise Reject("stop")

    handle = failed(box, job.enqueue())
    box.advance("1h")
    assert (redrive(app, box, handle).state, service.calls) == ("failed", 1)


def test_reopened_wait_of_a_concurrent_job_takes_a_new_turn(app, box):
    flaky = flaky_job(app)

    @app.job
    async def job():
        order, errors = [], []

        async def load():
            try:
                await embedq.agather("load", [flaky.call()])
            except embedq.JobFailed as error:
                errors.append(error)
            order.append("load")

        async def pause():
            await embedq.asleep("pause", "1h")
            order.append("pause")

        await asyncio.gather(load(), pause())
        if errors:
            raise errors[0]
        return order

    assert redrive(app, box, failed(box, job.enqueue())).result == ["pause", "load"]
