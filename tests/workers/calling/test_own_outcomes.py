"""An outcome that a handler is committing is not a lost lease."""

import asyncio
from queue import SimpleQueue

import pytest

from embedq import Batch, Broker, Delivery, wait_for
from embedq.jobs.workflows import run_end
from embedq.workers.calling.runner import Runner
from tests.processes import TIMEOUT_S

WAYS = {
    "ack": lambda _, delivery: delivery.ack(),
    "aack": lambda _, delivery: asyncio.run(delivery.aack()),
    "reject": lambda _, delivery: delivery.reject(),
    "settle": lambda queue, delivery: queue.settle([delivery]),
    "asettle": lambda queue, delivery: asyncio.run(queue.asettle([delivery])),
}


@pytest.fixture(params=["host", pytest.param("client", marks=pytest.mark.slow)])
def worker(request, path):
    with Broker(path) as host:
        if request.param == "host":
            yield host
        else:
            with Broker(path, role="client") as client:
                yield client


@pytest.fixture
def observations(worker, monkeypatch):
    """Check the leases right after each commit, and report the reason of the first token."""
    calls, found, backend = [], SimpleQueue(), type(worker.backend)
    run, settle, asettle, suspend = Runner.run, backend.settle, backend.asettle, run_end._suspend

    def record_call(runner, invocation):
        calls.append((runner, invocation))
        return run(runner, invocation)

    def check(result):
        for runner, invocation in calls:
            worker.backend.refresh_leases()
            runner.check_leases(invocation)
            found.put((invocation.deliveries[0].cancelled.requested, invocation.has_own_outcome))
        return result

    async def asettle_and_check(*arguments):
        return check(await asettle(*arguments))

    monkeypatch.setattr(Runner, "run", record_call)
    monkeypatch.setattr(backend, "settle", lambda *arguments: check(settle(*arguments)))
    monkeypatch.setattr(backend, "asettle", asettle_and_check)
    monkeypatch.setattr(run_end, "_suspend", lambda *arguments: check(suspend(*arguments)))
    return found


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("size", [None, 2])
def test_own_settlement_does_not_cancel_the_handler(worker, observations, way, size):
    queue = worker.queue("rows", int)

    def single(_: int, delivery: Delivery):
        WAYS[way](queue, delivery)

    def batch(rows: Batch[int]):
        WAYS[way](queue, rows.deliveries[0])

    queue.consumer(batch=size)(batch if size else single)
    queue.put(1)
    assert observations.get(timeout=TIMEOUT_S) == (None, True)


def test_suspension_does_not_cancel_the_job(worker, observations):
    worker.job(lambda: wait_for("approved"), name="publish").enqueue()
    assert observations.get(timeout=TIMEOUT_S) == (None, True)
