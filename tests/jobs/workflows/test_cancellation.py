"""Cancelling descendants, and cancelling with cleanup."""

import asyncio
import contextlib
import threading

import pytest

import embedq
from embedq import (
    Broker,
    InvalidOption,
    JobCancelled,
    JobFailed,
    Retry,
    RetryPolicy,
    continue_as,
    current_job,
    gather,
    sleep,
    step,
    wait_for,
)
from tests.jobs.workflows.conftest import Service
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

ONCE = RetryPolicy(max_attempts=1)


@pytest.mark.parametrize("cleanup", [False, True])
@pytest.mark.parametrize("root_does", ["wait", "continue"])
@pytest.mark.parametrize("ending", ["failed", "succeeded", "expired", "purged"])
def test_cancel_reaches_descendants_below_ended_jobs(app, box, ending, root_does, cleanup):
    leaf = app.job(lambda: wait_for("never"), name="leaf")

    @app.job(result_ttl="1s" if ending == "expired" else "1d", queue="middle")
    def middle(depth):
        if depth == 2:
            return gather("below", [middle.call(1)], return_exceptions=True) and None
        with contextlib.suppress(*[TimeoutError] * (ending in {"succeeded", "expired"})):
            return gather("below", [leaf.call()], timeout=1)

    @app.job
    def root(is_first):
        if is_first:
            gather("below", [middle.call(2)])
        if is_first and root_does == "continue":
            continue_as(root.call(False))
        wait_for("never")

    handle = root.enqueue(True)
    box.advance("1m")
    if ending == "purged":
        app.queue("middle").dead.purge(all=True)
    for _ in range(3):
        box.advance("1h")
    assert handle.status().waiting_for.name == "never"
    assert handle.cancel(cleanup=cleanup)
    box.run_until_idle()
    assert [each.state for each in app.jobs.list(name="leaf")] == ["cancelled"]


@pytest.mark.parametrize("when", ["suspended", "running", "exiting"])
@pytest.mark.parametrize("wait", ["sleep", "signal", "gather", "backoff", "continue"])
def test_current_or_next_wait_raises_and_the_job_compensates(app, box, wait, when):
    log, child = [], app.job(lambda: sleep("long", "9d"), name="child")
    waits = {
        "sleep": lambda: sleep("w", "9d"),
        "signal": lambda: wait_for("w"),
        "gather": lambda: gather("w", [child.call()]),
        "backoff": lambda: step.using(retry=RetryPolicy(None, base=60))("w", Service(1)),
        "continue": lambda: continue_as(job.call(False)),
    }

    def cancel_if(moment):
        if when == moment:
            assert app.get_job(current_job().id).cancel(cleanup=True)

    @app.job(retry=ONCE)
    def job(is_first):
        step("reserve", cancel_if, "running")
        try:
            try:
                waits[wait if is_first else "signal"]()
            finally:
                cancel_if("exiting")
        except JobCancelled:
            step("release", log.append, "release")
            sleep("compensation can wait", 60)
            raise
        finally:
            step("notify", log.append, "notify")

    handle = job.enqueue(True)
    if when == "suspended":
        box.run_until_idle()
        assert handle.cancel(cleanup=True)
    with pytest.raises(JobCancelled):
        handle.result()
    # `continue_as` has run the `finally` block before these cancellations.
    earlier = {"suspended": ["notify", "release", "notify"], "exiting": ["notify", "release"]}
    assert log == (
        earlier[when] if wait == "continue" and when in earlier else ["release", "notify"]
    )
    assert [each.state for each in app.jobs.list()][:-1] == ["cancelled"] * (
        (wait, when) == ("gather", "suspended")
    )


@pytest.mark.parametrize("when", ["suspended", "running"])
@pytest.mark.parametrize("collects", [False, True])
def test_waits_that_are_awaited_together_all_raise(app, box, when, collects):
    child, undone = app.job(lambda: wait_for("never"), name="child"), []

    def cancel_if_running():
        if when == "running":
            app.get_job(current_job().id).cancel(cleanup=True)

    @app.job
    async def job():
        await embedq.astep("reserve", cancel_if_running)
        waits = [embedq.agather(name, [child.call()]) for name in "ab"]
        try:
            await asyncio.gather(*waits, embedq.await_for("c"), return_exceptions=collects)
        finally:
            await embedq.asleep("compensation can wait", 60)
            await embedq.astep("undo", undone.append, 1)

    handle = job.enqueue()
    box.run_until_idle()
    started = len(box.calls(child))
    handle.cancel(cleanup=True)
    box.advance("1h")
    assert (handle.status().state, undone) == ("cancelled", [1])
    assert len(box.calls(child)) == started == 2 * (when == "suspended")


