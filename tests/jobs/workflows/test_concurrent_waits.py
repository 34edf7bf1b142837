"""The tasks of an async job receive their outcomes in the same order in every run."""

import asyncio
import contextlib
import threading
from functools import partial
from itertools import permutations

import pytest

from embedq import (
    JobCancelled,
    RetryPolicy,
    afirst,
    agather,
    asleep,
    astep,
    await_for,
    current_job,
    sleep,
)
from embedq.jobs.workflows import parked_waits, task_scheduler, turns
from embedq.testing import Crash
from tests.jobs.workflows.conftest import Service
from tests.polling import wait_until
from tests.processes import TIMEOUT_S


async def by_wait(branches):
    pending, order = set(map(asyncio.ensure_future, branches)), []
    while pending:
        done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        order += [task.result() for task in done]
    return order


async def by_as_completed(branches):
    return [await each for each in asyncio.as_completed(branches)]


async def by_task_group(branches):
    queue = asyncio.Queue()

    async def report(branch):
        queue.put_nowait(await branch)

    async with asyncio.TaskGroup() as group:
        for each in branches:
            group.create_task(report(each))
        return [await queue.get() for _ in branches]


async def by_gather(branches):
    order = []

    async def report(branch):
        order.append(await branch)

    assert not any(await asyncio.gather(*map(report, branches), return_exceptions=True))
    return order


async def named(name, awaitable):
    with contextlib.suppress(ConnectionError):
        await awaitable
    return name


async def race(*branches):
    tasks = list(map(asyncio.ensure_future, branches))
    done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in pending:
        task.cancel()
    await asyncio.gather(*pending, return_exceptions=True)
    (winner,) = done
    return winner.result()


@pytest.mark.parametrize("is_paused", [False, True])
@pytest.mark.parametrize("order", list(permutations(["sleep", "signal", "child"])), ids="-".join)
@pytest.mark.parametrize("collect", [by_wait, by_as_completed, by_task_group, by_gather])
def test_waits_are_delivered_in_the_order_of_their_ends(app, box, collect, order, is_paused):
    seconds, seen = {name: 60 * n for n, name in enumerate(order, 1)}, []
    child = app.job(lambda: sleep("work", seconds["child"]), name="child", queue="children")

    @app.job
    async def job():
        waits = {
            "sleep": asleep("timer", seconds["sleep"]),
            "signal": await_for("go"),
            "child": agather("all", [child.call()]),
        }
        seen.append(tuple(await collect([named(*each) for each in waits.items()])))
        await asleep("replay", "1h")

    handle = job.enqueue()
    box.run_until_idle()
    if is_paused:  # all waits then end before the next run
        app.queue(job.queue).pause()
    box.advance(seconds["signal"])
    handle.signal("go")
    box.advance("5m")
    app.queue(job.queue).resume()
    handle.result()
    assert (seen, len(box.calls(child))) == ([order] * 2, 1)


@pytest.mark.parametrize("order", list(permutations("abc")), ids="".join)
@pytest.mark.parametrize("collect", [by_wait, by_as_completed, by_task_group, by_gather])
def test_results_and_errors_of_steps_are_replayed_in_their_order(app, box, collect, order):
    seen, calls, crash = [], [], Service(1, Crash)

    @app.job
    async def job():
        events = {name: asyncio.Event() for name in order}
        events[order[0]].set()

        async def work(name):
            await events[name].wait()
            calls.append(name)
            if name == "b":
                raise ConnectionError

        async def branch(name):
            await named(name, astep(name, work, name))
            for following in order[order.index(name) + 1 :][:1]:
                events[following].set()
            return name

        seen.append(tuple(await collect(list(map(branch, "abc")))))
        await asleep("replay", "1h")
        await astep("crash", crash)

    job.enqueue().result()
    assert (seen, tuple(calls)) == ([order] * 3, order)


