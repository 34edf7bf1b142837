"""A replayed job sees what it saw before, or fails in a way that its code cannot catch."""

import asyncio
import contextlib
import linecache

import pytest

from embedq import (
    Broker,
    JobCancelled,
    JobFailed,
    Retry,
    RetryPolicy,
    asleep,
    astep,
    current_job,
    gather,
    sleep,
    step,
    wait_for,
)
from embedq.testing import Crash
from tests.jobs.workflows.conftest import Service
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

ONCE = RetryPolicy(max_attempts=1)

# The attempt


@pytest.mark.parametrize("wait", ["sleep", "early signal", "gather"])
@pytest.mark.parametrize("error", [OSError, Crash])
def test_each_part_of_a_job_sees_the_attempt_that_has_passed_it(
    app, sandbox_storage, box, wait, error
):
    child, services = app.job(lambda: None, name="child"), [Service(n, error) for n in (1, 0, 2)]
    waits = {"sleep": lambda name: sleep(name, 1), "gather": lambda n: gather(n, [child.call()])}

    @app.job(retry=RetryPolicy(max_attempts=3))
    def job():
        attempts = []
        for n, service in enumerate(services):
            attempts.append(current_job().attempt)
            step(f"step-{n}", service)
            waits.get(wait, wait_for)(f"wait-{n}")
        return [*attempts, current_job().attempt]

    handle = job.enqueue()
    for n in range(3):
        handle.signal(f"wait-{n}")
    assert handle.result() == [2, 1, 3, 1]


def test_async_job_that_chooses_by_its_attempt_pays_once(app, box):
    card, wallet = Service(1), Service()

    @app.job
    async def job():
        name, pay = ("card", card) if current_job().attempt == 1 else ("wallet", wallet)
        await astep(name, pay)
        await asyncio.gather(asleep("a", 60), asleep("b", 120))
        return name

    assert (job.enqueue().result(), card.calls, wallet.calls) == ("wallet", 1, 1)


def test_function_of_a_step_sees_the_real_attempt(app, box):
    seen, service = [], Service(2)

    def call():
        seen.append(current_job().attempt)
        service()

    app.job(lambda: (sleep("s", 1), step("call", call)), name="job").enqueue().result()
    assert seen == [1, 2, 3]


# Entries that cannot be replayed


@pytest.mark.parametrize("caught", [Exception, BaseException])
@pytest.mark.parametrize("change", ["step result", "child result", "calls", "kind", "unstorable"])
def test_job_cannot_catch_a_refusal(app, box, change, caught):
    fallback, is_changed = Service(), False

    def text() -> str:
        return "text"

    def number() -> int:
        return object()

    children = [app.job(text, name="old"), app.job(number, name="new")]

    def entry():
        if change == "unstorable":
            return step("entry", number)
        if change == "step result":
            return step("entry", number if is_changed else text)
        if change == "kind" and is_changed:
            return sleep("entry", 1)
        count = 2 if is_changed and change == "calls" else 1
        return gather("entry", [children[is_changed and count == 1].call()] * count)

    @app.job
    def job():
        try:
            entry()
        except caught:
            if is_changed or change == "unstorable":
                step("fallback", fallback)
        sleep("pause", "1h")

    handle = job.enqueue()
    box.run_until_idle()
    is_changed = True
    with pytest.raises(JobFailed, match="'entry'"):
        handle.result()
    assert (fallback.calls, handle.status().attempts) == (0, 1)


def test_refusal_in_one_task_ends_the_others(app, box):
    fallback, kinds = Service(), [str]

    def value():
        return "text"

    async def branch():
        value.__annotations__["return"] = kinds[0]
        with contextlib.suppress(Exception):
            await astep("entry", value if kinds == [str] else number)

    def number() -> int:
        return 1

    @app.job
    async def job():
        await asyncio.gather(branch(), asleep("pause", "1h"), return_exceptions=True)
        await astep("fallback", fallback)

    handle = job.enqueue()
    box.run_until_idle()
    kinds[0] = int
    with pytest.raises(JobFailed, match="'entry'"):
        handle.result()
    assert fallback.calls == 0


