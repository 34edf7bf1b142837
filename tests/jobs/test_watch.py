"""`JobHandle.watch` and `awatch`."""

import asyncio
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from importlib import import_module

import pytest

import embedq
from embedq import Broker
from embedq.broker.claims.claim import ClaimTask
from embedq.broker.jobs import waiting
from embedq.errors import InvalidOption, JobNotFound
from embedq.jobs import handle as handles
from embedq.testing import Sandbox
from tests.jobs.watching import Watcher, enqueue, host_and_client, summary
from tests.polling import async_wait_until, wait_until
from tests.processes import TIMEOUT_S


@pytest.fixture(autouse=True)
def endless_waits(monkeypatch):
    """Make a missing wakeup fail the test, although the host's wait would end by itself."""
    monkeypatch.setattr(waiting, "WATCH_MAX_S", 100 * TIMEOUT_S)


@pytest.fixture(params=["client-sync", "host-async"])
def setup(request, location):
    """Return a host, and a function that starts to watch a job."""
    role, variant = request.param.split("-")
    with ThreadPoolExecutor() as threads, host_and_client(location) as (host, client):
        broker = host if role == "host" else client

        def watch(handle):
            return Watcher(threads, broker.get_job(handle.id), is_async=variant == "async")

        yield host, watch


@pytest.mark.slow
def test_each_commit_that_changes_a_job_wakes_its_waiting_watcher(setup):
    host, watch = setup
    handle, queue = enqueue(host, delay="1h"), host.queue("work")
    watcher = watch(handle)
    assert watcher.first.state == "delayed"
    assert watcher.after(handle.run_now).state == "queued"
    deliveries = []

    def start():
        deliveries.append(queue.get(timeout=TIMEOUT_S))

    assert watcher.after(start).state == "running"
    assert watcher.after(deliveries[-1].release).state == "queued"
    assert watcher.after(start).state == "running"
    assert watcher.after(lambda: deliveries[-1].nack(delay="1h")).state == "retrying"
    handle.run_now()
    assert watcher.after(start).state == "running"
    assert watcher.after(deliveries[-1].reject).state == "failed"
    watcher.assert_ends()


@pytest.mark.slow
def test_progress_children_and_the_result_arrive_one_by_one(setup):
    host, watch = setup
    proceed = threading.Semaphore(0)

    @host.job(name="child", queue="children")
    def child():
        embedq.wait_for("go")

    @host.job(name="parent", queue="parents")
    def parent():
        def report():
            for done in (1, 2):
                assert proceed.acquire(timeout=TIMEOUT_S)
                embedq.current_job().progress(done, 2, "<b>")
            assert proceed.acquire(timeout=TIMEOUT_S)

        embedq.step("report", report)
        embedq.gather("all", [child.call(), child.call(), child.call()], return_exceptions=True)
        assert proceed.acquire(timeout=TIMEOUT_S)
        return "done"

    handle = parent.using(delay="1h").enqueue()
    watcher = watch(handle)
    handle.run_now()
    watcher.skip_to("running")
    assert summary(watcher.after(proceed.release)) == ("running", 1, None)
    assert summary(watcher.after(proceed.release)) == ("running", 2, None)
    assert summary(watcher.after(proceed.release)) == ("suspended", 2, (3, 0, 0))
    first, second, third = (host.get_job(each.id) for each in host.jobs.list(name="child"))
    assert summary(watcher.after(lambda: first.signal("go"))) == ("suspended", 2, (3, 1, 0))
    cancel = lambda: second.cancel(force=True)  # noqa: E731
    assert summary(watcher.after(cancel)) == ("suspended", 2, (3, 1, 1))
    assert watcher.after(lambda: third.signal("go")).children.unfinished == 0
    watcher.skip_to("running")
    assert watcher.after(proceed.release).result == "done"
    watcher.assert_ends()


@pytest.mark.slow
def test_delayed_job_becomes_queued_without_a_commit_and_a_purge_is_an_error(setup):
    host, watch = setup
    watcher = watch(enqueue(host, delay=0.3))
    watcher.skip_to("queued")
    with pytest.raises(JobNotFound):
        watcher.after(host.queue("work").purge)


@pytest.fixture(params=["thread", "async", "process"])
def app(request, path, monkeypatch):
    monkeypatch.setenv("EMBEDQ_PATH", str(path))
    monkeypatch.setenv("WATCHED_POOL", request.param)
    yield import_module("tests.jobs.watched_app")
    del sys.modules["tests.jobs.watched_app"], sys.modules["tests.jobs"].watched_app


