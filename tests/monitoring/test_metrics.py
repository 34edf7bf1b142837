"""Prometheus metrics."""

import shutil
import subprocess
import sys
from functools import partial

import pytest
from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.parser import text_string_to_metric_families

from embedq import Broker, InvalidOption, RetryPolicy
from embedq.metrics import Collector, render
from tests import processes
from tests.polling import wait_until

LABELS = {"queue": "q", "group": "default"}

CLIENT = """
import os, signal, sys
from embedq import Broker, Delivery
from embedq.workers.reporting import metrics_reporter

metrics_reporter.REPORT_INTERVAL_S = 0.05
broker = Broker("q.db", role="client")
queue = broker.queue("q")

@queue.consumer(pool="process")
def handle(body: int, delivery: Delivery) -> None:
    if body == 0 and delivery.attempt == 1:
        os.kill(os.getpid(), signal.SIGKILL)

if __name__ == "__main__":
    with broker:
        queue.put_many(range(5))
        queue.join(120)
        print("done", flush=True)
        sys.stdin.read()
"""


def sampler(broker):
    registry = CollectorRegistry(auto_describe=True)
    registry.register(Collector(broker))
    return lambda name, **labels: registry.get_sample_value(f"embedq_{name}", labels)


def test_registration_does_not_open_the_database(path):
    sampler(Broker(path))
    assert not path.exists()


def test_backlog_age_and_wait_time(clock):
    with Broker(":memory:", clock=clock) as broker:
        queue, sample = broker.queue("q"), sampler(broker)
        queue.put(1)
        queue.put(2, delay="15s")
        clock.advance(20)
        assert sample("backlog_messages", queue="q") == 2
        assert sample("oldest_message_age_seconds", queue="q") == 20
        queue.consumer(lambda body: None)
        queue.join(60)
        assert sample("backlog_messages", queue="q") == 0
        assert sample("wait_seconds_sum", **LABELS) == 20 + 5
        buckets = [
            sample("wait_seconds_bucket", le=le, **LABELS) for le in ("2.5", "10.0", "30.0")
        ]
        assert buckets == [0, 1, 2]


def test_overdue_counts_from_the_due_time(clock):
    with Broker(":memory:", clock=clock) as broker:
        broker.queue("q").put(1, delay="15s")
        assert sampler(broker)("overdue_seconds", queue="q") == 0
        clock.advance(20)
        assert sampler(broker)("overdue_seconds", queue="q") == 5


def test_job_figures(clock):
    with Broker(":memory:", clock=clock) as broker:

        @broker.job(name="work", concurrency=1, retry=RetryPolicy(max_attempts=1))
        def work(seconds: int) -> None:
            clock.advance(4 / seconds)

        broker.jobs.enqueue_many(map(work.call, (0, 1, 4, 4)))[-1].result(600)
        sample = partial(sampler(broker), job_name="work")
        assert (sample("job_attempts_total"), sample("job_failures_total")) == (4, 1)
        quantiles = [sample("job_duration_seconds", quantile=each) for each in ("0.5", "0.95")]
        assert quantiles == pytest.approx([1, 4], rel=0.05)
        clock.advance(7200)
        assert sample("job_duration_seconds", quantile="0.5") is None
        assert sample("job_duration_seconds_count") == 3


@pytest.mark.broker(virtual_time=True)
def test_brokers_share_a_registry_by_label_or_by_prefix(broker, path):
    broker.queue("q").put(1)
    missing = Broker(path)
    registry = CollectorRegistry()
    registry.register(Collector({"shop": broker, "mail": missing}))
    registry.register(Collector(broker, prefix="shop"))
    value = registry.get_sample_value
    assert [value("embedq_up", {"broker": name}) for name in ("shop", "mail")] == [1, 0]
    assert value("embedq_messages_put_total", {"broker": "shop", "queue": "q"}) == 1
    assert value("shop_messages_put_total", {"queue": "q"}) == 1
    types = [line for line in generate_latest(registry).splitlines() if b"# TYPE" in line]
    assert len(types) == len(set(types))
    assert generate_latest(Collector(broker)) == render(broker.backend, ":memory:")[0]
    with pytest.raises(InvalidOption):
        Collector(broker, prefix="a-b")


