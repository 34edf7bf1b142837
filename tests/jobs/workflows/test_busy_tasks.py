"""A task that awaits something outside steps and waits keeps the run of its job alive."""

import asyncio
import contextlib
import gc
import inspect
import time

import pytest

from embedq import Broker, RetryPolicy, agather, asleep, astep, await_for, current_job, sleep, step
from embedq.jobs.workflows import task_scheduler, turns
from tests.jobs.workflows.conftest import Service
from tests.jobs.workflows.simulated_work import work_for
from tests.polling import wait_until
from tests.processes import TIMEOUT_S


@pytest.fixture
def no_patience(monkeypatch):
    """A job does not wait for a task unless that is certain to continue."""
    monkeypatch.setattr(task_scheduler, "_SANDBOX_S", 0)
    monkeypatch.setattr(turns, "UNREACHED_S", 0)


async def read_from_a_connection(_app):
    def respond(_reader, writer):
        asyncio.get_running_loop().call_later(0.02, writer.close)

    async with await asyncio.start_server(respond, "127.0.0.1") as server:
        reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
        await reader.read()
        writer.close()


async def in_a_group(_app):
    async with asyncio.TaskGroup() as group:
        group.create_task(work_for(0.01))


CERTAIN = {
    "thread step": lambda _: asyncio.to_thread(step, "inner", time.sleep, 0.01),
    "sleep": lambda _: work_for(0.01),
    "thread": lambda _: asyncio.to_thread(time.sleep, 0.01),
    "aenqueue": lambda app: app.job(lambda: 1, name="other").aenqueue(),
    "gather": lambda _: asyncio.gather(asyncio.gather(work_for(0.01))),
    "wait": lambda _: asyncio.wait([asyncio.create_task(work_for(0.01))]),
    "wait_for": lambda _: asyncio.wait_for(work_for(0.01), 3600),
    "task": lambda _: asyncio.create_task(work_for(0.01)),
    "group": in_a_group,
    "shield": lambda _: asyncio.shield(work_for(0.01)),
    "as_completed": lambda _: by_as_completed(work_for(0.01)),
}


def campaign(app, between):
    @app.job
    async def job():
        stop = asyncio.create_task(await_for("stop"))
        await astep("first", int)
        await between(app)
        await astep("second", int)
        return stop.cancel()

    return job


@pytest.mark.usefixtures("no_patience")
@pytest.mark.parametrize("between", CERTAIN)
def test_task_that_continues_by_itself_is_awaited(app, between):
    job = campaign(app, CERTAIN[between])
    with app:
        handle = job.enqueue()
        app.join(TIMEOUT_S)
        status = handle.status()
    assert (status.state, status.warnings) == ("succeeded", [])


def by_a_callback(waiting, end):
    asyncio.get_running_loop().call_later(0.02, end)
    return waiting


UNCERTAIN = {
    "connection": read_from_a_connection,
    "event": lambda _: by_a_callback((event := asyncio.Event()).wait(), event.set),
    "future": lambda _: by_a_callback(future := asyncio.Future(), lambda: future.set_result(0)),
    "executor": lambda _: asyncio.get_running_loop().run_in_executor(None, time.sleep, 0.02),
}


@pytest.mark.parametrize("between", UNCERTAIN)
def test_task_that_may_continue_is_awaited(app, between):
    job = campaign(app, UNCERTAIN[between])
    with app:
        handle = job.enqueue()
        app.join(TIMEOUT_S)
        assert handle.status().state == "succeeded"


def test_task_that_has_used_no_step_yet_works_until_a_deadline(app, box):
    work = Service()

    async def worker():
        await work_for(0.01)
        await astep("work", work)

    @app.job
    async def job():
        task = asyncio.create_task(worker())
        await asleep("deadline", "1h")
        return task.cancel()

    handle = job.enqueue()
    box.run_until_idle()
    assert (handle.status().state, work.calls, handle.status().warnings) == ("suspended", 1, [])


def test_wait_ends_while_a_task_keeps_the_run_alive(app):
    runs = []

    @app.job
    async def job():
        runs.append(1)
        tasks = map(asyncio.create_task, [work_for(3600), await_for("stop")])
        (done,), (pending,) = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        pending.cancel()
        return done.result()

    with app:
        handle = job.enqueue()
        wait_until(lambda: runs)
        handle.signal("stop", 7)
        assert (handle.result(TIMEOUT_S), runs) == (7, [1])


