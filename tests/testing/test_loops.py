"""The threads and event loops on which a sandbox calls handlers when its caller is a coroutine."""

import asyncio
import contextvars
import sqlite3
import threading
from contextlib import closing
from contextvars import ContextVar

import pytest

from embedq import Broker, RetryPolicy, UsageError
from embedq.testing import Crash, Sandbox
from embedq.workers.pools.thread_pool import running_loop

ONCE = RetryPolicy(max_attempts=1)
TENANT = ContextVar("tenant", default="none")


@pytest.fixture
def app(embedq_sandbox):
    return Broker("app.db")


async def eager_enqueue(job, sandbox):
    sandbox.eager = True
    job.enqueue()


async def eager_aenqueue(job, sandbox):
    sandbox.eager = True
    await job.aenqueue()


async def advance(job, sandbox):
    job.enqueue()
    sandbox.advance("1s")


async def aadvance(job, sandbox):
    job.enqueue()
    await sandbox.aadvance("1s")


@pytest.mark.parametrize("run", [eager_enqueue, eager_aenqueue, advance, aadvance])
def test_def_handlers_and_hooks_run_without_a_loop(run):
    seen = {}

    def note(name):
        seen[name] = threading.current_thread(), running_loop()

    async def main():
        with Sandbox() as sandbox:
            app = Broker("app.db")
            app.on_worker_start(lambda: note("start"))
            app.on_worker_stop(lambda: note("stop"))
            app.on_failure(app.job(lambda status: note("failure"), name="report"))

            @app.around_handler
            def around():
                note("around")
                yield

            await run(app.job(lambda: note("job") + 1, name="job", retry=ONCE), sandbox)

    asyncio.run(main())
    assert list(seen) == ["start", "around", "job", "failure", "stop"]
    assert set(seen.values()) == {(threading.current_thread(), None)}


def test_def_job_can_run_a_loop_and_use_the_connection_of_an_async_test(app):
    async def main():
        with closing(sqlite3.connect(":memory:")) as connection:

            @app.job(retry=ONCE)
            def query():
                return asyncio.run(asyncio.sleep(0, connection.execute("SELECT 7").fetchone()[0]))

            before = running_loop(), asyncio.current_task()
            assert await query.enqueue().aresult() == 7
            assert (running_loop(), asyncio.current_task()) == before
            await asyncio.sleep(0)

    asyncio.run(main())


def test_handlers_see_the_context_of_the_test_and_of_the_start_hook(app):
    client = ContextVar("client")
    app.on_worker_start(lambda: client.set("open"))
    job = app.job(lambda: [TENANT.get(), client.get(), TENANT.set("other") and 0], name="job")

    async def main():
        TENANT.set("a")
        assert await job.enqueue().aresult() == ["a", "open", 0]
        assert TENANT.get() == "a"

    asyncio.run(main())


def test_concurrent_waits_run_def_jobs_one_at_a_time(app):
    job = app.job(lambda n: n, name="job")

    async def main():
        handles = [job.enqueue(n) for n in range(3)]
        return await asyncio.gather(*(each.aresult() for each in reversed(handles)))

    assert asyncio.run(main()) == [2, 1, 0]


def test_exceptions_of_a_consumer_in_an_async_test(app, embedq_sandbox):
    queue, errors = app.queue("q"), [AssertionError("wrong"), ValueError(), Crash()]

    @queue.consumer
    def handle(body):
        assert running_loop() is None
        raise errors.pop()

    async def main():
        queue.put(1)
        with pytest.raises(AssertionError, match="wrong"):
            await queue.ajoin()

    asyncio.run(main())
    assert [each.outcome for each in embedq_sandbox.attempts] == ["crashed", "retry"]


def test_def_and_async_jobs_wait_for_each_other(app):
    leaf = app.job(lambda: running_loop() is None, name="leaf")

    @app.job
    async def middle():
        return await leaf.enqueue().aresult()

    outer = app.job(lambda: middle.enqueue().result(), name="outer", retry=ONCE)
    assert asyncio.run(outer.enqueue().aresult()) is True
    assert outer.enqueue().result() is True


def test_plain_enqueue_in_a_coroutine_runs_an_async_job_and_its_children():
    runs = []

    async def main():
        with Sandbox(eager=True):
            app = Broker("app.db")
            child = app.job(lambda: runs.append(running_loop()), name="child")

            @app.job
            async def parent():
                child.enqueue()
                await asyncio.sleep(0)
                runs.append("parent")

            parent.enqueue()
            assert runs == ["parent", None]

    asyncio.run(main())


def test_async_job_waits_while_a_plain_enqueue_blocks_the_loop_of_its_broker(app, embedq_sandbox):
    embedq_sandbox.eager = True
    plain = app.job(lambda: None, name="plain")

    @app.job(retry=ONCE)
    async def loop_id():
        return id(running_loop())

    async def main():
        async with app:
            handle = loop_id.enqueue()
            assert plain.enqueue().status().state == "succeeded"
            assert handle.status().state == "queued"
            assert await handle.aresult() == id(running_loop())
            assert handle.status().attempts == 1

    asyncio.run(main())


def test_def_job_that_waits_for_the_blocked_loop_fails_instead_of_hanging(app, embedq_sandbox):
    inner = app.job(asyncio.sleep, name="inner")
    outer = app.job(lambda: inner.enqueue(0).result(), name="outer", retry=ONCE)

    async def main():
        async with app:
            outer.enqueue()
            return await embedq_sandbox.arun_until_idle()

    assert isinstance(asyncio.run(main())[0].error, UsageError)


@pytest.mark.parametrize("enqueue", [None, eager_enqueue, eager_aenqueue])
def test_jobs_of_a_start_hook_run_after_the_hooks(app, embedq_sandbox, enqueue):
    runs = []
    job = app.job(lambda name="test": runs.append(name), name="work")
    app.on_worker_start(lambda: job.enqueue("warm"))
    app.on_worker_start(lambda: runs.append("hook"))
    embedq_sandbox.eager = True
    if enqueue is None:
        job.enqueue()
    else:
        asyncio.run(enqueue(job, embedq_sandbox))
    assert runs == ["hook", "test", "warm"]
    job.enqueue("later")
    assert runs[3:] == ["later"]


def test_context_that_a_start_hook_has_copied_is_eager_afterwards(app, embedq_sandbox):
    contexts, job = [], app.job(lambda: None, name="work")
    app.on_worker_start(lambda: contexts.append(contextvars.copy_context()))
    embedq_sandbox.eager = True
    job.enqueue()
    assert contexts[0].run(job.enqueue).status().state == "succeeded"
