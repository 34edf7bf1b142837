"""A replay follows the stored order while it can, and reports it otherwise."""

import asyncio
import contextlib
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import partial

import anyio.to_thread
import pytest
from asgiref.sync import sync_to_async

from embedq import JobFailed, RetryPolicy, asleep, astep, await_for, current_job, step
from embedq.jobs.workflows import thread_steps, turns
from embedq.jobs.workflows.journal import Journal
from tests.jobs.workflows.conftest import Service
from tests.jobs.workflows.simulated_work import work_for
from tests.processes import TIMEOUT_S


async def order_of(*branches):
    return [await each for each in asyncio.as_completed(map(asyncio.ensure_future, branches))]


# Steps in threads


def in_executor(function):
    return asyncio.get_running_loop().run_in_executor(None, copy_context().run, function)


THREADS = {
    "to_thread": asyncio.to_thread,
    "run_in_executor": in_executor,
    "sync_to_async": lambda function: sync_to_async(function, thread_sensitive=False)(),
}


@pytest.mark.parametrize("winner", ["result", "error", "two steps"])
@pytest.mark.parametrize("in_thread", THREADS)
def test_race_of_steps_in_threads_keeps_its_winner(app, box, in_thread, winner):
    seen, has_won = [], threading.Event()

    def slow():
        return step("slow", lambda: has_won.wait(TIMEOUT_S) and "slow")

    def fast():
        with contextlib.suppress(ConnectionError):
            for number in range(1 + (winner == "two steps")):
                step(f"fast-{number}", Service(winner == "error"))
        return "fast"

    @app.job
    async def job():
        tasks = [asyncio.ensure_future(THREADS[in_thread](each)) for each in (slow, fast)]
        seen.append(await next(iter(asyncio.as_completed(tasks))))
        await astep("book", has_won.set)
        await asyncio.wait(tasks)
        await asleep("one", 1)
        await asleep("two", 1)

    job.enqueue().result()
    assert seen == ["fast"] * 3


def test_replay_of_steps_in_threads_needs_only_one_thread(app, box):
    seen, events = [], [threading.Event() for _ in range(4)]

    @app.job
    async def job():
        async def branch(number):
            call = partial(current_job().step, f"step-{number}", events[number].wait, TIMEOUT_S)
            await asyncio.get_running_loop().run_in_executor(pool, call)
            events[number - 1].set()
            return number

        with ThreadPoolExecutor(1 if seen else 4) as pool:
            events[3].set()
            seen.append(await order_of(*map(branch, range(4))))
        await asleep("pause", 1)

    job.enqueue().result()
    assert seen == [[3, 2, 1, 0]] * 2


def test_step_in_a_thread_that_has_timed_out_times_out_again(app, box):
    seen, has_expired = [], threading.Event()

    @app.job
    async def job():
        try:
            async with asyncio.timeout(0.1):
                seen.append(await asyncio.to_thread(step, "work", has_expired.wait, TIMEOUT_S))
        except TimeoutError:
            seen.append("expired")
            await astep("fallback", has_expired.set)
        await asleep("pause", 1)

    job.enqueue().result()
    assert seen == ["expired"] * 2


def test_backoff_in_a_thread_does_not_hold_up_the_other_tasks(app, box):
    service, other = Service(1), Service()

    async def branch():
        await work_for(0.05)
        await astep("other", other)

    @app.job
    async def job():
        retried = step.using(retry=RetryPolicy(base="1h", cap="1h", jitter="none"))
        await asyncio.gather(asyncio.to_thread(retried, "call", service), branch())

    handle = job.enqueue()
    box.run_until_idle()
    assert (handle.status().waiting_for.name, service.calls, other.calls) == ("call", 1, 1)
    handle.result()
    assert (service.calls, other.calls) == (2, 1)


def test_sequential_steps_in_threads_take_no_turns(app, box):
    @app.job
    async def job():
        for number in range(3):
            await asyncio.to_thread(step, f"step-{number}", int)
        return current_job().waits.journal.is_concurrent

    assert job.enqueue().result() is False


@pytest.mark.parametrize("has_tasks", [True, False])
def test_step_in_a_thread_that_asyncio_does_not_await(app, box, monkeypatch, has_tasks):
    monkeypatch.setattr(thread_steps, "_WRAPPING_S", 0.01)

    async def work():
        with ThreadPoolExecutor() as pool:
            return pool.submit(current_job().step, "work", int, 7).result(TIMEOUT_S)

    @app.job
    async def job():
        result = await (asyncio.create_task(work()) if has_tasks else work())
        await asleep("pause", 1)
        return result

    handle = job.enqueue()
    if has_tasks:
        box.run_until_idle()
        assert "'work' has no stored order" in handle.status().error.message
    else:
        assert handle.result() == 7