@pytest.mark.parametrize("then", ["return", "continue", "translate"])
def test_job_that_catches_its_cancellation_still_ends_as_cancelled(app, box, then):
    @app.job
    def job():
        try:
            wait_for("go")
        except JobCancelled as error:
            if then == "continue":
                continue_as(job.call())
            if then == "translate":
                raise RuntimeError from error

    handle = job.enqueue()
    box.run_until_idle()
    handle.cancel(cleanup=True)
    assert [each.outcome for each in box.run_until_idle()] == ["acked"]
    assert handle.status().state == "cancelled"


@pytest.mark.parametrize("is_backoff_first", [False, True])
@pytest.mark.parametrize("other", ["backoff", "signal"])
def test_backoff_raises_together_with_other_waits(app, box, monkeypatch, other, is_backoff_first):
    monkeypatch.setattr("embedq.jobs.workflows.concurrency.CONCURRENT_STEPS_S", 0.05)
    services, caught = {"hotel": Service(1), "flight": Service(1)}, []

    async def book(name, minutes):
        policy = RetryPolicy(base=60 * minutes, jitter="none")
        await embedq.astep.using(retry=policy)(name, services[name])

    async def wait():
        waits = current_job().waits
        while not (waits.ending if is_backoff_first else services["hotel"].calls):  # noqa: ASYNC110
            await asyncio.sleep(0)
        await embedq.await_for("approved")

    @app.job
    async def job():
        is_first = not services["hotel"].calls
        second = book("flight", 1 + is_backoff_first) if other == "backoff" else None
        second = second or (wait() if is_first else embedq.await_for("approved"))
        errors = await asyncio.gather(book("hotel", 1.5), second, return_exceptions=True)
        await embedq.astep("record", caught.extend, map(type, errors))
        await embedq.asleep("settle", "1h")

    handle = job.enqueue()
    box.run_until_idle()
    handle.cancel(cleanup=True)
    box.run_until_idle()
    assert caught == [JobCancelled, JobCancelled]
    box.advance("2h")
    assert (handle.status().state, services["hotel"].calls) == ("cancelled", 1)


def test_step_that_has_succeeded_after_a_backoff_is_not_interrupted(app, box):
    service, refunds = Service(1), []

    @app.job
    async def job():
        stop = asyncio.Event()
        other = asyncio.create_task(embedq.astep("heartbeat", stop.wait))
        policy = RetryPolicy(base="5ms", jitter="none")
        paid = await embedq.astep.using(retry=policy)("charge", service)
        stop.set()
        await other
        try:
            await embedq.await_for("shipped")
        except JobCancelled:
            await embedq.astep("refund", refunds.append, paid)

    handle = job.enqueue()
    box.run_until_idle()
    handle.cancel(cleanup=True)
    box.run_until_idle()
    assert (handle.status().state, refunds) == ("cancelled", [2])


@pytest.mark.parametrize("how", ["cleanup", "shutdown"])
def test_step_is_not_retried_beside_another_one_after_a_cancellation(app, box, how):
    calls, stop = [], asyncio.Event()

    def charge():
        calls.append(1)
        if how == "cleanup":
            app.get_job(current_job().id).cancel(cleanup=True)
        raise Retry(0 if how == "cleanup" else "1h")

    async def heartbeat():
        waits = current_job().waits
        while not (waits.ending or stop.is_set()):
            if how == "shutdown" and current_job().scheduler()._parked:
                waits.delivery.cancelled.set("drain")
            await asyncio.sleep(0)

    @app.job
    async def job():
        other = asyncio.create_task(embedq.astep("heartbeat", heartbeat))
        try:
            await embedq.astep.using(retry=RetryPolicy(max_attempts=3))("charge", charge)
        finally:
            stop.set()
            await asyncio.wait([other])

    handle = job.enqueue()
    box.run_until_idle()
    assert (handle.status().state, calls) == (
        "cancelled" if how == "cleanup" else "suspended",
        [1],
    )


@pytest.mark.parametrize("how", ["raise", "from", "Retry", "before the wait"])
def test_failure_before_the_cancellation_is_never_reopened(app, box, how):
    ship, is_repaired, refunds = Service(1), False, []

    @app.job(retry=RetryPolicy(max_attempts=2))
    def job():
        try:
            step("ship", ship)
        except ConnectionError as error:
            if how == "before the wait" and refunds and not is_repaired:
                raise OSError from error
            try:
                wait_for("new address")
            except JobCancelled:
                step("refund", refunds.append, 1)
                if is_repaired:
                    raise
                if how == "raise":
                    raise error from None
                raise (ValueError() if how == "from" else Retry()) from error

    handle = job.enqueue()
    box.run_until_idle()
    handle.cancel(cleanup=True)
    box.advance("1h")
    assert handle.status().state == "failed"
    is_repaired = True
    app.jobs.redrive([handle.id])
    box.run_until_idle()
    assert (handle.status().state, ship.calls) == ("cancelled", 1)


