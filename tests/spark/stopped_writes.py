"""Each way to write in a stopped call. As a program, this tests a Spark Connect URL."""

import sys
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch
from uuid import uuid4

from embedq import Broker, StaleLease, current_job
from tests.polling import wait_until
from tests.spark.handlers import ONCE, WAIT_S

OLD = list(range(20))


def in_call(spark, folder, function):
    """Run `function(stop)` in a job. Spark jobs are not cancelled, so any write would succeed."""
    from embedq.spark.consumers import monitor

    broker, result = Broker(folder / f"{uuid4().hex}.db"), Future()

    @broker.job(name="write", spark=lambda: spark, spark_session="shared", retry=ONCE)
    def write() -> None:
        handle = broker.get_job(current_job().id)
        try:
            result.set_result(function(lambda: handle.cancel(force=True)))
        except BaseException as error:  # noqa: BLE001 - the caller raises it
            result.set_exception(error)

    with patch.object(monitor.MONITOR, "_check"), broker:
        write.enqueue()
        return result.result(WAIT_S)


@contextmanager
def database(spark):
    spark.sql("CREATE DATABASE fence")
    spark.sql("USE fence")
    try:
        yield
    finally:
        spark.sql("USE default")
        spark.sql("DROP DATABASE IF EXISTS fence CASCADE")


def is_refused(function, *arguments):
    try:
        function(*arguments)
    except StaleLease:
        return True
    return False


def ids(rows):
    return sorted(row.id for row in rows.collect())


def destructive_ways(spark, path):
    from pyspark.ml import Pipeline
    from pyspark.ml.feature import Tokenizer
    from pyspark.sql.functions import lit

    rows, unwrapped_sql = spark.range(100, 101), type(spark).sql.__wrapped__
    writer = rows.write.mode("overwrite")
    ways = {
        **{
            name: lambda name=name: getattr(writer, name)(path)
            for name in ("save", "parquet", "csv", "json", "orc", "text", "xml")
        },
        "jdbc": lambda: writer.jdbc("jdbc:none", "orders"),
        "saveAsTable": lambda: writer.saveAsTable("orders"),
        "insertInto": lambda: rows.write.insertInto("orders", overwrite=True),
        "overwrite": lambda: rows.writeTo("orders").overwrite(lit(True)),
        "overwritePartitions": rows.writeTo("orders").overwritePartitions,
        "replace": rows.writeTo("orders").replace,
        "createOrReplace": rows.writeTo("orders").createOrReplace,
        "merge": rows.mergeInto("orders", lit(True)).whenMatched().delete().merge,
        "stream": lambda: spark.readStream.format("rate").load().writeStream.start(path),
        "ML": lambda: Tokenizer().write().overwrite().save(path),
        "pipeline": lambda: Pipeline(stages=[Tokenizer()]).write().overwrite().save(path),
        "SQL": lambda: spark.sql("INSERT OVERWRITE orders SELECT * FROM {rows}", rows=rows),
        "unwrapped SQL": lambda: unwrapped_sql(spark, "-- empty it\nTRUNCATE TABLE orders"),
        "DROP TABLE": lambda: spark.sql(sqlQuery="DROP TABLE IF EXISTS orders"),
        "DROP DATABASE": lambda: spark.sql("DROP DATABASE fence CASCADE"),
    }
    if hasattr(spark.catalog, "dropTable"):
        ways["dropTable"] = lambda: spark.catalog.dropTable("orders")
        ways["truncateTable"] = lambda: spark.catalog.truncateTable("orders")
        ways["dropDatabase"] = lambda: spark.catalog.dropDatabase("fence", cascade=True)
    return ways


