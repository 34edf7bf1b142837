"""Spark Connect. The shared JVM is the server, and this file run as a script is the client."""

import logging
import sys
from dataclasses import dataclass
from logging.handlers import BufferingHandler
from pathlib import Path
from queue import SimpleQueue

import pytest

import embedq.spark as eq
from embedq import Broker, Delivery, InvalidOption, RetryPolicy

ONCE = RetryPolicy(max_attempts=1)


@dataclass
class Order:
    id: int
    note: str | None


@pytest.mark.long
@pytest.mark.timeout(600)
def test_reads_writes_streams_jobs_and_pipelines(connect_url, tmp_path):
    from tests import processes

    command = [sys.executable, __file__, connect_url]
    done = processes.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=500)
    assert done.returncode == 0, done.stderr[-4000:]


def check_dataframes(spark, broker):
    orders, copies = broker.queue("orders", Order), broker.queue("copies", Order)
    eq.register(spark)
    eq.write(spark.sql("SELECT 1 id, string(NULL) note"), orders)
    assert eq.read(spark, orders, schema="id long, note string").collect() == [(1, None)]
    stream, checkpoint = eq.read_stream(spark, orders, group="copy"), Path.cwd() / "checkpoint"
    eq.run_query(
        lambda: eq.write_stream(
            stream, copies, checkpoint=checkpoint, trigger={"availableNow": True}
        )
    )
    assert copies.get(0).body == Order(1, None)


def check_jobs(spark, broker):
    jobs, results = broker.queue("jobs", retry=RetryPolicy(9, base=0)), SimpleQueue()
    empty = Path.cwd() / "empty"
    empty.mkdir()

    @jobs.consumer(spark=lambda: spark, timeout="3s")
    def handle(body: int, delivery: Delivery) -> None:
        if delivery.attempt == 1:
            spark.readStream.text(str(empty)).writeStream.format("noop").start().awaitTermination()
        else:
            results.put((spark.streams.active, spark.range(body).count()))

    jobs.put(7)
    assert results.get(timeout=120) == ([], 7)
    assert jobs.stats().dead == 0


def check_sessions(broker, url):
    from pyspark.sql import SparkSession

    zone, landing = "spark.sql.session.timeZone", Path("landing").absolute()
    landing.mkdir()

    def factory():
        spark = eq.session(master=url, **{zone: "Asia/Tokyo"})
        spark.range(2).createOrReplaceTempView("lookup")
        return spark

    @broker.job(
        name="plain",
        spark=lambda: eq.session(master=url, **{zone: "Europe/Paris"}),
        spark_session="shared",
    )
    def plain(spark) -> str:
        return spark.conf.get(zone)

    @broker.job(name="isolated", spark=factory, retry=ONCE)
    def isolated(spark, way: str) -> list:
        assert spark is SparkSession.getActiveSession() is SparkSession.builder.getOrCreate()
        lines = spark.read.text(str(landing))
        lines.createTempView("lines")
        lines.cache() if way == "method" else spark.sql("CACHE TABLE lines")
        found = [spark.conf.get(zone), spark.table("lookup").count(), len(lines.collect())]
        spark.conf.set(zone, "UTC")
        return found

    logging.getLogger("embedq.spark").addHandler(warnings := BufferingHandler(99))
    assert plain.enqueue().result(120) == "Europe/Paris"
    for number, way in enumerate(["method", "statement", "method"], 1):
        (landing / str(number)).write_text("a\n")
        assert isolated.enqueue(way).result(120) == ["Asia/Tokyo", 2, number]
    assert plain.enqueue().result(120) == "Europe/Paris"
    assert sum("REFRESH TABLE" in each.getMessage() for each in warnings.buffer) == 1
    SparkSession.active().client.release_session()  # as the server does with an idle session
    assert plain.enqueue().result(120) == "Europe/Paris"


def check_pipelines(spark, broker):
    from embedq.spark.pipelines import archive, compact, redrive, replay, report, triage
    from tests.spark.archives import committed, timestamp_types

    queue, copies = broker.queue("audit", retain="1d"), broker.queue("audit-copies")
    queue.put_many([b"1", b"2", b"3"])
    queue.get(0).ack()
    queue.get(0).reject("no")
    calls = []
    local = archive(spark, queue, "archive", progress=lambda *counts: calls.append(counts))
    assert (local.batches, local.rows, calls) == (1, 2, [(1, 2)])
    assert timestamp_types("archive") == {"INT64"}
    assert spark.conf.get("spark.sql.parquet.outputTimestampType") == "INT96"

    spark.conf.set("fs.viewfs.mounttable.connect.linkFallback", Path.cwd().as_uri())
    lake = "viewfs://connect/lake"
    done = archive(spark, queue, lake, include="messages", group="lake")
    assert (done.rows, done.offset > 0, queue.group("lake").stats().waiting) == (3, True, 0)
    with pytest.raises(InvalidOption, match="separate folder"):
        archive(spark, queue, lake, include="messages", subscribe="orders")
    assert replay(spark, lake, copies).put == 3
    assert [message.body for message in copies.peek(9)] == [b"1", b"2", b"3"]

    with pytest.raises(InvalidOption, match="default file system"):
        report(spark, "archive", f"{lake}/report")
    written = report(spark, "viewfs://connect/archive", "report")
    assert (written.deliveries, written.page.is_file()) == (2, True)
    (cause,) = triage(spark, queue)
    assert redrive(spark, queue, queue, [cause.fingerprint]) == 1
    compact(spark, "archive", keep="1ms")
    assert committed("archive", "history", "id") == []


if __name__ == "__main__":
    from pyspark.sql import SparkSession

    client = SparkSession.builder.remote(sys.argv[1]).getOrCreate()
    with Broker("q.db") as host:
        check_dataframes(client, host)
        check_jobs(client, host)
        check_pipelines(client, host)
        check_sessions(host, sys.argv[1])
    SparkSession.active().stop()
