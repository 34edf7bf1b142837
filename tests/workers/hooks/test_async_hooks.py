"""`async def` start and stop hooks run on the event loop of the async handlers."""

import asyncio
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar, copy_context
from unittest.mock import Mock

import pytest

from embedq import Broker, UsageError
from embedq.testing import Sandbox
from embedq.workers.hooks import hook_loops
from tests.workers.process_app import App

SOURCE = """
readers = []
writers = []

@broker.on_worker_start
async def connect():
    ends = [await asyncio.open_connection(sock=each) for each in socket.socketpair()]
    writers.extend(writer for _, writer in ends)
    readers.extend(reader for reader, _ in ends)
    await echo("start")

async def echo(word):
    writers[0].write(word.encode() + b"\\n")
    note((await readers[1].readline()).decode().strip(), os.getpid())

broker.on_worker_start(lambda: note("def", os.getpid()))

@broker.on_worker_stop
async def disconnect():
    await echo("stop")
    for writer in writers:
        writer.close()
        await writer.wait_closed()

@broker.on_worker_stop
async def broken():
    raise asyncio.CancelledError

@broker.job(queue="work", {options})
async def work():
    await echo("work")
    return os.getpid()
"""
MIXED = "@broker.job(queue='work')\ndef plain(): ...\n"
setting = ContextVar("setting", default=None)


class Shop:
    def __init__(self):
        self.broker = Broker(":memory:")
        self.calls, self.loops = [], set()
        self.broker.on_worker_start(self.start)
        self.broker.on_worker_stop(self.stop)
        self.job = self.broker.job(self.work, name="work")

    async def note(self, name):
        await asyncio.sleep(0)
        self.calls.append(name)
        self.loops.add(asyncio.get_running_loop())

    async def start(self):
        await self.note("start")

    async def work(self):
        await self.note("work")
        return setting.get()

    async def stop(self):
        await self.note("stop")

    def check(self, *calls):
        assert self.calls == list(calls)
        assert len(self.loops) == 1


@pytest.mark.parametrize("other", ["", MIXED], ids=["async", "mixed"])
@pytest.mark.parametrize("options", ["", pytest.param("pool='process'", marks=pytest.mark.slow)])
def test_hooks_and_handlers_share_a_connection(tmp_path, options, other):
    with App(tmp_path, SOURCE.format(options=options) + other) as app:
        worker = app.module.work.enqueue().result(60)
    calls = [name for name, pid in app.records() if pid == str(worker)]
    assert calls == ["start", "def", "work", "stop"]
    assert app.records()[-1] == ["stop", str(os.getpid())]


@pytest.mark.parametrize("is_lifespan", [False, True])
@pytest.mark.parametrize("in_sandbox", [False, True])
def test_hooks_use_the_loop_of_the_application(request, is_lifespan, in_sandbox):
    if in_sandbox:
        request.getfixturevalue("embedq_sandbox")
    shop = Shop()

    async def main():
        async with shop.broker.lifespan(None) if is_lifespan else shop.broker:
            await shop.note("application")
            await (await shop.job.aenqueue()).aresult(60)
        shop.check("start", "application", "work", "stop")

    asyncio.run(main())


def test_handlers_inherit_the_context_variables_of_a_hook():
    shop = Shop()

    @shop.broker.on_worker_start
    async def configure():
        setting.set("configured")

    def main():
        with shop.broker:
            return shop.job.enqueue().result(60)

    assert copy_context().run(main) == "configured"


@pytest.mark.parametrize("error", [ValueError, SystemExit])
def test_failed_start_hook_fails_the_start_and_closes_the_loop(error):
    shop = Shop()

    @shop.broker.on_worker_start
    async def fail():
        raise error

    with pytest.raises(error):
        shop.broker.start()
    shop.check("start")
    assert shop.loops.pop().is_closed()
    shop.broker.stop()


def test_stop_hooks_run_if_the_start_fails_after_the_start_hooks():
    shop = Shop()
    shop.broker.consumers.services.append(Mock(start=Mock(side_effect=OSError)))
    with pytest.raises(OSError):  # noqa: PT011
        asyncio.run(shop.broker.__aenter__())
    shop.check("start", "stop")
    shop.broker.stop()


def test_stop_during_a_start_hook_keeps_the_loop_for_the_stop_hooks():
    shop, entered, release = Shop(), threading.Event(), threading.Event()

    @shop.broker.on_worker_start
    async def wait():
        entered.set()
        await asyncio.to_thread(release.wait, 60)

    with ThreadPoolExecutor() as threads:
        starting = threads.submit(shop.broker.start)
        assert entered.wait(60)
        shop.broker.stop()
        release.set()
        starting.result(60)
    shop.check("start", "stop")
    assert shop.loops.pop().is_closed()


def test_blocking_stop_on_the_loop_of_the_hooks_is_refused():
    shop, broker = Shop(), Broker(":memory:")
    broker.on_worker_stop(shop.stop)

    async def main():
        async with broker:
            with pytest.raises(UsageError, match="async hooks"):
                broker.stop()
            await broker.astop()

    asyncio.run(main())
    shop.check("stop")


