"""A resumed, retried or redriven job keeps the branch that it took."""

import asyncio
import contextlib
import gc
import sqlite3
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timedelta

import pytest

import embedq
from embedq import (
    Broker,
    InvalidOption,
    JobFailed,
    JobNotFound,
    Retry,
    RetryPolicy,
    agather,
    current_job,
    gather,
    sleep,
    step,
    wait_for,
)
from embedq.jobs.workflows import async_steps, concurrency, journal
from embedq.storage.read import journal as journal_queries
from embedq.testing import Crash, Sandbox
from tests.jobs.workflows.conftest import Service
from tests.jobs.workflows.journals import gather_in_two_runs, rows
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

ONCE = RetryPolicy(max_attempts=1)


# Errors of steps


@pytest.mark.parametrize("wait", ["sleep", "signal", "early signal", "gather", "backoff"])
@pytest.mark.parametrize("then", [None, OSError, Crash])
def test_caught_error_is_raised_again_after_any_wait(app, box, wait, then):
    card, wallet, mail, flaky = Service(1), Service(), Service(bool(then), then), Service(1)
    child = app.job(lambda: None, name="child")
    waits = {
        "sleep": lambda: sleep("w", "1h"),
        "gather": lambda: gather("w", [child.call()]),
        "backoff": lambda: step.using(retry=RetryPolicy())("w", flaky),
    }

    @app.job
    def order():
        try:
            paid = step("card", card)
        except ConnectionError as error:
            paid = [step("wallet", wallet), str(error)]
        waits.get(wait, lambda: wait_for("w"))()
        step("mail", mail)
        return paid

    handle = order.enqueue()
    if wait == "signal":
        box.run_until_idle()
    handle.signal("w")
    assert handle.result() == [1, "call 1 failed"]
    assert (card.calls, wallet.calls) == (1, 1)


def test_retry_keeps_the_failures_that_other_steps_have_followed(app, box):
    before, after, mail = Service(1), Service(1), Service(1)

    @app.job
    def job():
        with contextlib.suppress(ConnectionError):
            step("before", before)
        sleep("pause", 1)
        with contextlib.suppress(ConnectionError):
            step("after", after)
        step("mail", mail)

    job.enqueue().result()
    assert (before.calls, after.calls, mail.calls) == (1, 1, 2)


def test_polling_loop_can_reuse_the_name_of_its_step(app, box):
    poll = Service(3)

    @app.job
    def job():
        errors = []
        for n in range(9):
            try:
                return step("poll", poll), errors
            except ConnectionError as error:
                errors.append(str(error))
            sleep(f"pause-{n}", 60)
        return None

    assert job.enqueue().result() == (4, [f"call {n} failed" for n in (1, 2, 3)])


@pytest.mark.parametrize("how", ["raise", "from", "context"])
def test_stored_error_that_fails_the_attempt_is_retried(app, box, how):
    service = Service(2)

    @app.job
    def job():
        try:
            return step("call", service)
        except ConnectionError as error:
            sleep("cool-off", 60)
            if how == "raise":
                raise
            if how == "from":
                raise Retry from error
            raise Retry  # noqa: B904

    assert job.enqueue().result() == 3


@pytest.mark.parametrize("asks_for_retry", [False, True])
def test_step_that_was_compensated_is_repeated_only_on_request(app, box, asks_for_retry):
    ship = Service(1)

    @app.job
    def job():
        try:
            return step("ship", ship)
        except ConnectionError as error:
            step("refund", int)
            sleep("pause", 60)
            if asks_for_retry:
                raise Retry from error
            raise

    handle = job.enqueue()
    box.advance("1h")
    if not asks_for_retry:
        assert (handle.status().state, handle.status().attempts, ship.calls) == ("failed", 1, 1)
        app.jobs.redrive([handle.id], reopen=["ship"])
    assert handle.result() == 2


