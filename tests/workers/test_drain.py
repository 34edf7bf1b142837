"""Graceful shutdown of thread and task pools."""

import asyncio
import threading

import pytest

from embedq.broker.settlement.delivery import Delivery
from embedq.errors import StoreClosed
from embedq.policy import RetryPolicy
from embedq.workers import manager as manager_module, shutdown
from embedq.workers.calling.batches import Batch


class Gate:
    """Handlers that block until the test sets `go`."""

    def __init__(self, kind: str) -> None:
        self.started: list[int] = []
        self.go = threading.Event()
        self.handler = self.thread if kind == "thread" else self.task

    def thread(self, order: int) -> None:
        self.started.append(order)
        self.go.wait(60)

    async def task(self, order: int) -> None:
        self.started.append(order)
        while not self.go.is_set():  # noqa: ASYNC110 - another thread opens the gate
            await asyncio.sleep(0.005)


@pytest.fixture(params=["thread", "async"])
def gate(request) -> Gate:
    return Gate(request.param)


@pytest.fixture(autouse=True)
def short_cancel_grace(monkeypatch):
    monkeypatch.setattr(shutdown, "CANCEL_GRACE_S", 0.02)


def in_background(function, *args) -> tuple[threading.Thread, list]:
    results: list = []
    thread = threading.Thread(target=lambda: results.append(function(*args)), daemon=True)
    thread.start()
    return thread, results


def test_drain_finishes_running_handlers_and_starts_no_more(env, gate):
    manager = env.consume(gate.handler, concurrency=8)
    env.put(*[b"%d" % n for n in range(20)])
    env.until(lambda: len(gate.started) == 8)
    thread, reports = in_background(manager.drain, 20)
    env.until(lambda: manager.pools[0].closed)
    gate.go.set()
    thread.join(20)
    (report,) = reports
    assert (report.finished, report.released, report.stuck) == (8, 0, 0)
    assert report.is_clean
    assert len(gate.started) == 8
    assert env.group.waiting == 12
    assert not env.group.leases
    assert {lease.attempt for lease in env.engine.claim(env.group, 100)} == {1}


def test_handler_finishing_at_drain_start_is_counted(env, gate, monkeypatch):
    manager = env.consume(gate.handler)
    env.put(b"0")
    env.until(lambda: gate.started)
    events = env.backend.events
    emit = events.emit

    def emit_and_finish(name, /, **fields):
        emit(name, **fields)
        if name == "drain_started":
            gate.go.set()
            env.until(lambda: manager.pools[0].finished)

    monkeypatch.setattr(events, "emit", emit_and_finish)
    assert manager.drain(20).finished == 1


def test_unfinished_messages_are_released_without_an_attempt(env, gate):
    manager = env.consume(gate.handler, concurrency=8)
    env.put(*[b"%d" % n for n in range(8)])
    env.until(lambda: len(gate.started) == 8)
    report = manager.drain(0.05)
    assert (report.finished, report.released) == (0, 8)
    assert not report.is_clean
    leases = env.engine.claim(env.group, 100)
    assert [lease.attempt for lease in leases] == [1] * 8
    gate.go.set()
    # Late settlements have no effect.
    env.until(lambda: manager.stuck == 0)
    assert len(env.group.leases) == 8


def test_an_idle_consumer_drains_at_once(env, gate):
    manager = env.consume(gate.handler, concurrency=4)
    report = manager.drain(3600)
    assert report.is_clean


def test_grace_period_can_be_ended_early(env, gate):
    manager = env.consume(gate.handler)
    env.put(b"0")
    env.until(lambda: gate.started)
    thread, reports = in_background(manager.drain, 250)
    env.until(lambda: env.count("drain_started"))
    manager.end_grace_period()
    thread.join(20)
    assert reports
    assert reports[0].released == 1
    gate.go.set()


def test_a_second_drain_gets_the_report_of_the_first(env, gate):
    manager = env.consume(gate.handler)
    first = manager.drain(1)
    assert manager.drain(1) is first
    assert manager.stop() is first


def test_cooperative_handler_is_released_and_not_stuck(env, monkeypatch):
    monkeypatch.setattr(shutdown, "CANCEL_GRACE_S", 60)

    def handle(order, delivery: Delivery):
        env.seen.append(order)
        delivery.cancelled.wait(20)
        env.seen.append(delivery.cancelled.reason)
        raise InterruptedError

    manager = env.consume(handle)
    env.put(b"0")
    env.until(lambda: env.seen)
    report = manager.drain(0.05)
    assert env.seen == [0, "drain"]
    assert (report.released, report.stuck) == (1, 0)
    (lease,) = env.engine.claim(env.group)
    assert lease.attempt == 1


def test_a_task_that_is_cancelled_by_the_drain_costs_no_attempt(env, monkeypatch):
    monkeypatch.setattr(shutdown, "CANCEL_GRACE_S", 60)

    async def handle(order):
        env.seen.append(order)
        await asyncio.Event().wait()

    manager = env.consume(handle, retry=RetryPolicy(max_attempts=1))
    env.put(b"0")
    env.until(lambda: env.seen)
    report = manager.drain(0.05)
    assert (report.released, report.stuck) == (1, 0)
    assert not env.dead()
    (lease,) = env.engine.claim(env.group)
    assert lease.attempt == 1


def test_lingering_batch_is_released(env):
    def load(batch: Batch[int]):
        env.seen.append(list(batch))

    manager = env.consume(load, batch=10, linger="1m")
    env.put(b"0", b"1")
    env.until(lambda: len(env.group.leases) == 2)
    assert manager.drain(3600).released == 2
    assert env.seen == []
    assert [lease.attempt for lease in env.engine.claim(env.group, 5)] == [1, 1]


def test_drain_releases_messages_of_a_blocked_loop(env, monkeypatch):
    monkeypatch.setattr(shutdown, "SETTLE_TIMEOUT_S", 0.01)
    monkeypatch.setattr(manager_module, "_LOOP_STOP_TIMEOUT_S", 0.01)
    go = threading.Event()

    async def handle(order: int):
        env.seen.append(order)
        go.wait(20)

    manager = env.consume(handle)
    env.put(b"0")
    env.until(lambda: env.seen)
    report = manager.drain(0.05)
    assert (report.released, report.stuck) == (1, 1)
    (lease,) = env.engine.claim(env.group)
    assert lease.attempt == 1
    go.set()


def test_consumers_end_by_themselves_when_the_broker_closes(env, gate):
    manager = env.consume(gate.handler, concurrency=2)
    env.backend.close()
    env.until(lambda: all(pool.ended for pool in manager.pools))
    assert not env.count("consumer_error")
    with pytest.raises(StoreClosed):
        env.backend.put(env.queue, b"0")


def test_idle_consumer_does_not_poll(env, gate):
    manager = env.consume(gate.handler, concurrency=4, timeout="1m")
    gate.go.set()
    env.put(b"0")
    env.until(env.drained)
    claims = 4 if gate.handler == gate.thread else 1  # Tasks share one claim.
    env.until(lambda: manager._notifier.idle_monitor and len(env.group.waiters) == claims)
    calls = []
    manager.monitor.check_all = lambda: calls.append("check")
    commits = env.engine.writer.commits
    threading.Event().wait(0.15)  # More than two monitor intervals.
    assert len(calls) <= 1
    assert env.engine.writer.commits - commits <= 1
