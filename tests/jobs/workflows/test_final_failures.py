"""The failure of a step is final once the code that received it starts another step or wait."""

import asyncio
import pickle
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest

from embedq import (
    JobCancelled,
    Reject,
    Retry,
    RetryPolicy,
    asleep,
    astep,
    current_job,
    sleep,
    step,
)
from embedq.testing import Crash
from tests.jobs.workflows.conftest import Service
from tests.jobs.workflows.redrives import ONCE, failed, redrive

pytestmark = pytest.mark.usefixtures("sandbox_storage")
each_policy = pytest.mark.parametrize("policy", [None, ONCE], ids=["plain", "policy"])


@pytest.mark.parametrize("error", [OSError, Crash])
@pytest.mark.parametrize("is_nested", [False, True])
def test_step_does_not_run_again_once_its_fallback_has_started(app, box, error, is_nested):
    card, invoice = Service(1), Service(1, error)

    def pay():
        with suppress(ConnectionError):
            return ["card", step("card", card)]
        return ["invoice", step("invoice", invoice)]

    job = app.job(lambda: step("pay", pay) if is_nested else pay(), name="job")
    assert (job.enqueue().result(), card.calls) == (["invoice", 2], 1)


@each_policy
@pytest.mark.parametrize("ending", ["raise", "finally", "from", "group", "reject"])
def test_job_that_ends_with_a_final_error_needs_reopen(app, box, policy, ending):
    ship = Service(1)

    @app.job
    def job():
        try:
            return step.using(retry=policy)("ship", ship)
        except ConnectionError as error:
            if ending != "finally":
                step("refund", int)
            if ending == "group":
                raise ExceptionGroup("failures", [error]) from None
            if ending in {"from", "reject"}:
                raise (ValueError if ending == "from" else Reject) from error
            raise
        finally:
            if ending == "finally":
                step("unlock", int)

    handle = job.enqueue()
    assert [each.outcome for each in box.run_until_idle()] == ["dead"]
    if ending != "reject":
        (letter,) = app.queue(job.queue).dead.list()
        assert all(x in letter.detail for x in ("--reopen 'ship'", "Retry(reopen=['ship'])"))
    assert (redrive(app, box, handle).state, ship.calls) == ("failed", 1)
    assert redrive(app, box, handle, reopen=["ship"]).result == 2


@each_policy
@pytest.mark.parametrize("when", ["handler", "later"])
@pytest.mark.parametrize("failures", [2, 9])
def test_retry_reopens_a_final_failure_up_to_max_attempts(app, box, policy, when, failures):
    upload, alert = Service(failures), Service()

    @app.job(retry=RetryPolicy(3))
    def job():
        try:
            return step.using(retry=policy)("upload", upload)
        except ConnectionError:
            step("alert", alert)
            sleep(f"pause-{upload.calls}", 1)  # each new wait starts the attempts again
            if when == "handler":
                raise Retry from None
        raise Retry(reopen=["upload", "alert"])

    handle = job.enqueue()
    box.advance("1d")
    state = "succeeded" if failures == 2 else "failed"
    assert (handle.status().state, upload.calls, alert.calls) == (state, 3, 1)


@pytest.mark.parametrize("source", ["step", "inner handler", "outside"])
def test_retry_about_something_else_reopens_nothing(app, box, source):
    card, invoice = Service(1), Service(1, (lambda _: Retry()) if source == "step" else OSError)

    @app.job
    def job():
        try:
            return step("card", card)
        except ConnectionError:
            with suppress(OSError) if source == "outside" else retrying():
                return step("invoice", invoice)
        raise Retry

    job.enqueue().result()
    assert (card.calls, invoice.calls) == (1, 2)


@contextmanager
def retrying():
    try:
        yield
    except OSError:
        raise Retry from None


def test_sleep_and_the_same_step_leave_a_failure_open(app, box):
    poll = Service(2)

    @app.job
    def job():
        with suppress(ConnectionError):
            return step("poll", lambda: step("inner", poll))
        try:
            return step("poll", lambda: step("inner", poll))
        except ConnectionError:
            sleep("pause", 1)
            raise

    assert job.enqueue().result() == 3


async def in_a_child(card, fallback):
    try:
        await astep("card", card)
    except ConnectionError:
        await asyncio.gather(astep("invoice", fallback))


async def in_the_parent(card, fallback):
    await asyncio.gather(astep("card", card), return_exceptions=True)
    await astep("invoice", fallback)


async def in_a_later_task(card, fallback):
    await asyncio.gather(astep("card", card), return_exceptions=True)
    await asyncio.gather(astep("invoice", fallback))