@pytest.mark.parametrize("keeps_timeout", [True, False])
@pytest.mark.parametrize("policy", [None, ONCE], ids=["plain", "policy"])
def test_step_that_the_job_has_cancelled_is_not_repeated(
    app, box, monkeypatch, policy, keeps_timeout
):
    calls, timeouts, margin_s = [], [], async_steps._CANCELLATION_MARGIN_S
    if not keeps_timeout:
        monkeypatch.setattr(async_steps, "_CANCELLATION_MARGIN_S", 0)

    async def card():
        calls.append(1)
        if len(calls) == 1:
            timeouts[-1].reschedule(0)
            await asyncio.Future()
        return "card"

    @app.job
    async def job():
        try:
            async with asyncio.timeout(0.2 if calls and keeps_timeout else None) as timeout:
                timeouts.append(timeout)
                paid = await embedq.astep.using(retry=policy)("card", card)
        except TimeoutError:
            paid = await embedq.astep("wallet", str, "wallet")
        await embedq.asleep("pause", 60)
        return paid

    handle = job.enqueue()
    if not keeps_timeout:
        for _ in range(2):
            with pytest.raises(JobFailed, match="has not done so again"):
                handle.result()
            app.jobs.redrive([handle.id])
        keeps_timeout = True
        monkeypatch.setattr(async_steps, "_CANCELLATION_MARGIN_S", margin_s)
    assert (handle.result(), calls) == ("wallet", [1])


@pytest.mark.parametrize("fallback", ["none", "step", "failed step", "gather"])
def test_step_that_is_not_cancelled_again_runs_unless_the_job_has_acted(
    app, box, monkeypatch, fallback
):
    monkeypatch.setattr(async_steps, "_CANCELLATION_MARGIN_S", 0)
    child, calls = app.job(lambda: None, name="child"), []

    async def fetch(task):
        calls.append(1)
        if len(calls) == 1:
            task().cancel()
            await asyncio.Future()
        return len(calls)

    @app.job
    async def job():
        task = asyncio.create_task(embedq.astep("fetch", fetch, lambda: task))
        await asyncio.wait([task])
        value = None if task.cancelled() else task.result()
        if value is None and fallback == "step":
            await embedq.astep("fallback", int)
        if value is None and fallback == "failed step":
            await embedq.astep("fallback", int, "x")
        if value is None and fallback == "gather":
            await embedq.agather("fallback", [child.call()])
        for name in ("first", "second"):
            await embedq.asleep(name, 60)
            await embedq.astep(f"after-{name}", int)
        return value

    handle = job.enqueue()
    if fallback == "none":
        assert handle.result() == 2
    else:
        with pytest.raises(JobFailed, match="has not done so again"):
            handle.result()
    assert len(calls) == 1 + (fallback == "none")


@pytest.mark.parametrize(
    ("policy", "paid"), [(None, "wallet"), (ONCE, 2)], ids=["plain", "policy"]
)
def test_step_that_fails_during_a_shutdown(app, box, policy, paid):
    service = Service(1)

    def card():
        current_job().waits.delivery.cancelled.set("drain")
        return service()

    @app.job
    def job():
        try:
            result = step.using(retry=policy)("card", service if service.calls else card)
        except ConnectionError:
            result = "wallet"
        sleep("pause", 60)
        return result

    assert job.enqueue().result() == paid


def test_error_in_an_except_block_does_not_repeat_the_handled_step(app, box):
    card, bug = Service(1), Service(1)

    @app.job
    def job():
        try:
            step("card", card)
        except ConnectionError:
            wait_for("paid by transfer")
            bug()

    handle = job.enqueue()
    handle.signal("paid by transfer")
    handle.result()
    assert (card.calls, bug.calls) == (1, 2)