def test_job_fails_before_it_stores_a_step_without_an_order(app, box):
    work = Service()

    @app.job
    async def job():
        await asyncio.gather(anyio.to_thread.run_sync(step, "work", work))

    handle = job.enqueue()
    box.run_until_idle()
    assert (handle.status().state, work.calls) == ("failed", 0)
    assert "call it with asyncio.to_thread" in handle.status().error.message


# Timers of asyncio


async def by_wait(task, seconds):
    return bool((await asyncio.wait([task], timeout=seconds))[0])


async def by_sleep(task, seconds):
    sleeper = asyncio.create_task(work_for(seconds))
    done, _ = await asyncio.wait([task, sleeper], return_when=asyncio.FIRST_COMPLETED)
    return task in done


async def by_polling(task, seconds):
    for _ in range(3):
        await asyncio.sleep(seconds / 3)
    return task.done()


async def by_timeout(task, seconds):
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await asyncio.shield(task)
    return task.done()


@pytest.mark.parametrize(
    ("outcome", "seconds"),
    # A thread must start before the timer expires.
    [("step", 0.001), ("signal", 0.001), pytest.param("thread", 0.5, marks=pytest.mark.slow)],
)
@pytest.mark.parametrize("is_on_time", [by_wait, by_sleep, by_polling, by_timeout])
def test_outcome_that_was_late_for_a_timer_is_late_in_a_replay(
    app, box, is_on_time, outcome, seconds
):
    seen, is_late = [], threading.Event()
    outcomes = {
        "step": lambda: astep("quote", asyncio.to_thread, is_late.wait, TIMEOUT_S),
        "thread": lambda: asyncio.to_thread(step, "quote", is_late.wait, TIMEOUT_S),
        "signal": lambda: await_for("quote"),
    }

    @app.job
    async def job():
        await asleep("start", 1)
        quote = asyncio.create_task(outcomes[outcome]())
        seen.append(await is_on_time(quote, seconds))
        is_late.set()
        await quote
        await asleep("one", 1)
        await asleep("two", 1)

    handle = job.enqueue()
    box.advance(1)
    handle.signal("quote")
    handle.result()
    assert seen == [False] * (3 + (outcome == "signal"))


@pytest.mark.usefixtures("short_waits")
@pytest.mark.parametrize("beats", [1, 3])
def test_replay_does_not_repeat_the_timers_of_a_heartbeat(app, box, beats):
    seen = []

    @app.job
    async def job():
        has_beaten = asyncio.Event()

        async def heartbeat():
            for count in itertools.count(1):
                await asyncio.sleep(0.05)
                seen.append(count)
                if count == beats:
                    has_beaten.set()

        async def work():
            await has_beaten.wait()
            await work_for(0.001)

        task = asyncio.create_task(heartbeat())
        await astep("work", work)
        task.cancel()
        await asleep("pause", 1)
        return current_job().waits.journal.is_concurrent

    assert job.enqueue().result() is False
    assert len(seen) >= beats


@pytest.mark.parametrize("outcome", ["step", "later step", "signal"])
@pytest.mark.parametrize("then", ["ends", "continues"])
def test_replay_counts_the_timers_of_a_task_that_nothing_awaits(app, box, outcome, then):
    seen = []

    @app.job
    async def job():
        is_late = asyncio.Event()

        async def deadline():
            await work_for(0.02)
            is_late.set()
            if then == "continues":
                await asyncio.Future()

        if outcome == "later step":
            await astep("first", int)
        task = asyncio.create_task(deadline())
        await (await_for("quote") if outcome == "signal" else astep("quote", is_late.wait))
        seen.append(is_late.is_set())
        task.cancel()
        await asleep("one", 1)
        await asleep("two", 1)

    handle = job.enqueue()
    box.run_until_idle()
    handle.signal("quote")
    handle.result()
    assert seen == [True] * 3


@pytest.mark.slow
async def by_cancelling(task, seconds):
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(task, seconds)
    return not task.cancelled()


async def by_as_completed(task, seconds):
    with contextlib.suppress(TimeoutError):
        for each in asyncio.as_completed([task], timeout=seconds):
            await each
    return task.done()


@pytest.fixture
def slow_loads(monkeypatch):
    """A list of the seconds that the next loads of a journal take."""
    seconds, load = [], Journal.__init__

    def load_slowly(*args, **kwargs):
        load(*args, **kwargs)
        threading.Event().wait(seconds.pop(0) if seconds else 0)

    monkeypatch.setattr(Journal, "__init__", load_slowly)
    return seconds