@pytest.mark.usefixtures("no_patience")
def test_task_that_does_not_continue_is_named(app, sandbox_storage, box, caplog):
    lines = []

    async def consume(queue):
        lines.append(inspect.currentframe().f_lineno + 1)
        return await queue.get()

    @app.job
    async def job():
        consumer = asyncio.create_task(consume(queue := asyncio.Queue()), name="consumer")
        try:
            queue.put_nowait(await await_for("item"))
            await consumer
        finally:
            consumer.cancel()
        await await_for("end")

    handle = job.enqueue()
    box.run_until_idle()
    (warning,) = handle.status().warnings
    assert f"task 'consumer' at {__file__}:{lines[0]} was awaiting" in warning
    assert warning in handle.why_waiting()
    assert warning in caplog.text

    handle.signal("item")
    box.run_until_idle()
    assert handle.status().warnings == [warning]
    assert handle.why_waiting() == "The job waits for the signal 'end'."


@pytest.mark.usefixtures("no_patience")
def test_run_now_resumes_a_job_whose_task_was_interrupted(app, sandbox_storage, box):
    is_fixed = False

    @app.job
    async def job():
        stop = asyncio.create_task(await_for("stop"))
        await (astep("call", asyncio.sleep, 0) if is_fixed else asyncio.Event().wait())
        stop.cancel()
        await await_for("end")

    handle = job.enqueue()
    box.run_until_idle()
    is_fixed = True
    assert handle.run_now()
    box.run_until_idle()
    assert (handle.status().waiting_for.name, handle.run_now()) == ("end", False)


async def with_timeout(awaitable, seconds):
    async with asyncio.timeout(seconds):
        await awaitable


async def wait_with_timeout(awaitable, seconds):
    _, pending = await asyncio.wait([asyncio.create_task(awaitable)], timeout=seconds)
    if any(task.cancel() for task in pending):
        raise TimeoutError


async def complete_within(awaitable, seconds):
    for each in asyncio.as_completed([awaitable], timeout=seconds):
        await each


@pytest.mark.parametrize("seconds", [3600, 0.02])
@pytest.mark.parametrize(
    "limit", [asyncio.wait_for, with_timeout, wait_with_timeout, complete_within]
)
def test_asyncio_timeout_around_a_wait_expires_or_is_reported(app, box, limit, seconds):
    @app.job
    async def job():
        try:
            await limit(await_for("approved"), seconds)
        except TimeoutError:
            return "expired"

    handle = job.enqueue()
    box.run_until_idle()
    if seconds < 1:
        assert (handle.status().result, handle.status().warnings) == ("expired", [])
    else:
        assert f".job' at {__file__}" in handle.why_waiting()
        assert "does not expire while the job is suspended" in handle.why_waiting()


@pytest.mark.parametrize("limit", [asyncio.wait_for, with_timeout])
def test_job_fails_when_its_asyncio_timeout_passes_during_a_suspension(app, box, limit):
    @app.job
    async def job():
        with contextlib.suppress(TimeoutError):
            await limit(await_for("approved"), 3600)

    handle = job.enqueue()
    box.advance("40m")
    assert handle.status().waiting_for.name == "approved"
    assert handle.run_now()  # another run does not move the deadline
    box.advance("21m")
    assert "timeout= option" in handle.status().error.message

    app.jobs.redrive([handle.id], accept_changes=True)
    box.advance("2h")
    handle.signal("approved")
    assert handle.result() is None
    assert [each.name for each in handle.status().steps] == ["approved"]


def test_asyncio_timeout_does_not_outlast_its_wait(app, box):
    @app.job
    async def job():
        stop = asyncio.create_task(await_for("stop"))
        for n in range(3):
            item = asyncio.create_task(await_for(f"item-{n}"))
            await with_timeout(asyncio.wait([stop, item], return_when="FIRST_COMPLETED"), 3600)
        return await stop

    handle = job.enqueue()
    for n in range(3):
        box.advance("40m")
        handle.signal(f"item-{n}")
    box.advance("5h")
    handle.signal("stop", 7)
    assert handle.result() == 7