@pytest.mark.slow
def test_watched_job_in_a_backlog_is_seen_to_start_and_is_not_prefetched(
    app, tmp_path, monkeypatch
):
    gate, job = tmp_path / "gate", app.job
    prefetched, register = [], ClaimTask._register

    def record_prefetches(claim, start):
        register(claim, start)
        prefetched.extend(each.seq for each in claim.leases if each.prefetched_by is not None)

    monkeypatch.setattr(ClaimTask, "_register", record_prefetches)
    with ThreadPoolExecutor() as threads, app.broker as host:
        host.queue("wait").pause()
        host.jobs.enqueue_many(job.call(None) for _ in range(300))
        handle = job.enqueue(str(gate))
        later = host.jobs.enqueue_many(job.call(None) for _ in range(20))
        watcher = Watcher(threads, handle, is_async=False)
        assert watcher.after(host.queue("wait").resume).state == "running"
        assert watcher.after(gate.touch).state == "succeeded"
        assert host.backend.ids.decode(handle.id) not in prefetched
        later[-1].result(TIMEOUT_S)


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [False, True])
def test_watcher_survives_a_failover(location, is_async):
    with ThreadPoolExecutor() as threads, host_and_client(location, "auto") as (host, client):
        handle = enqueue(client, delay="1h")
        watcher = Watcher(threads, handle, is_async=is_async)

        def replace_host():
            host.stop()
            handle.cancel()

        assert watcher.after(replace_host).state == "cancelled"


def test_slow_reader_gets_the_latest_status_and_holds_no_wait(broker):
    handle = enqueue(broker, delay="1h")
    statuses = handle.watch(TIMEOUT_S)
    assert next(statuses).state == "delayed"
    assert not broker.backend.job_watchers.seqs()
    handle.run_now()
    broker.queue("work").get().nack(delay="1h")
    assert next(statuses).state == "retrying"
    handle.cancel()
    assert [each.state for each in statuses] == ["cancelled"]
    assert [each.state for each in handle.watch(0)] == ["cancelled"]


@pytest.mark.parametrize("role", ["client", "host"])
def test_timeout_and_cancellation_free_the_wait_of_the_host(tmp_path, role):
    with host_and_client(tmp_path / "q.db") as (host, client):
        handle = enqueue(host if role == "host" else client)
        engine = host.backend

        async def abandon():
            statuses = handle.awatch()
            await anext(statuses)
            task = asyncio.ensure_future(anext(statuses))
            await async_wait_until(engine.job_watchers.seqs)
            task.cancel()
            with pytest.raises(TimeoutError, match="still queued"):
                _ = [each async for each in handle.awatch(0.02)]

        asyncio.run(abandon())
        for timeout in (0, 0.02):
            statuses = handle.watch(timeout)
            assert next(statuses).state == "queued"
            with pytest.raises(TimeoutError, match="still queued"):
                next(statuses)
        wait_until(lambda: not engine.job_watchers.seqs() and not engine.job_waiters.seqs())


def test_changes_do_not_postpone_the_timeout(broker):
    handle = enqueue(broker, delay="1h")
    statuses = handle.watch(0)
    next(statuses)
    handle.run_now()
    with pytest.raises(TimeoutError, match="still queued"):
        next(statuses)


def test_watcher_without_a_free_slot_polls(broker, monkeypatch):
    monkeypatch.setattr(handles, "_ASYNC_WAITS_MAX", 0)
    monkeypatch.setattr(handles, "_NO_SLOT_POLL_S", 0.01)
    handle = enqueue(broker)

    async def watch():
        statuses = handle.awatch()
        await anext(statuses)
        asyncio.get_running_loop().call_later(0.05, handle.cancel)
        return await asyncio.wait_for(anext(statuses), TIMEOUT_S)

    assert asyncio.run(watch()).state == "cancelled"


@pytest.mark.parametrize("method", ["watch", "awatch"])
@pytest.mark.parametrize("timeout", [-1, "soon", float("nan"), True])
def test_invalid_timeout_is_refused_before_the_iteration(broker, method, timeout):
    with pytest.raises(InvalidOption):
        getattr(enqueue(broker), method)(timeout)


@pytest.mark.parametrize("is_async", [False, True])
def test_sandbox_runs_until_each_change_and_times_out_in_virtual_time(is_async):
    broker = Broker(":memory:")

    @broker.job(name="naps")
    def naps():
        for hour in range(3):
            embedq.current_job().progress(hour, 3)
            embedq.sleep(f"nap {hour}", "1h")

    def collect(handle, timeout):
        async def read():
            async for status in handle.awatch(timeout):
                seen.append(summary(status)[:2])  # noqa: PERF401  # also before an error

        if is_async:
            asyncio.run(read())
        else:
            seen.extend(summary(status)[:2] for status in handle.watch(timeout))

    seen = []
    with Sandbox() as sandbox:
        start, handle = sandbox.now, naps.using(delay="1h").enqueue()
        with pytest.raises(TimeoutError):
            collect(handle, "150m")
        assert sandbox.now - start == timedelta(minutes=150)
        assert seen[:3] == [("delayed", None), ("queued", None), ("suspended", 0)]
        assert seen[-1] == ("suspended", 1)
        collect(handle, None)
        assert seen[-1] == ("succeeded", 2)
