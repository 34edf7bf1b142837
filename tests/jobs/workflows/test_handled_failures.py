"""A failure that a job has handled stays in its journal, unless a redrive names it."""

import asyncio
from contextlib import suppress

import pytest

import embedq
from embedq import JobFailed, Reject, first, gather, step, wait_for
from embedq.storage.ops.workflows import MarkHandled
from embedq.testing import Crash
from tests.jobs.workflows.conftest import Service
from tests.jobs.workflows.redrives import ONCE, WORK, failed, flaky_job, redrive

pytestmark = pytest.mark.usefixtures("sandbox_storage")

TIMEOUTS = {
    "wait_for": lambda: wait_for("work", timeout="1h"),
    "first": lambda: first("work", signals=["work"], timeout="1h"),
}
LATER = ["failed", "crashed", "finished", "gather"]


def order_job(app, work, later, **options):
    """Return a job that refunds if `work` fails. Its first run then ends as `later` says."""
    outage = Service(failures=1, error=Crash if later == "crashed" else OSError)
    refund = app.job(lambda: None, name="refund")

    def order():
        with suppress(JobFailed, TimeoutError, ConnectionError):
            work()
            return "shipped"
        if later == "gather":
            gather("refund", [refund.call()])
        else:
            step("refund", int if later == "finished" else outage)
        outage()
        return "refunded"

    app.queue("orders", max_crashes=1, **options)
    return app.job(order, name="order", queue="orders", retry=ONCE)


def redrive_all(app, box):
    assert app.jobs.redrive([each.id for each in app.jobs.list(state="failed")])
    box.run_until_idle()


@pytest.mark.parametrize(
    ("kind", "later"),
    [
        *(("gather", each) for each in LATER),
        *((k, "failed") for k in ("first", "final", "caught")),
    ],
)
def test_redrive_of_all_jobs_keeps_a_handled_failure(app, box, kind, later):
    child, service = flaky_job(app), Service(failures=1)
    handle = failed(box, order_job(app, lambda: WORK[kind](child, service), later).enqueue())
    redrive_all(app, box)
    assert handle.result() == "refunded"


@pytest.mark.parametrize("options", [{}, {"retain": "1d"}], ids=["plain", "retained"])
def test_redrive_of_queues_keeps_a_handled_failure(app, box, options):
    child = flaky_job(app)
    job = order_job(app, lambda: gather("work", [child.call()]), "failed", **options)
    handle = failed(box, job.enqueue())
    for name in ("flaky", "orders"):
        app.queue(name).dead.redrive(all=True)
    assert handle.result() == "refunded"


@pytest.mark.parametrize(
    ("kind", "later"), [*(("wait_for", each) for each in LATER[:3]), ("first", "failed")]
)
def test_late_signal_keeps_a_handled_timeout(app, box, kind, later):
    handle = failed(box, order_job(app, TIMEOUTS[kind], later).enqueue())
    assert handle.signal("work") == (kind == "first")  # a later `first` could read it
    assert redrive(app, box, handle).result == "refunded"


@pytest.mark.parametrize("handler", ["middle", "root"])
def test_redrive_of_a_tree_stops_at_the_job_that_has_handled_the_failure(app, box, handler):
    leaf = flaky_job(app)

    def above(child, level):
        def work():
            return gather("work", [child.call()])[0]

        return order_job(app, work, "failed") if level == handler else app.job(work, name=level)

    handle = failed(box, above(above(leaf, "middle"), "root").enqueue())
    assert len(app.jobs.list(state="failed")) == 3
    redrive_all(app, box)
    assert handle.result() == "refunded"


@pytest.mark.parametrize(
    ("kind", "later"), [("gather", "step"), ("final", "step"), ("gather", "gather")]
)
def test_step_of_an_earlier_run_counts_if_the_last_one_fails_before_it(app, box, kind, later):
    child, service, runs = flaky_job(app), Service(failures=1), Service()
    refund = app.job(lambda: None, name="refund")

    @app.job(retry=ONCE)
    def job():
        try:
            return WORK[kind](child, service)
        except (JobFailed, ConnectionError):
            if runs() == 2:
                raise OSError("before the refund")  # noqa: B904
            step("refund", int) if later == "step" else gather("refund", [refund.call()])
            embedq.sleep("pause", 1)
        return "refunded"

    handle = failed(box, job.enqueue())
    app.jobs.redrive([handle.id])
    assert handle.result() == "refunded"


@pytest.mark.parametrize("later", ["finished", "gather"])
def test_journal_of_an_earlier_host_keeps_a_handled_failure(app, box, monkeypatch, later):
    monkeypatch.setattr(MarkHandled, "execute", lambda *_: None)
    child = flaky_job(app)
    handle = failed(box, order_job(app, lambda: gather("work", [child.call()]), later).enqueue())
    redrive_all(app, box)
    assert handle.result() == "refunded"


def test_step_counts_if_the_wait_has_failed_while_other_steps_ran(app, box):
    outage = Service(failures=1)

    @app.job(retry=ONCE)
    async def job():
        timed_out = asyncio.Event()

        async def approval():
            with suppress(TimeoutError):
                return await embedq.await_for("ok", timeout=0)
            timed_out.set()
            await embedq.astep("refund", outage)
            return "refunded"

        async def hold():
            await timed_out.wait()
            if not outage.calls:
                await asyncio.Event().wait()

        background = asyncio.create_task(embedq.astep("hold", hold))
        try:
            return await approval()
        finally:
            background.cancel()

    handle = failed(box, job.enqueue())
    assert not handle.signal("ok")


def test_step_that_started_before_a_failure_does_not_handle_it(app, box):
    child = flaky_job(app)

    @app.job
    async def job():
        work = embedq.agather("work", [child.call()], return_exceptions=True)
        (result,), _ = await asyncio.gather(work, embedq.astep("log", int))
        if isinstance(result, JobFailed):
            raise Reject("the work has failed")
        return result

    assert redrive(app, box, failed(box, job.enqueue())).result == 2


def test_reopened_wait_is_unhandled_when_it_fails_again(app, box):
    service, alerts = Service(failures=2), [False, True]
    child = app.job(lambda: service(), name="child", retry=ONCE)  # noqa: PLW0108

    @app.job
    def job():
        with suppress(JobFailed):
            return gather("work", [child.call()])
        if alerts.pop():
            step("alert", int)
        raise Reject("the work has failed")

    handle = failed(box, job.enqueue())
    assert redrive(app, box, handle, reopen=["work"]).state == "failed"
    redrive_all(app, box)
    assert handle.result() == [3]
