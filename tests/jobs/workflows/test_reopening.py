"""What a redrive reopens in the journal of a job."""

import asyncio
from contextlib import suppress

import pytest

import embedq
from embedq import (
    InvalidOption,
    JobCancelled,
    JobFailed,
    Reject,
    Retry,
    RetryPolicy,
    UsageError,
    first,
    gather,
    sleep,
    step,
    wait_for,
)
from tests.jobs.workflows.conftest import Service
from tests.jobs.workflows.redrives import ONCE, WORK, failed, flaky_job, redrive

pytestmark = pytest.mark.usefixtures("sandbox_storage")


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


@pytest.mark.parametrize("winner", [1, "stop"])
def test_redrive_repeats_no_child_of_first_if_another_event_can_win(app, box, winner):
    service = Service(failures=1)
    flaky = app.job(lambda: service(), name="flaky", retry=ONCE)  # noqa: PLW0108
    slow = app.job(lambda: sleep("long", "1h"), name="slow")
    job = app.job(
        lambda: first("race", signals=["stop"], calls=[flaky.call(), slow.call()]), name="job"
    )
    handle = failed(box, job.enqueue())
    if winner == "stop":
        handle.signal("stop")
    else:
        box.advance("2h")
    assert (redrive(app, box, handle).result, service.calls) == ([winner, None], 1)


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
    assert handle.result() == ("b", 5)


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


def alerting_job(app, work):
    """Return a job that sends an alert if `work` fails, and the function of the alert."""
    alert = Service()

    def job():
        try:
            return work()
        except (JobFailed, TimeoutError, ConnectionError):
            step("alert", alert)
        raise Reject("the work has failed")

    return app.job(job, name="job"), alert


def rejecting_job(app, work):
    """Return a job that ends with an exception of its own, and no step, if `work` fails."""

    def job():
        with suppress(JobFailed, TimeoutError):
            return work()
        raise Reject("the work has failed")

    return app.job(job, name="job")


@pytest.mark.parametrize("kind", WORK)
def test_named_failure_is_reopened_after_an_alert(app, box, kind):
    child, service = flaky_job(app), Service(failures=1)
    job, alert = alerting_job(app, lambda: WORK[kind](child, service))
    handle = failed(box, job.enqueue())
    assert redrive(app, box, handle).state == "failed"
    assert (redrive(app, box, handle, reopen=["work"]).result, alert.calls) == (2, 1)


def test_named_timeout_starts_again(app, box):
    job, _ = alerting_job(app, lambda: wait_for("ok", timeout="1h"))
    handle = failed(box, job.enqueue())
    assert redrive(app, box, handle, reopen=iter(["ok", "ok"])).waiting_for.name == "ok"


def test_only_the_named_failure_is_reopened(app, box):
    services = {"a": Service(failures=1), "b": Service(failures=1)}

    def work():
        for name, service in services.items():
            with suppress(ConnectionError):
                step.using(retry=ONCE)(name, service)
        raise ConnectionError

    handle = failed(box, alerting_job(app, work)[0].enqueue())
    redrive(app, box, handle, reopen=["b"])
    assert [each.calls for each in services.values()] == [1, 2]


@pytest.mark.slow  # the replay waits for the alert, which the job no longer reaches
def test_alert_of_a_concurrent_job_is_skipped_after_reopening(app, box, monkeypatch):
    monkeypatch.setattr("embedq.jobs.workflows.turns.UNREACHED_S", 0.2)
    child, alert = flaky_job(app), Service()

    @app.job
    async def job():
        result, _ = await asyncio.gather(
            embedq.agather("work", [child.call()]),
            embedq.asleep("pause", "1h"),
            return_exceptions=True,
        )
        if isinstance(result, JobFailed):
            await embedq.astep("alert", alert)
            raise Reject("the work has failed")
        return result

    handle = failed(box, job.enqueue())
    assert (redrive(app, box, handle, reopen=["work"]).result, alert.calls) == ([2], 1)


def test_unknown_name_changes_nothing(app, box):
    job, _ = alerting_job(app, lambda: wait_for("ok", timeout="1h"))
    handles = [failed(box, job.enqueue()) for _ in range(2)]
    before = [each.status() for each in handles]
    with pytest.raises(InvalidOption, match=r"typo.*'ok'") as raised:
        app.jobs.redrive([each.id for each in handles], reopen=["ok", "typo"])
    assert raised.value.details["valid"] == ["ok"]
    assert raised.value.details["finished"] == ["alert"]
    assert [each.status() for each in handles] == before


@pytest.mark.parametrize("value", ["ok", b"bytes", None, 5, [5], [""], ["\udcff"]])
def test_invalid_names_are_refused(app, box, value):
    handle = failed(box, alerting_job(app, lambda: wait_for("ok", timeout=1))[0].enqueue())
    with pytest.raises(UsageError):
        app.jobs.redrive([handle.id], reopen=value)
    assert handle.status().state == "failed"


