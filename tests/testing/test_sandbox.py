"""The sandbox: isolation, inline handlers, virtual time and simulated crashes."""

import asyncio
import gc
import threading
import weakref
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock, call

import pytest

import embedq
from embedq import (
    Batch,
    Broker,
    Delivery,
    Empty,
    InvalidOption,
    QueueFull,
    QueueNotFound,
    RetryPolicy,
    UsageError,
)
from embedq.testing import Crash, Sandbox

START = datetime(2030, 3, 29, tzinfo=UTC)


@dataclass
class Order:
    number: int


@pytest.fixture(autouse=True)
def hide_brokers_of_other_tests(monkeypatch):
    monkeypatch.setattr("embedq.app.broker._brokers", weakref.WeakKeyDictionary())


@pytest.fixture
def sandbox():
    with Sandbox(START) as active:
        yield active


@pytest.fixture
def broker(sandbox, path):
    return Broker(path)


def outcomes(attempts):
    return [attempt.outcome for attempt in attempts]


@pytest.mark.slow
def test_each_sandbox_is_empty_and_the_real_database_is_unchanged(path):
    broker = Broker(path)
    orders = broker.queue("orders")
    broker.start()
    orders.put("real")
    for number in range(2):
        with Sandbox() as sandbox:
            with broker:
                orders.put(number)
            Broker(path).queue("orders").put("same path")
            Broker(path.with_name("other.db")).queue("orders").put("other path")
            orders.put("after stop")
            assert sandbox.bodies(orders) == [number, "same path", "after stop"]
    assert [message.body for message in orders.peek()] == [b"real"]
    assert not path.with_name("other.db").exists()
    broker.stop()


@pytest.mark.parametrize("settings", [{}, {"path": "x.db", "sidecar": True}, {"path": ":memory:"}])
def test_deployment_settings_are_replaced(sandbox, settings):
    orders = Broker(**settings).queue("orders")
    orders.put(1)
    assert sandbox.bodies(orders) == [1]


def test_nested_sandbox_restores_the_outer_one(sandbox, broker):
    orders = broker.queue("orders")
    orders.put("outer")
    with Sandbox() as inner:
        assert inner.bodies(orders) == []
    assert sandbox.bodies(orders) == ["outer"]
    with pytest.raises(UsageError):
        inner.run_until_idle()


def test_consumers_of_a_discarded_broker_do_not_run(path):
    with Sandbox():
        Broker(path).queue("orders").consumer(lambda body: None)
    with Sandbox() as sandbox:
        Broker(path).queue("orders").put(1)
        assert sandbox.run_until_idle() == []


@pytest.mark.usefixtures("paused_gc")
def test_consumers_of_a_discarded_broker_that_preceded_its_sandbox_do_not_run(path):
    earlier = Broker(path)  # as in a fixture
    with Sandbox():
        earlier.queue("orders").consumer(lambda body: None)
    del earlier
    with Sandbox() as sandbox:
        Broker(path).queue("orders").put(1)
        assert sandbox.run_until_idle() == []


@pytest.mark.usefixtures("paused_gc")
def test_queue_options_of_a_discarded_broker_do_not_apply(path):
    with Sandbox():
        Broker(path).queue("orders", max_length=1, when_full="reject").put(1)
    with Sandbox() as sandbox:
        orders = Broker(path).queue("orders")
        orders.put(1)
        assert sandbox.bodies("orders") == [1]  # A search by name opens every broker.
        orders.put(2)
        assert sandbox.bodies(orders) == [1, 2]


@pytest.mark.usefixtures("paused_gc")
@pytest.mark.parametrize("holders", [1, 2])
def test_consumers_of_a_broker_that_a_collection_releases_do_not_run(path, holders):
    class Application:
        def __init__(self, extension):
            self.cycle = self
            extensions[self] = extension

    extensions = weakref.WeakKeyDictionary()
    with Sandbox():
        held = Broker(path)
        held.queue("orders").consumer(lambda body: None)
        for _ in range(holders):
            held = Application(held)
    del held
    with Sandbox() as sandbox:
        Broker(path).queue("orders").put(1)
        assert sandbox.run_until_idle() == []


