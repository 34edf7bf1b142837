"""Background threads and tasks keep working after an unexpected exception."""

import asyncio
import threading

import pytest

from embedq.workers.calling.runner import Runner
from embedq.workers.calling.timeout_monitor import TimeoutMonitor
from embedq.workers.pools import task_pool, thread_pool
from embedq.workers.pools.process_pool import ProcessPool, WorkerHandle
from embedq.workers.watching.reload import SourceTree, SourceWatcher
from tests.workers.process_app import App, until


@pytest.fixture
def fail_once(monkeypatch, caplog):
    """Make the next call of a function raise MemoryError, and check that the error is logged."""

    def plant(owner, name):
        original = getattr(owner, name)

        def fail(*_args, **_kwargs):
            setattr(owner, name, original)
            raise MemoryError

        monkeypatch.setattr(owner, name, fail)
        return lambda: until(lambda: "MemoryError" in caplog.text)

    return plant


@pytest.mark.parametrize(
    ("owner", "name"),
    [
        (asyncio.BaseEventLoop, "_run_once"),
        (task_pool.TaskPool, "_free_slots"),
        (task_pool.TaskPool, "_settle_and_claim"),
        (Runner, "new_invocation"),
    ],
)
def test_async_consumer_recovers(broker, fail_once, owner, name):
    async def handle(body): ...

    wait_for_log = fail_once(owner, name)
    queue = broker.queue("jobs")
    queue.put_many([1, 2, 3])
    queue.consumer(concurrency=2)(handle)
    until(lambda: not queue.stats().stored)
    assert not queue.dead.list()
    wait_for_log()


def test_consumer_thread_is_replaced_even_if_the_first_replacement_fails(broker, fail_once):
    queue = broker.queue("jobs")

    @queue.consumer
    def handle(body):
        if body == 1:
            fail_once(thread_pool.Claimer, "next_leases")
            fail_once(thread_pool, "Slot")

    queue.put_many([1, 2])
    until(lambda: not queue.stats().stored)


@pytest.mark.parametrize(("owner", "name"), [(TimeoutMonitor, "check_all"), (Runner, "abandoned")])
def test_timeout_monitor_recovers(broker, fail_once, owner, name):
    wait_for_log = fail_once(owner, name)
    finish = threading.Event()
    queue = broker.queue("jobs", max_attempts=1)
    queue.consumer(timeout=0.02)(lambda _: finish.wait(60))
    queue.put(1)
    until(queue.dead.list)
    finish.set()
    wait_for_log()


@pytest.mark.slow
def test_process_supervisor_recovers(tmp_path, fail_once):
    fail_once(WorkerHandle, "start")
    wait_for_log = fail_once(ProcessPool, "_check_worker")
    with App(
        tmp_path, '@broker.queue("jobs").consumer(pool="process")\ndef work(n): note(n)'
    ) as app:
        app.put("jobs", 1)
        until(app.records)
    wait_for_log()


@pytest.mark.slow
def test_source_watcher_recovers(tmp_path, fail_once):
    changed = []
    watcher = SourceWatcher(SourceTree([tmp_path]), changed.extend)
    wait_for_log = fail_once(SourceWatcher, "_debounce")
    watcher.open()
    (tmp_path / "app.py").write_text("x = 1")
    until(lambda: changed)
    watcher.close()
    wait_for_log()
