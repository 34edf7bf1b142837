"""An interruption in one thread leaves no other thread blocked and takes no lease from it."""

import asyncio
import os
import select
import sys
import threading
from contextlib import closing
from functools import partial

import pytest

from embedq import Broker
from embedq.broker.aio import LoopWaiter
from embedq.broker.claims.claim import ClaimTask
from embedq.broker.claims.refill import rebuild_index
from embedq.broker.state import Waiter
from embedq.ipc import protocol
from embedq.ipc.client.connection import Connection
from embedq.message import draft
from embedq.workers.services import ServiceThread
from tests import processes
from tests.checkout import ROOT
from tests.ipc.scripted import hello
from tests.reliability.interrupt_injection import interruptions

pytestmark = [
    pytest.mark.reliability,
    # The interpreter only prints an exception that is raised while a generator is finalized.
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

LONG = bool(os.environ.get("EMBEDQ_TEST_LONG"))


@pytest.fixture
def group(engine):
    found = engine.group(engine.queue("q"))
    assert engine.claim(found) == []  # loads the index
    return found


def every_point(call):
    """Interrupt `call` at each point in turn, and yield the point afterwards."""
    for interruption in interruptions():
        if not interruption.during(call):
            assert interruption.points
            return
        yield interruption.where


def returns(call):
    thread = threading.Thread(target=call, daemon=True)
    thread.start()
    thread.join(processes.TIMEOUT_S)
    return not thread.is_alive()


def test_interrupted_wakeup_of_the_maintenance_thread_does_not_block_the_next(engine):
    def wake():
        engine.maintenance._next_wake_ms = 2
        engine.maintenance.wake_at(1)

    for where in every_point(wake):
        assert returns(wake), where


def test_interrupted_wakeup_of_a_service_does_not_block_the_next():
    service = ServiceThread("embedq-test", print, stop_timeout_s=0)
    for where in every_point(service.wake):
        assert returns(service.wake), where


@pytest.mark.slow
def test_interrupted_wait_for_a_job_in_the_host_does_not_block_its_callback(broker, monkeypatch):
    """The writer may have taken the callback just before the wait is interrupted."""
    seq = broker.queue("q").put("pending").seq
    engine, callbacks = broker.backend, []
    watch = engine.job_waiters.watch
    monkeypatch.setattr(
        engine.job_waiters, "watch", lambda *both: callbacks.append(both[1]) or watch(*both)
    )
    for where in every_point(partial(engine.wait_for_job, seq, 0.001)):
        assert not callbacks or returns(callbacks.pop()), where


@pytest.mark.slow
def test_interrupted_wait_for_a_job_does_not_block_the_connection(path):
    with Broker(path, durability="normal"), Broker(path, role="client") as client:
        backend = client.backend
        backend.wait_for_job(1, 1)  # loads the modules
        for where in every_point(partial(backend.wait_for_job, 1, 1)):
            assert returns(lambda: (backend.wait_for_job(1, 1), backend.admin.queues())), where


def test_interrupted_request_does_not_suppress_later_wakeups_of_the_connection():
    with closing(Connection(lambda: None, hello)) as connection:
        wakeup = connection._wakeup
        send = partial(connection.send, lambda n, _: protocol.Bye(n), lambda _: None)
        for where in every_point(send):
            send()
            assert select.select([wakeup.reader], [], [], 0)[0], where
            wakeup.clear()


@pytest.mark.slow
def test_consumer_that_wakes_before_the_recovery_is_not_enqueued_twice(engine, group):
    waiter = Waiter()
    for interruption in interruptions():
        engine.writer.run(ClaimTask(engine, group, 1, 30.0, engine.session, waiter=waiter))
        interrupted = interruption.during(partial(engine.put_drafts, group.queue, [draft(b"a")]))
        waiter.wait(0)
        leases = waiter.handed_leases()
        engine.maintenance.wake_due()  # recovers, which signals the waiter again
        group.waiters.remove(waiter)
        engine.ack(*leases, *engine.claim(group))
        assert engine.wait_claim(group, 1, 1e-6, waiter=waiter) == []
        # A later put would hand its message to a waiter whose thread no longer waits.
        assert not group.waiters, interruption.where
        if not interrupted:
            return


def test_coroutine_with_a_stale_signal_is_not_enqueued_twice(engine, group):
    async def main():
        waiter = LoopWaiter()
        waiter.signal()
        await engine.asettle_and_claim(group, timeout=1e-6, waiter=waiter)

    asyncio.run(main())
    assert not group.waiters


def test_lease_is_held_throughout_a_rebuild(engine, group):
    engine.put(group.queue, b"a")
    (lease,) = engine.claim(group)
    for where in every_point(partial(rebuild_index, engine, group)):
        assert lease.is_held, where


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(10 if LONG else 1))
@pytest.mark.parametrize(("source", "count"), [("timer", 200), ("trace", 40)])
@pytest.mark.parametrize("role", ["host", "client"])
def test_random_interruptions_leave_no_thread_or_message_stuck(path, role, source, count, seed):
    arguments = [path, role, source, str(seed), str(count * 10 if LONG else count)]
    command = [sys.executable, "-m", "tests.reliability.harness.interrupt_stress", *arguments]
    result = processes.run(command, timeout=100, capture_output=True, text=True, cwd=ROOT)
    assert result.returncode == 0, result.stderr