@pytest.mark.parametrize("winner", ["signal", "sleep"])
def test_loser_of_a_race_does_not_resume_the_job_or_change_the_winner(
    app, sandbox_storage, box, winner
):
    seen = []

    @app.job
    async def job():
        seen.append(await race(named("signal", await_for("go")), named("sleep", asleep("t", 60))))
        await asleep("replay", "1h")

    handle = job.enqueue()
    box.advance(30 if winner == "signal" else 90)
    handle.signal("go")
    handle.result()
    assert seen == [winner] * 2


def test_wait_that_has_lost_a_race_can_be_awaited_again(app, box):
    @app.job
    async def job():
        for day in range(5):
            if value := await race(await_for("approved"), asleep(f"day-{day}", "1d")):
                await asleep("replay", "1h")
                return day, value
        return None

    handle = job.enqueue()
    box.advance("50h")
    assert handle.signal("approved", 7)
    assert handle.result() == (2, 7)


def test_branch_continues_while_another_one_waits(app, box):
    log = []

    async def branch(name):
        await astep(f"ask-{name}", log.append, f"ask {name}")
        await await_for(name)
        await astep(f"run-{name}", log.append, f"run {name}")

    @app.job
    async def job():
        await asyncio.gather(branch("a"), branch("b"))

    handle = job.enqueue()
    box.run_until_idle()
    handle.signal("b")
    box.run_until_idle()
    assert (sorted(log), handle.status().state) == (["ask a", "ask b", "run b"], "suspended")


def test_signal_ends_a_race_with_a_running_step(app):
    started, stopped = [], []

    async def work():
        started.append(1)
        try:
            await asyncio.Future()
        finally:
            stopped.append(1)

    @app.job
    async def job():
        return await race(astep("work", work), await_for("stop"))

    with app:
        handle = job.enqueue()
        wait_until(lambda: started)
        handle.signal("stop", 7)
        assert (handle.result(TIMEOUT_S), started, stopped) == (7, [1], [1])


@pytest.mark.parametrize("has_tasks", [False, True])
@pytest.mark.parametrize("swallows", [False, True])
def test_finally_and_except_base_exception_around_a_wait(app, box, has_tasks, swallows):
    log, after = [], Service()

    @app.job
    async def job():
        try:
            await (asyncio.gather(asleep("a", 1), asleep("b", 1)) if has_tasks else asleep("a", 1))
        except BaseException:
            log.append("except")
            if not swallows:
                raise
        finally:
            log.append("finally")
        return await astep("after", after), log[-1]

    assert job.enqueue().result() == (1, "finally")
    assert log == ["except", "finally", "finally"]


def test_replay_skips_a_stored_step_that_the_data_no_longer_has(app, box, monkeypatch, caplog):
    monkeypatch.setattr(turns, "UNREACHED_S", 0)
    services = {name: Service() for name in "abc"}

    @app.job
    async def job():
        await asyncio.gather(*(astep(name, each) for name, each in services.items()))
        await asleep("one", "1h")
        await asleep("two", "1h")

    handle = job.enqueue()
    box.run_until_idle()
    del services["b"]
    handle.result()
    assert [each.calls for each in services.values()] == [1, 1]
    assert not caplog.records


def test_job_can_wait_after_a_task_group_has_failed(app, box):
    @app.job
    async def job():
        with contextlib.suppress(ExceptionGroup):
            async with asyncio.TaskGroup() as group:
                group.create_task(astep("fail", Service(1)))
                group.create_task(asleep("cancelled", 10))
        await asleep("pause", 10)

    job.enqueue()
    assert [each.outcome for each in box.advance(100)] == ["suspended", "acked"]


@pytest.mark.parametrize("policy", [None, RetryPolicy(1)], ids=["plain", "policy"])
def test_loser_that_fails_before_it_is_cancelled_has_one_entry(app, box, caplog, policy):
    seen = []

    @app.job
    async def job():
        winner = asyncio.create_task(astep("winner", int))
        loser = asyncio.create_task(astep.using(retry=policy)("loser", Service(1)))
        await winner
        seen.append(loser.cancel())
        await astep("act", int)
        await asleep("one", 10)
        await asleep("two", 10)

    job.enqueue().result()
    assert seen == seen[:1] * 3
    assert "has not reached" not in caplog.text


