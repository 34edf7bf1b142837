"""Which tasks and threads make the failure of another task's or thread's step final."""

import asyncio
import sys
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress

import pytest

from embedq import astep, current_job, step
from tests.processes import TIMEOUT_S
from tests.workflows.conftest import Service

pytestmark = pytest.mark.usefixtures("sandbox_storage")


def succeeds(job, card):
    with suppress(ConnectionError):
        return job.step("card", card)
    return False


async def asucceeds(card):
    with suppress(ConnectionError):
        return await astep("card", card)
    return False


def unread_future(job, pool, upload):
    future = pool.submit(job.step, "upload", upload)
    wait([future])
    step("index", int)
    return future.result()


def earlier_calls(job, pool, upload):
    failed = threading.Event()

    def thumbnail(number):
        failed.wait(TIMEOUT_S)
        job.step(f"thumbnail-{number}", int)

    futures = [pool.submit(thumbnail, number) for number in range(4)]
    try:
        return step("upload", upload)
    finally:
        failed.set()
        wait(futures)


def running_thread(job, _, upload):
    outcomes, ended, indexed = [], threading.Event(), threading.Event()

    def run():
        try:
            outcomes.append(job.step("upload", upload))
        except ConnectionError as error:
            outcomes.append(error)
        ended.set()
        indexed.wait(TIMEOUT_S)

    (thread := threading.Thread(target=run)).start()
    ended.wait(TIMEOUT_S)
    step("index", int)
    indexed.set()
    thread.join()
    assert "join" not in vars(thread)
    if isinstance(outcomes[0], Exception):
        raise outcomes[0]
    return outcomes[0]


@pytest.mark.parametrize("shape", [unread_future, earlier_calls, running_thread])
def test_steps_of_unrelated_threads_leave_a_failure_open(app, box, shape):
    upload = Service(1)

    @app.job
    def job():
        with ThreadPoolExecutor(2) as pool:
            return shape(current_job(), pool, upload)

    assert job.enqueue().result() == 2


def result_then_call(job, pool, card, invoice):
    if not pool.submit(succeeds, job, card).result():
        pool.submit(lambda: job.step("invoice", invoice)).result()


def late_exception_then_call(job, pool, card, invoice):
    wait([future := pool.submit(job.step, "card", card)])
    if future.exception():
        pool.submit(job.step, "invoice", invoice).result()


def joined_thread(job, _, card, invoice):
    paid = []
    (thread := threading.Thread(target=lambda: paid.append(succeeds(job, card)))).start()
    thread.join()
    if not paid[0]:
        step("invoice", invoice)


def two_event_loops(_job, _pool, card, invoice):
    async def fallback():
        await asyncio.gather(astep("invoice", invoice))

    if not asyncio.run(asucceeds(card)):
        asyncio.run(fallback())


@pytest.mark.parametrize(
    "pay", [result_then_call, late_exception_then_call, joined_thread, two_event_loops]
)
def test_fallback_after_the_outcome_of_a_thread_makes_a_failure_final(app, box, pay):
    card, invoice = Service(1), Service(1, OSError)

    @app.job
    def job():
        with ThreadPoolExecutor(2) as pool:
            pay(current_job(), pool, card, invoice)

    job.enqueue().result()
    assert (card.calls, invoice.calls) == (1, 2)


@pytest.mark.parametrize("outcome", ["result", "exception"])
@pytest.mark.parametrize("is_in_task", [False, True])
def test_fallback_after_a_task_that_ended_early_makes_a_failure_final(
    app, box, outcome, is_in_task
):
    card, invoice = Service(1), Service(1, OSError)

    async def branch():
        task = asyncio.create_task(asucceeds(card) if outcome == "result" else astep("card", card))
        while not task.done():  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        with suppress(ConnectionError):
            if await task:
                return
        fallback = astep("invoice", invoice)
        await (asyncio.gather(fallback) if is_in_task else fallback)

    @app.job
    async def job():
        await asyncio.gather(branch())

    job.enqueue().result()
    assert (card.calls, invoice.calls) == (1, 2)


@pytest.mark.parametrize("is_in_task", [False, True])
@pytest.mark.parametrize("has_fallback", [False, True])
def test_cancellation_by_a_group_is_final_only_with_its_cause(app, box, is_in_task, has_fallback):
    upload, copies, unlock, mail = Service(1), Service(), Service(), Service(1, OSError)

    async def copy():
        if copies() == 1:
            await asyncio.Event().wait()

    async def send():
        while not copies.calls:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        upload()

    async def sibling():
        try:
            await (asyncio.gather(astep("copy", copy)) if is_in_task else astep("copy", copy))
        finally:
            await astep("unlock", unlock)

    @app.job
    async def job():
        with suppress(ExceptionGroup if has_fallback else ()):
            async with asyncio.TaskGroup() as group:
                group.create_task(astep("upload", send))
                group.create_task(sibling())
        await astep("mail", mail)

    job.enqueue().result()
    calls = 1 if has_fallback else 2
    assert (upload.calls, copies.calls, unlock.calls) == (calls, calls, 1)


@pytest.mark.parametrize("work", [int, Service(10**9)], ids=["succeeding", "failing"])
def test_cost_of_relating_tasks_is_linear(app, box, work):
    files, calls = ("callers.py", "receipts.py", "awaiting.py", "concurrency.py"), []

    origins = ("starts.py", "journal.py", "job_tasks.py")

    def count(frame, event, _):
        if event == "call" and frame.f_code.co_filename.endswith(files):
            while frame and not frame.f_code.co_filename.endswith(origins):
                frame = frame.f_back
            calls[-1] += frame is not None

    @app.job
    async def job(size: int):
        semaphore = asyncio.Semaphore(5)

        async def item(number):
            async with semaphore:
                await asyncio.gather(astep(f"item-{number}", work))

        calls.append(0)
        sys.setprofile(count)
        try:
            await asyncio.gather(*map(item, range(size)), return_exceptions=True)
        finally:
            sys.setprofile(None)

    for size in (40, 160):
        job.enqueue(size).result()
    assert 0 < calls[1] < 5 * calls[0]
