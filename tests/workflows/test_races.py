"""`asyncio.wait` and `asyncio.as_completed` can collect waits, but not select among them."""

import asyncio
import contextlib
import gc
import sys
from asyncio import FIRST_COMPLETED, as_completed, ensure_future
from itertools import islice

import pytest

import embedq
from embedq.jobs.waits import JobSuspended


async def first_completed(waits):
    tasks = list(map(ensure_future, waits))
    try:
        await asyncio.wait(tasks, return_when=FIRST_COMPLETED)
    finally:
        await asyncio.gather(*tasks, return_exceptions=True)


async def in_another_task(waits):
    await asyncio.create_task(first_completed(waits))


async def in_each_round(waits):
    tasks = list(map(ensure_future, waits))
    for _ in range(3):
        await asyncio.wait(tasks, return_when=FIRST_COMPLETED)


async def until_one_succeeds(waits):
    pending = set(map(ensure_future, waits))
    while pending:
        done, pending = await asyncio.wait(pending, return_when=FIRST_COMPLETED)
        if done.pop().result():
            break


async def until_a_flag_is_set(waits):
    pending, value = set(map(ensure_future, waits)), None
    while not value:
        done, pending = await asyncio.wait(pending, return_when=FIRST_COMPLETED)
        value = done.pop().result()


async def cancelling_the_rest(waits):
    pending = set(map(ensure_future, waits))
    while pending:
        _, pending = await asyncio.wait(pending, return_when=FIRST_COMPLETED)
        for task in pending:
            task.cancel()


async def first_result(waits):
    for each in as_completed(waits):
        return await each
    return None


async def first_results(waits):
    results = as_completed(waits)
    return [await next(results) for _ in range(2)]


async def first_result_of_each_group(waits):
    for group in [waits]:
        await next(as_completed(group))


async def until_there_is_a_winner(waits):
    pending, winner = set(map(ensure_future, waits)), None
    while pending and winner is None:
        done, pending = await asyncio.wait(pending, return_when=FIRST_COMPLETED)
        winner = done.pop().result()


async def until_a_deadline(waits):
    pending = set(map(ensure_future, waits))
    while pending:
        done, pending = await asyncio.wait(pending, return_when=FIRST_COMPLETED)
        if done.pop().result() is None:
            raise TimeoutError


async def unless_none_is_pending(waits):
    pending = set(map(ensure_future, waits))
    while True:
        done, pending = await asyncio.wait(pending, return_when=FIRST_COMPLETED)
        if not pending:
            done.clear()
        else:
            return done.pop().result()


async def slice_of_results(waits):
    return [await each for each in islice(as_completed(waits), 1)]


async def by_position(waits):
    for position, each in enumerate(as_completed(waits)):
        await embedq.astep(f"ship-{position}", str, await each)


async def while_pending(waits):
    pending, values = set(map(ensure_future, waits)), []
    while pending:
        done, pending = await asyncio.wait(pending, return_when=FIRST_COMPLETED)
        values += [task.result() for task in done]
    return values


async def removing_the_done(waits):
    tasks, values = set(map(ensure_future, waits)), []
    while len(tasks) > 0:
        done, _ = await asyncio.wait(
            tasks,
            return_when=FIRST_COMPLETED,
        )
        tasks -= done
        values += [await embedq.astep(f"copy-{task.result()}", task.result) for task in done]
    return values


async def until_none_is_pending(waits):
    pending, values = set(map(ensure_future, waits)), []
    while True:
        done, pending = await asyncio.wait(pending, return_when=FIRST_COMPLETED)
        values += [task.result() for task in done]
        if not pending:
            return values


async def with_an_inner_loop(waits):
    values, results = [], as_completed(waits)
    for each in results:
        while True:
            break
        try:
            values.append(await each)
        except OSError:
            values.clear()
            raise
    return values


async def two_at_a_time(waits):
    running, tasks = set(), []
    for each in waits:
        tasks.append(ensure_future(each))
        running.add(tasks[-1])
        if len(running) == 2:
            _, running = await asyncio.wait(running, return_when=FIRST_COMPLETED)
    return await asyncio.gather(*tasks)


async def for_loop(waits):
    values = []
    for each in as_completed(waits):
        with contextlib.suppress(TimeoutError):
            values.append(await each)
    return values


async def comprehension(waits):
    return [await each for each in as_completed(waits)]


async def async_for_loop(waits):
    return [task.result() async for task in as_completed(waits)]


RACES = [
    first_completed,
    in_another_task,
    in_each_round,
    until_one_succeeds,
    until_a_flag_is_set,
    cancelling_the_rest,
    first_result,
    first_results,
    first_result_of_each_group,
    until_there_is_a_winner,
    until_a_deadline,
    unless_none_is_pending,
    slice_of_results,
    by_position,
]
COLLECTIONS = [
    while_pending,
    removing_the_done,
    until_none_is_pending,
    with_an_inner_loop,
    two_at_a_time,
    for_loop,
    comprehension,
]
if sys.version_info >= (3, 13):
    COLLECTIONS.append(async_for_loop)


@pytest.fixture(autouse=True)
def suspension_is_not_logged_as_an_error(caplog):
    yield
    gc.collect(1)
    logged = [each.exc_info for each in (*caplog.get_records("call"), *caplog.records)]
    assert JobSuspended not in [each[0] for each in logged if each]


@pytest.mark.parametrize("combine", RACES)
def test_race_of_waits_is_refused(app, box, combine):
    @app.job
    async def job():
        await combine([embedq.asleep("timer", "1d"), *map(embedq.await_for, "ab")])
        await embedq.astep("act", int)

    handle = job.enqueue()
    box.run_until_idle()
    status = handle.status()
    assert (status.state, status.attempts, status.steps) == ("failed", 1, [])
    assert "pass timeout=" in status.error.message


@pytest.mark.parametrize("combine", COLLECTIONS)
def test_loop_can_collect_every_wait(app, box, combine):
    child = app.job(lambda: "child", name="child")

    async def gathered():
        return (await embedq.agather("children", [child.call()]))[0]

    @app.job(result_ttl="9d")
    async def job():
        waits = [embedq.await_for("a"), embedq.asleep("timer", "1d"), gathered()]
        return sorted(map(str, await combine([*waits, embedq.await_for("b")])))

    handle = job.enqueue()
    for name in "ba":
        box.advance("1h")
        handle.signal(name, name)
    assert handle.result() == ["None", "a", "b", "child"]


def test_other_error_of_a_suspended_task_is_still_logged(app, box, caplog):
    async def wait():
        try:
            await embedq.await_for("approved")
        finally:
            raise OSError("closing failed")

    @app.job
    async def job():
        await asyncio.wait([asyncio.create_task(wait())])

    job.enqueue()
    box.run_until_idle()
    gc.collect()
    assert caplog.text.count("OSError: closing failed") == 1