# Cancellation with cleanup


@pytest.mark.parametrize("then", ["wait", "tasks"])
@pytest.mark.parametrize("background", ["receives it", "is cancelled first"])
def test_background_task_does_not_absorb_the_cancellation(app, box, background, then):
    log = []

    async def reserve(other):
        await asyncio.to_thread(app.get_job(current_job().id).cancel, cleanup=True)
        if background == "receives it":
            await asyncio.wait([other])
            return
        while not current_job().scheduler()._has_interruption:  # noqa: ASYNC110
            await asyncio.sleep(0)
        other.cancel()

    @app.job
    async def job():
        other = asyncio.create_task(await_for("stop"))
        try:
            await asyncio.gather(astep("reserve", reserve, other))
            await (asleep("pause", 1) if then == "wait" else asyncio.gather(asleep("pause", 1)))
            await astep("charge", log.append, "charge")
        except JobCancelled:
            await asleep("replay", 1)
            await astep("release", log.append, "release")
            raise

    handle = job.enqueue()
    box.advance(100)
    assert (handle.status().state, log) == ("cancelled", ["release"])


@pytest.fixture
def cancel_in_delivery(monkeypatch):
    """Return a function that cancels the task "loser" while a thread reads its outcome."""
    entered, cancelled, left = (threading.Event() for _ in range(3))
    call_in_thread = task_scheduler.call_in_thread

    def pause(function):
        entered.set()
        cancelled.wait(TIMEOUT_S)
        try:
            return function()
        finally:
            left.set()

    async def call(function):
        is_paused = asyncio.current_task().get_name() == "loser" and not entered.is_set()
        return await call_in_thread(partial(pause, function) if is_paused else function)

    async def cancel(task):
        assert await asyncio.to_thread(entered.wait, TIMEOUT_S)
        task.cancel()
        await asyncio.wait([task])
        cancelled.set()
        assert await asyncio.to_thread(left.wait, TIMEOUT_S)

    monkeypatch.setattr(task_scheduler, "call_in_thread", call)
    return cancel


@pytest.mark.parametrize("then", ["wait", "tasks"])
def test_task_that_is_cancelled_during_the_delivery_does_not_absorb_the_cancellation(
    app, box, cancel_in_delivery, then
):
    log = []

    async def reserve(other):
        await asyncio.to_thread(app.get_job(current_job().id).cancel, cleanup=True)
        await cancel_in_delivery(other)

    @app.job
    async def job():
        other = asyncio.create_task(await_for("stop"), name="loser")
        try:
            await asyncio.gather(astep("reserve", reserve, other))
            await (asleep("pause", 1) if then == "wait" else asyncio.gather(asleep("pause", 1)))
            await astep("charge", log.append, "charge")
        except JobCancelled:
            await asleep("replay", 1)
            await astep("release", log.append, "release")
            raise

    handle = job.enqueue()
    box.advance(100)
    assert (handle.status().state, log) == ("cancelled", ["release"])


@pytest.mark.parametrize(
    "wait", [await_for, lambda name: afirst("first", signals=[name])], ids=["wait_for", "first"]
)
def test_wait_that_is_cancelled_during_the_delivery_can_be_awaited_again(
    app, box, cancel_in_delivery, wait
):
    @app.job
    async def job():
        other = asyncio.create_task(wait("go"), name="loser")
        await astep("winner", cancel_in_delivery, other)
        return await wait("go")

    handle = job.enqueue()
    handle.signal("go", 7)
    assert handle.result() == (7 if wait is await_for else ("go", 7))