@pytest.mark.parametrize("redriven", ["parent", "child"])
def test_redrive_that_reopens_a_gather_restarts_its_asyncio_timeout(app, box, redriven):
    service, children = Service(failures=1), []

    @app.job(retry=RetryPolicy(max_attempts=1))
    def child():
        children.append(current_job().id)
        service()
        sleep("work", "30m")

    @app.job
    async def job():
        await with_timeout(agather("children", [child.call()]), 3600)

    handle = job.enqueue()
    box.advance("1d")
    if redriven == "child":
        app.jobs.redrive(children)
    app.jobs.redrive([handle.id])
    assert handle.result() is None


def test_wait_with_the_same_timeout_as_asyncio_expires(app, box):
    @app.job
    async def job():
        try:
            await with_timeout(await_for("approved", timeout="1h"), 3600)
        except TimeoutError:
            return "expired"

    assert job.enqueue().result() == "expired"


def test_rescheduled_asyncio_timeout_has_a_new_deadline(app, box):
    async def extend(timeout):
        for n in range(9):
            await await_for(f"beat-{n}")
            timeout.reschedule(asyncio.get_running_loop().time() + 3600)

    @app.job
    async def job():
        async with asyncio.timeout(3600) as timeout, asyncio.TaskGroup() as group:
            group.create_task(await_for("done"))
            beats.append(asyncio.create_task(extend(timeout)))

    beats, handle = [], job.enqueue()
    for n in range(2):
        box.advance("40m")
        handle.signal(f"beat-{n}")
    box.advance("59m")
    assert handle.status().state == "suspended"
    box.advance("2m")
    assert "timeout= option" in handle.status().error.message


def test_wait_that_is_awaited_again_has_a_new_asyncio_timeout(app, box):
    @app.job
    async def job():
        for n in range(2):
            approval = asyncio.create_task(with_timeout(await_for("approved"), 3600))
            await asleep(f"pause-{n}", "40m")
            approval.cancel()
            await asyncio.wait([approval])

    assert job.enqueue().result() is None


@pytest.mark.parametrize("is_in_step", [False, True])
def test_progress_of_another_task_does_not_restart_an_asyncio_timeout(app, box, is_in_step):
    async def remind():
        for n in range(9):
            await asleep(f"pause-{n}", "25m")

    async def approve():
        await with_timeout(await_for("approved"), 3600)

    @app.job
    async def job():
        await asleep("start", "1m")
        await asyncio.gather(remind(), astep("approve", approve) if is_in_step else approve())

    handle = job.enqueue()
    box.advance("62m")
    assert "timeout= option" in handle.status().error.message


def test_replay_ends_although_no_code_reaches_the_sleep_of_an_asyncio_timeout(app, box):
    is_corrected = False

    @app.job
    async def job():
        await astep("request", int)
        if not is_corrected:
            await with_timeout(await_for("approved"), 3600)
        approval = asyncio.create_task(await_for("approved"))
        await astep("remind", int)
        current_job().progress(1, 2)
        await approval

    handle = job.enqueue()
    box.advance("2h")
    is_corrected = True
    app.jobs.redrive([handle.id])
    box.run_until_idle()
    assert handle.status().progress.done == 1


def test_asyncio_timeout_that_does_not_cancel_a_wait_does_not_fail_the_job(app, box):
    @app.job
    async def job():
        approval = asyncio.create_task(await_for("approved"))
        while not approval.done():
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(asyncio.shield(approval), 60)
        return approval.result()

    handle = job.enqueue()
    box.advance("1h")
    handle.signal("approved", 7)
    assert handle.result() == 7


def test_tasks_that_await_only_waits_suspend_the_job_at_once(app, box, monkeypatch):
    monkeypatch.setattr(task_scheduler, "_SANDBOX_S", 3600)

    async def leave_a_task():
        pool.append(asyncio.create_task(asyncio.Event().wait()))

    async def nested():
        async with asyncio.TaskGroup() as group:
            group.create_task(asleep("a", 1))
            await asyncio.gather(asyncio.gather(asleep("b", 1)))

    @app.job
    async def job():
        await astep("connect", leave_a_task)
        for each in asyncio.as_completed([asyncio.wait([asyncio.create_task(nested())])]):
            await each
        return pool[0].cancel()

    pool, handle = [], job.enqueue()
    assert (handle.result(), handle.status().warnings) == (True, [])


