"""Which tasks and threads make the failure of another task's or thread's step final."""

import asyncio
import sys
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, nullcontext, suppress
from queue import SimpleQueue
from types import SimpleNamespace

import pytest

from embedq import JobFailed, astep, current_job, step
from tests.jobs.workflows.conftest import Service
from tests.processes import TIMEOUT_S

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


def connection_pool(job, pool, upload):
    (connections := SimpleQueue()).put("connection")
    failed = threading.Event()

    def use(name, function):
        connection = connections.get()
        try:
            return job.step(name, function)
        finally:
            connections.put(connection)
            failed.set()

    other = pool.submit(lambda: failed.wait(TIMEOUT_S) and use("index", int))
    future = pool.submit(use, "upload", upload)
    other.result()
    if future.exception():
        raise RuntimeError("an upload has failed")
    return future.result()


@pytest.mark.parametrize("shape", [unread_future, earlier_calls, running_thread, connection_pool])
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


def living_thread(job, pool, card, invoice, *, has_reader=False):
    results, stop = SimpleQueue(), threading.Event()

    def write():
        try:
            results.put(job.step("card", card))
        except ConnectionError:
            results.put(False)
            stop.wait(TIMEOUT_S)

    def read():
        if not results.get(timeout=TIMEOUT_S):
            job.step("invoice", invoice)

    reader = pool.submit(read).result if has_reader else read
    (thread := threading.Thread(target=write)).start()
    try:
        reader()
    finally:
        stop.set()
        thread.join()


def queue_between_threads(*args):
    living_thread(*args, has_reader=True)


@pytest.mark.parametrize(
    "pay",
    [
        result_then_call,
        late_exception_then_call,
        joined_thread,
        two_event_loops,
        living_thread,
        queue_between_threads,
    ],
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


@pytest.mark.parametrize("own_part", ["reader", "writer", "neither"])
@pytest.mark.parametrize("is_writer_alive", [False, True])
def test_fallback_after_an_outcome_in_a_queue_makes_a_failure_final(
    app, box, own_part, is_writer_alive
):
    card, invoice = Service(1), Service(1, OSError)

    async def write(shop):
        await shop.results.put(await asucceeds(card))
        if is_writer_alive:
            await shop.stop.wait()

    async def read(shop):
        try:
            if not await shop.results.get():
                await astep("invoice", invoice)
        finally:
            shop.stop.set()

    @app.job
    async def job():
        shop = SimpleNamespace(results=asyncio.Queue(), stop=asyncio.Event())
        parts = {"reader": read(shop), "writer": write(shop)}
        own = parts.pop(own_part, None)
        others = asyncio.gather(*parts.values())
        if own is not None:
            await own
        await others

    job.enqueue().result()
    assert (card.calls, invoice.calls) == (1, 2)


def test_writer_that_ends_with_its_error_has_not_handed_it_over(app, box, short_waits):
    fetch = Service(1)

    @app.job
    async def job():
        items = asyncio.Queue()

        async def produce():
            try:
                items.put_nowait(await astep("fetch", fetch))
            finally:
                items.put_nowait(None)

        async def store():
            while await items.get():
                pass
            await astep("flush", int)

        if (await asyncio.gather(produce(), store(), return_exceptions=True))[0]:
            raise RuntimeError("the import has failed")

    job.enqueue().result()
    assert fetch.calls == 2


@pytest.mark.parametrize("has_refund", [False, True])
def test_error_from_a_queue_is_reopened_only_without_a_later_step(app, box, has_refund):
    card, ship = Service(1), Service(1, OSError)

    @app.job
    def job():
        context, done, stop = current_job(), SimpleQueue(), threading.Event()

        def work(name, function):
            try:
                context.step(name, function)
                done.put(None)
            except OSError as error:
                done.put(error)
            stop.wait(TIMEOUT_S)

        with ThreadPoolExecutor(2) as pool, ExitStack() as stack:
            stack.callback(stop.set)
            pool.submit(work, "card", card)
            if done.get(timeout=TIMEOUT_S):
                step("invoice", int)
            pool.submit(work, "ship", ship)
            if error := done.get(timeout=TIMEOUT_S):
                if has_refund:
                    step("refund", int)
                raise error

    with pytest.raises(JobFailed, match="is final") if has_refund else nullcontext():
        job.enqueue().result()
    assert (card.calls, ship.calls) == (1, 1 if has_refund else 2)


def test_worker_that_shares_a_queue_leaves_a_propagating_failure_open(app, box, short_waits):
    upload = Service(1)

    @app.job
    async def job():
        results, failed, indexed = asyncio.Queue(), asyncio.Event(), asyncio.Event()

        async def write():
            try:
                results.put_nowait(await astep("upload", upload))
            finally:
                failed.set()
                await indexed.wait()

        async def read():
            await failed.wait()
            await astep("index", int)
            indexed.set()
            return await results.get()

        return (await asyncio.gather(write(), read()))[1]

    assert job.enqueue().result() == 2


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