@pytest.mark.parametrize("where", ["task", "body"])
def test_step_that_a_task_group_interrupts_raises_the_cancellation(app, box, where):
    log = []

    async def book():
        log.append("book")
        await asyncio.to_thread(app.get_job(current_job().id).cancel, cleanup=True)
        await asyncio.Future()

    async def branch():
        try:
            await astep("book", book)
        except JobCancelled:
            await asleep("replay", 1)
            await astep("release", log.append, "release")
            raise

    @app.job
    async def job():
        async with asyncio.TaskGroup() as group:
            group.create_task(await_for("stop"))
            group.create_task(branch()) if where == "task" else await branch()

    handle = job.enqueue()
    box.advance(100)
    assert (handle.status().state, log) == ("cancelled", ["book", "release"])


@pytest.mark.parametrize(
    "combine", [asyncio.gather, lambda *each: by_wait(each)], ids=["gather", "wait"]
)
def test_task_group_lets_a_branch_await_other_tasks_during_the_cleanup(app, box, combine):
    log = []

    async def book(name):
        try:
            await await_for(name)
        except JobCancelled:
            await asleep(f"{name}-pause", 1)
            await astep(f"{name}-release", log.append, name)
            raise

    async def branch():
        await astep("charge", int)
        try:
            await combine(book("seat"))
        except JobCancelled:
            await combine(asleep("a", 1), asleep("b", 2))
            await astep("refund", log.append, "refund")
            raise

    async def slower():
        try:
            await await_for("other")
        finally:
            await asleep("slower", 1.5)

    @app.job
    async def job():
        async with asyncio.TaskGroup() as group:
            for each in (await_for("stop"), branch(), slower()):
                group.create_task(each)

    handle = job.enqueue()
    box.run_until_idle()
    handle.cancel(cleanup=True)
    box.advance(100)
    assert (handle.status().state, log) == ("cancelled", ["seat", "refund"])


@pytest.mark.parametrize("wait", [agather, afirst])
def test_cancellation_for_a_task_that_has_just_lost_reaches_the_others(
    app, box, monkeypatch, wait
):
    child, log = app.job(lambda: sleep("work", "1d"), name="child"), []
    open_waits = parked_waits.open_waits
    opened, interrupted, lost = (threading.Event() for _ in range(3))

    def cancel_and_open(waits, openings, *args, **kwargs):
        if is_last := any(each.request.name == "loser" for each in openings):
            handle.cancel(cleanup=True)
        open_waits(waits, openings, *args, **kwargs)
        opened.set()
        if is_last:
            interrupted.set()
            lost.wait(TIMEOUT_S)

    async def branch():
        try:
            await wait("children", calls=[child.call()])
        except JobCancelled as error:
            await astep("refund", log.append, error.details["id"])
            raise

    async def race():
        await astep("open", asyncio.to_thread, opened.wait, TIMEOUT_S)
        loser = asyncio.create_task(await_for("loser"))
        await astep("winner", asyncio.to_thread, interrupted.wait, TIMEOUT_S)
        loser.cancel()
        await asyncio.wait([loser])
        lost.set()

    @app.job
    async def job():
        await asyncio.gather(branch(), race())

    monkeypatch.setattr(parked_waits, "open_waits", cancel_and_open)
    handle = job.enqueue()
    box.advance(100)
    assert (handle.status().state, log) == ("cancelled", [handle.id])


def test_no_outcome_is_delivered_while_a_cancelled_step_unwinds(app, box):
    runs = []

    async def slow_to_stop(started, seen):
        try:
            started.set()
            await asyncio.Future()
        finally:
            awaited = current_job().scheduler()._awaited
            while not (seen or ("helper", 0) in awaited):  # noqa: ASYNC110
                await asyncio.sleep(0.01)

    async def helper(started, seen):
        seen.append(await astep("helper", started.wait))

    async def loser(started, seen):
        task = asyncio.create_task(helper(stopped := asyncio.Event(), seen))
        seen.append(stopped)
        try:
            await astep("slow", slow_to_stop, started, seen)
        finally:
            task.cancel()

    @app.job
    async def job():
        runs.append(seen := [])
        task = asyncio.create_task(loser(started := asyncio.Event(), seen))
        await astep("winner", started.wait)
        task.cancel()
        seen.pop().set()
        await asyncio.wait([task])
        await asleep("replay", 1)

    job.enqueue().result()
    assert runs == [[], []]


