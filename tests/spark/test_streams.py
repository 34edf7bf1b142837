"""Supervised streams on Spark. tests/app/test_streams.py has the cases that need no JVM."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from uuid import uuid4

import pytest

from embedq import Broker, RetryPolicy
from embedq.spark.consumers import harness
from embedq.spark.dependencies import spark_version
from embedq.spark.streams import guard, supervision
from tests import processes
from tests.polling import wait_until
from tests.streams import wait_for

WORKER = Path(__file__).with_name("stream_worker.py")
#: A wait can include the start of a JVM on a busy machine.
TIMEOUT_S = 400


def ids(queue):
    return sorted(json.loads(message.body)["id"] for message in queue.peek(10_000))


def rate_query(spark, checkpoint):
    writer = spark.readStream.format("rate").load().writeStream.format("noop")
    return writer.option("checkpointLocation", str(checkpoint)).start()


@pytest.mark.long
@pytest.mark.spark
@pytest.mark.timeout(1800)  # three JVMs start
@pytest.mark.parametrize("store", ["sqlite", pytest.param("postgres", marks=pytest.mark.system)])
def test_every_row_arrives_once_after_kills_of_the_worker_the_jvm_and_the_host(
    request, store, tmp_path, spark_settings, spark_env
):
    database = tmp_path / "q.db" if store == "sqlite" else request.getfixturevalue("postgres_url")
    broker, numbers = Broker(database, role="client"), count()
    clicks, paid = broker.queue("clicks", dict), broker.queue("paid", dict)

    def start(*arguments):
        command = [sys.executable, str(WORKER), str(database), *arguments]
        process = subprocess.Popen(
            command, cwd=tmp_path, env=os.environ | spark_env, start_new_session=True
        )
        stack.enter_context(process)
        stack.callback(processes.kill, process)
        return process

    def put():
        clicks.put_many([{"id": next(numbers)} for _ in range(20)])

    def interrupt_a_batch(pid):
        before = paid.stats().length
        put()
        wait_until(lambda: paid.stats().length > before, TIMEOUT_S, 0.05)
        put()
        offsets, commits = (tmp_path / "checkpoint" / name for name in ("offsets", "commits"))
        wait_until(lambda: len([*offsets.glob("[0-9]*")]) > len([*commits.glob("[0-9]*")]))
        os.kill(pid, signal.SIGKILL)
        put()

    def running(starts):
        status = wait_for(broker, "copy", TIMEOUT_S, state="running", starts=starts)
        return int(status.worker.partition("@")[0])

    with ExitStack() as stack:
        host = start()
        stack.enter_context(broker)
        started = [start(json.dumps(spark_settings)) for _ in range(2)]
        workers = {each.pid: each for each in started}
        interrupt_a_batch(workers.pop(running(1)).pid)
        [survivor] = workers.values()
        assert running(2) == survivor.pid
        interrupt_a_batch(int((tmp_path / "jvm").read_text()))
        assert running(3) == survivor.pid
        assert "JVM has exited" in broker.streams.status("copy").last_error
        interrupt_a_batch(host.pid)
        expected = list(range(next(numbers)))
        wait_until(lambda: paid.stats().length >= len(expected), TIMEOUT_S, 0.1)
        wait_for(broker, "copy", TIMEOUT_S, state="running", idle=True, lag_s=0)
        assert ids(paid) == expected
        broker.stop()
        survivor.terminate()
        assert survivor.wait(TIMEOUT_S) == 0


@pytest.mark.long
@pytest.mark.broker(file=True)
def test_a_bad_message_fails_the_stream_with_its_root_cause(spark, broker, tmp_path):
    from embedq.spark import read_stream, write_stream

    clicks, paid, options = broker.queue("clicks"), broker.queue("paid", dict), {}

    @broker.stream(spark=lambda: spark, retry=RetryPolicy(max_attempts=2, base=0))
    def totals(session):
        rows = read_stream(session, clicks, schema="id long", group="totals", **options)
        return write_stream(rows.select("id").dropna(), paid, checkpoint=tmp_path / "checkpoint")

    clicks.put({"id": 1})
    status = wait_for(broker, timeout=TIMEOUT_S, last_batch_rows=1, lag_s=0, idle=True)
    assert status.rows_per_second > 0
    clicks.put_many([{"id": "two"}, {"id": 3}])
    status = wait_for(broker, timeout=TIMEOUT_S, state="failed", starts=2)
    assert status.last_error.startswith("[USER_RAISED_EXCEPTION] InvalidPayload: the body of the")
    assert status.lag_s > 0
    options["malformed"] = "invalid"
    broker.streams.restart("totals")
    wait_for(broker, timeout=TIMEOUT_S, state="running", last_batch_rows=2, lag_s=0)
    assert ids(paid) == [1, 3]
    assert broker.stop(grace="1h").is_clean


@pytest.mark.long
@pytest.mark.parametrize("api_name", ["classic", "connect"])
def test_streams_end_fail_and_pause(request, api_name, spark, broker, tmp_path, monkeypatch):
    session, mode = spark, None
    if api_name == "connect":
        from pyspark.sql.connect.session import SparkSession

        session = SparkSession(request.getfixturevalue("connect_url"))
        request.addfinalizer(session.client.close)
        mode = "shared" if spark_version() < (4, 1) else None  # it cannot clone a session
    monkeypatch.setattr(harness, "_HANDLERS_PER_CORE", 0.5)  # one slot, which a stream must spare
    queries = []

    def factory():
        return session

    @broker.stream(spark=factory, spark_session=mode)
    def endless(session):
        queries.append(rate_query(session, tmp_path / "endless"))
        return queries[-1]

    wait_until(lambda: wait_for(broker, "endless").last_batch is not None, TIMEOUT_S)

    @broker.stream(spark=factory, spark_session=mode)
    def invalid(session):
        return session.range(1).select("cents").collect()

    @broker.stream(spark=factory, spark_session=mode)
    def once(session):
        rows = session.readStream.format("rate-micro-batch").option("rowsPerBatch", 7).load()
        writer = rows.writeStream.format("noop").option("checkpointLocation", f"{tmp_path}/once")
        return writer.trigger(availableNow=True).start()

    @broker.stream(spark=factory, spark_session=mode, retry=RetryPolicy(max_attempts=1))
    def twin(session):
        session.conf.set("spark.sql.streaming.checkpointLocation", f"{tmp_path}/once/../")
        rows = session.readStream.format("rate").load()
        return rows.writeStream.queryName("endless").start(format="noop")

    @broker.stream(spark=factory, spark_session=mode)
    def no_checkpoint(session):
        return session.readStream.format("rate").load().writeStream.format("noop").start()

    status = wait_for(broker, "twin", TIMEOUT_S, state="failed")
    assert "belongs to stream 'endless'" in status.last_error
    status = wait_for(broker, "no_checkpoint", TIMEOUT_S, state="failed", starts=1)
    assert 'add .option("checkpointLocation"' in status.last_error
    wait_for(broker, "endless", state="running", starts=1)
    status = wait_for(broker, "invalid", TIMEOUT_S, state="failed", starts=1)
    assert "UNRESOLVED_COLUMN" in status.last_error
    wait_for(broker, "once", TIMEOUT_S, state="finished", last_batch_rows=7, lag_s=None)
    broker.streams.pause("endless")
    wait_for(broker, "endless", TIMEOUT_S, state="paused", last_error=None)
    active = spark._jsparkSession.sharedState().activeStreamingQueries()
    assert active.isEmpty()
    broker.streams.resume("endless")
    wait_for(broker, "endless", TIMEOUT_S, state="running")
    assert broker.stop(grace="1h").is_clean
    assert (active.isEmpty(), len({each.id for each in queries})) == (True, 1)


@pytest.mark.long
def test_mistakes_in_a_stream_are_named(spark, broker, tmp_path):
    def factory():
        return spark

    @broker.stream(spark=factory)
    def two_queries(session):
        return [rate_query(session, tmp_path / name) for name in "ab"][-1]

    @broker.stream(spark=factory, retry=RetryPolicy(max_attempts=1))
    def failing_batch(session):
        writer = (
            session.readStream.format("rate").load().writeStream.foreachBatch(lambda *_: 1 / 0)
        )
        return writer.start(checkpointLocation=str(tmp_path / str(uuid4())))

    for name, cause in {
        "two_queries": "declare a stream for each query",
        "failing_batch": "ZeroDivisionError: division by zero",
    }.items():
        assert cause in wait_for(broker, name, TIMEOUT_S, state="failed", starts=1).last_error
    assert spark._jsparkSession.sharedState().activeStreamingQueries().isEmpty()


@pytest.mark.long
def test_a_pause_lets_a_slow_overwrite_finish(spark, broker, tmp_path, monkeypatch):
    monkeypatch.setattr(supervision, "_HEARTBEAT_S", 0)
    monkeypatch.setattr(guard, "CONFIRMATION_S", 4)
    table = tmp_path / "table"

    def overwrite(batch, _number):
        rows = batch.sparkSession.range(3, numPartitions=1)
        slow = rows.selectExpr("id", "reflect('java.lang.Thread', 'sleep', 2500L) AS slept")
        slow.write.mode("overwrite").parquet(str(table))

    @broker.stream(spark=lambda: spark)
    def totals(session):
        writer = session.readStream.format("rate").load().writeStream.foreachBatch(overwrite)
        return writer.option("checkpointLocation", str(tmp_path / "checkpoint")).start()

    wait_until((table / "_temporary").exists, TIMEOUT_S)
    broker.streams.pause("totals")
    wait_for(broker, timeout=TIMEOUT_S, state="paused")
    assert spark.read.parquet(str(table)).count() == 3


@pytest.mark.long
def test_the_jvm_stops_the_query_of_a_stalled_run_before_a_successor_starts(
    spark, broker, tmp_path, monkeypatch
):
    queries, resume = [], threading.Event()
    write = supervision.write_leased

    def stall(delivery, method, record):
        if getattr(record, "batch", None) is not None and record.phase == "running":
            resume.wait()
        return write(delivery, method, record)

    def is_unlocked():
        no_wait = threading.Event()
        no_wait.set()
        lock = broker.backend.admin.stream_request_run("totals").lock
        return guard.wait_for_run(lock, no_wait, pytest.fail)

    monkeypatch.setattr(supervision, "write_leased", stall)
    monkeypatch.setattr(guard, "CONFIRMATION_S", 4)

    @broker.stream(spark=lambda: spark, retry=RetryPolicy(base=0))
    def totals(session):
        queries.append((is_unlocked(), rate_query(session, tmp_path)))
        return queries[-1][1]

    try:
        wait_until(lambda: queries, TIMEOUT_S)  # the first report can already have a batch
        wait_until(is_unlocked, TIMEOUT_S, 0.05)
        [(was_unlocked, query)] = queries
        assert (was_unlocked, query.isActive) == (False, False)
        monkeypatch.setattr(guard, "CONFIRMATION_S", TIMEOUT_S)
    finally:
        resume.set()
    status = wait_for(broker, timeout=TIMEOUT_S, state="running", starts=2)
    assert "could not confirm its lease" in status.last_error
