"""Which writes a stopped call may make, and which code belongs to that call."""

import asyncio
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from unittest.mock import Mock

import pytest

from embedq import (
    Batch,
    Broker,
    Delivery,
    JobCancelled,
    JobFailed,
    current_job,
    step,
    wait_for,
)
from embedq.spark import cancel_job
from tests.polling import wait_until
from tests.spark import stopped_writes
from tests.spark.handlers import ONCE, WAIT_S, declare, in_new_thread
from tests.spark.stopped_writes import OLD, database, ids, in_call, is_refused


class Table:
    """A folder with the rows `OLD`."""

    def __init__(self, spark, path):
        self._spark, self._path = spark, str(path)
        spark.range(20, numPartitions=1).write.parquet(self._path)

    def overwrite(self):
        self._spark.range(100, 101, 1, 1).write.mode("overwrite").parquet(self._path)

    def is_protected(self):
        return is_refused(self.overwrite)

    def ids(self):
        return ids(self._spark.read.schema("id long").parquet(self._path))


@pytest.fixture
def table(spark, tmp_path):
    return Table(spark, tmp_path / "table")


def test_every_way_to_write_is_refused(spark, tmp_path):
    stopped_writes.check_refusals(spark, tmp_path)


def test_stopped_call_finishes_a_swap_and_drops_its_own_tables(spark, tmp_path):
    stopped_writes.check_cleanup(spark, tmp_path)


def test_stopped_call_begins_no_swap(spark, tmp_path):
    def call(stop):
        spark.sql("CREATE TABLE own (id long) USING parquet")
        spark.sql("DROP TABLE dropped")
        stop()
        spark.sql("ALTER TABLE own RENAME TO fresh")
        spark.sql("ALTER TABLE staging RENAME TO dropped")
        return is_refused(spark.sql, "ALTER TABLE live RENAME TO old")

    with database(spark):
        for name in ("live", "staging", "dropped"):
            spark.sql(f"CREATE TABLE {name} (id long) USING parquet")
        assert in_call(spark, tmp_path, call)


def test_stopped_call_finishes_a_swap_that_begins_with_a_drop(spark, tmp_path):
    def call(stop):
        spark.sql("DROP TABLE IF EXISTS old")
        stop()
        spark.sql("ALTER TABLE live RENAME TO old")
        spark.sql("ALTER TABLE staging RENAME TO live")
        return is_refused(spark.sql, "TRUNCATE TABLE live")

    with database(spark):
        for name in ("old", "live", "staging"):
            spark.sql(f"CREATE TABLE {name} (id long) USING parquet")
        assert in_call(spark, tmp_path, call)
        assert {row.tableName for row in spark.sql("SHOW TABLES").collect()} == {"old", "live"}


def test_write_is_refused_if_its_mode_cannot_be_read(spark, tmp_path, table, monkeypatch):
    from py4j.protocol import Py4JError

    error = Py4JError("An error occurred while calling o1.curmode")  # also means a lost session
    monkeypatch.setattr("embedq.spark.consumers.writes.save_mode", Mock(side_effect=error))
    assert in_call(spark, tmp_path, lambda stop: stop() and table.is_protected())


@pytest.mark.long
def test_connect_has_the_same_rules(run_module, connect_url):
    run_module("stopped_writes", connect_url)


def test_stopped_call_does_not_own_the_tables_of_its_retry(spark, tmp_path):
    from pyspark.errors import AnalysisException

    names = ("staging", "later", "failed")

    def retry():
        for name in names:
            spark.sql(f"CREATE TABLE {name} (id long) USING parquet")

    def call(stop):
        spark.sql("CREATE TABLE staging (id long) USING parquet")
        spark.sql("USE fence")
        spark.sql("ALTER TABLE staging RENAME TO orders")
        with pytest.raises(AnalysisException):
            spark.range(1).write.partitionBy("missing").saveAsTable("failed")
        writer = spark.range(1).writeTo("later")
        stop()
        assert is_refused(writer.create)
        may_retry.set()
        retried.result(WAIT_S)
        return [is_refused(spark.sql, f"DROP TABLE {name}") for name in names]

    with database(spark), ThreadPoolExecutor(1) as pool:
        may_retry = threading.Event()
        retried = pool.submit(lambda: may_retry.wait(WAIT_S) and retry())
        assert in_call(spark, tmp_path, call) == [True] * 3


@pytest.mark.parametrize("stop", ["timeout", "grace", "cancel_job", "purge"])
def test_stopped_batch_consumer_cannot_write(spark, path, table, stop):
    broker, started, result = Broker(path), threading.Event(), Future()
    queue = broker.queue("tables", retry=ONCE)

    @queue.consumer(spark=lambda: spark, batch=2, timeout=1 if stop == "timeout" else None)
    def load(batch: Batch[int]) -> None:
        token = batch.deliveries[0].cancelled
        started.set()
        result.set_result(token.wait(WAIT_S) and table.is_protected())

    message = queue.put(1)
    with broker:
        assert started.wait(WAIT_S)
        if stop == "grace":
            broker.stop(grace=0)
        elif stop == "cancel_job":
            assert cancel_job(message.id)
        elif stop == "purge":
            queue.purge()
        assert result.result(WAIT_S)
    assert table.ids() == OLD