def test_plain_collectors_share_a_registry(tmp_path, monkeypatch):
    shop, mail, other = (Broker(tmp_path / name) for name in ("shop.db", "mail.db", "x/mail.db"))
    first, second = Collector(shop), Collector(mail)
    registry, alone = CollectorRegistry(auto_describe=True), CollectorRegistry()

    def labels(source):
        (family,) = (each for each in source.collect() if each.name == "embedq_up")
        return [sample.labels for sample in family.samples]

    alone.register(first)
    registry.register(first)
    registry.register(second)
    with shop:
        shop.queue("q").put(1)
        put = {"broker": "shop", "queue": "q"}
        assert registry.get_sample_value("embedq_messages_put_total", put) == 1
    both = [{"broker": "shop"}, {"broker": "mail"}]
    assert labels(registry) == labels(registry.restricted_registry(["embedq_up"])) == both
    assert labels(alone) == [{}]
    monkeypatch.chdir(tmp_path)
    relative = Broker("shop.db")
    for duplicate in (first, second, Collector(mail), Collector(relative)):
        with pytest.raises(ValueError, match="Duplicated"):
            registry.register(duplicate)
    registry.unregister(first)
    assert labels(registry) == [{}]
    registry.register(Collector(other))
    assert labels(registry) == [{"broker": each.holder.path} for each in (mail, other)]


def divide(body: int):
    1 / body


async def divide_async(body: int):
    1 / body


@pytest.mark.parametrize("handler", [divide, divide_async])
def test_outcomes_and_run_count(broker, handler):
    queue, sample = broker.queue("q", retry=RetryPolicy(3, base=0)), sampler(broker)
    queue.consumer(handler)
    queue.put_many(range(5))
    queue.join(60)
    outcomes = [
        sample("outcomes_total", queue="q", outcome=o) for o in ("acked", "retried", "dead")
    ]
    assert outcomes == [4, 2, 1]
    assert sample("run_seconds_count", **LABELS) == 7
    assert sample("wait_seconds_count", **LABELS) == 5
    assert sample("dead_letters", queue="q") == 1


def test_up_is_zero_after_a_failure_and_after_a_stop(path):
    with Broker(path) as broker:
        sample = sampler(broker)
        assert sample("up") == 1
        assert sample("disk_used_bytes", file="database") > 0
        broker.backend.abort("test thread", MemoryError())
        assert sample("up") == 0
    assert sample("up") == 0


@pytest.mark.slow
def test_host_includes_the_worker_processes_of_a_client(path):
    (path.parent / "app.py").write_text(CLIENT)
    with Broker(path) as broker:
        sample = sampler(broker)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        with subprocess.Popen([sys.executable, "app.py"], cwd=path.parent, **pipes) as client:
            processes.lines_until(client, "done", 120)
            wait_until(lambda: sample("run_seconds_count", **LABELS) == 5)
            wait_until(lambda: sample("worker_restarts_total", **LABELS) == 1)
        assert sample("run_seconds_count", **LABELS) == 5
        assert sample("worker_restarts_total", **LABELS) == 1


@pytest.mark.system
@pytest.mark.skipif(not shutil.which("promtool"), reason="promtool is not installed")
@pytest.mark.parametrize("as_job", [False, True])
def test_promtool_accepts_the_metrics(path, as_job):
    name = 'a"} 1 \\n é'
    with Broker(path) as broker:
        if as_job:
            broker.job(divide, queue=name).enqueue(1)
        else:
            broker.queue(name).consumer(divide)
            broker.queue(name).put(1)
        broker.join(60)
        body, _ = render(broker.backend, str(path))
    checked = processes.run(["promtool", "check", "metrics"], input=body, capture_output=True)
    assert (checked.returncode, checked.stderr) == (0, b"")
    families = list(text_string_to_metric_families(body.decode()))
    assert all(family.samples and family.name.startswith("embedq_") for family in families)
    assert {s.labels.get("queue") for f in families for s in f.samples} == {None, name}