def test_broker_that_precedes_its_sandbox_costs_one_collection(path, monkeypatch):
    collections = []
    earlier = Broker(path)  # as in a fixture
    monkeypatch.setattr("embedq.testing.discarded_brokers.all_brokers", lambda: [earlier])
    monkeypatch.setattr(gc, "collect", lambda: collections.append(1) or 1)
    with Sandbox():
        assert len(collections) == 1


def test_all_groups_and_chained_puts_run_on_the_calling_thread(sandbox, broker):
    orders, mails = broker.queue("orders", Order), broker.queue("mails", int)
    batches, threads = [], set()
    orders.consumer(lambda order: mails.put(order.number, headers={"a": "b"}))

    @orders.consumer(group="audit", batch=10, linger="1h")
    def audit(batch: Batch[Order]):
        batches.append(list(batch))

    @mails.consumer(concurrency=5)
    async def send(number):
        await asyncio.sleep(0)
        threads.add(threading.current_thread())

    with broker:
        orders.put_many([Order(1), Order(2)])
        assert outcomes(sandbox.run_until_idle()) == ["acked"] * 6
    assert batches == [sandbox.bodies(orders)] == [[Order(1), Order(2)]]
    assert [message.headers for message in sandbox.messages("mails")] == [{"a": "b"}] * 2
    assert threads == {threading.current_thread()}
    assert (orders.stats().stored, sandbox.now) == (0, START)


def test_advance_stops_at_each_delay_and_retry(sandbox, broker):
    orders = broker.queue("orders", max_attempts=3)
    times, dead = [], []
    broker.on("dead", dead.append)

    @orders.consumer
    def handle(body):
        times.append((sandbox.now - START).total_seconds())
        raise embedq.Retry("1h")

    with broker:
        orders.put(1, delay="10s")
    assert sandbox.advance(9.999) == []
    assert outcomes(sandbox.advance("1ms")) == ["retry"]
    assert outcomes(sandbox.advance(START + timedelta(days=300))) == ["retry", "dead"]
    assert (times, len(dead)) == ([10, 3610, 7210], 1)


def test_advance_expires_messages_and_leases(sandbox, broker):
    orders = broker.queue("orders")
    orders.put(1, ttl="1h")
    orders.get()
    assert orders.get().attempt == 2
    sandbox.advance("2h")
    assert [letter.reason for letter in orders.dead.list()] == ["expired"]


def test_advance_drives_rate_limits(sandbox, broker):
    orders = broker.queue("orders")
    orders.consumer(rate="1/m")(lambda body: None)
    orders.put_many(range(10))
    assert len(sandbox.run_until_idle()) == 1
    assert len(sandbox.advance("3m 30s")) == 3
    orders.join()
    assert (sandbox.now - START) // timedelta(minutes=1) == 9


def test_advance_drives_schedules_across_a_dst_change(sandbox, broker):
    hours = []

    @broker.schedule("0 4 * * *", tz="Europe/Paris")
    @broker.job(name="nightly")
    def nightly():
        hours.append(sandbox.now.hour)

    for _ in range(2):
        with Sandbox(START) as sandbox:  # noqa: PLR1704
            sandbox.advance("4d")
    assert hours == [3, 3, 2, 2] * 2


def test_result_runs_the_job_and_a_crash_keeps_finished_steps(sandbox, broker):
    extract, load = Mock(return_value=20), Mock(side_effect=[Crash, 22])

    @broker.job(name="pipeline")
    def pipeline() -> int:
        return embedq.step("extract", extract) + embedq.step("load", load)

    assert pipeline.using(delay="1d").enqueue().result() == 42
    assert outcomes(sandbox.attempts) == ["crashed", "acked"]
    assert (extract.call_count, load.call_count) == (1, 2)