@pytest.mark.parametrize("has_acted", [True, False])
def test_error_that_the_job_no_longer_catches_is_reopened_only_if_nothing_depends_on_it(
    app, box, has_acted
):
    card, caught = Service(1), [ConnectionError]

    @app.job
    def job():
        try:
            return step("card", card)
        except tuple(caught):
            if has_acted:
                step("wallet", int)
        return sleep("pause", "1h")

    handle = job.enqueue()
    box.run_until_idle()
    caught.clear()
    if has_acted:
        with pytest.raises(JobFailed, match="did not handle the stored error of step 'card'"):
            handle.result()
        caught.append(ConnectionError)
        app.jobs.redrive([handle.id])
    assert (handle.result(), card.calls) == ((None, 1) if has_acted else (2, 2))


def test_renamed_error_class_is_reported_and_repaired_by_an_alias(app, box, monkeypatch):
    classes = [type("OldError", (Exception,), {"__module__": __name__})]
    monkeypatch.setitem(globals(), "OldError", classes[0])
    card = Service(1, lambda text: classes[0](text))  # noqa: PLW0108

    @app.job
    def job():
        with contextlib.suppress(Exception):
            step.using(retry=ONCE)("card", card)
        step("wallet", int)
        sleep("pause", "1h")

    handle = job.enqueue()
    box.run_until_idle()
    classes[0].__qualname__ = "NewError"
    monkeypatch.delitem(globals(), "OldError")
    with pytest.raises(JobFailed, match=r"step 'card' cannot be replayed.*OldError"):
        handle.result()
    monkeypatch.setitem(globals(), "OldError", classes[0])
    app.jobs.redrive([handle.id])
    handle.result()
    assert card.calls == 1


def test_error_inside_a_finished_step_is_not_stored(app, box):
    def outer():
        with contextlib.suppress(ConnectionError):
            step("inner", Service(1))

    app.job(lambda: (step("outer", outer), sleep("s", 1)), name="job").enqueue().result()
    assert rows(app, "job_step_error") == []


def test_job_does_not_keep_the_frames_of_all_caught_errors(app, box):
    references = []

    def fail():
        references.append(weakref.ref(data := Service()))
        raise ValueError(type(data))

    @app.job
    def job():
        for n in range(5):
            with contextlib.suppress(ValueError):
                step(f"step-{n}", fail)
        gc.collect(1)
        return sum(each() is not None for each in references)

    assert job.enqueue().result() <= 1


def test_replayed_error_is_not_redacted(path):
    app = Broker(path, redact=[r"sk_\w+", "ValueError"])

    @app.job
    def job():
        try:
            step("parse", int, "sk_secret")
        except ValueError as error:
            sleep("pause", 1)
            return str(error)

    with Sandbox():
        assert job.enqueue().result().endswith("'sk_secret'")


# Redrives


def handles_a_timeout(child):
    with contextlib.suppress(TimeoutError):
        wait_for("w", timeout=1)


def handles_a_slow_child(child):
    with contextlib.suppress(TimeoutError):
        gather("w", [child.using(delay=9).call()], timeout=1)


def handles_a_failed_child(child):
    with contextlib.suppress(JobFailed):
        gather("w", [child.call()])


def gets_a_failed_child(child):
    gather("w", [child.call()], return_exceptions=True)


@pytest.mark.parametrize("error", [TimeoutError, JobFailed, Crash])
@pytest.mark.parametrize(
    "wait", [handles_a_timeout, handles_a_slow_child, handles_a_failed_child, gets_a_failed_child]
)
def test_redrive_does_not_reopen_a_handled_failure(app, box, wait, error):
    work, mail = Service(1), Service(1, error)
    child = app.job(lambda: work(), name="child", retry=ONCE)  # noqa: PLW0108

    @app.job(retry=RetryPolicy(give_up_on=Exception, max_attempts=1))
    def job():
        wait(child)
        step("fallback", int)
        step("mail", mail)

    handle = job.enqueue()
    box.advance("1h")
    assert handle.status().state == "failed"
    calls = work.calls
    app.jobs.redrive([handle.id])
    assert [each.outcome for each in box.run_until_idle()] == ["acked"]
    assert work.calls == calls