async def after_a_group(card, fallback):
    with suppress(ExceptionGroup):
        async with asyncio.TaskGroup() as group:
            group.create_task(astep("card", card))
    await astep("invoice", fallback)


async def in_threads(card, fallback):
    with suppress(ConnectionError):
        await asyncio.to_thread(step, "card", card)
    await asyncio.to_thread(step, "invoice", fallback)


async def after_a_timeout(card, fallback):
    async def hang():
        with suppress(ConnectionError):
            card()
        await asyncio.Event().wait()

    with suppress(TimeoutError):
        async with asyncio.timeout(0.3):
            await astep("card", hang)
    await astep("invoice", fallback)


@pytest.mark.parametrize("is_in_task", [False, True])
@pytest.mark.parametrize(
    "pay", [in_a_child, in_the_parent, in_a_later_task, after_a_group, in_threads, after_a_timeout]
)
def test_fallback_in_a_related_task_makes_a_failure_final(app, box, pay, is_in_task):
    card, fallback = Service(1), Service(1, OSError)

    @app.job
    async def job():
        await (asyncio.gather(pay(card, fallback)) if is_in_task else pay(card, fallback))

    job.enqueue().result()
    assert (card.calls, fallback.calls) == (1, 2)


@pytest.mark.parametrize("shape", ["gather", "background", "new task"])
def test_steps_of_unrelated_tasks_leave_a_failure_open(app, box, shape):
    card = Service(1)

    async def other(task):
        await asyncio.wait([task])
        await astep("other", int)

    async def sibling():
        while not card.calls:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await astep("first", int)
        await (asyncio.gather(astep("second", int)) if shape == "new task" else astep("x", int))

    @app.job
    async def job():
        if shape == "background":
            await other(task := asyncio.create_task(astep("card", card)))
            return await task
        result, _ = await asyncio.gather(astep("card", card), sibling(), return_exceptions=True)
        if isinstance(result, Exception):
            raise result
        return result

    assert job.enqueue().result() == 2


@pytest.mark.parametrize("pooled", ["card", "invoice"])
def test_fallback_across_a_thread_pool_makes_a_failure_final(app, box, pooled):
    card, invoice = Service(1), Service(1, OSError)

    def call(name, function):
        with ThreadPoolExecutor(1) as pool:
            if name == pooled:
                return pool.submit(current_job().step, name, function).result()
        return step(name, function)

    @app.job
    def job():
        with suppress(ConnectionError):
            return call("card", card)
        return call("invoice", invoice)

    assert (job.enqueue().result(), card.calls) == (2, 1)


def test_later_calls_of_a_thread_pool_leave_a_failure_open(app, box):
    services = {"a": Service(1), "b": Service()}

    def call(job, name):
        return job.step(name, services[name])

    @app.job
    def job():
        with ThreadPoolExecutor(1) as pool:
            futures = [pool.submit(call, current_job(), name) for name in services]
        return [each.result() for each in futures]

    assert job.enqueue().result() == [2, 1]


def test_error_that_was_stored_for_another_tasks_wait_is_retried(app, box):
    """The first step has a name from changing data, so no later run reaches it."""
    names, ship = ["order-1"], Service(1)

    @app.job
    async def job():
        for name in names:
            await astep(name, int)
        outcomes = await asyncio.gather(
            astep("ship", ship), asleep("pause", 60), return_exceptions=True
        )
        if isinstance(outcomes[0], Exception):
            raise outcomes[0]

    handle = job.enqueue()
    box.run_until_idle()
    names.clear()
    handle.result()
    assert ship.calls == 2


def test_retry_reopens_nothing_from_before_a_cancellation(app, box):
    card, undo = Service(1), Service(1, OSError)

    @app.job
    def job():
        with suppress(ConnectionError):
            step("card", card)
        step("invoice", int)
        try:
            sleep("pause", "1h")
        except JobCancelled:
            with suppress(OSError):
                return step("undo", undo)
            raise Retry(reopen=["card", "undo"]) from None

    handle = job.enqueue()
    box.run_until_idle()
    handle.cancel(cleanup=True)
    box.advance("1h")
    assert (handle.status().state, card.calls, undo.calls) == ("cancelled", 1, 2)


def test_redrive_reopens_a_policy_that_no_step_has_followed(app, box):
    ship = Service(1)
    job = app.job(lambda: step.using(retry=ONCE)("ship", ship), name="job")
    assert redrive(app, box, failed(box, job.enqueue())).result == 2


def test_reopen_is_a_list_of_names_that_survives_pickling():
    assert pickle.loads(pickle.dumps(Retry(5, reopen=["a"]))).reopen == ("a",)
    for wrong in ("card", [1], None):
        with pytest.raises(TypeError, match="reopen"):
            Retry(reopen=wrong)
