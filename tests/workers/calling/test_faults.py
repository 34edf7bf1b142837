"""Misbehaving handlers and internal errors neither lose messages nor stop the consumer."""

import asyncio
import ctypes
import functools
import gc
import sys
import threading
import time
from pathlib import Path

import pytest

from embedq.broker.queues.group_removal import remove_group
from embedq.decisions import Reject
from embedq.envelope.lifecycle import Reason
from embedq.policy import RetryPolicy
from embedq.workers.calling.batches import Batch
from embedq.workers.consumer.spec_factory import make_spec
from embedq.workers.manager import ConsumerManager
from embedq.workers.pools import task_pool, thread_pool

ONCE = RetryPolicy(max_attempts=1)


async def never_awaited():
    raise AssertionError("must not be awaited")


def never_iterated():
    yield 1


async def never_iterated_either():
    yield 1


class Awaitable:
    def __await__(self):
        raise AssertionError("must not be awaited")


def decorate(function):
    """Wrap a function in a decorator that hides whether it is async."""

    @functools.wraps(function)
    def wrapper(*args):
        return function(*args)

    return wrapper


UNFINISHED = {
    "coroutine": (lambda order: never_awaited(), "await it"),
    "generator": (lambda order: never_iterated(), "yield"),
    "async generator": (lambda order: never_iterated_either(), "yield"),
    "awaitable": (lambda order: Awaitable(), "await it"),
    "wrapped coroutine": (decorate(lambda order: never_awaited()), "decorators"),
}


@pytest.mark.parametrize("kind", ["thread", "async", "batch"])
@pytest.mark.parametrize("case", UNFINISHED)
@pytest.mark.parametrize("env", ["host"], indirect=True)
def test_returning_a_coroutine_or_generator_fails_the_attempt(env, case, kind):
    returns, expected = UNFINISHED[case]

    async def on_loop(order):
        return returns(order)

    handler = on_loop if kind == "async" else returns
    env.consume(handler, retry=ONCE, batch=5 if kind == "batch" else None)
    env.put(b"0")
    env.until(env.dead)
    error = env.attempts()[0].error
    assert error is not None
    assert error.type == "TypeError"
    assert expected in error.message


class CustomBaseException(BaseException):
    pass


@pytest.mark.parametrize("kind", ["thread", "async"])
def test_base_exception_fails_the_attempt(env, kind):
    def handle(order: int):
        env.seen.append(order)
        if order == 0:
            raise CustomBaseException("not even an Exception")

    async def ahandle(order: int):
        handle(order)

    env.consume(ahandle if kind == "async" else handle, retry=ONCE)
    env.put(b"0", b"1")
    env.until(env.drained)
    assert env.seen == [0, 1]
    assert [row.reason for row in env.dead()] == [Reason.MAX_ATTEMPTS]


def test_self_cancellation_counts_as_an_attempt(env):
    async def handle(order):
        env.seen.append(order)
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
        await asyncio.Event().wait()

    env.consume(handle, retry=RetryPolicy(max_attempts=2, base=0, cap=0))
    env.put(b"0")
    env.until(env.dead)
    assert env.seen == [0, 0]
    assert "cancelled" in [attempt.error for attempt in env.attempts()][-1].message


def test_reject_propagates_from_a_task_group(env):
    async def refuse():
        raise Reject("by a task")

    async def handle(order):
        async with asyncio.TaskGroup() as group:
            group.create_task(refuse())

    env.consume(handle)
    env.put(b"0")
    env.until(env.dead)
    assert [row.detail for row in env.dead()] == ["by a task"]