@pytest.mark.parametrize("how", ["from", "context", "returned", "group"])
def test_redrive_reopens_a_gather_that_caused_the_jobs_own_error(app, box, how):
    work = Service(1)
    child = app.job(lambda: work(), name="child", retry=ONCE)  # noqa: PLW0108

    @app.job(retry=ONCE)
    def job():
        try:
            (result,) = gather("w", [child.call()], return_exceptions=how in {"returned", "group"})
        except JobFailed as error:
            if how == "context":
                raise RuntimeError  # noqa: B904
            step("notify", int)
            raise RuntimeError from error
        if how == "group" and result != 2:
            step("notify", int)
            raise ExceptionGroup("failed", [result])
        return 4 // result

    handle = job.enqueue()
    box.advance("1h")
    app.jobs.redrive([handle.id])
    assert handle.result() == 2


def test_id_is_kept_by_redrives_and_resolves_while_the_job_is_stored(app, box):
    service, seen = Service(2), set()

    @app.job(retry=ONCE, result_ttl="30d")
    def job():
        seen.add(current_job().id)
        return step("call", service), wait_for("go")

    ids = [job.enqueue().id]
    for _ in range(2):
        box.advance("20d")
        ids += [each.id for each in app.queue(job.queue).dead.redrive(ids[-1])]
    box.advance("20d")
    assert app.get_job(ids[0]).signal("go", 1)
    box.advance("29d")
    assert [app.get_job(each).result() for each in set(ids)] == [(3, 1)] * 3
    assert seen == {ids[0]}
    box.advance("2d")
    with pytest.raises(JobNotFound):
        app.get_job(ids[0]).status()
    box.advance("7d")
    assert rows(app, "job") == rows(app, "job_state") == []


# Attempts and keys


@pytest.mark.parametrize("retain", [None, "1d"])
@pytest.mark.parametrize("error", [OSError, Crash])
@pytest.mark.parametrize("wait", [lambda name: sleep(name, 1), wait_for], ids=["sleep", "signal"])
def test_attempts_crashes_and_backoff_start_again_after_a_wait(app, box, wait, error, retain):
    services, started = [Service(2, error) for _ in range(4)], box.now

    @app.job(retry=RetryPolicy(3, base=10, jitter="none"), retain=retain)
    def job():
        for n, service in enumerate(services):
            step(f"step-{n}", service)
            wait(f"wait-{n}")

    handle = job.enqueue()
    for n in range(4):
        handle.signal(f"wait-{n}")
    handle.result()
    status = handle.status()
    assert (status.attempts, [each.attempt for each in status.failures]) == (1, [1, 2] * 4)
    assert box.now - started <= timedelta(seconds=4 * 31)


def test_job_that_fails_after_a_wait_has_a_limited_number_of_attempts(app, box):
    handle = app.job(lambda: sleep("s", 1) or 1 / 0, name="job").enqueue()
    box.advance("1h")
    assert (handle.status().state, handle.status().attempts) == ("failed", 5)


@pytest.mark.parametrize("state", ["suspended", "queued", "retrying"])
def test_job_that_has_read_its_input_holds_no_key_until_start(app, box, state):
    @app.job
    def job():
        step("read", int)
        return 1 / 0 if state == "retrying" else wait_for("go")

    unique = job.using(unique_key="k", unique_until="start")
    first = unique.enqueue()
    box.run_until_idle()
    if state == "queued":
        first.signal("go")
    assert first.status().state == state
    assert [unique.enqueue().duplicate for _ in range(2)] == [False, True]