def test_waiting_calls_use_virtual_time(sandbox, broker):
    orders = broker.queue("orders", max_length=1)
    orders.put(1, delay="1h")
    with pytest.raises(QueueFull):
        orders.put(2)
    with pytest.raises(Empty):
        orders.get("59m")
    assert orders.get(auto_ack=True).body == 1
    with pytest.raises(UsageError, match="forever"):
        orders.get()
    orders.put(3)
    with pytest.raises(TimeoutError):
        orders.join("1d")
    orders.consumer(lambda body: 1 / 0)
    broker.run()
    assert [type(attempt.error) for attempt in sandbox.attempts] == [ZeroDivisionError] * 5


def test_crashes_redeliver_until_max_crashes(sandbox, broker):
    orders, seen = broker.queue("orders", max_crashes=2), []
    orders.consumer(seen.append)
    orders.put(1)
    assert outcomes(sandbox.crash() + sandbox.crash(orders)) == ["crashed"] * 2
    assert (seen, orders.dead.list()[0].reason) == ([1, 1], "crashed")
    with pytest.raises(Empty):
        sandbox.crash("orders")


def test_explicit_settlements_and_undecodable_bodies_are_reported(sandbox, broker):
    orders = broker.queue("orders")

    @orders.consumer
    def handle(method: str, delivery: Delivery):
        getattr(delivery, method)()

    orders.put_many(["ack", "reject", b"\xff"])
    assert outcomes(sandbox.run_until_idle()) == ["acked", "dead", "dead"]


@pytest.mark.parametrize("error", [AssertionError, KeyboardInterrupt, pytest.fail.Exception])
def test_test_failures_in_a_handler_propagate(sandbox, broker, error):
    orders = broker.queue("orders")

    @orders.consumer
    def handle(body):
        raise error

    orders.put(1)
    with pytest.raises(error):
        sandbox.run_until_idle()


def test_endless_retries_are_reported_with_their_error(sandbox, broker):
    orders = broker.queue("orders", retry=RetryPolicy(max_attempts=None))
    orders.consumer(lambda body: 1 / 0)
    orders.put(1)
    sandbox.max_steps = 20
    with pytest.raises(UsageError, match="ZeroDivisionError"):
        broker.join()


def test_async_tests_run_handlers_on_their_own_loop(broker):
    orders, loops = broker.queue("orders"), []

    @orders.consumer
    async def handle(body):
        loops.append(asyncio.get_running_loop())

    async def main():
        with Sandbox() as sandbox:
            await orders.aput(1)
            with pytest.raises(UsageError):
                sandbox.run_until_idle()
            await sandbox.acrash()
            await sandbox.arun_until_idle()
            await orders.aput(2)
            await broker.ajoin()
            assert [attempt.number for attempt in sandbox.attempts] == [1, 2, 1]
            assert loops == [asyncio.get_running_loop()] * 3

    asyncio.run(main())


def test_worker_hooks_run_once_per_sandbox(broker):
    orders, calls = broker.queue("orders"), []
    broker.on_worker_start(lambda: calls.append("start"))
    broker.on_worker_stop(lambda: calls.append("stop"))
    orders.consumer(calls.append)
    with Sandbox(), broker:
        orders.put_many([1, 2])
        orders.join()
    assert calls == ["start", 1, 2, "stop"]


def test_invalid_arguments(sandbox, broker):
    with pytest.raises(QueueNotFound):
        sandbox.bodies("misspelled")
    for duration in (None, -1, START - timedelta(1), START.replace(tzinfo=None)):
        with pytest.raises(InvalidOption):
            sandbox.advance(duration)


def test_calls_lists_the_decoded_arguments_of_one_job(sandbox):
    broker = Broker("jobs.db")

    @broker.job(name="ship", queue="shared")
    def ship(order: Order, carrier: str = "post"): ...

    @broker.job(name="bill", queue="shared")
    def bill(number): ...

    assert sandbox.calls(ship) == []
    ship.enqueue(Order(1), carrier="bike")
    bill.enqueue(1)
    sandbox.run_until_idle()
    broker.queue("shared").put("not a call")
    assert sandbox.calls(ship) == [call(Order(1), carrier="bike")]
    with pytest.raises(InvalidOption):
        sandbox.calls("ship")
