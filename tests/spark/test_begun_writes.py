"""A write that has begun leaves its old rows or all its new rows, however its call is stopped."""

from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from embedq import Broker, RetryPolicy, current_job
from embedq.clock import SystemClock
from embedq.spark import cancel_job, running_jobs
from embedq.spark.consumers import turns
from embedq.spark.consumers.monitor import MONITOR
from embedq.workers.shutdown import Signals, drain_on_signal
from tests.polling import wait_until
from tests.spark import begun_writes
from tests.spark.begun_writes import NEW, Gate, append, create, read, replace
from tests.spark.handlers import ONCE, WAIT_S
from tests.spark.stopped_writes import database, in_call, is_refused

TWICE = RetryPolicy(max_attempts=2, base=0)


@pytest.fixture
def gate(tmp_path):
    yield (made := Gate(tmp_path))
    made.open()


@pytest.fixture
def target(spark, tmp_path):
    return create(spark, "folder", tmp_path)


@pytest.fixture
def impatient(monkeypatch):
    """Abandon a cancelled call at the first opportunity, and count the pool's checks."""
    from embedq.workers.pools.thread_pool import ThreadPool

    checks, check = [], ThreadPool.check
    monkeypatch.setattr("embedq.spark.consumers.harness.SparkHarness.cancel_grace_s", 0.001)
    monkeypatch.setattr("embedq.workers.pools.thread_pool.CANCEL_GRACE_S", 0.001)
    monkeypatch.setattr(ThreadPool, "check", lambda *each: checks.append(check(*each)))

    def wait_for_checks():
        checks.clear()
        wait_until(lambda: len(checks) > 2, WAIT_S)

    return wait_for_checks


def is_finishing(handle):
    return any("write has finished" in each for each in handle.status().warnings)


@pytest.mark.long
def test_every_way_to_write_finishes_or_keeps_the_old_rows(spark, tmp_path):
    begun_writes.check_ways(spark, tmp_path, begun_writes.WAYS)


@pytest.mark.long
def test_connect_finishes_its_writes_to_files(run_module, connect_url):
    run_module("begun_writes", connect_url)


@pytest.mark.parametrize("stop", ["timeout", "failure"])
def test_retry_waits_for_the_write_but_other_work_is_cancelled(
    spark, path, gate, target, impatient, stop
):
    broker, query = Broker(path), Future()

    @broker.job(name="load", spark=lambda: spark, timeout="1h", retry=TWICE)
    def load(spark) -> list[int]:
        if current_job().attempt == 2:
            return read(spark, target)
        writing = pool.submit(replace, gate.rows(spark), target)
        gate.wait()
        query.set_result(pool.submit(spark.range(1 << 60, numPartitions=1).where("id < 0").count))
        if stop == "failure":
            wait_until(lambda: len(spark.sparkContext.statusTracker().getActiveJobsIds()) == 2)
            raise ValueError("another table has failed")
        current_job()._delivery.invocation().deadline = 0.0  # the timeout expires now
        return writing.result()

    with ThreadPoolExecutor(2) as pool, broker:
        handle = load.enqueue()
        try:
            assert "cancelled" in str(query.result(WAIT_S).exception(WAIT_S))
            if stop == "timeout":
                wait_until(lambda: is_finishing(handle), WAIT_S)
            impatient()
            assert (handle.status().state, handle.status().attempts) == ("running", 1)
        finally:
            gate.open()
        assert handle.result(WAIT_S) == NEW
        wait_until(lambda: not is_finishing(handle), WAIT_S)


def test_forced_cancellation_shows_the_write_and_a_shutdown_waits_for_it(
    spark, location, gate, target, impatient
):
    with Broker(location) as host, Broker(location, role="client") as worker:

        @worker.job(name="load", spark=lambda: spark, interruptible=True)
        def load(spark) -> None:
            replace(gate.rows(spark), target)

        handle = host.get_job(load.enqueue().id)
        gate.wait()
        assert handle.cancel(force=True)
        wait_until(lambda: is_finishing(handle), WAIT_S)
        with ThreadPoolExecutor(1) as pool:
            stopping = pool.submit(worker.stop, grace=0)
            try:
                for _ in range(2):
                    impatient()
                assert (stopping.done(), handle.status().state) == (False, "cancelled")
            finally:
                gate.open()
        assert read(spark, target) == NEW