@pytest.mark.long
def test_client_asks_the_host_for_its_lease(spark, location, table, monkeypatch):
    monkeypatch.setattr("embedq.ipc.host.session_manager._LEASE_CHECK_S", WAIT_S)
    monkeypatch.setattr("embedq.ipc.client.engine._REFRESH_TIMEOUT_S", WAIT_S)
    with Broker(location) as host, Broker(location, role="client") as client:
        result = Future()

        @client.job(name="load", spark=lambda: spark)
        def load() -> None:
            host.get_job(current_job().id).cancel(force=True)
            result.set_result(table.is_protected())

        load.enqueue()
        assert result.result(WAIT_S)
    assert table.ids() == OLD


@pytest.mark.long
def test_threads_belong_to_the_call_until_it_ends_and_functions_until_they_end(
    spark, tmp_path, table
):
    ended, may_serve, served = threading.Event(), threading.Event(), Future()

    def after_the_call():
        assert ended.wait(WAIT_S)
        return table.is_protected(), pool.submit(table.is_protected).result(WAIT_S)

    def serve():
        served.set_result(may_serve.wait(WAIT_S) and not table.is_protected())

    def call(stop):
        threading.Thread(target=serve, daemon=True).start()
        stop()
        assert in_new_thread(table.is_protected)
        assert asyncio.run(asyncio.to_thread(table.is_protected))

    def unaware_call(stop):
        stop()  # the call ends before anything has noticed the lost lease
        return pool.submit(after_the_call)

    with ThreadPoolExecutor(2) as pool:
        in_call(spark, tmp_path, call)
        late = in_call(spark, tmp_path, unaware_call)
        ended.set()
        assert late.result(WAIT_S) == (True, True)
        assert table.ids() == OLD
        may_serve.set()
        assert served.result(WAIT_S)
        assert not pool.submit(table.is_protected).result(WAIT_S)
        ended.clear()
        late = in_call(spark, tmp_path, lambda _: pool.submit(after_the_call))
        ended.set()
        assert late.result(WAIT_S) == (False, False)
    assert table.ids() == [100]


@pytest.mark.long
def test_foreach_batch_belongs_to_the_call(spark, tmp_path, table):
    (landing := tmp_path / "landing").mkdir()
    (landing / "line").write_text("x")
    results = []

    def call(stop):
        def write(_rows, _number):
            stop()
            results.append(table.is_protected())

        stream = spark.readStream.text(str(landing)).writeStream.foreachBatch(write)
        stream.trigger(once=True).start().awaitTermination()

    in_call(spark, tmp_path, call)
    spark.streams.resetTerminated()
    assert (results, table.ids()) == ([True], OLD)


def test_consumer_writes_while_its_ack_is_committed_and_afterwards(
    spark, path, table, monkeypatch
):
    with Broker(path) as broker:
        queue, refusals, settle = broker.queue("tables"), [], broker.backend.settle

        def settle_and_write(_, pairs):
            monkeypatch.undo()
            stale = settle(pairs)
            refusals.append(table.is_protected())
            return stale

        @queue.consumer(spark=lambda: spark)
        def load(_: int, delivery: Delivery) -> None:
            monkeypatch.setattr(type(broker.backend), "settle", settle_and_write)
            delivery.ack()
            refusals.append(table.is_protected())

        queue.put(1)
        wait_until(lambda: len(refusals) == 2, WAIT_S)
    assert (refusals, table.ids()) == ([False, False], [100])


def test_compensation_writes(spark, path, table):
    with Broker(path) as broker:

        @broker.job(name="publish", spark=lambda: spark)
        def publish() -> None:
            try:
                wait_for("approved")
            except JobCancelled:
                step("restore", table.overwrite)
                raise

        handle = publish.enqueue()
        wait_until(lambda: handle.status().state == "suspended", WAIT_S)
        handle.cancel(cleanup=True)
        wait_until(lambda: handle.status().state == "cancelled", WAIT_S)
    assert table.ids() == [100]


@dataclass(frozen=True)
class Declined(Exception):
    code: int


def test_frozen_error_keeps_its_type_in_a_call_and_its_pool(spark, path):
    def fail():
        raise Declined(spark.range(1).count())

    with Broker(path) as broker, ThreadPoolExecutor(1) as pool:
        run = declare(broker, lambda: spark)
        with pytest.raises(JobFailed) as failure:
            run(lambda _: pool.submit(fail).result())
    assert "Declined" in str(failure.value)
    assert "FrozenInstanceError" not in str(failure.value)
