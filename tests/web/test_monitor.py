"""Rates, history, charts and queue warnings."""

import os
import re
from types import SimpleNamespace

import pytest

from embedq import Broker
from embedq.broker.monitoring.processes import ConsumerInfo, ProcessInfo
from embedq.web.charts import chart
from embedq.web.monitor import Monitor, rate
from embedq.web.source import BrokerSource
from tests.web.harness import dead_letter


@pytest.fixture
def monitor(broker, clock):
    return Monitor(BrokerSource(broker), clock.monotonic)


@pytest.fixture
def labels_after(monitor, clock):
    """Advance the clock, take a sample and return the status labels of the queue."""

    def sample(seconds):
        clock.advance(seconds)
        snapshot = monitor.snapshot()
        return [alert.label for alert in monitor.alerts(snapshot, snapshot.stats.queues[0])]

    return sample


def test_rates(monitor, orders, labels_after):
    assert labels_after(0) == ["Idle"]
    dead_letter(orders, 0)
    orders.put_many(range(19))
    orders.settle(orders.get_many(4))
    orders.settle(orders.get_many(5), "nack", delay="1h")
    assert labels_after(2) == ["Failing"]
    for history in (monitor.history(), monitor.history("orders")):
        assert [rate(history, name) for name in ("put", "acked", "failed")] == [10, 2, 3]


def test_polling_with_get_counts_as_a_consumer_until_it_stops(orders, labels_after):
    orders.group(start="beginning")
    orders.put_many(range(5))
    assert labels_after(0) == ["No consumer"]
    orders.get().ack()
    assert labels_after(2) == labels_after(20) == ["Active"]
    assert labels_after(20) == ["No consumer"]


def test_missing_consumer_names_the_absolute_path(tmp_path, monkeypatch, clock):
    monkeypatch.chdir(tmp_path)
    with Broker("app.db", durability="normal") as broker:
        broker.queue("q").put(1)
        monitor = Monitor(BrokerSource(broker), clock.monotonic)
        snapshot = monitor.snapshot()
        [alert] = monitor.alerts(snapshot, snapshot.stats.queues[0])
    assert os.path.realpath("app.db") in alert.explanation


def test_steady_growth_is_flagged_but_one_burst_is_not(orders, labels_after):
    labels_after(0)
    orders.put_many(range(100))
    assert not any("Growing" in labels_after(5) for _ in range(15))
    for _ in range(12):
        orders.put_many(range(5))
        labels = labels_after(5)
    assert "Growing" in labels


def test_live_updates_share_a_snapshot_and_history_is_bounded(monitor, clock):
    for _ in range(50):
        clock.advance(10)
        assert monitor.snapshot(cached=True) is monitor.snapshot(cached=True)
    assert len(monitor.history()) == 7


def test_rates_continue_after_a_host_restart(path, clock):
    broker = Broker(path, durability="normal")
    monitor = Monitor(BrokerSource(broker), clock.monotonic)
    for count in (100, 10):
        with broker:
            broker.queue("orders").put_many(range(count))
            clock.advance(2)
            monitor.snapshot()
    assert rate(monitor.history(), "put") == 5


def test_chart_coordinates():
    result = chart([SimpleNamespace(value=each) for each in (0, 35, None, None, 10)], "value")
    assert result.top == 40
    assert [line.points for line in result.lines] == ["0,100.0 250,12.5", "1000,75.0 1000,75.0"]


@pytest.mark.slow
def test_consumer_is_active_between_its_messages(broker, dashboard, client, orders, clock):
    def status_after(seconds):
        clock.advance(seconds)
        broker.backend.admin.report_process("key", process)
        return re.search(r'class="badge[^>]*>(Idle|Active)', client.page("/workers"))[1]

    consumer = ConsumerInfo(
        name="a", queue="orders", group="default", pool="thread", concurrency=1, running=0, stuck=0
    )
    process = ProcessInfo(
        pid=os.getpid(),
        hostname="a",
        program="a",
        version="1",
        started_ms=0,
        consumers=(consumer,),
    )
    broker.backend.process_registry.client_sessions = lambda: [
        SimpleNamespace(id=0, pid=os.getpid(), is_connected=True, is_unresponsive=False, name="a")
    ]
    dashboard.shared.monitor = Monitor(dashboard.shared.source, clock.monotonic)
    orders.group(start="beginning")
    orders.put(1)
    assert status_after(0) == "Idle"
    orders.get().ack()
    assert [status_after(2), status_after(11)] == ["Active", "Idle"]