def check_refusals(spark, folder):
    path, row = str(folder / "orders"), spark.range(1, numPartitions=1)
    appends = [
        lambda: row.write.mode("append").saveAsTable("audit"),
        lambda: spark.sql("INSERT INTO audit VALUES (1)"),
        lambda: row.writeTo("log").using("parquet").create(),
    ]

    def call(stop):
        ways = destructive_ways(spark, path)
        spark.range(20).write.mode("overwrite").parquet(path)
        spark.range(20).write.mode("overwrite").saveAsTable("orders")
        spark.sql("CREATE TABLE IF NOT EXISTS orders (id long) USING parquet")
        stop()
        assert all(map(is_refused, appends))
        assert [name for name, way in ways.items() if not is_refused(way)] == []
        try:
            int("not a number")
        except ValueError:
            assert [name for name, way in ways.items() if not is_refused(way)] == []
            assert not any(map(is_refused, appends))
        return ids(spark.read.parquet(path))

    with database(spark):
        spark.sql("CREATE TABLE orders (id long) USING parquet")
        assert in_call(spark, folder, call) == ids(spark.table("orders")) == OLD
        assert (ids(spark.table("audit")), ids(spark.table("log"))) == ([0, 1], [0])


def check_cleanup(spark, folder):
    def call(stop):
        rows = spark.range(20, numPartitions=1).cache()
        rows.createTempView("recent")
        catalog = type(spark.catalog)
        with patch.object(catalog, "tableExists", wraps=spark.catalog.tableExists) as lookup:
            rows.write.saveAsTable("orders_new")
            rows.writeTo("a").using("parquet").create()
            spark.sql("CREATE TABLE fence.B (id long) USING parquet")
            spark.catalog.createTable("c", schema=rows.schema, source="parquet")
        assert lookup.call_count == 4
        spark.sql("CREATE DATABASE scratch")
        spark.sql("USE scratch")
        spark.sql("CREATE TABLE orders (id long) USING parquet")
        spark.sql("CREATE VIEW one AS SELECT 1 AS id")
        spark.catalog.setCurrentDatabase("fence")
        spark.sql("ALTER TABLE fence.c RENAME TO fence.d")
        stop()
        assert is_refused(spark.sql, "DROP TABLE orders")  # its own one is in `scratch`
        rows.unpersist()
        spark.sql("ALTER TABLE orders RENAME TO orders_old")
        spark.sql("ALTER TABLE orders_new RENAME TO orders")
        for name in ("orders_old", "fence.a", "`b`", "IF EXISTS missing", "recent"):
            spark.sql(f"DROP TABLE {name}")
        spark.sql("DROP TABLE IDENTIFIER(:name)", {"name": "d"})
        spark.sql("DROP DATABASE scratch CASCADE")
        spark.sql("DROP DATABASE IF EXISTS scratch CASCADE")

    with database(spark):
        spark.sql("CREATE TABLE orders (id long) USING parquet")
        in_call(spark, folder, call)
        assert [row.tableName for row in spark.sql("SHOW TABLES").collect()] == ["orders"]
        assert ids(spark.table("orders")) == OLD
        assert not spark.catalog.databaseExists("scratch")


def check_swaps_during_cancellation(spark, folder):
    """Connect interrupts any command that has the call's tag, not only Spark jobs."""
    from embedq.spark.consumers.monitor import MONITOR

    def swap():
        for number in range(5):
            spark.sql("ALTER TABLE orders RENAME TO orders_old")
            spark.sql(f"ALTER TABLE new{number} RENAME TO orders")
            spark.sql("DROP TABLE orders_old")

    def call(stop):
        tags, send = [], spark.client.execute_command

        def record_tags(*arguments):
            tags.append(len(spark.getTags()))
            return send(*arguments)

        with patch.object(spark.client, "execute_command", record_tags):
            for number in range(5):
                spark.sql(f"CREATE TABLE new{number} (id long) USING parquet")
        assert tags == [1] * 5  # the inference of a schema must be cancellable
        spark.sql("ALTER TABLE first RENAME TO orders")
        stop()
        with ThreadPoolExecutor(1) as pool:
            swapped = pool.submit(swap)
            wait_until(lambda: MONITOR.jobs[0].interrupt() or swapped.done(), WAIT_S)
        swapped.result()

    with database(spark):
        spark.sql("CREATE TABLE first (id long) USING parquet")
        in_call(spark, folder, call)
        assert [row.tableName for row in spark.sql("SHOW TABLES").collect()] == ["orders"]


if __name__ == "__main__":
    from pyspark.sql import SparkSession

    client = SparkSession.builder.remote(sys.argv[1]).getOrCreate()
    check_refusals(client, Path.cwd())
    check_cleanup(client, Path.cwd())
    check_swaps_during_cancellation(client, Path.cwd())
    client.stop()