@pytest.mark.slow
@pytest.mark.parametrize(
    ("is_on_time", "outcome", "delay"),
    [
        (by_wait, "step", "load"),
        (by_cancelling, "step", "loop"),
        *itertools.product([by_sleep, by_timeout, by_as_completed], ["step"], ["load", "loop"]),
        (by_wait, "step", "loop"),
        (by_wait, "signal", "load"),
        (by_cancelling, "signal", "loop"),
        (by_cancelling, "step", "load"),
        (by_cancelling, "thread", "load"),
    ],
)
def test_outcome_that_was_on_time_is_on_time_in_a_slow_replay(
    app, box, slow_loads, is_on_time, outcome, delay
):
    seen = []
    slow_loads += [0, 1.2 * (delay == "load")]
    outcomes = {
        "step": lambda: astep("quote", int),
        "thread": lambda: asyncio.to_thread(step, "quote", int),
        "signal": lambda: await_for("quote"),
    }

    async def quote():
        if seen and delay == "loop":  # another job blocks the event loop
            loop = asyncio.get_running_loop()
            loop.call_soon(loop.call_soon, threading.Event().wait, 1.2)
        await outcomes[outcome]()

    @app.job
    async def job():
        seen.append(await is_on_time(asyncio.create_task(quote()), 1))
        await asleep("pause", 1)

    handle = job.enqueue()
    handle.signal("quote")
    handle.result()
    assert (seen, handle.status().warnings) == ([True, True], [])


@pytest.mark.parametrize("loads", [[0.1, 0], [0, 0.1]])
def test_step_within_a_timeout_has_the_same_outcome_after_a_slow_load(app, box, slow_loads, loads):
    seen = []
    slow_loads += loads

    @app.job
    async def job():
        try:
            await within(astep("quote", int), 0.05)
            seen.append("on time")
        except TimeoutError:
            seen.append("late")
        await asleep("pause", 1)

    job.enqueue().result()
    assert seen == [seen[0]] * 2


def test_timer_that_waits_too_long_for_the_journal_is_reported(app, box, monkeypatch):
    has_expired, load = threading.Event(), Journal.__init__
    has_expired.set()

    def load_late(*args, **kwargs):
        load(*args, **kwargs)
        assert has_expired.wait(TIMEOUT_S)

    @app.job
    async def job():
        if not await by_wait(asyncio.create_task(astep("quote", int)), seconds):
            has_expired.set()
            return
        await await_for("paid")

    monkeypatch.setattr(Journal, "__init__", load_late)
    seconds, handle = TIMEOUT_S, job.enqueue()
    box.run_until_idle()
    monkeypatch.setattr(turns, "UNREACHED_S", 0.01)
    seconds = 0.05
    has_expired.clear()
    handle.signal("paid")
    box.run_until_idle()
    assert "an asyncio timer has expired while the job waited" in handle.status().error.message


async def within(awaitable, seconds):
    async with asyncio.timeout(seconds):
        await awaitable


@pytest.mark.parametrize("seconds", [0.001, 0.05])
@pytest.mark.parametrize("limit", [within, asyncio.wait_for])
def test_wait_that_is_awaited_again_after_a_timeout_times_out_in_a_replay(
    app, box, limit, seconds
):
    seen = []

    @app.job
    async def job():
        try:
            await limit(await_for("paid"), seconds)
        except TimeoutError:
            await await_for("paid")
            seen.append("late")
        await asleep("pause", 1)

    handle = job.enqueue()
    box.run_until_idle()
    handle.signal("paid")
    handle.result()
    assert seen == ["late"] * 2


async def by_deadline_task(call, seconds):
    task = asyncio.create_task(call)
    await by_sleep(task, seconds)
    task.cancel()


async def within_gather(call, seconds):
    await within(asyncio.gather(call), seconds)


async def without_cancelling(call, seconds):
    task = asyncio.create_task(call)
    await asyncio.wait([task], timeout=seconds)
    await task


async def against_sleeper(call, seconds):
    tasks = [asyncio.create_task(call), asyncio.create_task(work_for(seconds))]
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)


async def by_asking(call, seconds):
    await by_sleep(asyncio.create_task(call), seconds)


LIMITS = [
    without_cancelling,
    within_gather,
    within,
    by_deadline_task,
    asyncio.wait_for,
    against_sleeper,
    by_asking,
]


