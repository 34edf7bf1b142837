"""Handlers that catch the errors of an interruption, and workers that lose their JVM."""

import json
import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from multiprocessing.pool import ThreadPool
from pathlib import Path

import pytest

from embedq import Broker, JobFailed, RetryPolicy, SparkFailed, gather, step
from embedq.spark import cancel_job
from tests import processes
from tests.polling import wait_until
from tests.processes import TIMEOUT_S

RECOVERY = Path(__file__).with_name("recovery.py")
QUICK = RetryPolicy(base="1ms")


class Loader:
    """Loads a table and ignores any error. The first query runs until it is cancelled."""

    def __init__(self):
        self.started = threading.Event()

    def load(self, spark):
        rows = 1 if self.started.is_set() else 1 << 60
        self.started.set()
        spark.range(rows, numPartitions=1).where("id < 0").collect()
        return "loaded"

    def try_to_load(self, spark):
        with suppress(Exception):
            return self.load(spark)
        return "skipped"


def declare(path, spark, loader, place, **options):
    """Declare a job that catches the error at `place`."""
    broker = Broker(path, durability="normal")

    @broker.job(name="echo")
    def echo(value: str) -> str:
        return value

    @broker.job(name="load", spark=lambda: spark, **options)
    def load(spark) -> str:
        if place == "job":
            return loader.try_to_load(spark)
        if place == "step":
            return step("load", loader.try_to_load, spark)
        outcome = "skipped"
        with suppress(Exception):
            outcome = step("load", loader.load, spark)
        return gather("report", [echo.call(outcome)])[0]

    return broker, load


@pytest.mark.parametrize("place", ["step", "job", "before a wait"])
def test_job_runs_again_after_a_shutdown(spark, path, place):
    loader = Loader()
    broker, load = declare(path, spark, loader, place)
    broker.start()
    id = load.enqueue().id
    assert loader.started.wait(TIMEOUT_S)
    assert broker.stop(grace=0).released == 1
    with declare(path, spark, loader, place)[0] as restarted:
        handle = restarted.get_job(id)
        assert (handle.result(TIMEOUT_S), handle.status().failures) == ("loaded", [])


def test_shutdown_cancels_the_queries_of_a_thread_pool(spark, path):
    broker, loader, queries = Broker(path, durability="normal"), Loader(), []

    @broker.job(name="load", spark=lambda: spark)
    def load(spark) -> str:
        queries.append(pool.submit(loader.load, spark))
        return queries[0].result()

    with ThreadPoolExecutor(1) as pool:
        try:
            broker.start()
            load.enqueue()
            assert loader.started.wait(TIMEOUT_S)
            assert broker.stop(grace=0).released == 1
            assert "cancelled" in str(queries[0].exception(TIMEOUT_S))
            assert list(pool.submit(spark.sparkContext.getJobTags).result(TIMEOUT_S)) == []
        finally:
            spark.sparkContext.cancelAllJobs()


@pytest.mark.parametrize("mode", ["isolated", "shared"])
@pytest.mark.parametrize("kind", ["Thread", "ThreadPool"])
def test_timeout_cancels_the_queries_of_plain_threads(spark, path, kind, mode):
    broker, loader, outcomes = Broker(path, durability="normal"), Loader(), []

    def nested(spark):
        thread = threading.Thread(target=lambda: outcomes.append(loader.try_to_load(spark)))
        thread.start()
        thread.join()
        assert "run" not in vars(thread)

    @broker.job(name="load", spark=lambda: spark, spark_session=mode, timeout=5, retry=QUICK)
    def load(spark) -> None:
        if kind == "Thread":
            return nested(spark)
        with ThreadPool(1) as pool:
            return pool.apply(nested, [spark])

    with broker:
        try:
            load.enqueue().result(TIMEOUT_S)
            assert outcomes == ["skipped", "loaded"]
        finally:
            spark.sparkContext.cancelAllJobs()


@pytest.mark.parametrize("place", ["before a wait", "job", "step"])
def test_cancel_job_makes_a_dead_letter(spark, path, place):
    loader = Loader()
    broker, load = declare(path, spark, loader, place)
    with broker:
        handle = load.enqueue()
        assert loader.started.wait(TIMEOUT_S)
        assert cancel_job(handle.id, "wrong month")
        with pytest.raises(JobFailed):
            handle.result(TIMEOUT_S)
        status = handle.status()
    assert "wrong month" in status.reason
    assert (status.steps, status.children) == ([], None)


def test_timeout_fails_the_attempt_of_a_consumer(spark, path):
    loader, outcomes = Loader(), []
    with Broker(path, durability="normal") as broker:
        queue = broker.queue("tables", retry=RetryPolicy(max_attempts=1))

        @queue.consumer(spark=lambda: spark, timeout="1s")
        def load(_: int, spark) -> None:
            outcomes.append(loader.try_to_load(spark))

        queue.put(1)
        wait_until(lambda: queue.stats().length == 0 or queue.dead.list())
        assert (outcomes, len(queue.dead.list())) == (["skipped"], 1)


@pytest.mark.long
@pytest.mark.spark
def test_run_fails_if_the_factory_keeps_returning_a_stopped_session(path, monkeypatch):
    monkeypatch.setattr("embedq.spark.consumers.harness._BACKOFF_S", (0.001, 0.001))
    broker = Broker(path, durability="normal")
    handle = broker.job(lambda: None, name="load", spark=lambda: None).enqueue()
    with pytest.raises(SparkFailed, match="running session"):
        broker.run()
    with Broker(path) as other:
        status = other.get_job(handle.id).status()
    assert (status.state, status.failures) == ("queued", [])


@pytest.mark.spark
def test_run_fails_when_spark_submit_exits_while_the_worker_is_idle(path, monkeypatch):
    import socket

    monkeypatch.setattr("embedq.spark.consumers.harness._SUBMIT_POLL_S", 0.01)
    with socket.socket() as gateway:
        gateway.bind(("127.0.0.1", 0))  # it refuses connections
        monkeypatch.setenv("PYSPARK_GATEWAY_PORT", str(gateway.getsockname()[1]))
        broker = Broker(path, durability="normal")
        broker.job(lambda: None, name="load", spark=lambda: None)
        with pytest.raises(SparkFailed, match="spark-submit"):
            broker.run()


@pytest.mark.long
@pytest.mark.spark
def test_worker_recovers_from_a_lost_jvm_or_ends_with_an_error(
    tmp_path, spark_settings, spark_env
):
    done = processes.run(
        [sys.executable, str(RECOVERY), json.dumps(spark_settings)],
        env=os.environ | spark_env,
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=840,
    )
    assert done.returncode == 0, done.stderr[-3000:]
    assert json.loads(done.stdout) == {
        "killed": [[0, 2], 2],
        "stopped by the job": [[0, 2], 1],
        "stopped by the JVM": [[0, 2], 2],
        "stale": ["spark_failed", "queued", 0],
    }
