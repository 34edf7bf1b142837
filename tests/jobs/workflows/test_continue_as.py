"""Starting a job again with other arguments and an empty journal."""

import asyncio
import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import product

import pytest

from embedq import (
    LIMITS,
    Broker,
    JobFailed,
    RetryPolicy,
    UsageError,
    acontinue_as,
    asleep,
    astep,
    continue_as,
    current_job,
    gather,
    sleep,
    step,
    wait_for,
)
from embedq.jobs.workflows import workflow
from embedq.storage import schema
from embedq.testing import Sandbox
from tests.jobs.workflows.conftest import Service
from tests.jobs.workflows.journals import rows
from tests.processes import TIMEOUT_S


def test_job_keeps_its_id_its_parent_and_its_unread_signals(app, box):
    seen = []

    @app.job
    def loop(n: int) -> list[int]:
        step("same name", seen.append, (current_job().id, n))
        value = wait_for("each time")
        if n < 2:
            continue_as(loop.call(n + 1))
        return [value, wait_for("last")]

    parent = app.job(lambda: gather("all", [loop.call(0)]), name="parent").enqueue()
    box.run_until_idle()
    child = app.get_job(seen[0][0])
    assert child.signal("last", 9)
    for n in range(3):
        assert (child.status().args, child.status().parent_id) == ([n], parent.id)
        assert child.signal("each time", n)
        box.run_until_idle()
    assert (parent.result(0), seen) == ([[2, 9]], [(child.id, n) for n in range(3)])


@pytest.mark.slow
@pytest.mark.parametrize("retain", [None, "1h"])
def test_storage_is_constant(app, box, retain):
    child = app.job(lambda: 1, name="child", result_ttl="1s")

    @app.job(retain=retain)
    def loop(n):
        with contextlib.suppress(ConnectionError):
            step("fails", Service(1))
        step("succeeds", int)
        gather("all", [child.call()])
        sleep("pause", "1h")
        continue_as(loop.call(n + 1))

    handle, counts = loop.enqueue(0), []
    box.advance("30m")
    for _ in range(2):
        box.advance("10h")
        counts.append([len(rows(app, table)) for table in ("msg", "delivery", *schema.JOB_TABLES)])
    assert (handle.status().args, counts[0]) == ([20], counts[1])


def test_attempts_start_again_and_a_redrive_has_the_latest_arguments(app, box):
    services = [Service(1), Service(1), Service(2)]

    @app.job(retry=RetryPolicy(max_attempts=2))
    def loop(n):
        calls = step("call", services[n])
        return continue_as(loop.call(n + 1)) if n < 2 else calls

    handle = loop.enqueue(0)
    with pytest.raises(JobFailed):
        handle.result()
    app.jobs.redrive([handle.id])
    assert (handle.result(), [each.calls for each in services]) == (3, [2, 2, 3])


def test_job_keeps_its_keys_and_headers(app, box):
    order = []

    @app.job
    def loop(name, n):
        step("log", order.append, f"{name}{n}")
        sleep("pause", 1)
        if n == 0:
            continue_as(loop.call(name, 1))

    keyed = loop.using(ordering_key="k", headers={"a": "b"}, priority=3)
    first, second = keyed.using(unique_key="u").enqueue("a", 0), keyed.enqueue("b", 0)
    box.advance(1)
    assert loop.using(unique_key="u").enqueue("c", 0).id == first.id
    second.result()
    assert order == ["a0", "a1", "b0", "b1"]
    assert (first.status().headers, first.status().priority) == ({"a": "b"}, 3)


def test_limit_key_follows_the_arguments(app, box):
    @app.job(rate_per_key="1/h", limit_key=lambda tenant: tenant)
    def loop(tenant):
        return continue_as(loop.call(tenant + 1)) if tenant < 3 else tenant

    handle = loop.enqueue(0)
    box.run_until_idle()
    assert handle.status().result == 3


@pytest.mark.parametrize(
    ("call", "text"),
    [
        (lambda job, other: other.call(), "got a call of 'other'"),
        (lambda job, other: job, "expects a call of the running job 'job'"),
        (lambda job, other: job.using(delay=5).call(), "without options, got delay"),
        (lambda job, other: job.call("x" * 2000), "exceeds body_bytes=1024"),
    ],
    ids=["other job", "no call", "option", "size"],
)
def test_invalid_call_fails_the_job_without_retries(path, call, text):
    app = Broker(path, limits=replace(LIMITS, body_bytes=1024))
    other = app.job(lambda: None, name="other")
    job = app.job(lambda *_: continue_as(call(job, other)), name="job", priority=2)
    with Sandbox():
        handle = job.enqueue()
        with pytest.raises(JobFailed, match=text):
            handle.result()
        assert handle.status().attempts == 1
    with pytest.raises(UsageError, match="not running a job"):
        continue_as(job.call())


