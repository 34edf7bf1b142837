"""Stopping a broker from handlers, event loops and signals, and after a store failure."""

import asyncio
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from embedq import Broker, RetryPolicy, StoreFailed, UsageError
from embedq.errors import EmbedqError
from tests.app.harness import async_wait_until, wait_until
from tests.platforms import needs
from tests.processes import line_of

ONCE = RetryPolicy(max_attempts=1)


def test_stop_from_a_handler_is_refused(path: Path) -> None:
    broker = Broker(path, grace="1m")
    threads, tasks = (broker.queue(name, retry=ONCE) for name in ("threads", "tasks"))
    errors: list[EmbedqError] = []

    @threads.consumer
    def handle(body: object) -> None:
        try:
            broker.stop()
        except UsageError as error:
            errors.append(error)

    @tasks.consumer
    async def ahandle(body: object) -> None:
        try:
            await broker.astop()
        except UsageError as error:
            errors.append(error)
        broker.stop()

    with broker:
        threads.put(1)
        tasks.put(1)
        wait_until(lambda: len(errors) == 2 and tasks.stats().dead)
        assert broker.running
        (letter,) = tasks.dead.list()
        error = letter.attempts[0].error
        assert error is not None
        assert error.type.endswith("UsageError")
    assert all(error.hint for error in errors)


def test_sync_stop_on_the_handler_loop_is_refused(path: Path) -> None:
    broker = Broker(path, grace="1m")
    orders = broker.queue("orders")
    seen: list[object] = []
    go = asyncio.Event()

    @orders.consumer
    async def handle(body: object) -> None:
        seen.append("begun")
        await go.wait()
        seen.append("done")

    async def main() -> None:
        async with broker:
            await orders.aput(1)
            await async_wait_until(lambda: seen)
            with pytest.raises(UsageError, match="loop") as caught:
                broker.stop()
            assert "astop" in str(caught.value)
            asyncio.get_running_loop().call_later(0.05, go.set)
            report = await broker.astop()
            assert report is not None
            assert report.is_clean
        assert not broker.running

    asyncio.run(main())
    assert seen == ["begun", "done"]


def test_sync_with_block_works_inside_a_coroutine(path: Path) -> None:
    broker = Broker(path)
    orders = broker.queue("orders")
    seen: list[object] = []

    @orders.consumer
    async def handle(body: object) -> None:
        seen.append(body)

    async def main() -> None:
        with broker:  # handlers run on a separate loop
            await orders.aput(1)
            await async_wait_until(lambda: seen)

    asyncio.run(main())
    assert seen == [1]


def test_redefined_handler_replaces_the_running_one(path: Path) -> None:
    broker = Broker(path)
    orders = broker.queue("orders")
    seen: list[object] = []

    def define(version: int) -> None:
        namespace: dict = {"seen": seen, "orders": orders, "version": version, "__name__": "cell"}
        exec("@orders.consumer\ndef handle(body): seen.append((version, body))", namespace)

    with broker:
        define(1)
        orders.put("a")
        wait_until(lambda: seen)
        define(2)
        orders.put_many(["b"] * 20)
        wait_until(lambda: len(seen) == 21)
    assert seen.count((2, "b")) >= 19  # the old handler may still receive one
    with broker:
        orders.put("c")
        wait_until(lambda: seen[-1] == (2, "c"))


@pytest.mark.slow
def test_cancelling_async_exit_ends_the_grace_period(path: Path) -> None:
    broker = Broker(path, grace="10m")
    orders = broker.queue("orders")
    seen: list[object] = []
    go = threading.Event()

    @orders.consumer
    def handle(body: object) -> None:
        seen.append(body)
        go.wait(60)

    async def main() -> None:
        async with broker:
            await orders.aput("x")
            await async_wait_until(lambda: seen)
            raise KeyError

    async def cancelled() -> None:
        task = asyncio.create_task(main())
        await async_wait_until(lambda: seen)
        await async_wait_until(lambda: broker.backend.events.count("drain_started"))
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(asyncio.wait_for(cancelled(), 60))
    go.set()
    with Broker(path) as reopened, reopened.queue("orders").get(0) as delivery:
        assert delivery.attempt == 1


