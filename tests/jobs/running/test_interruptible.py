"""`interruptible=True` and `using(timeout=)`, which stop a running call, on real pools."""

import asyncio
import ctypes
import json
import os
import signal
import sys
import threading
from contextlib import ExitStack, suppress

import pytest

import embedq
from embedq import Broker, JobCancelled, JobFailed, RetryPolicy, current_job
from embedq.workers.calling import timeout_monitor
from embedq.workers.calling.cancellation_watch import CancellationWatch
from embedq.workers.pools import thread_pool
from tests.jobs.deploy import declare_in_worker, deploy, folder
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

pytestmark = pytest.mark.slow

POOLS = ["processes", "tasks", "threads", "mixed", "async processes"]
FAILURE_EVENTS = ["handler_timeout", "handler_failed", "worker_died", "consumer_error"]


def mark(name):
    (folder() / name).write_text(str(os.getpid()))


def has(name):
    return (folder() / name).exists()


def may_finish(how):
    return has("finish") or has(f"finish {how}")


def wait_for_mark(name):
    return int(wait_until(lambda: has(name) and (folder() / name).read_text()))


def work(how: str):
    if how != "return":
        try:
            mark(how)
            if how == "hold the GIL":
                signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
                ctypes.PyDLL(None).pause()
            while how == "suppress":
                with suppress(BaseException):
                    threading.Event().wait()
            wait_until(lambda: may_finish(how), 2 * TIMEOUT_S)
        except BaseException:
            mark(f"{how} interrupted by {current_job().cancelled.reason}")
            raise
        mark(f"{how} finished")
    return os.getpid()


async def async_work(how: str):
    if how != "return":
        try:
            mark(how)
            while not may_finish(how):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        except asyncio.CancelledError:
            mark(f"{how} interrupted by {current_job().cancelled.reason}")
            raise
        mark(f"{how} finished")
    return os.getpid()


def compensate():
    embedq.step("work", work, "block")
    try:
        embedq.sleep("pause", "1h")
    except JobCancelled:
        embedq.step("undo", mark, "undone")
        raise


def declare(broker, pool, options):
    options = {"queue": "q", "retry": RetryPolicy(1), **options}
    if "processes" in pool:
        options["pool"] = "process"
    if pool in {"mixed", "processes"}:
        broker.job(compensate, name="compensate", **options)
    if pool in {"threads", "processes"}:
        return broker.job(work, name="work", **options)
    return broker.job(async_work, name="work", **options)


@pytest.fixture
def start(job_folder, monkeypatch):
    """A function that starts a broker, and returns it, its job and a list of failure events."""
    monkeypatch.setattr(timeout_monitor, "_TICK_S", (0.02, 0.02))
    monkeypatch.setattr(thread_pool, "CANCEL_GRACE_S", 0.2)
    with ExitStack() as stack:

        def run(pool, host=None, **options):
            if host is not None:
                stack.callback(host.stop)
                host.wait_until_served()
            broker, job = deploy(declare, pool, options)
            events = []
            for name in FAILURE_EVENTS:
                broker.on(name, events.append)
            return stack.enter_context(broker), job, events

        yield run
        mark("finish")
    for thread in threading.enumerate():  # the abandoned threads need the folder
        if thread.name.startswith("embedq-q jobs-"):
            thread.join(TIMEOUT_S)


@pytest.fixture
def checks(monkeypatch):
    """The results of this process's checks for a cancellation."""
    results, original = [], CancellationWatch.is_cancelled

    def record(watch):
        results.append(original(watch))
        return results[-1]

    monkeypatch.setattr(CancellationWatch, "is_cancelled", record)
    return results


@pytest.mark.parametrize("role", ["client", "host"])
@pytest.mark.parametrize("pool", POOLS)
def test_forced_cancellation_frees_the_slot(job_location, start, pool, role, caplog):
    caplog.set_level("INFO", "embedq.jobs")
    host = None
    if role == "client":
        host = Broker(job_location, role="host", durability="normal")
    _, job, events = start(pool, host, interruptible=True)
    first, second = job.enqueue("block"), job.enqueue("return")
    pid = wait_for_mark("block")
    assert first.cancel(force=True)
    assert (second.result(TIMEOUT_S) != pid) == (pool == "processes")
    assert has("block interrupted by lease_lost") == (pool != "threads")
    assert first.status().state == "cancelled"
    assert not events
    wait_until(lambda: "job work was cancelled after" in caplog.text)
    assert "timeout" not in caplog.text


