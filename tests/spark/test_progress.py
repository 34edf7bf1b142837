"""The task counts of Spark jobs in their status."""

import threading

import pytest

from embedq import Broker, RetryPolicy, current_job, step, wait_for
from embedq.spark.consumers.monitor import MONITOR
from tests.polling import wait_until
from tests.processes import TIMEOUT_S


@pytest.fixture
def job(spark, path):
    with Broker(path, durability="normal") as broker:
        options = {"retry": RetryPolicy(max_attempts=1)}
        yield broker.job(name="work", spark=lambda: spark, **options)


def test_running_job_shows_its_tasks_and_the_spark_ui(job, monkeypatch):
    monkeypatch.setattr("pyspark.SparkContext.uiWebUrl", "http://driver:4040")
    seen = threading.Event()

    @job
    def work(spark) -> None:
        spark.range(4, numPartitions=4).collect()
        seen.wait(TIMEOUT_S)

    handle = work.enqueue()
    wait_until(lambda: (progress := handle.status().progress) and progress.done == 4)
    expected = {"done": 4, "total": 4, "message": "Spark tasks", "url": "http://driver:4040/jobs/"}
    assert dict(handle.status().progress) == expected
    seen.set()


@pytest.mark.parametrize("state", ["succeeded", "suspended"])
def test_finished_query_has_no_open_tasks_despite_skipped_stages(job, state):
    @job
    def work(spark) -> None:
        spark.range(9, numPartitions=3).selectExpr("id % 2 AS n").distinct().collect()
        if state == "suspended":
            wait_for("approval")

    handle = work.enqueue()
    wait_until(lambda: handle.status().state == state)
    progress = handle.status().progress
    assert progress.done == progress.total > 3


def test_progress_of_the_job_is_kept_also_in_a_later_run(job):
    @job
    def work(spark) -> None:
        spark.range(1).collect()
        step("report", current_job().progress, 1, 2, "tables")
        spark.range(1).collect()
        wait_for("approval")

    handle = work.enqueue()
    wait_until(lambda: handle.status().state == "suspended")
    handle.signal("approval")
    handle.result(TIMEOUT_S)
    assert dict(handle.status().progress) == {"done": 1, "total": 2, "message": "tables"}


def test_poll_does_not_read_ended_jobs_again(job, monkeypatch):
    from py4j.java_gateway import GatewayClient

    send, threads = GatewayClient.send_command, []

    def counting(client, command, *args, **kwargs):
        if command.startswith("c\n"):  # a method call, not the release of an object
            threads.append(threading.current_thread())
        return send(client, command, *args, **kwargs)

    monkeypatch.setattr(GatewayClient, "send_command", counting)

    @job
    def work(spark) -> list[int]:
        (running,), calls = MONITOR.jobs, []
        for actions in (1, 9):
            for _ in range(actions):
                spark.range(1, numPartitions=1).collect()
            spark.sparkContext._jsc.sc().listenerBus().waitUntilEmpty()
            running.poll()
            threads.clear()
            running.poll()
            calls.append(threads.count(threading.current_thread()))
        return calls

    few, many = work.enqueue().result(TIMEOUT_S)
    assert few == many > 0