INTERRUPTED = """
import asyncio, os, signal, sys, threading
from embedq import Broker

broker = Broker(sys.argv[1], grace="10m")
orders = broker.queue("orders", str)

@orders.consumer
def handle(body):
    print("begun", flush=True)
    threading.Event().wait(600)

async def main():
    async with broker:
        orders.put("x")
        while True:  # see block()
            await asyncio.sleep(0.05)

def block():
    with broker:
        orders.put("x")
        while True:  # CPython misses a signal that arrives just before an unlimited wait
            threading.Event().wait(0.05)

broker.on("drain_started", lambda notice: print("drains", flush=True))
try:
    asyncio.run(main()) if sys.argv[2] == "async" else block()
except KeyboardInterrupt:
    print("interrupted")
"""


@pytest.mark.parametrize("kind", ["async", "sync"])
@pytest.mark.slow
def test_second_ctrl_c_ends_the_drain_of_a_with_block(path: Path, kind: str) -> None:
    program = [sys.executable, "-W", "error", "-c", INTERRUPTED, str(path), kind]
    with subprocess.Popen(program, stdout=subprocess.PIPE, text=True) as process:
        try:
            for line in ("begun\n", "drains\n"):
                assert line_of(process) == line
                os.kill(process.pid, signal.SIGINT)
            rest, _ = process.communicate(timeout=30)
        finally:
            process.kill()
    assert rest == "interrupted\n"
    assert process.returncode == 0
    with Broker(path) as broker:
        assert broker.queue("orders").get(0).attempt == 1
        assert "unclean_start" not in broker.stats().events


SIGINT_BLOCKED = """
import signal, sys, threading
from embedq import Broker

broker = Broker(sys.argv[1], grace="10m")
orders = broker.queue("orders", str)
begun = threading.Event()

@orders.consumer
def handle(body):
    begun.set()
    threading.Event().wait(600)

broker.on("drain_started", lambda notice: print("drains", flush=True))
try:
    with broker:
        orders.put("x")
        begun.wait()
        # Another thread receives the signal, so it does not interrupt this thread's wait.
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
except KeyboardInterrupt:
    print("interrupted")
"""


@pytest.mark.slow
@needs("signal masks")
def test_ctrl_c_delivered_to_another_thread_ends_the_drain(
    path: Path,
) -> None:
    program = [sys.executable, "-W", "error", "-c", SIGINT_BLOCKED, str(path)]
    with subprocess.Popen(program, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert line_of(process) == "drains\n"
            os.kill(process.pid, signal.SIGINT)
            rest, _ = process.communicate(timeout=30)
        finally:
            process.kill()
    assert rest == "interrupted\n"
    with Broker(path) as broker:
        assert broker.queue("orders").get(0).attempt == 1


@pytest.mark.slow
def test_run_raises_when_the_store_fails(path: Path) -> None:
    broker = Broker(path)
    orders = broker.queue("orders")

    @orders.consumer
    def handle(_order: object) -> None:
        """Do nothing."""

    def fail_store() -> None:
        wait_until(lambda: broker.running)
        broker.backend.store.stop(StoreFailed("the disk is gone"))

    breaker = threading.Thread(target=fail_store)
    breaker.start()
    with pytest.raises(StoreFailed, match="the disk is gone"):
        broker.run()
    breaker.join()
    assert not broker.running


def test_store_failure_before_subscription_is_detected(path: Path) -> None:
    broker = Broker(path)
    broker.start()
    broker.backend.store.stop(StoreFailed("the disk is gone"))
    stopped: list[str] = []
    with (
        pytest.raises(StoreFailed, match="the disk is gone"),
        broker.holder.node.stop_on_failure(lambda: stopped.append("yes")),
    ):
        assert stopped == ["yes"]
    broker.stop()