@pytest.mark.parametrize("kind", ["thread", "async"])
@pytest.mark.parametrize("env", ["host"], indirect=True)
@pytest.mark.slow
def test_exceptions_of_50_megabytes_do_not_stay_in_memory(env, kind):
    def handle(order: int):
        raise ValueError("x" * 50_000_000)

    async def ahandle(order: int):
        handle(order)

    def resident_bytes() -> float:
        gc.collect()
        return int(Path("/proc/self/statm").read_text().split()[1]) * 4096 / 1e6

    if not Path("/proc/self/statm").exists():
        pytest.skip("only on Linux: reads /proc")
    env.consume(ahandle if kind == "async" else handle, retry=ONCE, concurrency=2)
    env.put(b"0")
    env.until(env.drained)
    before = resident_bytes()
    env.put(*[b"1"] * 8)
    env.until(env.drained)
    assert resident_bytes() - before < 100
    assert len(env.dead()) == 9
    assert max(len(row.attempts or b"") for row in env.dead()) < 10_000


@pytest.mark.parametrize("env", ["host"], indirect=True)
@pytest.mark.slow
def test_only_the_consumer_that_blocks_the_loop_is_named(env, monkeypatch):
    monkeypatch.setattr(task_pool, "BLOCKED_S", 0.3)
    notices: list = []
    env.backend.events.on("loop_blocked", notices.append)
    go = threading.Event()

    async def cooperative(order):
        env.seen.append("patient")
        while not go.is_set():  # noqa: ASYNC110 - another thread sets it
            await asyncio.sleep(0.01)

    async def blocks(order):
        end = time.monotonic() + 20
        while not notices and time.monotonic() < end:
            threading.Event().wait(0.01)
        threading.Event().wait(0.5)

    specs = [
        make_spec(cooperative, queue="orders", group="patient"),
        make_spec(blocks, queue="orders", group="blocks", name="blocks"),
    ]
    manager = ConsumerManager(env.backend, [specs[0]])
    env.managers.append(manager)
    manager.start()
    env.put(b"0")
    env.until(lambda: env.seen)
    manager.add(specs[1])
    env.until(lambda: len(env.queue.groups) > 1)
    env.put(b"1")
    env.until(lambda: notices)
    go.set()
    env.until(lambda: not manager.running)
    env.backend.events.flush()
    assert {notice.fields["consumer"] for notice in notices} == {"blocks"}


@pytest.mark.parametrize("ends_at_once", [False, True])
def test_external_cancellation_of_the_dispatcher_is_reported(env, monkeypatch, ends_at_once):
    async def main():
        async def handle(order): ...

        spec = make_spec(handle, queue="orders")
        manager = ConsumerManager(env.backend, [spec], loop=asyncio.get_running_loop())
        env.managers.append(manager)
        manager.start()
        # Wait for the dispatcher and its claim task.
        while len(others := asyncio.all_tasks() - {asyncio.current_task()}) < 2:  # noqa: ASYNC110
            await asyncio.sleep(0)
        for task in others:
            task.cancel()
        until = asyncio.get_running_loop().time() + (0 if ends_at_once else 20)
        while not env.count("consumer_error"):
            await asyncio.sleep(0.005)
            if asyncio.get_running_loop().time() >= until:
                break

    if not ends_at_once:
        monkeypatch.setattr(task_pool, "_TEARDOWN_S", 0.01)
    asyncio.run(main())
    assert env.count("consumer_error") == (0 if ends_at_once else 1)


def test_loop_resumes_after_a_handler_stops_it(env):
    async def handle(order: int):
        env.seen.append(order)
        asyncio.get_running_loop().stop()

    manager = env.consume(handle)
    env.put(b"0")
    env.until(env.drained)
    env.put(b"1")
    env.until(env.drained)
    assert env.seen == [0, 1]
    assert manager.drain(5).is_clean


def test_task_pool_survives_an_internal_error(env, monkeypatch):
    async def handle(order: int):
        env.seen.append(order)

    monkeypatch.setattr("embedq.workers.calling.runner._INTERNAL_ERROR_DELAY_S", 0.01)
    manager = env.consume(handle)
    inner = manager.pools[0].runner
    returned, left = inner.returned, [1]

    def defect(run, value):
        if left[0]:
            left[0] -= 1
            raise LookupError("internal error")
        return returned(run, value)

    monkeypatch.setattr(inner, "returned", defect)
    env.put(b"0")
    env.until(env.drained)
    assert env.seen == [0, 0]
    assert env.count("consumer_error") == 1