def test_steps_and_waits_in_finally_blocks_run_once_in_each_round(app, box):
    log = []

    @app.job
    def job(round_: int) -> None:
        step("lock", log.append, f"lock {round_}")
        try:
            if round_ < 2:
                continue_as(job.call(round_ + 1))
        finally:
            sleep("settle", 1)
            step("unlock", log.append, f"unlock {round_}")

    job.enqueue(0).result()
    assert log == [f"{action} {n}" for n in range(3) for action in ("lock", "unlock")]


@pytest.mark.parametrize("is_concurrent", [True, False])
def test_finally_blocks_of_an_async_job_run_before_it_continues(app, box, is_concurrent):
    log = []

    @app.job
    async def job(round_: int) -> None:
        if is_concurrent:
            await asyncio.gather(astep("a", int), astep("b", int))
        try:
            if round_ < 2:
                await acontinue_as(job.call(round_ + 1))
        finally:
            await asleep("settle", 1)
            await astep("unlock", log.append, round_)

    job.enqueue(0).result()
    assert log == [0, 1, 2]


def test_finally_block_on_the_event_loop_of_a_plain_job_runs_before_it_continues(app, box):
    log = []

    async def work(round_):
        try:
            if round_ < 2:
                await acontinue_as(job.call(round_ + 1))
        finally:
            await astep("unlock", log.append, round_)

    @app.job
    def job(round_: int) -> None:
        asyncio.run(work(round_))

    job.enqueue(0).result()
    assert log == [0, 1, 2]


@pytest.mark.parametrize(
    ("is_thread", "place"),
    [*product([False, True], ["task", "job", "nowhere"]), (False, "shield")],
)
def test_continuation_in_another_task_never_skips_a_finally_block(app, box, place, is_thread):
    log = []

    async def unlock(here, wrap=lambda awaitable: awaitable):
        if place == here:
            await wrap(astep("unlock", log.append, "unlock"))

    async def in_task():
        try:
            await acontinue_as(job.call(is_first=False))
        except BaseException:
            await astep("refund", log.append, "refund")
            raise
        finally:
            await unlock("task")

    def in_thread():
        try:
            continue_as(job.call(is_first=False))
        finally:
            if place == "task":
                step("unlock", log.append, "unlock")

    @app.job
    async def job(*, is_first: bool) -> None:
        if is_first:
            try:
                await asyncio.gather(asyncio.to_thread(in_thread) if is_thread else in_task())
            finally:
                await unlock("job")
                await unlock("shield", asyncio.shield)

    handle = job.enqueue(is_first=True)
    if place == "nowhere":
        handle.result()
    else:
        with pytest.raises(JobFailed, match="call it in the job's own task"):
            handle.result()
    assert log == []


@pytest.mark.parametrize("block", ["finally", "with"])
def test_earlier_tasks_keep_their_steps_while_a_job_continues(app, box, block):
    log = []

    @app.job
    async def job(round_: int) -> None:
        leaving = asyncio.Event()

        async def background():
            await astep("first", log.append, round_)
            await leaving.wait()
            await astep("second", log.append, round_)

        async def leave():
            leaving.set()
            await task

        task = asyncio.create_task(background())
        async with contextlib.AsyncExitStack() as stack:
            stack.push_async_callback(leave)
            try:
                if round_ < 2:
                    await acontinue_as(job.call(round_ + 1))
            finally:
                if block == "finally":
                    await leave()

    job.enqueue(0).result()
    assert log == [0, 0, 1, 1, 2, 2]


def test_thread_inside_a_step_keeps_its_later_steps_while_a_job_continues(app, box, monkeypatch):
    log, is_in_step, is_continuing = [], threading.Event(), threading.Event()
    has_tried = threading.Event()

    def finish_steps(_running):
        is_continuing.set()
        has_tried.wait(TIMEOUT_S)

    def work(context):
        try:
            context.step("first", lambda: is_in_step.set() or is_continuing.wait(TIMEOUT_S))
            context.step("second", log.append, "second")
        finally:
            has_tried.set()

    @app.job
    def job(*, is_first: bool) -> None:
        if is_first:
            with ThreadPoolExecutor(1) as pool:
                pool.submit(work, current_job())
                is_in_step.wait(TIMEOUT_S)
                continue_as(job.call(is_first=False))

    monkeypatch.setattr(workflow, "finish_steps", finish_steps)
    job.enqueue(is_first=True).result()
    assert log == ["second"]