def test_second_signal_ends_the_wait_of_a_shutdown(spark, path, gate, target):
    broker, signals = Broker(path), Signals()

    @broker.job(name="load", spark=lambda: spark)
    def load(spark) -> None:
        replace(gate.rows(spark), target)

    with broker, ThreadPoolExecutor(1) as pool:
        handle = load.enqueue()
        gate.wait()
        stopping = pool.submit(drain_on_signal, broker._lifecycle.manager, signals, 0.0)
        try:
            signals._handle(15, None)
            wait_until(lambda: is_finishing(handle), WAIT_S)
            assert not stopping.done()
            signals._handle(15, None)
            report = stopping.result(WAIT_S)
        finally:
            gate.open()
    wait_until(lambda: not running_jobs(), WAIT_S)
    assert (report.released, report.stuck) == (1, 1)


def test_stop_waits_for_the_write_of_a_stream(spark, path, gate, target, monkeypatch):
    (landing := Path(target).with_name("landing")).mkdir()
    (landing / "line").write_text("x")
    broker = Broker(path)

    @broker.job(name="stream", spark=lambda: spark)
    def stream(spark) -> None:
        lines = spark.readStream.text(str(landing)).writeStream
        query = lines.foreachBatch(lambda rows, _: replace(gate.rows(rows.sparkSession), target))
        query.start().awaitTermination()

    with broker, ThreadPoolExecutor(1) as pool:
        handle = stream.enqueue()
        gate.wait()
        watcher = Broker(path, role="client")
        stopping = pool.submit(broker.stop, grace=0)
        try:
            wait_until(lambda: is_finishing(watcher.get_job(handle.id)), WAIT_S)
            hour_later = Mock(monotonic=lambda: SystemClock.monotonic() + 3600)
            monkeypatch.setattr("embedq.spark.consumers.running_writes.SystemClock", hour_later)
            (job,) = MONITOR.jobs
            job.interrupt()
            assert job.writes.delays_streams()
        finally:
            gate.open()
            watcher.stop()
        report = stopping.result(WAIT_S)
    assert (report.released, report.stuck) == (1, 0)
    assert read(spark, target) == NEW


def test_appends_to_one_folder_take_turns_whatever_they_call_it(spark, path, tmp_path):
    (tmp_path / "link").symlink_to(folder := tmp_path / "orders")
    broker, gates = Broker(path), [Gate(tmp_path) for _ in range(3)]
    ways = [
        lambda rows: append(rows, f"file://{tmp_path}/link/"),
        lambda rows: rows.write.insertInto("orders"),
        lambda rows: append(rows, str(folder)),
    ]

    @broker.job(name="load", spark=lambda: spark, concurrency=3, retry=ONCE)
    def load(spark, number: int) -> None:
        ways[number](gates[number].rows(spark, 100 * number, tasks=2))

    def waiting():
        return len(turns._waiting.get(f"file:{folder.resolve()}", ()))

    with database(spark), broker:
        folder.mkdir()
        spark.sql(f"CREATE TABLE orders (id long, p int) USING parquet LOCATION '{folder}'")
        try:
            handles = [load.enqueue(0)]
            gates[0].wait()
            handles += [load.enqueue(number) for number in (1, 2)]
            wait_until(lambda: waiting() == 3, WAIT_S)
            assert cancel_job(handles[2].id)
            wait_until(lambda: waiting() == 2, WAIT_S)
            assert cancel_job(handles[0].id)
            gates[1].open()
            handles[1].result(WAIT_S)
        finally:
            for each in gates:
                each.open()
    assert read(spark, str(folder)) == [100, 101, 102, 103]
    assert not gates[2].is_reached()
    assert turns._waiting == {}


@pytest.mark.parametrize("first", ["TRUNCATE TABLE {}", "DROP TABLE {}"])
def test_stopped_call_fills_the_table_that_it_has_just_emptied_once(spark, tmp_path, first):
    def fill(name):
        spark.range(100, 102).selectExpr("id", "1 p").write.mode("append").saveAsTable(name)

    def call(stop):
        with patch("embedq.spark.consumers.fence._REFILL_S", 0):
            spark.sql(first.format(earlier))
        spark.sql(first.format(recent.upper()))
        stop()
        names = [earlier, other, f"fence.{recent}", recent]
        return [is_refused(fill, name) for name in names]

    with database(spark):
        earlier, other, recent = (create(spark, "table", tmp_path) for _ in range(3))
        assert in_call(spark, tmp_path, call) == [True, True, False, True]
        assert read(spark, recent) == NEW