@pytest.mark.parametrize("pool", ["tasks", "threads", "processes"])
def test_cancelled_parent_interrupts_only_its_child(start, pool):
    limits = {"concurrency": 2, "concurrency_per_key": 2, "limit_key": bool}
    broker, job, events = start(pool, interruptible=True, **limits)
    parent = broker.job(lambda: embedq.gather("all", [job.call("block")]), name="parent").enqueue()
    other = job.enqueue("other")
    wait_for_mark("block")
    wait_for_mark("other")
    parent.cancel(force=True)
    job.enqueue("return").result(TIMEOUT_S)
    mark("finish")
    other.result(TIMEOUT_S)
    assert not events


@pytest.mark.skipif(sys.platform == "win32", reason="only on systems with pthread_sigmask")
@pytest.mark.parametrize("how", ["hold the GIL", "suppress"])
def test_worker_process_is_killed_without_a_crash(start, how, caplog):
    broker, job, events = start("processes", interruptible=True, prefetch=20)
    calls = [job.call(each) for each in ["return"] * 40 + [how] + ["return"] * 20]
    handles = list(broker.jobs.enqueue_many(calls))
    pid, blocked = wait_for_mark(how), handles.pop(40)
    blocked.cancel(force=True)
    assert [each.result(TIMEOUT_S) == pid for each in handles] == [True] * 40 + [False] * 20
    assert blocked.status().state == "cancelled"
    assert not events
    assert "its job was cancelled" in caplog.text


@pytest.mark.parametrize("pool", ["processes", "tasks", "threads"])
def test_late_response_does_not_interrupt_the_next_call(start, monkeypatch, pool):
    def respond_after_the_end(watch):
        if watch.seq != broker.backend.ids.decode(first.id):
            return False
        first.cancel(force=True)
        mark("finish block")
        wait_for_mark("other")
        responded.set()
        return True

    broker, job, events = start(pool, interruptible=True)
    first, second, responded = job.enqueue("block"), job.enqueue("other"), threading.Event()
    pid = wait_for_mark("block")
    monkeypatch.setattr(CancellationWatch, "is_cancelled", respond_after_the_end)
    first.cancel(force=True)
    assert responded.wait(TIMEOUT_S)
    third = job.enqueue("return")
    mark("finish")
    assert second.result(TIMEOUT_S) == third.result(TIMEOUT_S) == pid
    assert not events


@pytest.mark.parametrize("cause", ["purge", "failover"])
def test_only_a_cancellation_interrupts(start, job_folder, checks, cause):
    host = Broker(job_folder / "q.db", role="host")
    broker, job, _ = start("processes", host, interruptible=True)
    job.enqueue("block")
    wait_for_mark("block")
    if cause == "purge":
        broker.queue("q").purge()
    else:
        host.stop()
    checks.clear()
    wait_until(lambda: len(checks) > 4)
    mark("finish")
    wait_for_mark("block finished")
    assert not any(checks)


def test_cancellation_with_cleanup_does_not_interrupt(start, checks):
    broker, _, events = start("processes", interruptible=True)
    handle = broker.jobs.declared("compensate").enqueue()
    wait_for_mark("block")
    handle.cancel(cleanup=True)
    checks.clear()
    wait_until(lambda: len(checks) > 3)
    mark("finish")
    wait_until(lambda: handle.status().state == "cancelled")
    assert has("undone")
    assert not events


@pytest.mark.parametrize("pool", POOLS)
@pytest.mark.parametrize("timeout", [None, "1h"])
def test_shorter_timeout_of_a_call(start, pool, timeout):
    broker, job, _ = start(pool, timeout=timeout, prefetch=20)
    others = [job.call("return")] * 30
    calls = [*others, job.using(timeout=0.1).call("block"), *others]
    handles = list(broker.jobs.enqueue_many(calls))
    with pytest.raises(JobFailed, match=r"0\.1 seconds"):
        handles.pop(30).result(TIMEOUT_S)
    assert len({each.result(TIMEOUT_S) for each in handles}) == (2 if "processes" in pool else 1)


@pytest.mark.parametrize("pool", [*POOLS[1:], "processes"])
def test_longer_timeout_of_a_call(start, pool):
    _, job, _ = start(pool, timeout=0.1, concurrency=3)
    handles = [job.using(timeout=each).enqueue(json.dumps(each)) for each in (3600, None)]
    wait_for_mark("3600")
    wait_for_mark("null")
    with pytest.raises(JobFailed, match=r"0\.1 seconds"):
        job.enqueue("block").result(TIMEOUT_S)
    mark("finish")
    assert all(each.result(TIMEOUT_S) for each in handles)


WORKER = declare_in_worker()
