"""Isolated runs that use global Spark objects. As a program, this tests a Spark Connect URL."""

import gc
import sys
import threading
from functools import cache
from pathlib import Path

import pytest

from embedq import Broker, JobFailed
from embedq.spark import session
from tests.spark.handlers import MODE, ONCE, WAIT_S, ZONE, declare, in_new_thread


def check_views(broker, spark):
    """Overlapping calls that only use the global session do not read each other's views."""
    staged, days = threading.Barrier(2), spark.range(10)

    @broker.job(name="load", spark=lambda: spark, concurrency=2, retry=ONCE)
    def load(rows: int) -> list[int]:
        spark.range(rows).createOrReplaceTempView("staged")
        days.limit(rows).createOrReplaceTempView("days")
        staged.wait(WAIT_S)
        found = [spark.sql("TABLE staged"), in_new_thread(lambda: spark.read.table("days"))]
        return [len(each.collect()) for each in found]

    handles = [load.enqueue(3), load.enqueue(7)]
    assert [each.result(WAIT_S) for each in handles] == [[3, 3], [7, 7]]
    assert not spark.catalog.tableExists("staged")
    assert not spark.catalog.tableExists("days")


def check_settings(broker, spark, folder):
    """A run's settings apply to global DataFrames, also to one that an earlier run has created."""
    target, at_import = str(folder / "days"), spark.range(3, numPartitions=1)
    lazy = cache(lambda: spark.range(3, numPartitions=1))
    at_import.selectExpr("id", "id AS day").write.partitionBy("day").parquet(target)
    run = declare(broker, lambda: spark, None)
    run(lambda _: lazy().columns)

    def load(own, rows):
        own.conf.set(MODE, "dynamic")
        spark.conf.set(ZONE, "Asia/Tokyo")
        day = rows.join(own.range(1), "id").join(rows.select("id"), "id")
        day.selectExpr("7L AS id", "0 AS day").write.partitionBy("day").parquet(
            target, "overwrite"
        )
        return [own.conf.get(ZONE), rows.selectExpr("hour(timestamp_seconds(0))").first()[0]]

    for rows in (at_import, lazy()):
        assert run(lambda own, rows=rows: load(own, rows)) == ["Asia/Tokyo", 9]
        assert sorted(row.id for row in spark.read.parquet(target).collect()) == [1, 2, 7]
    assert at_import.sparkSession is spark
    assert spark.conf.get(ZONE) != "Asia/Tokyo"


def check_helpers(broker, spark, folder):
    """The `conf`, `catalog`, readers and writers of a global session belong to the run."""
    conf, catalog, udf, sql, streams = (
        spark.conf,
        spark.catalog,
        spark.udf,
        spark.sql,
        spark.streams,
    )
    target = str(folder / "shops")
    (landing := folder / "times").mkdir()
    (landing / "1.csv").write_text("at\n1970-01-01 09:00:00\n")
    reader = spark.read.option("header", True).schema("at timestamp")
    stream = spark.readStream.text(str(landing)).writeStream.format("noop")
    spark.sql("SELECT 1 AS id, 1 AS day").write.partitionBy("day").parquet(target)
    writer = spark.sql("SELECT 2 AS id, 2 AS day").write.partitionBy("day").mode("overwrite")

    def load(own):
        conf.set(ZONE, "Asia/Tokyo")
        own.conf.set(MODE, "dynamic")
        own.range(1).createTempView("staged")
        udf.register("one", lambda: 1, "long")
        writer.format("parquet").save(target)
        stream.start()
        return [
            [own.conf.get(ZONE), conf.get(MODE), len(own.streams.active), len(streams.active)],
            [catalog.tableExists("staged"), sql("TABLE staged").columns],
            reader.option("sep", ";").csv(str(landing)).selectExpr("bigint(at)").first()[0],
        ]

    run = declare(broker, lambda: spark, None)
    for _ in range(2):
        assert run(load) == [["Asia/Tokyo", "dynamic", 1, 1], [True, ["id"]], 0]
    assert sorted(row.id for row in spark.read.parquet(target).collect()) == [1, 2]
    assert conf.get(ZONE) != "Asia/Tokyo"
    assert [catalog.functionExists("one"), streams.active] == [False, []]


def check_cached_session(broker, spark, _folder):
    """A helper that first runs in a call keeps the session of that run."""
    get_spark = cache(session)

    def stage(own):
        get_spark().range(1).createTempView("staged")
        get_spark().conf.set("spark.shop", "north")
        return [get_spark().sql("TABLE staged").columns, own.conf.get("spark.shop")]

    run = declare(broker, lambda: spark, None)
    assert run(stage) == run(stage) == [["id"], "north"]
    get_spark.cache_clear()
    assert run(lambda own: gc.collect() >= 0 and own.range(1).count()) == 1


def check_view_of_a_table(broker, spark, folder):
    """A view that has the plan of a DataFrame reads what runs have written to its table."""

    def append(own):
        own.range(2, numPartitions=1).write.insertInto("stock")
        return own.table("items").count()

    spark.sql(f"CREATE TABLE stock (id long) USING parquet LOCATION '{folder / 'stock'}'")
    try:
        spark.table("stock").createTempView("items")
        run = declare(broker, lambda: spark, None)
        assert [run(append), run(append), spark.table("items").count()] == [2, 4, 4]
    finally:
        spark.sql("DROP TABLE stock")


def check_connect_checkpoint(broker, spark):
    """The server cannot copy a checkpoint to a run, so the error names the remedy."""
    rows = spark.range(1).localCheckpoint()
    with pytest.raises(JobFailed, match="Create the object in the handler"):
        declare(broker, lambda: spark, None)(lambda _: rows.count())


if __name__ == "__main__":
    from pyspark.sql import SparkSession

    client = SparkSession.builder.remote(sys.argv[1]).getOrCreate()
    if hasattr(type(client), "cloneSession"):
        with Broker("q.db", durability="normal") as started:
            check_views(started, client)
            for check in (
                check_settings,
                check_helpers,
                check_cached_session,
                check_view_of_a_table,
            ):
                check(started, client, Path.cwd())
            check_connect_checkpoint(started, client)
    client.stop()