def test_name_must_exist_in_one_of_the_jobs(app, box):
    job, _ = alerting_job(app, lambda: wait_for("ok", timeout="1h"))
    plain = failed(box, app.job(lambda: 1 / 0, name="plain", retry=ONCE).enqueue())
    ids = [plain.id, failed(box, job.enqueue()).id]
    with pytest.raises(InvalidOption):
        app.jobs.redrive(ids[:1], reopen=["ok"])
    assert app.jobs.redrive(ids, reopen=["ok"]) == ids


@pytest.mark.parametrize("kind", ["gather", "first"])
@pytest.mark.parametrize("together", [False, True])
def test_redriven_child_reopens_its_wait(app, box, kind, together):
    child = flaky_job(app)
    handle = failed(box, rejecting_job(app, lambda: WORK[kind](child, None)).enqueue())
    ids = [handle.id, app.jobs.list(parent=handle.id)[0].id]
    if not together:
        app.jobs.redrive([ids.pop()])
        box.advance("2d")  # the child's result expires
        assert handle.status().state == "failed"
    assert app.jobs.redrive(ids) == ids
    assert handle.result() == 2


def test_redrive_of_a_queue_moves_a_child_before_its_parent(app, box):
    service = Service(failures=1)

    @app.job(name="child", queue="shared", retry=ONCE)
    def child():
        return service()

    @app.job(name="parent", queue="shared", retry=ONCE)
    def parent():
        with suppress(JobFailed):
            return gather("work", [child.call()])
        raise Reject("the work has failed")

    handle = failed(box, parent.enqueue())
    assert len(app.queue("shared").dead.redrive(all=True)) == 2
    assert handle.result() == [2]


def test_redriven_loser_does_not_reopen_first(app, box):
    service = Service(failures=1)
    late = app.job(lambda: sleep("work", "1m") or service(), name="late", retry=ONCE)
    quick, winners = app.job(lambda: None, name="quick"), []

    def work():
        winners.append(first("race", calls=[late.call(), quick.call()])[0])
        raise TimeoutError

    handle = failed(box, rejecting_job(app, work).enqueue())
    box.advance("1h")
    app.jobs.redrive([app.jobs.list(name="late")[0].id])
    box.run_until_idle()
    assert (redrive(app, box, handle).state, service.calls, winners) == ("failed", 2, [1, 1])


def test_child_that_another_parent_repeats_does_not_reopen_a_wait(app, box):
    call = flaky_job(app).using(unique_key="shared", delay="1m").call
    other = app.job(lambda: gather("work", [call()]), name="other").enqueue()
    handle = failed(box, rejecting_job(app, lambda: gather("work", [call()])).enqueue())
    assert redrive(app, box, failed(box, other)).result == [2]
    assert redrive(app, box, handle).state == "failed"


@pytest.mark.parametrize("kind", ["wait_for", "first"])
def test_late_signal_reopens_its_wait(app, box, kind):
    waits = {
        "wait_for": lambda: wait_for("ok", timeout="1h"),
        "first": lambda: first("race", signals=["no", "ok"], timeout="1h")[1],
    }
    handle = failed(box, rejecting_job(app, waits[kind]).enqueue())
    assert handle.signal("ok", 5)
    assert redrive(app, box, handle).result == 5


@pytest.mark.parametrize("is_late", [False, True])
def test_signal_reopens_at_most_the_last_round_of_a_loop(app, box, is_late):
    report = Service(failures=2)

    @app.job(retry=RetryPolicy(2, base="1h", jitter="none"))
    def job():
        for index in range(3):
            with suppress(TimeoutError):
                return index, first(f"round-{index}", signals=["stop"], timeout="1h")[0]
        report()
        return None

    handle = job.enqueue()
    box.advance("5h" if is_late else "210m")
    assert handle.signal("stop")
    assert redrive(app, box, failed(box, handle)).result == ([2, "stop"] if is_late else None)


def test_late_signal_reopens_one_of_several_waits(app, box):
    @app.job
    async def job():
        waits = [embedq.await_for("ok", timeout="1h"), embedq.asleep("pause", "2h")]
        value, _ = await asyncio.gather(*waits, return_exceptions=True)
        if isinstance(value, TimeoutError):
            raise Reject("no answer")
        return value

    handle = failed(box, job.enqueue())
    assert handle.signal("ok", 5)
    assert redrive(app, box, handle).result == 5


def test_job_in_its_cleanup_reopens_no_earlier_failure(app, box):
    child = flaky_job(app)

    @app.job
    def job():
        with suppress(JobFailed):
            return gather("work", [child.call()])
        with suppress(TimeoutError):
            return wait_for("ok", timeout=1)
        with suppress(JobCancelled):
            wait_for("never")
        raise Reject("the compensation has failed")

    handle = job.enqueue()
    box.advance("1h")
    handle.cancel(cleanup=True)
    failed(box, handle)
    with pytest.raises(InvalidOption):
        app.jobs.redrive([handle.id], reopen=["work"])
    assert not handle.signal("ok")
    app.jobs.redrive([app.jobs.list(parent=handle.id)[0].id])
    assert redrive(app, box, handle).state == "failed"