@pytest.mark.slow
@pytest.mark.parametrize("limit", LIMITS)
def test_sleep_that_is_late_only_because_of_a_step_is_reported(app, box, limit):
    async def poll():
        await astep("check", work_for, 0.5)
        await work_for(1.8)

    @app.job
    async def job():
        with contextlib.suppress(TimeoutError):
            await limit(poll(), 2)
        await astep("notify", int)
        await await_for("paid")

    handle = job.enqueue()
    box.run_until_idle()
    assert "have expired in another order than in a replay" in handle.status().error.message


@pytest.mark.slow
@pytest.mark.parametrize("failures", [1, 0])
@pytest.mark.parametrize("limit", LIMITS)
def test_reordered_timers_of_a_job_without_waits_are_reported_by_its_retry(
    app, box, limit, failures
):
    notify = Service(failures)

    async def poll():
        await astep("check", work_for, 0.5)
        await work_for(1.8)

    @app.job
    async def job():
        if current_job().attempt > 1:
            await astep("check", work_for, 0)  # the timers need not run again
        else:
            with contextlib.suppress(TimeoutError):
                await limit(poll(), 2)
        await astep("notify", notify)

    handle = job.enqueue()
    if failures:
        with pytest.raises(JobFailed, match="in another order"):
            handle.result()
    else:
        handle.result()
    assert notify.calls == 1


@pytest.mark.slow
@pytest.mark.parametrize("limit", [asyncio.wait_for, within, by_deadline_task, within_gather])
def test_sleep_that_is_late_in_every_run_is_not_reported(app, box, limit):
    async def poll():
        await astep("check", int)
        await work_for(TIMEOUT_S)

    @app.job
    async def job():
        with contextlib.suppress(TimeoutError):
            await limit(poll(), 0.5)
        await asleep("pause", 1)

    handle = job.enqueue()
    handle.result()
    assert handle.status().warnings == []


def test_tasks_that_pause_equally_between_steps_are_not_reported(app, box):
    async def fetch(site):
        for page in range(3):
            await astep(f"{site}-{page}", work_for, site / 500)
            await work_for(0.005)

    @app.job
    async def job():
        await asyncio.gather(*map(fetch, range(4)))
        await asleep("pause", 1)

    handle = job.enqueue()
    handle.result()
    assert handle.status().warnings == []


@pytest.mark.slow
def test_polling_that_a_replay_would_not_time_out_needs_an_operator(app, box):
    async def poll():
        await astep("first check", work_for, 1)
        await work_for(1.5)
        await astep("second check", int)

    @app.job
    async def job():
        outcome = "ready"
        try:
            await within(poll(), 2)
        except TimeoutError:
            outcome = "timeout"
        await asleep("pause", 1)
        return outcome

    handle = job.enqueue()
    for accept_changes in (False, True):
        with pytest.raises(JobFailed, match="--accept-changes"):
            handle.result()
        app.jobs.redrive([handle.id], accept_changes=accept_changes)
    assert handle.result() == "ready"


def test_sleep_that_an_outcome_interrupts_is_not_reported(app, box):
    @app.job
    async def job():
        await work_for(0.001)
        sleeper = asyncio.create_task(work_for(TIMEOUT_S))
        await by_polling(asyncio.create_task(astep("first", int)), 0.003)
        await astep("quote", int)
        sleeper.cancel()
        await asleep("pause", 1)

    handle = job.enqueue()
    handle.result()
    assert handle.status().warnings == []


def test_replay_continues_when_a_step_starts_after_the_last_timer(app, box):
    @app.job
    async def job():
        has_started = asyncio.Event()

        async def work():
            has_started.set()
            await asyncio.Future()

        async def loser():
            await astep("first", int)
            await work_for(0.1)
            await astep("loser", work)

        task = asyncio.create_task(loser())
        await astep("winner", has_started.wait)
        task.cancel()
        await asyncio.wait([task])
        await asleep("pause", 1)

    handle = job.enqueue()
    handle.result()
    assert [each.name for each in handle.status().steps] == ["first", "winner", "pause"]


def test_timers_that_take_too_long_to_repeat_are_reported(app, box, monkeypatch):
    @app.job
    async def job():
        is_late = asyncio.Event()
        quote = asyncio.create_task(astep("quote", is_late.wait))
        await by_wait(quote, 0.2)
        is_late.set()
        await quote
        await await_for("paid")

    handle = job.enqueue()
    box.run_until_idle()
    monkeypatch.setattr(turns, "UNREACHED_S", 0)
    handle.signal("paid")
    box.run_until_idle()
    assert "timers that precede 'quote'" in handle.status().error.message


# Changes of the code