def test_stuck_thread_limit_is_reported(env, monkeypatch):
    monkeypatch.setattr(thread_pool, "STUCK_MAX", 1)
    notices: list = []
    env.backend.events.on("consumer_error", notices.append)
    release = threading.Event()
    manager = env.consume(lambda order: release.wait(60), timeout=0.02)
    env.put(*[b"0"] * 5)
    env.until(lambda: manager.stuck == 2)
    env.until(lambda: notices)
    assert "2 threads are stuck" in notices[0].text
    release.set()


def test_message_is_settled_when_the_replacement_thread_cannot_start(env, monkeypatch):
    release = threading.Event()

    def refuse() -> None:
        raise RuntimeError("can't start new thread")

    def handle(order: int):
        monkeypatch.setattr(pool, "_add_slot", refuse)
        release.wait(60)

    manager = env.consume(handle, timeout=0.1, retry=ONCE)
    (pool,) = manager.pools
    env.put(b"0")
    env.until(env.dead)
    assert env.count("consumer_error") == 1
    release.set()


@pytest.fixture
def unprofiled_threads():
    """On CPython 3.11, every profiled thread spins while an injected exception is pending."""
    profile = threading.getprofile()
    threading.setprofile(None)
    yield
    threading.setprofile(profile)


def test_thread_is_replaced_after_an_injected_exception(unprofiled_threads, env):
    sys.setprofile(None)

    def handle(order: int):
        env.seen.append((order, threading.get_ident()))

    env.consume(handle)
    env.put(b"0")
    env.until(env.drained)
    # Simulate a timeout library that injects its exception after the handler has returned.
    ended = ctypes.pythonapi.PyThreadState_SetAsyncExc(
        ctypes.c_ulong(env.seen[0][1]), ctypes.py_object(SystemExit)
    )
    assert ended == 1
    env.put(b"1")
    env.until(lambda: env.count("consumer_error"))
    env.put(b"2")
    env.until(lambda: env.seen[-1][0] == 2)
    env.until(lambda: len(env.seen) == 3 or env.group.leases)


@pytest.mark.parametrize("kind", ["thread", "async"])
def test_consumer_stops_with_one_error_when_its_group_is_removed(env, kind):
    async def ahandle(order): ...

    manager = env.consume(ahandle if kind == "async" else env.seen.append, group="audit")
    (group,) = [each for each in env.queue.groups if each.name == "audit"]
    remove_group(env.engine, group)
    env.until(lambda: manager.pools[0].ended)
    assert env.count("consumer_error") == 1


def test_invalid_batch_argument_fails_the_batch(env):
    def load(batch: Batch[int]):
        env.seen.append(list(batch))
        batch.retry(0, "soon")

    env.consume(load, batch=2, retry=ONCE)
    env.put(b"0", b"1")
    env.until(env.drained)
    assert len(env.dead()) == 2


def test_redefined_handler_replaces_the_running_one(env):
    def defined(version: int):
        space: dict = {"seen": env.seen, "__name__": "app", "version": version}
        exec("def handle(order): seen.append((version, order))", space)
        return make_spec(space["handle"], queue="orders")

    first, second = defined(1), defined(2)
    manager = ConsumerManager(env.backend, [first])
    env.managers.append(manager)
    manager.start()
    env.put(b"0")
    env.until(lambda: env.seen)
    manager.add(second, replaces=[first])
    env.until(lambda: manager.pools[0].ended)
    env.put(*[b"1"] * 20)
    env.until(lambda: len(env.seen) == 21)
    assert env.seen == [(1, 0)] + [(2, 1)] * 20
    # A consumer that is replaced before startup never runs.
    waiting = ConsumerManager(env.backend, [first])
    env.managers.append(waiting)
    waiting.add(second, replaces=[first])
    waiting.start()
    assert [pool.spec for pool in waiting.pools] == [second]