def catching(log, then):
    try:
        then()
    except BaseException:
        step("refund", log.append, "refund")
        raise


def catching_all(log, then):
    try:
        then()
    except:
        step("refund", log.append, "refund")
        raise


def nested(log, then):
    try:
        try:
            then()
        except ValueError:
            step("refund", log.append, "refund")
        finally:
            with contextlib.suppress(OSError):
                step("unlock", log.append, "unlock")
    except BaseException:
        with contextlib.suppress(OSError):
            step("refund", log.append, "refund")
        raise


def in_generator(log, then):
    @contextlib.contextmanager
    def lock():
        try:
            yield
        finally:
            step("unlock", log.append, "unlock")

    with lock():
        then()


def in_exit_method(log, then):
    with contextlib.ExitStack() as stack:
        stack.push(lambda error, *_: error and step("refund", log.append, "refund"))
        then()


def continuing_job(app, block, log):
    @app.job
    def job(*, is_first: bool) -> None:
        if is_first:
            block(log, lambda: continue_as(job.call(is_first=False)))

    return job.enqueue(is_first=True)


@pytest.mark.parametrize(
    ("block", "expected"),
    [(catching, []), (catching_all, []), (nested, ["unlock"]), (in_generator, ["unlock"])],
)
def test_continuation_is_not_compensated_like_a_failure(app, box, block, expected):
    continuing_job(app, block, log := []).result()
    assert log == expected


def test_step_in_an_exit_method_is_refused_after_continue_as(app, box):
    with pytest.raises(JobFailed, match="call continue_as after the with block"):
        continuing_job(app, in_exit_method, log := []).result()
    assert log == []


async def in_helper(log, name):
    await asyncio.sleep(0)
    await astep(name, log.append, name)


each_start = pytest.mark.parametrize(
    "start",
    [
        lambda log, name: astep(name, log.append, name),
        lambda log, name: asyncio.shield(astep(name, log.append, name)),
        lambda log, name: asyncio.shield(in_helper(log, name)),
        lambda log, name: asyncio.to_thread(step, name, log.append, name),
    ],
    ids=["direct", "shield", "helper", "thread"],
)


async def continue_in(place, call):
    if place == "thread":
        await asyncio.to_thread(continue_as, call)
    elif place == "task":
        await asyncio.gather(acontinue_as(call))
    elif place == "blocking":
        continue_as(call)
    else:
        await acontinue_as(call)


@each_start
@pytest.mark.parametrize("place", ["thread", "task", "blocking"])
@pytest.mark.parametrize("block", ["except", "finally"])
def test_block_includes_the_tasks_and_threads_that_it_starts(app, box, start, place, block):
    log = []

    @app.job
    async def job(*, is_first: bool) -> None:
        if is_first:
            try:
                await continue_in(place, job.call(is_first=False))
            except BaseException:
                if block == "except":
                    await start(log, "refund")
                raise
            finally:
                if block == "finally":
                    await start(log, "unlock")

    refusal = pytest.raises(JobFailed, match="call it in the job's own task")
    with refusal if block == "finally" else contextlib.nullcontext():
        job.enqueue(is_first=True).result()
    assert log == []


@each_start
@pytest.mark.parametrize("is_async", [False, True])
def test_task_that_a_group_cancels_for_a_continuation_does_not_compensate(
    app, box, start, is_async
):
    log = []

    async def hold(is_holding):
        try:
            is_holding.set()
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            await start(log, "refund")
            raise
        finally:
            await start(log, "unlock")

    async def work(*, is_first: bool) -> None:
        if is_first:
            async with asyncio.TaskGroup() as group:
                group.create_task(hold(is_holding := asyncio.Event()))
                await is_holding.wait()
                await acontinue_as(job.call(is_first=False))

    def plain(*, is_first: bool) -> None:
        asyncio.run(work(is_first=is_first))

    job = app.job(work if is_async else plain, name="job")
    job.enqueue(is_first=True).result()
    assert log == ["unlock"]