# Gathers, signals and sleeps


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("f(a=1), f(a=2)", "f(a=7, b=1), f(a=8)"),
        ("f(a=1), f(a=2)", "f(a=1, b=1), f(a=2)"),
        ("f(a=1), f(a=2)", "f(a=7, b=1), f(a=8, b=1)"),
        ("f(a=1, b=2),", "f(a=2, b=1, c=3),"),
        ("f(a=1, b=1), f(a=1)", "f(a=1), f(a=1, b=1)"),
        ("f(1),", "f(a=7),"),
        ("f(1),", "g(2),"),
        ("f(1), f(2)", "f(1), g(2)"),
        ("f([[1, 2], [3]]),", "f([[1], [2, 3]]),"),
        ("f([{'a': 1, 'b': 2}, {'a': 2, 'b': 1}]),", "f([{'a': 1, 'b': 1}, {'a': 2, 'b': 2}]),"),
        ("[f(**{f'k{n}': 1}) for n in range(300)]", "[f(**{f'k{n}': 2}) for n in range(300)]"),
    ],
)
def test_gather_does_not_return_the_results_of_other_calls(app, box, first, second):
    jobs = {name: app.job(lambda *_, **__: 1, name=name).call for name in "fg"}
    handle = gather_in_two_runs(app, *(eval(each, jobs) for each in (first, second)))
    with pytest.raises(JobFailed, match="other arguments"):
        handle.result()


@pytest.mark.parametrize("change", ["job", "keyword"])
def test_name_that_is_still_declared_has_not_been_renamed(app, box, change):
    card = app.job(lambda user=0, order=0: "card", name="card")
    wallet = app.job(lambda user: "wallet", name="wallet")
    second = wallet.call(user=5) if change == "job" else card.call(order=5)
    with pytest.raises(JobFailed, match="other arguments"):
        gather_in_two_runs(app, [card.call(user=5)], [second]).result()


def test_gather_accepts_an_argument_that_has_become_a_keyword(app, box):
    call = app.job(lambda a, b=0: a, name="child").call
    handle = gather_in_two_runs(app, [call(1), call(2)], [call(a=1, b=3), call(a=2, b=4)])
    assert handle.result() == [1, 2]


def test_gather_that_enqueues_the_same_calls_by_a_new_name_in_every_run_is_stopped(app, box):
    child, name = app.job(lambda n: n, name="child"), Service()

    @app.job
    def job():
        sleep("first", 1)
        return gather(f"all-{name()}", [child.call(0)])

    handle = job.enqueue()
    with pytest.raises(JobFailed, match="use the same name in every run"):
        handle.result()
    assert len(box.calls(child)) == 1
    name = str
    app.jobs.redrive([handle.id])
    assert handle.result() == [0]


class Shop:
    def __init__(self, region, pending):
        self.region, self.pending = region, pending

    def sync(self):
        self.pending.remove(self.region)


def test_gathers_for_one_method_of_different_objects_are_not_renamed(app, box):
    pending = ["eu", "us"]

    children = {region: app.job(Shop(region, pending).sync) for region in pending}

    @app.job
    def job():
        for region in pending.copy():
            gather(f"sync-{region}", [children[region].call()])

    job.enqueue().result()
    assert not pending


def test_async_job_does_not_enqueue_the_same_calls_by_a_new_name(app, box):
    child, name = app.job(lambda: 1, name="child"), Service()

    @app.job
    async def job():
        await agather(f"all-{name()}", [child.call()])

    with pytest.raises(JobFailed, match="use the same name in every run"):
        job.enqueue().result()
    assert len(box.calls(child)) == 1


@pytest.mark.slow
def test_loop_that_gathers_the_next_batch_in_every_run_finishes(app, box):
    pending = list(range(150))
    child = app.job(lambda n: pending.remove(n), name="child")  # noqa: PLW0108

    @app.job
    def job():
        while pending:
            gather(f"batch-{pending[0]}", [child.call(pending[0])])

    job.enqueue().result()
    assert len(box.calls(child)) == 150


def test_gathers_inside_steps_and_added_gathers_are_not_taken_for_a_changing_name(app, box):
    child, added = app.job(lambda: 1, name="child"), []

    @app.job
    def job():
        for name in added:
            gather(name, [child.call()])
        for n in range(4):
            step(f"step-{n}", gather, f"all-{n}", [child.call()])
        wait_for("go")

    handle = job.enqueue()
    box.run_until_idle()
    added += "abcd"
    handle.signal("go")
    handle.result()
    assert len(box.calls(child)) == 8