@pytest.mark.usefixtures("short_waits")
@pytest.mark.parametrize("added", ["astep", "thread", "failing", "sleep"])
def test_winner_remains_after_a_deploy_adds_something_before_it(app, box, added):
    seen, calls, is_deployed = [], [], False

    async def add(name):
        if added == "sleep":
            await work_for(0.05 * (name == "sea"))
        elif added == "thread":
            await asyncio.to_thread(step, f"log-{name}", calls.append, name)
        elif added == "astep":
            await astep(f"log-{name}", calls.append, name)
        else:
            with contextlib.suppress(ConnectionError):
                await astep(f"log-{name}", Service(1))

    async def quote(name):
        if is_deployed:
            await add(name)
        await await_for(name)
        return name

    @app.job
    async def job():
        seen.append(await order_of(quote("air"), quote("sea")))
        for name in ("one", "two", "three"):
            await await_for(name)

    handle = job.enqueue()
    for name in ("sea", "air", "one", "two", "three"):
        box.run_until_idle()
        is_deployed = bool(seen)
        handle.signal(name)
    handle.result()
    assert seen == [["sea", "air"]] * 4
    assert len(calls) == len(set(calls))


def test_added_step_does_not_delay_the_replay(app, box, monkeypatch):
    monkeypatch.setattr(turns, "UNREACHED_S", 3600)
    added = []

    @app.job
    async def job():
        await asyncio.gather(astep("a", int), astep("b", int))
        for name in added:
            await astep(name, int)
        await await_for("go")

    handle = job.enqueue()
    box.run_until_idle()
    added += ["c", "d"]
    handle.signal("go")
    handle.result()
    assert {each.name for each in handle.status().steps} == {*"abcd", "go"}


def limited_job(app, order, published, waits=0):
    @app.job
    async def job():
        semaphore = asyncio.Semaphore(1)

        async def check(name):
            async with semaphore:
                return await astep(name, str, name)

        first, _ = await order_of(*map(check, order))
        await await_for("go")
        await astep("publish", published.append, first)
        for number in range(waits):
            await asleep(f"pause {number}", 60)

    return job


@pytest.mark.usefixtures("short_waits")
def test_operator_can_accept_another_order(app, sandbox_storage, box):
    order, published = ["a", "b"], []
    handle = limited_job(app, order, published).enqueue()
    box.run_until_idle()
    order.reverse()
    handle.signal("go")
    with pytest.raises(JobFailed, match="pass tasks instead of coroutines"):
        handle.result()
    app.jobs.redrive([handle.id], accept_changes=True)
    handle.result()
    assert published == ["b"]


@pytest.mark.usefixtures("short_waits")
def test_accepted_order_stays_accepted_after_a_wait(app, box):
    order, published = ["a", "b"], []
    handle = limited_job(app, order, published, waits=2).enqueue()
    box.run_until_idle()
    order.reverse()
    handle.signal("go")
    box.run_until_idle()
    assert app.jobs.redrive([handle.id], accept_changes=True)
    handle.result()
    assert published == ["b"]


@pytest.mark.usefixtures("short_waits")
def test_lost_order_makes_a_dead_letter_that_a_redrive_continues(app, box):
    order, published = ["a", "b"], []
    handle = limited_job(app, order, published).enqueue()
    box.run_until_idle()
    order.reverse()
    handle.signal("go")
    box.run_until_idle()
    status = handle.status()
    assert (status.state, status.attempts, published) == ("failed", 1, [])
    assert "has not reached its stored step 'a'" in status.error.message

    order.reverse()
    app.jobs.redrive([handle.id])
    handle.result()
    assert published == ["a"]


def test_job_can_return_before_its_stored_steps(app, box):
    runs = []

    @app.job
    async def job():
        runs.append(1)
        await asyncio.gather(astep("a", int), astep("b", int))
        if len(runs) == 1:
            await astep("c", int)
            await asleep("pause", 1)

    handle = job.enqueue()
    box.advance(2)
    assert (handle.status().state, len(runs)) == ("succeeded", 2)


@pytest.mark.usefixtures("short_waits")
def test_step_that_a_redrive_repeats_keeps_its_turn_while_it_runs(app, box):
    seen, delays = [], [0.1, 0]

    async def fetch():
        await work_for(delays.pop())
        return "fetch"

    @app.job(retry=RetryPolicy(1))
    async def job():
        seen.append(await order_of(astep("fetch", fetch), asleep("pause", 1)))
        if delays:
            raise ConnectionError

    handle = job.enqueue()
    box.advance(2)
    app.jobs.redrive([handle.id], reopen=["fetch"])
    handle.result()
    assert seen == [["fetch", None]] * 2


# Retries