def test_failed_compensation_is_retried_and_can_be_redriven(app, box):
    refund = Service(3)

    @app.job(retry=RetryPolicy(max_attempts=2))
    def job():
        try:
            wait_for("go")
        finally:
            step("refund", refund)

    handle = job.enqueue()
    box.run_until_idle()
    handle.cancel(cleanup=True)
    with pytest.raises(JobFailed, match="call 2 failed"):
        handle.result()
    assert not handle.cancel(cleanup=True)
    assert not handle.signal("go")
    app.jobs.redrive([handle.id])
    with pytest.raises(JobCancelled):
        handle.result()
    assert refund.calls == 4


@pytest.mark.parametrize("forced", [False, True])
def test_descendants_compensate_too_unless_the_cancellation_is_forced(app, box, forced):
    undone = []

    @app.job
    def node(depth):
        try:
            if depth:
                gather("below", [node.call(depth - 1), node.using(delay="9d").call(0)])
            wait_for("never")
        except JobCancelled:
            sleep("pause", 60 * (3 - depth))  # the parent ends first
            step("undo", undone.append, depth)

    handle = node.enqueue(2)
    box.run_until_idle()
    assert handle.cancel(cleanup=True)
    box.run_until_idle()
    assert handle.cancel(force=True) if forced else handle.cancel(cleanup=True)
    box.advance("1h")
    assert undone == ([] if forced else [2, 1, 0])
    assert [each.state for each in app.jobs.list()] == ["cancelled"] * 5


def test_cleanup_of_a_job_that_has_not_started_or_never_waits(app, box):
    job = app.job(lambda: app.get_job(current_job().id).cancel(cleanup=True), name="job")
    unstarted, finishing = job.enqueue(), job.enqueue()
    assert unstarted.cancel(cleanup=True)
    assert unstarted.status().state == "cancelled"
    assert finishing.result() is True
    assert not finishing.cancel(cleanup=True)
    with pytest.raises(InvalidOption, match="together"):
        finishing.cancel(force=True, cleanup=True)


def render(started):
    """Work until the job is told to stop, and return the reason."""
    started.set()
    token = current_job().cancelled
    token.wait(TIMEOUT_S)
    return token.reason


@pytest.fixture
def fast_polls(monkeypatch):
    monkeypatch.setattr("embedq.jobs.running.cleanup_poll._INTERVAL_S", 0.01)


@pytest.mark.usefixtures("fast_polls")
@pytest.mark.parametrize("role", ["client", "host"])
def test_running_child_is_told_to_stop_and_its_result_is_discarded(location, role):
    started, reasons = threading.Event(), []
    with Broker(location, durability="normal") as host, Broker(location) as client:
        broker = host if role == "host" else client
        child = broker.job(lambda: reasons.append(render(started)), name="child")
        handle = broker.job(lambda: gather("work", [child.call()]), name="parent").enqueue()
        assert started.wait(TIMEOUT_S)
        handle.cancel(cleanup=True)
        wait_until(lambda: reasons and broker.jobs.counts()["cancelled"] == 2)
    assert reasons == ["cleanup"]


@pytest.mark.usefixtures("fast_polls")
@pytest.mark.parametrize("then", ["step", "wait", "async step"])
def test_job_that_was_told_to_stop_compensates_without_being_told_again(app, box, then):
    log = []

    def work():
        app.get_job(current_job().id).cancel(cleanup=True)
        log.append(render(threading.Event()))

    def undo():
        log.append(("undo", current_job().cancelled.wait(0.05)))

    def job():
        work()
        try:
            step("publish", log.append, "publish") if then == "step" else wait_for("ok")
        except JobCancelled:
            step("undo", undo)

    async def async_job():
        await asyncio.to_thread(work)
        try:
            await embedq.astep("publish", log.append, "publish")
        except JobCancelled:
            await embedq.astep("undo", undo)

    handle = app.job(async_job if then == "async step" else job, name="job").enqueue()
    box.run_until_idle()
    assert (handle.status().state, log) == ("cancelled", ["cleanup", ("undo", False)])


@pytest.mark.usefixtures("fast_polls")
@pytest.mark.parametrize(
    "checks", ["after a step", "in a step", "in a replay", "after continue_as"]
)
def test_job_with_work_to_undo_is_not_told_to_stop_before_it_compensates(app, box, checks):
    log = []

    def is_told():
        app.get_job(current_job().id).cancel(cleanup=True)
        return current_job().cancelled.wait(0.1)

    @app.job
    def trip(*, has_continued=False):
        if log and checks in {"in a replay", "after continue_as"} and is_told():
            return
        if checks == "in a step" and step("check", is_told):
            return
        if not has_continued:
            step("reserve", log.append, "reserve")
        if checks == "after continue_as" and not has_continued:
            embedq.continue_as(trip.call(has_continued=True))
        if checks == "after a step" and is_told():
            return
        try:
            sleep("pause", 1)
            wait_for("paid")
        except JobCancelled:
            step("release", log.append, "release")

    handle = trip.enqueue()
    box.advance(1)
    assert (handle.status().state, log) == ("cancelled", ["reserve", "release"])