def test_signal_with_the_name_of_another_entry_is_not_accepted(app, box):
    @app.job
    def job():
        step("step", int)
        gather("gather", [])
        sleep("sleep", "1h")

    handle = job.enqueue()
    box.run_until_idle()
    assert [handle.signal(name) for name in ("step", "gather", "sleep")] == [False] * 3
    assert handle.status().signals == []


@pytest.mark.parametrize("days", [-1, 3, 800])
def test_sleep_until_a_time(app, box, days):
    start = box.now
    app.job(lambda: sleep("s", until=start + timedelta(days)), name="job").enqueue().result()
    assert box.now == start + timedelta(max(days, 0))


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({}, "neither"),
        ({"duration": 1, "until": datetime.now().astimezone()}, "both"),
        ({"until": datetime(2030, 1, 1)}, "without a time zone"),  # noqa: DTZ001
        ({"until": "2030-01-01"}, "got '2030-01-01'"),
        ({"duration": datetime.now().astimezone()}, "got a datetime"),
    ],
    ids=range(5),
)
def test_invalid_end_of_a_sleep(app, box, options, text):
    app.job(lambda: sleep("s", **options), name="job").enqueue()
    (attempt,) = box.run_until_idle()
    assert isinstance(attempt.error, InvalidOption)
    assert text in attempt.error.message


# Concurrency


async def all_completed(*waits):
    done, _ = await asyncio.wait(map(asyncio.ensure_future, waits))
    return [task.exception() for task in done]


async def gather_all(*waits):
    await asyncio.gather(*waits, return_exceptions=True)


@pytest.mark.parametrize("combine", [all_completed, gather_all])
def test_job_can_wait_for_all_of_several_waits(app, box, combine):
    @app.job
    async def job():
        await combine(embedq.asleep("timer", "1d"), embedq.await_for("approved"))

    handle = job.enqueue()
    box.advance("1h")
    handle.signal("approved")
    handle.result()
    assert {each.name for each in handle.status().steps} == {"timer", "approved"}


@pytest.mark.parametrize(("hours", "expected"), [(23, 7), (25, "TimeoutError")])
def test_concurrent_waits_are_timed_from_the_same_moment(app, box, hours, expected):
    @app.job(result_ttl="9d")
    async def job():
        timers = [embedq.asleep(f"timer-{n}", "2d") for n in range(3)]
        signal = embedq.await_for("approved", timeout="1d")
        *_, value = await asyncio.gather(*timers, signal, return_exceptions=True)
        return value if value == 7 else type(value).__name__

    handle = job.enqueue()
    box.advance(hours * 3600)
    assert handle.signal("approved", 7) == (expected == 7)
    box.advance((48 - hours) * 3600)
    assert handle.status().result == expected


def test_step_that_runs_until_the_job_stops_it_is_abandoned(app, box, monkeypatch, caplog):
    monkeypatch.setattr(concurrency, "CONCURRENT_STEPS_S", 0.01)

    @app.job
    async def job():
        heartbeat = asyncio.create_task(embedq.astep("heartbeat", asyncio.Event().wait))
        await asyncio.sleep(0)  # starts the step
        try:
            await embedq.asleep("pause", 60)
        finally:
            heartbeat.cancel()
            await asyncio.wait([heartbeat])

    job.enqueue().result()
    assert "step 'heartbeat' was still running" in caplog.text


@pytest.mark.parametrize("is_endless", [False, True])
def test_slow_step_in_a_thread_delays_the_suspension(app, box, monkeypatch, caplog, is_endless):
    monkeypatch.setattr(concurrency, "CONCURRENT_STEPS_S", 0.01)
    monkeypatch.setattr(concurrency, "OVERDUE_STEPS_S", 0.01 if is_endless else TIMEOUT_S)
    service, started = Service(), threading.Event()
    last_warning = "was still running" if is_endless else "delays its suspension"

    def upload():
        service()
        started.set()
        wait_until(lambda: last_warning in caplog.text)
        return step("inner", int)

    with ThreadPoolExecutor() as pool:

        @app.job
        def job():
            future = pool.submit(current_job().step, "upload", upload)
            started.wait(TIMEOUT_S)
            sleep("embargo", "1h")
            return future.result()

        assert (job.enqueue().result(), service.calls) == (0, 2 if is_endless else 1)