def test_blocked_loop_does_not_block_the_stop(monkeypatch, caplog):
    shop, broker, release = Shop(), Broker(":memory:"), threading.Event()
    broker.on_worker_start(shop.start)
    broker.on_worker_stop(release.set)
    broker.on_worker_stop(shop.stop)
    with broker:
        monkeypatch.setattr(hook_loops, "BEGIN_TIMEOUT_S", 0.01)
        next(iter(shop.loops)).call_soon_threadsafe(release.wait, 60)
    shop.check("start")
    assert "it is blocked or has stopped" in caplog.text


@pytest.mark.parametrize("loop", ["sandbox", "ends first", "ends last"])
def test_sandbox_runs_the_hooks_once_on_the_loop_of_the_handlers(loop):
    with asyncio.Runner() as runner, Sandbox() as sandbox:
        shop = Shop()
        for _ in range(2):
            shop.job.enqueue()
            if loop == "sandbox":
                sandbox.run_until_idle()
            else:
                runner.run(sandbox.arun_until_idle())
        if loop == "ends first":
            runner.close()
    shop.check("start", "work", "work", "stop")


def test_sandbox_that_ends_inside_the_loop_runs_the_stop_hooks_and_warns(caplog):
    async def main():
        with Sandbox() as sandbox:
            shop = Shop()
            shop.job.enqueue()
            await sandbox.arun_until_idle()
        assert shop.calls == ["start", "work", "stop"]

    asyncio.run(main())
    assert "use `async with broker:`" in caplog.text


def test_sandbox_restarts_the_hooks_for_each_loop():
    async def serve():
        await (await shop.job.aenqueue()).aresult()

    async def serve_in_lifespan():
        async with shop.broker:
            await serve()

    with Sandbox():
        shop = Shop()
        shop.broker.on_worker_start(shop.loops.clear)
        shop.broker.on_worker_start(lambda: asyncio.run(asyncio.sleep(0)))
        for main in (serve, serve_in_lifespan):
            shop.job.enqueue().result()
            asyncio.run(main())
            assert len(shop.loops) == 1
    assert shop.calls == ["start", "work", "stop"] * 4


def test_eager_sandbox_runs_no_job_during_the_start_hooks():
    async def warm_up():
        await shop.job.aenqueue()
        await shop.note("warmed")

    async def main():
        async with shop.broker:
            await shop.job.aenqueue()

    with Sandbox(eager=True):
        shop = Shop()
        shop.broker.on_worker_start(warm_up)
        asyncio.run(main())
    shop.check("start", "warmed", "work", "work", "stop")


async def in_one_task(broker):
    async with broker:
        pass


async def in_lifespan(broker):
    async with broker.lifespan(None):
        pass


async def in_two_tasks(broker):
    await asyncio.create_task(broker.__aenter__())
    await broker.astop()


@pytest.mark.parametrize("start_and_stop", [in_one_task, in_lifespan, in_two_tasks])
@pytest.mark.parametrize("in_sandbox", [False, True])
def test_stop_hooks_see_the_variables_of_start_hooks(request, start_and_stop, in_sandbox):
    if in_sandbox:
        request.getfixturevalue("embedq_sandbox")
    broker, seen = Broker(":memory:"), []
    broker.on_worker_stop(lambda: seen.append(setting.get()))

    @broker.on_worker_start
    async def connect():
        setting.set("client")

    @broker.on_worker_stop
    async def close():
        seen.append(setting.get())

    asyncio.run(start_and_stop(broker))
    assert seen == ["client", "client"]


def test_stop_hook_sees_a_later_value_of_its_caller():
    broker, seen = Broker(":memory:"), []
    broker.on_worker_start(lambda: setting.set("first"))
    broker.on_worker_stop(lambda: seen.append(setting.get()))

    async def main():
        async with broker:
            setting.set("second")

    asyncio.run(main())
    assert seen == ["second"]


def test_def_start_hook_that_returns_a_coroutine_fails_the_start():
    broker = Broker(":memory:")
    broker.on_worker_start(lambda: asyncio.sleep(0))
    try:
        with pytest.raises(TypeError, match=r"<lambda>.* returned a coroutine.*async def"):
            broker.start()
    finally:
        broker.stop()


def test_def_stop_hook_that_returns_a_coroutine_is_logged(caplog):
    broker = Broker(":memory:")
    broker.on_worker_stop(lambda: asyncio.sleep(0))
    with broker:
        pass
    assert "returned a coroutine" in caplog.text


def test_def_start_hook_may_return_a_task():
    async def main():
        broker, tasks = Broker(":memory:"), []

        @broker.on_worker_start
        def start():
            tasks.append(asyncio.create_task(asyncio.sleep(0, "done")))
            return tasks[0]

        async with broker:
            return await tasks[0]

    assert asyncio.run(main()) == "done"