def test_job_without_source_code_can_race(app, box):
    source = """
async def job():
    tasks = [asyncio.create_task(asleep(name, n), name=name) for name, n in [("a", 9), ("b", 1)]]
    (winner,), _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    return winner.get_name()
"""
    exec(compile(source, "<generated>", "exec"), scope := {"asyncio": asyncio, "asleep": asleep})
    assert linecache.getlines("<generated>") == []
    assert app.job(scope["job"], name="job").enqueue().result() == "b"


# Retries


@pytest.mark.parametrize("failures", [2, 99])
@pytest.mark.parametrize("wait", ["sleep", "gather"])
def test_retry_after_a_wait_repeats_the_step_up_to_max_attempts(app, box, wait, failures):
    service, child = Service(failures), app.job(lambda: None, name="child")

    @app.job(retry=RetryPolicy(max_attempts=3))
    def job():
        try:
            return step("call", service)
        except ConnectionError:
            name = f"pause-{service.calls}"
            sleep(name, 60) if wait == "sleep" else gather(name, [child.call()])
            raise Retry  # noqa: B904

    handle = job.enqueue()
    if failures == 2:
        assert handle.result() == 3
        return
    for calls in (3, 6):
        with pytest.raises(JobFailed, match=f"call {calls} failed|'call' has failed in 3"):
            handle.result()
        assert service.calls == calls
        app.jobs.redrive([handle.id])


@pytest.mark.parametrize("has_fallback", [True, False])
def test_other_error_in_a_replayed_except_block_is_retried(app, box, has_fallback):
    card, runs = Service(1), []

    @app.job
    def job():
        try:
            return step("card", card)
        except ConnectionError:
            runs.append(None)
            if len(runs) == 2:
                raise TimeoutError from None
            if has_fallback:
                step("invoice", int)
            sleep("pause", 1)
            return "invoice"

    assert (job.enqueue().result(), card.calls, len(runs)) == ("invoice", 1, 3)


# Cancellation with cleanup


@pytest.mark.parametrize("is_async", [False, True])
def test_retrying_job_compensates_instead_of_running_its_next_step(
    app, sandbox_storage, box, is_async
):
    charge, release = Service(1), Service()

    def job():
        step("reserve", int)
        try:
            step("charge", charge)
        except JobCancelled:
            step("release", release)
            sleep("replay", 60)
            raise

    async def ajob():
        await astep("reserve", int)
        try:
            await astep("charge", charge)
        except JobCancelled:
            await astep("release", release)
            await asleep("replay", 60)
            raise

    policy = RetryPolicy(base="1h", cap="1h", jitter="none")
    handle = app.job(ajob if is_async else job, name="job", retry=policy).enqueue()
    box.run_until_idle()
    assert handle.cancel(cleanup=True)
    box.advance("2m")
    assert (handle.status().state, charge.calls, release.calls) == ("cancelled", 1, 1)


@pytest.mark.slow
def test_every_descendant_compensates_on_a_real_pool(location):

    app, undone = Broker(location, durability="normal"), []

    @app.job(concurrency=4)
    def node(path):
        try:
            if len(path) < 3:
                gather("below", [node.call([*path, n]) for n in range(2)])
            wait_for("never")
        except JobCancelled:
            step("undo", undone.append, tuple(path))
            raise

    with app:
        handles = [node.enqueue([n]) for n in range(10)]
        wait_until(lambda: len(app.jobs.list(state="suspended", limit=99)) == 70)
        for handle in handles:
            assert handle.cancel(cleanup=True)
        wait_until(lambda: len(app.jobs.list(state="cancelled", limit=99)) == 70, TIMEOUT_S)
    assert len(undone) == len(set(undone)) == 70