def test_shutdown_does_not_suspend_a_job_with_unfinished_work(app, box):
    async def work():
        current_job().waits.delivery.cancelled.set("drain")
        await work_for(0.05)

    @app.job
    async def job():
        stop = asyncio.create_task(await_for("stop"))
        await astep("work", work)
        stop.cancel()

    handle = job.enqueue()
    box.run_until_idle()
    assert handle.status().state == "succeeded"


def test_backoff_ends_while_a_task_keeps_the_run_alive(path):
    broker, service = Broker(path), Service(1)

    @broker.job
    async def job():
        sleeper = asyncio.create_task(work_for(3600))
        call = asyncio.create_task(astep.using(retry=RetryPolicy(base=0.01))("call", service))
        await asyncio.wait([sleeper, call], return_when=asyncio.FIRST_COMPLETED)
        return sleeper.cancel()

    with broker:
        assert (job.enqueue().result(TIMEOUT_S), service.calls) == (True, 2)


# What the tasks see of a suspension


async def by_task_group(*branches):
    async with asyncio.TaskGroup() as group:
        for each in branches:
            group.create_task(each)


async def beside_a_task_group(first, second):
    async with asyncio.TaskGroup() as group:
        group.create_task(first)
        await second


async def by_as_completed(*branches):
    for each in asyncio.as_completed(branches):
        await each


COMBINATIONS = {
    "gather": asyncio.gather,
    "return_exceptions": lambda *each: asyncio.gather(*each, return_exceptions=True),
    "wait": lambda *each: asyncio.wait(map(asyncio.create_task, each)),
    "as_completed": by_as_completed,
    "group": by_task_group,
    "group body": beside_a_task_group,
    "shield": lambda *each: asyncio.shield(asyncio.gather(*each)),
}


@pytest.mark.parametrize("outer", COMBINATIONS)
def test_no_task_takes_a_suspension_for_a_cancellation_or_a_result(app, box, caplog, outer):
    seen = []

    async def observe(function, *args):
        try:
            await function(*args)
        except asyncio.CancelledError:
            seen.append("cancelled")
            raise
        else:
            seen.append("returned")
        finally:
            await asyncio.sleep(0)
            seen.append("finally")

    def branch(name, inner):
        waits = (observe(await_for, name + each) for each in "12")
        return observe(COMBINATIONS[inner], *waits)

    @app.job
    async def job(inner):
        await observe(COMBINATIONS[outer], branch("a", inner), branch("b", inner))

    for inner in COMBINATIONS:
        seen.clear()
        handle = job.enqueue(inner)
        box.run_until_idle()
        status = handle.status()
        assert (status.state, status.warnings, seen) == ("suspended", [], ["finally"] * 7), inner
    gc.collect()
    assert [each.getMessage() for each in caplog.records if each.name == "asyncio"] == []


@pytest.mark.parametrize("how", ["background", "race"])
def test_finally_block_can_cancel_and_await_a_task_during_a_suspension(app, box, how):
    seen = []

    async def watch():
        await await_for("stop")

    @app.job
    async def job():
        stop = asyncio.create_task(watch())
        try:
            await (asyncio.wait([stop]) if how == "race" else await_for("paid"))
        finally:
            stop.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await stop
            seen.append("closed")

    handle = job.enqueue()
    box.run_until_idle()
    assert (handle.status().state, seen) == ("suspended", ["closed"])


def test_branches_of_a_gather_unwind_before_the_job(app, box):
    seen = []

    async def branch(name):
        try:
            await await_for(name)
        finally:
            await work_for(0.01)
            seen.append(name)

    @app.job
    async def job():
        try:
            await asyncio.gather(branch("a"), branch("b"), return_exceptions=True)
        finally:
            seen.append("job")

    job.enqueue()
    box.run_until_idle()
    assert (sorted(seen[:2]), seen[2:]) == (["a", "b"], ["job"])


@pytest.mark.usefixtures("no_patience")
def test_suspension_does_not_interrupt_shielded_work(app, box):
    work, other = [], []

    @app.job
    async def job():
        other.append(asyncio.create_task(await_for("stop")))
        work.append(asyncio.create_task(asyncio.Event().wait()))
        await asyncio.shield(work[0])

    handle = job.enqueue()
    box.run_until_idle()
    assert (handle.status().state, work[0].done(), other[0].done()) == ("suspended", False, True)
