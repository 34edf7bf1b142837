"""Waits for a batch have the same guarantees as waits for its calls."""

import asyncio
import threading

import pytest

from embedq import Broker, RetryPolicy
from embedq.broker.maintenance import maintenance
from embedq.broker.waiting import idle
from embedq.errors import UsageError
from embedq.jobs import handle as handles
from tests.polling import wait_until
from tests.processes import TIMEOUT_S


@pytest.mark.slow
def test_blocking_wait_is_refused_only_while_a_call_needs_the_event_loop(path):
    broker = Broker(path, durability="normal")
    blocking = broker.job(name="blocking", queue="shared")(lambda: 1)

    @broker.job(name="on_loop", queue="shared")
    async def on_loop():
        return 2

    async def main():
        async with broker:
            batch = broker.jobs.enqueue_batch([on_loop.call(), blocking.using(delay="1h").call()])
            for wait in (batch.result, lambda timeout: list(batch.watch(timeout))):
                with pytest.raises(UsageError, match="event loop that runs job 'on_loop'"):
                    wait(2)
            async for status in batch.awatch(TIMEOUT_S):
                if status.children.succeeded:
                    break
            with pytest.raises(TimeoutError):
                batch.result(0.05)

    asyncio.run(main())


@pytest.mark.parametrize(("queue", "warns"), [("shared", True), ("other", False)])
def test_job_that_waits_for_calls_of_its_own_queue_is_warned(
    app, box, caplog, monkeypatch, queue, warns
):
    monkeypatch.setattr(handles, "_warned", set())
    child = app.job(name="child", queue=queue)(lambda: 1)

    @app.job(name="parent", queue="shared")
    def parent():
        return next(app.jobs.enqueue_batch([child.call()]).watch()).state

    assert parent.enqueue().result(60) == "suspended"
    assert ("'child', which needs a worker of the same queue" in caplog.text) == warns


@pytest.mark.slow
def test_join_waits_for_the_failure_handler_of_a_batch_that_it_finishes(path, monkeypatch):
    monkeypatch.setattr(maintenance, "INTERVAL_S", 3600)
    monkeypatch.setattr(maintenance.Maintenance, "_run_workflows", lambda _: None)
    broker = Broker(path, durability="normal")
    proceed = threading.Event()
    found_busy = threading.Event()
    handled = []
    job = broker.job(name="job", retry=RetryPolicy(1))(lambda: proceed.wait(TIMEOUT_S) / 0)

    @broker.on_failure
    def record(failed):
        if failed.name == "embedq.batch":
            found_busy.wait(TIMEOUT_S)
        handled.append(failed.name)

    def fail_call_during_check(engine):
        run_due(engine)
        proceed.set()
        wait_until(lambda: handled and not broker.jobs.list(state="running"))

    def note_busy_queue(*arguments):
        found_busy.set()
        return watch(*arguments)

    run_due, watch = idle.run_due, idle.IdleWait._watch
    with broker:
        broker.jobs.enqueue_batch([job.call()])
        with monkeypatch.context() as patch:
            patch.setattr(idle, "run_due", fail_call_during_check)
            patch.setattr(idle.IdleWait, "_watch", note_busy_queue)
            broker.join(TIMEOUT_S)
        handled_at_return = handled.copy()
        found_busy.set()
    assert handled_at_return == ["job", "embedq.batch"]


@pytest.mark.slow
def test_job_does_not_block_a_call_with_its_unique_key_in_a_batch_that_it_awaits(location):
    broker = Broker(location, durability="normal")

    @broker.job(concurrency=2, retry=RetryPolicy(1))
    def refresh(*, is_first: bool):
        if not is_first:
            return "second"
        return broker.jobs.enqueue_batch([keyed.call(is_first=False)]).result(TIMEOUT_S)

    keyed = refresh.using(unique_key="page")
    with broker:
        assert keyed.enqueue(is_first=True).result(TIMEOUT_S) == ["second"]
