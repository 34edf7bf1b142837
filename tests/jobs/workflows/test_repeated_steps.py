"""A redrive repeats a finished step that `reopen=` names."""

import asyncio
from contextlib import suppress

import pytest

import embedq
from embedq import InvalidOption, JobCancelled, Reject, RetryPolicy, sleep, step, wait_for
from tests.jobs.workflows.conftest import Service
from tests.jobs.workflows.redrives import ONCE, failed, redrive

pytestmark = pytest.mark.usefixtures("sandbox_storage")


def download(version):
    if version == 1:
        raise PermissionError("the link has expired")
    return version


def test_only_the_named_step_runs_again(app, box):
    before, sign, after = Service(), Service(), Service()

    @app.job(retry=ONCE)
    def job():
        step("before", before)
        link = step("sign", sign)
        sleep("pause", "1h")
        step("after", after)
        return step("download", download, link)

    handle = failed(box, job.enqueue())
    assert redrive(app, box, handle).state == "failed"
    assert redrive(app, box, handle, reopen=["sign"]).result == 2
    assert (before.calls, sign.calls, after.calls) == (1, 2, 1)
    admin = app.backend.admin
    entries = admin.job_timeline(admin.job_get(app.backend.ids.decode(handle.id)).seq).entries
    entries = [each for each in entries if each.state == "done"]
    assert [each.name for each in entries] == ["before", "pause", "after", "sign", "download"]


def test_repeated_step_gets_all_attempts_of_its_policy(app, box):
    calls = Service()

    def sign():
        if calls() % 2:
            raise ConnectionError
        return calls.calls // 2

    job = app.job(lambda: download(step.using(retry=RetryPolicy(2))("sign", sign)), name="job")
    handle = failed(box, job.enqueue())
    app.jobs.redrive([handle.id], reopen=["sign"])
    assert handle.result() == 2


@pytest.mark.parametrize("failures", [0, 1])
def test_repeated_step_keeps_its_turn(app, box, caplog, failures):
    sign, outage, booking, orders = Service(), Service(failures), Service(), []

    async def slow_sign():
        if sign.calls:
            awaited = embedq.current_job().scheduler()._awaited
            while not (("quote", 0) in awaited or "sea" in orders[-1]):  # noqa: ASYNC110
                await asyncio.sleep(0)  # the other task reaches its stored outcome first
            outage()
        return sign()

    @app.job(retry=ONCE)
    async def job():
        orders.append(order := [])

        async def air():
            link = await embedq.astep("sign", slow_sign)
            await embedq.astep("book", booking)
            order.append("air")
            return link

        async def sea():
            await embedq.asleep("quote", "1h")
            order.append("sea")

        link, _ = await asyncio.gather(air(), sea())
        return download(link)

    handle = failed(box, job.enqueue())
    status = redrive(app, box, handle, reopen=["sign"])
    if failures:
        assert status.state == "failed"
        status = redrive(app, box, handle)
    assert (status.result, booking.calls) == (2, 1)
    assert failures or orders[-1] == ["air", "sea"]
    assert "has not reached" not in caplog.text


def test_name_of_a_failure_repeats_no_finished_step_in_other_jobs(app, box):
    charges = [Service(failures=1), Service()]

    @app.job
    def job(index: int):
        with suppress(ConnectionError):
            step.using(retry=ONCE)("charge", charges[index])
        step("alert", int)
        raise Reject("stop")

    ids = [failed(box, job.enqueue(index)).id for index in range(2)]
    assert app.jobs.redrive(ids, reopen=["charge"]) == ids
    box.run_until_idle()
    assert [each.calls for each in charges] == [2, 1]


def test_signal_stays_final_while_an_earlier_step_is_unfinished(app, box):
    calls = Service()

    @app.job(retry=ONCE)
    def job():
        step("sign", lambda: 1 / (2 - calls()))
        step("pay", int, wait_for("amount"))
        raise Reject("stop")

    handle = job.enqueue()
    handle.signal("amount", 5)
    assert redrive(app, box, failed(box, handle), reopen=["sign"]).state == "failed"
    assert not handle.signal("amount", 6, replace=True)


def test_job_in_its_cleanup_repeats_no_finished_step(app, box):
    @app.job
    def job():
        step("reserve", int)
        with suppress(JobCancelled):
            wait_for("never")
        raise Reject("the compensation has failed")

    handle = job.enqueue()
    box.run_until_idle()
    handle.cancel(cleanup=True)
    with pytest.raises(InvalidOption):
        app.jobs.redrive([failed(box, handle).id], reopen=["reserve"])
