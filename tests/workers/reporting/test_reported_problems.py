"""Stuck handlers and pools that cannot start appear in every interface until they recover."""

import asyncio
import os
import threading
from contextlib import ExitStack, suppress

import pytest

import embedq.web
from embedq import Broker, Delivery, RetryPolicy
from embedq.platform.processes import host_name
from embedq.telemetry.events import Notice
from embedq.workers.pools.worker_handle import WorkerHandle
from tests.cli.conftest import Command
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.workers.displays import displays, summary
from tests.workers.process_app import App

ONCE = RetryPolicy(max_attempts=1)


@pytest.fixture(autouse=True)
def _short_intervals(monkeypatch):
    monkeypatch.setattr("embedq.app.running.process_reporter.REPORT_INTERVAL_S", 0.02)
    monkeypatch.setattr("embedq.workers.pools.process_pool._RESTART_BACKOFF_S", (0.1, 0.2))
    for module in ("pools.thread_pool", "pools.task_pool"):
        monkeypatch.setattr(f"embedq.workers.{module}.CANCEL_GRACE_S", 0.02)


def declare_stuck_job(broker, pool, finish):
    def blocks():
        finish.wait(TIMEOUT_S)

    async def ignores_cancellation():
        while not finish.is_set():
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0.01)

    if pool == "mixed":
        broker.job(lambda: None, name="other", queue="download")
    function = blocks if pool == "thread" else ignores_cancellation
    return broker.job(function, name="download", timeout=0.05, retry=ONCE)


@pytest.mark.slow
@pytest.mark.parametrize("pool", ["thread", "async", "mixed"])
@pytest.mark.parametrize("role", ["host", "client"])
def test_stuck_job_is_listed_until_it_returns(location, role, pool):
    finish = threading.Event()
    with ExitStack() as stack:
        if role == "client":
            stack.enter_context(Broker(location)).wait_until_served()
        broker = Broker(location)
        job = declare_stuck_job(broker, pool, finish)
        stack.enter_context(broker).wait_until_served()
        stack.callback(finish.set)
        handle = job.enqueue()
        (worker,) = wait_until(lambda: [w for w in broker.workers() if w.stuck and not w.running])
        (stuck,) = worker.stuck_jobs
        assert (worker.stuck, worker.jobs) == (1, [])
        assert (stuck.id, stuck.name, stuck.attempt) == (handle.id, "download", 1)
        assert stuck.worker == Command(location).json("jobs", "show", handle.id)["worker"]
        workers, doctor, page = displays(broker, location)
        assert "1 stuck" in workers
        assert f"{handle.id}  download (stuck)" in workers
        assert "1 stuck handler" in doctor
        assert "Stuck" in page
        assert "host: process" not in doctor
        assert summary(broker, "download", "stuck_handlers") == (1, ["Stuck"])
        finish.set()
        wait_until(lambda: not any(each.stuck or each.stuck_jobs for each in broker.workers()))


POOL = """
broker = Broker({location!r}, redact=["s3cret"])

def fail(when):
    if is_worker() and when == {fault!r} and not (FOLDER / "fixed").exists():
        if when == "exit":
            os._exit(0)
        if when == "signal":
            os.kill(os.getpid(), signal.SIGTERM)
        raise RuntimeError("no GPU for s3cret")

for when in ("import", "exit", "signal"):
    fail(when)

@broker.on_worker_start
def load_model():
    fail("hook")

@broker.job(name="classify", pool="process", concurrency=1)
def classify(): ...
"""
ERRORS = {
    "hook": "RuntimeError: no GPU for",
    "import": "RuntimeError: no GPU for",
    "spawn": "OSError: no GPU for",
    "exit": "exit code 0 before it was ready",
    "signal": "before it was ready",
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "role"), [*((each, "host") for each in ERRORS), ("hook", "client")]
)
def test_start_error_is_shown_until_the_pool_recovers(
    tmp_path, location, monkeypatch, fault, role
):
    fixed, start = tmp_path / "fixed", WorkerHandle.start

    def spawn(*arguments):
        if fault == "spawn" and not fixed.exists():
            raise OSError("no GPU for s3cret")
        start(*arguments)

    monkeypatch.setattr(WorkerHandle, "start", spawn)
    with ExitStack() as stack:
        if role == "client":
            stack.enter_context(Broker(location)).wait_until_served()
        app = stack.enter_context(App(tmp_path, POOL.format(location=str(location), fault=fault)))
        broker, handle = app.broker, app.module.classify.enqueue()
        (failure,) = wait_until(lambda: [f for w in broker.workers() for f in w.start_failures])
        assert (failure.queue, failure.failed, failure.concurrency) == ("classify", 1, 1)
        for text in (handle.why_waiting(), *displays(broker, location)):
            assert "cannot start" in text
            assert ERRORS[fault] in text
            assert "s3cret" not in text
        assert summary(broker, "classify", "failed_workers") == (1, ["Cannot start"])
        fixed.touch()
        handle.result(TIMEOUT_S)
        wait_until(lambda: not any(each.start_failures for each in broker.workers()))
        worker = Command(location).json("jobs", "show", handle.id)["worker"]
        assert worker.endswith(f"embedq-worker-classify-1-{os.getpid()}@{host_name()}")


@pytest.mark.parametrize("pool", ["thread", "async"])
@pytest.mark.parametrize("kind", ["suspends", "acks"])
def test_drain_counts_a_handler_that_settles_its_own_message(kind, pool):
    broker, started, draining = Broker(":memory:"), threading.Event(), threading.Event()
    broker.on("drain_started", lambda _: draining.set())

    def wait_for_drain():
        started.set()
        draining.wait(TIMEOUT_S)

    def suspends():
        wait_for_drain()
        embedq.sleep("nap", "1h")

    async def suspends_async():
        await asyncio.to_thread(wait_for_drain)
        await embedq.asleep("nap", "1h")

    def acks(delivery: Delivery):
        wait_for_drain()
        delivery.ack()

    async def acks_async(delivery: Delivery):
        await asyncio.to_thread(acks, delivery)

    if kind == "suspends":
        broker.job(suspends if pool == "thread" else suspends_async, name="work").enqueue()
    else:
        broker.queue("work").consumer(acks if pool == "thread" else acks_async)
        broker.queue("work").put(1)
    with broker:
        assert started.wait(TIMEOUT_S)
        report = broker.stop()
    assert (report.finished, report.released) == (1, 0)


@pytest.mark.parametrize("event", ["released", "worker_died", "client_lost", "drain_started"])
def test_event_text_uses_the_singular(event):
    fields = dict.fromkeys(("count", "started", "released", "running"), 1)
    text = Notice(event, 0, fields).text
    assert "1 " in text
    assert not any(f"1 {word}" in text for word in ("deliveries", "handlers", "were"))