@pytest.mark.parametrize("where", ["task", "thread", "nested"])
def test_concurrent_step_finishes_before_the_suspension(app, box, where):
    service, started = Service(), threading.Event()

    def work():
        waits = current_job().waits
        started.set()
        while not (service.calls or "pause" in waits.journal.awaited):
            threading.Event().wait(0.001)
        return service()

    async def pause():
        if not service.calls:
            await asyncio.to_thread(started.wait, TIMEOUT_S)
        await embedq.asleep("pause", 1)

    @app.job
    async def job():
        async with asyncio.TaskGroup() as group:
            group.create_task(pause())
            if where == "nested":
                return await asyncio.to_thread(step, "outer", lambda: step("inner", int, work()))
            if where == "task":
                return await embedq.astep("work", asyncio.to_thread, work)
            return await asyncio.to_thread(step, "work", work)

    assert job.enqueue().result() == 1


# Size and speed


def test_run_reads_its_journal_in_one_request(app, box, monkeypatch):
    child = app.job(lambda: 1, name="child")

    @app.job
    def job():
        for n in range(3):
            step(f"step-{n}", int)
            sleep(f"sleep-{n}", 1)
            gather(f"gather-{n}", [child.call()])
            wait_for(f"signal-{n}")

    handle = job.enqueue()
    for n in range(2):
        handle.signal(f"signal-{n}")
    box.advance("1h")
    handle.signal("signal-2")
    for method in ("job_step_result", "job_enter_wait", "job_child_results"):
        monkeypatch.setattr(app.backend.admin, method, None)
    assert [each.outcome for each in box.run_until_idle()] == ["acked"]


def test_large_values_are_read_singly(app, box, monkeypatch):
    monkeypatch.setattr(journal_queries, "_VALUE_BYTES", 10)
    child, texts = app.job(lambda text: text, name="child"), ["0", "é" * 20]

    @app.job
    def job():
        values = [
            (step(f"s{t}", str, t), wait_for(t), *gather(f"g{t}", [child.call(t)])) for t in texts
        ]
        sleep("pause", 1)
        return values

    handle = job.enqueue()
    for text in texts:
        handle.signal(text, text)
    assert handle.result() == [(text,) * 3 for text in texts]


@pytest.mark.parametrize("table", ["job_step", "job_step_error"])
def test_damaged_entry_fails_the_job_until_its_step_is_reopened(app, box, table):
    intact, service = Service(), Service(table == "job_step_error")

    @app.job(retry=ONCE)
    def job():
        step("intact", intact)
        with contextlib.suppress(ConnectionError):
            step("damaged", service)
        sleep("pause", "1h")

    handle = job.enqueue()
    box.run_until_idle()
    damage = f"UPDATE {table} SET result=x'37' WHERE name='damaged'"
    sqlite3.Connection.execute(app.backend.store.workflows._db, damage)
    with pytest.raises(JobFailed, match="damaged"):
        handle.result()
    assert service.calls == 1
    assert "--reopen 'damaged'" in handle.status().error.message
    app.jobs.redrive([handle.id], reopen=["damaged"])
    handle.result()
    assert (intact.calls, service.calls) == (1, 2)


def test_long_journal_is_reported_once(app, box, monkeypatch, caplog):
    monkeypatch.setattr(journal, "LONG_JOURNAL", 5)

    @app.job
    def job(count):
        for n in range(count):
            step(f"step-{n}", int)
            sleep(f"sleep-{n}", 1)

    for count, warnings in ((2, 0), (6, 1)):
        job.enqueue(count).result()
        assert sum("continue_as" in text for text in caplog.messages) == warnings
