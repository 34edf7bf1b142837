"""Starting a job again with other arguments and an empty journal."""

import asyncio
import contextlib
from dataclasses import replace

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
from embedq.storage import schema
from embedq.testing import Sandbox
from tests.workflows.conftest import Service
from tests.workflows.journals import rows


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
