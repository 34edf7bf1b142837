"""Waits for a job in the host and in a client, and reads after `stop`."""

import asyncio
import threading

import pytest
from msgspec.structs import replace

from embedq import Broker, RetryPolicy, UsageError, current_job
from embedq.broker.monitoring.processes import ProcessRegistry
from tests.app.harness import wait_until
from tests.processes import TIMEOUT_S


@pytest.mark.parametrize("role", ["host", "client"])
def test_waits_end_with_their_timeout_or_the_job_and_leave_no_waiter(tmp_path, role):
    with Broker(tmp_path / "q.db") as host, Broker(tmp_path / "q.db") as client:
        broker = host if role == "host" else client
        waiters = host.backend.job_waiters
        handle = broker.job(abs, name="abs").using(delay="1h").enqueue(1)
        seq = broker.backend.ids.decode(handle.id)
        with pytest.raises(TimeoutError):
            handle.result(0.02)
        with pytest.raises(TimeoutError):
            asyncio.run(handle.aresult(0.02))
        wait_until(lambda: not waiters.seqs())

        async def cancel_one_wait_and_then_the_job():
            first, *others = [
                asyncio.create_task(broker.backend.acall("job_wait", seq, 60)) for _ in range(50)
            ]
            await asyncio.to_thread(wait_until, waiters.seqs)
            first.cancel()
            assert not any(each.done() for each in others)
            await handle.acancel()
            await asyncio.gather(*others)

        asyncio.run(asyncio.wait_for(cancel_one_wait_and_then_the_job(), TIMEOUT_S / 2))
        wait_until(lambda: not waiters.seqs())


@pytest.mark.parametrize("in_memory", [False, True])
def test_stopped_broker_lists_jobs_and_schedules(tmp_path, in_memory):
    with Broker(":memory:" if in_memory else tmp_path / "q.db") as broker:
        job = broker.schedule(every="365d", args=[1])(broker.job(abs, name="abs"))
        job.enqueue(-1).result(TIMEOUT_S)
        jobs, schedules = broker.jobs.list(), broker.jobs.schedules()
    assert len(jobs) == len(schedules) == 1
    assert (broker.jobs.list(), broker.jobs.schedules()) == (jobs, schedules)


def test_only_worker_of_a_queue_cannot_wait_for_its_job(broker, monkeypatch):
    monkeypatch.setattr("embedq.jobs.handle.WARN_AFTER_S", 0.01)

    @broker.job(queue="q")
    def parent() -> str:
        with pytest.raises(UsageError, match="only worker") as raised:
            child.enqueue().result()
        return raised.value.hint

    child = broker.job(lambda: 1, name="child", queue="q")
    assert "gather" in parent.enqueue().result(TIMEOUT_S)


def test_task_that_the_job_can_cancel_may_wait_for_its_queue(broker, monkeypatch):
    checked = threading.Event()
    monkeypatch.setattr("embedq.jobs.handle.WARN_AFTER_S", 0.01)
    monkeypatch.setattr(
        "embedq.jobs.inspection.explanation.stall_remedy",
        lambda record, _: checked.set() if record.name == "child" else None,
    )

    @broker.job(queue="q")
    async def parent() -> bool:
        task = asyncio.create_task((await child.aenqueue()).aresult())
        await asyncio.to_thread(checked.wait, TIMEOUT_S)
        return task.cancel()

    child = broker.job(lambda: 1, name="child", queue="q")
    assert parent.enqueue().result(TIMEOUT_S) is True


def test_job_can_wait_for_one_that_a_stopping_worker_runs(broker, monkeypatch):
    checked, workers = threading.Event(), ProcessRegistry.processes

    def without_stopping_worker(registry):
        only = {"concurrency": 1, "calls": ((parent_seq(), 0),)}
        return [
            replace(process, consumers=tuple(replace(each, **only) for each in process.consumers))
            for process in workers(registry)
        ]

    def parent_seq():
        return current_job().waits.delivery.seq

    @broker.job(queue="q", concurrency=2)
    def child():
        started.set()
        return checked.wait(TIMEOUT_S)

    @broker.job(queue="q", retry=RetryPolicy(1))
    def parent():
        handle = child.enqueue()
        assert started.wait(TIMEOUT_S)
        wait_until(lambda: handle.status().state == "running")
        with monkeypatch.context() as patch:
            patch.setattr("embedq.jobs.handle.WARN_AFTER_S", 0.01)
            patch.setattr(
                "embedq.jobs.inspection.explanation.stall_remedy", lambda *_: checked.set()
            )
            patch.setattr(ProcessRegistry, "processes", without_stopping_worker)
            return handle.result()

    started = threading.Event()
    assert parent.enqueue().result(TIMEOUT_S) is True


@pytest.mark.parametrize("options", [{"queue": "q", "concurrency": 2}, {"queue": "other"}])
def test_job_can_wait_for_one_that_another_worker_runs(broker, monkeypatch, options):
    checked = threading.Event()
    monkeypatch.setattr("embedq.jobs.handle.WARN_AFTER_S", 0.01)
    monkeypatch.setattr(
        "embedq.jobs.inspection.explanation.stall_remedy",
        lambda record, _: checked.set() if record.name == "child" else None,
    )
    child = broker.job(lambda: checked.wait(TIMEOUT_S), name="child", **options)
    parent = broker.job(lambda: child.enqueue().result(), name="parent", queue="q")
    handle = parent.enqueue()
    assert handle.result(TIMEOUT_S) is True
    assert handle.status().attempts == 1
