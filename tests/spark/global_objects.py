"""Isolated runs that use global Spark objects. As a program, this tests a Spark Connect URL."""

import sys
import threading
from functools import cache
from pathlib import Path

from embedq import Broker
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


if __name__ == "__main__":
    from pyspark.sql import SparkSession

    client = SparkSession.builder.remote(sys.argv[1]).getOrCreate()
    if hasattr(type(client), "cloneSession"):
        with Broker("q.db", durability="normal") as started:
            check_views(started, client)
            check_settings(started, client, Path.cwd())
    client.stop()