@pytest.mark.parametrize("suspends", [False, True])
def test_task_that_only_its_group_can_stop_is_cancelled(app, box, monkeypatch, suspends):
    monkeypatch.setattr(turns, "UNREACHED_S", 0.05)
    monkeypatch.setattr(task_scheduler, "_SANDBOX_S", 0.01)
    tasks = []

    async def consume():
        await astep("connect", int)
        await asyncio.Queue().get()

    async def compensate():
        try:
            await await_for("other")
        except JobCancelled:
            await asleep("pause", 1)

    @app.job
    async def job():
        async with asyncio.TaskGroup() as group:
            tasks.append(group.create_task(consume()))
            group.create_task(await_for("stop"))
            if suspends:
                group.create_task(compensate())

    handle = job.enqueue()
    box.run_until_idle()
    handle.cancel(cleanup=True)
    box.advance(100)
    assert handle.status().state == "cancelled"
    assert all(task.done() and task.cancel.__self__ is task for task in tasks)
    assert [task.cancelled() for task in tasks] == [False] + [True] * (1 + suspends)


@pytest.mark.parametrize("combine", ["gather", "group"])
def test_task_whose_wait_ends_during_the_cancellation_receives_it_later(
    app, box, monkeypatch, combine
):
    log, open_waits = [], parked_waits.open_waits

    def operate_and_open(waits, openings, *args, **kwargs):
        requests = {(each.request.name, each.request.is_interrupted) for each in openings}
        if ("stop", False) in requests:
            handle.cancel(cleanup=True)
        if ("paid", True) in requests:
            handle.signal("paid")
            signalled.set()
        open_waits(waits, openings, *args, **kwargs)
        opened.set()

    async def branch():
        try:
            await await_for("paid")
            await await_for("shipped")
        except JobCancelled:
            await asleep("replay", 1)
            await astep("refund", log.append, "refund")
            raise

    async def stop():
        await astep("open", asyncio.to_thread, opened.wait, TIMEOUT_S)
        await await_for("stop")

    @app.job
    async def job():
        work = asyncio.create_task(astep("work", asyncio.to_thread, signalled.wait, TIMEOUT_S))
        if combine == "gather":
            await asyncio.gather(branch(), stop(), work)
        async with asyncio.TaskGroup() as group:
            group.create_task(branch())
            group.create_task(stop())

    opened, signalled = threading.Event(), threading.Event()
    monkeypatch.setattr(parked_waits, "open_waits", operate_and_open)
    handle = job.enqueue()
    box.advance(100)
    assert (handle.status().state, log) == ("cancelled", ["refund"])


@pytest.mark.parametrize("combine", ["gather", "group"])
@pytest.mark.parametrize("wait", ["signal", "sleep", "backoff", "task"])
def test_every_compensating_branch_finishes(app, box, combine, wait):
    undone = []
    waits = {
        "signal": await_for,
        "task": lambda name: asyncio.gather(await_for(name)),
        "sleep": lambda name: asleep(name, "9d"),
        "backoff": lambda name: astep.using(retry=RetryPolicy(base="1m"))(name, Service(9)),
    }

    async def book(item, hours):
        try:
            await waits[wait](item)
        except JobCancelled:
            for n in range(hours):
                await asleep(f"{item}-{n}", "1h")
            await astep(f"refund-{item}", undone.append, item)
            raise

    @app.job
    async def job():
        branches = [book("car", 2), book("flight", 0), book("hotel", 1)]
        if combine == "gather":
            await asyncio.gather(*branches)
        async with asyncio.TaskGroup() as group:
            for each in branches:
                group.create_task(each)

    handle = job.enqueue()
    box.run_until_idle()
    handle.cancel(cleanup=True)
    box.advance("1d")
    assert (handle.status().state, undone) == ("cancelled", ["flight", "hotel", "car"])
