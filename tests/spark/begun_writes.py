"""Each way to write, stopped while its task runs. As a program, this tests a Spark Connect URL."""

import sys
from pathlib import Path
from uuid import uuid4

from embedq import Broker
from embedq.spark import cancel_job, running_jobs
from tests.polling import wait_until
from tests.spark.handlers import MODE, ONCE, WAIT_S
from tests.spark.stopped_writes import database, ids

OLD, NEW = [0, 1], [100, 101]


class Gate:
    """Provides rows whose task waits until `open` is called."""

    def __init__(self, folder):
        self._reached, self._open = (folder / uuid4().hex for _ in range(2))

    def rows(self, spark, first=NEW[0], tasks=1):
        """Return two rows for each task. Only the last task waits."""
        reached, is_open, last = str(self._reached), str(self._open), first + 2 * tasks - 1

        def wait(batches):
            import time
            from pathlib import Path

            for batch in batches:
                if last in batch["id"].to_pylist():
                    Path(reached).touch()
                    while not Path(is_open).exists():
                        time.sleep(0.02)
                yield batch

        rows = spark.range(first, last + 1, numPartitions=tasks).mapInArrow(wait, "id long")
        return rows.selectExpr("id", "1 AS p")

    def is_reached(self):
        return self._reached.exists()

    def wait(self):
        wait_until(self.is_reached, WAIT_S)

    def open(self):
        self._open.touch()


def sql(*statements):
    def run(rows, target):
        rows.createTempView("new")
        for each in statements:
            rows.sparkSession.sql(each.format(target))

    return run


def overwrite(rows):
    return rows.write.mode("overwrite")


def by_partition(mode):
    return lambda rows, target: (
        overwrite(rows).option("partitionOverwriteMode", mode).partitionBy("p").parquet(target)
    )


def dynamic(way):
    def run(rows, target):
        rows.sparkSession.conf.set(MODE, "dynamic")
        way(rows, target)

    return run


def append(rows, target):
    rows.write.mode("append").parquet(target)


def append_by_task(rows, target):
    rows.sparkSession.conf.set("mapreduce.fileoutputcommitter.algorithm.version", "2")
    append(rows, target)


def replace(rows, target):
    overwrite(rows).parquet(target)


CREATE = "CREATE TABLE {} USING parquet AS TABLE new"
#: The kind of the target, the write, and the rows after the stop. With `OLD` or no rows, the write
#: must end although its task still waits.
WAYS = {
    "overwrite": ("folder", replace, NEW),
    "append": ("folder", append, OLD),
    "overwrite of nothing": ("no folder", replace, []),
    "path option": ("folder", lambda rows, t: overwrite(rows).option("path", t).save(), NEW),
    "append that tasks commit": ("folder", append_by_task, OLD + NEW),
    "static partitions": ("partitions", dynamic(by_partition("static")), NEW),
    "dynamic partitions": ("partitions", by_partition("dynamic"), OLD),
    "dynamic without partitions": ("folder", dynamic(replace), NEW),
    "saveAsTable": ("parts", dynamic(lambda rows, t: overwrite(rows).saveAsTable(t)), NEW),
    "insertInto": ("table", lambda rows, t: rows.write.insertInto(t, overwrite=True), NEW),
    "dynamic insertInto": ("parts", dynamic(lambda rows, t: overwrite(rows).insertInto(t)), OLD),
    "INSERT INTO": ("table", sql("INSERT INTO {} TABLE new"), OLD),
    "INSERT OVERWRITE": ("parts", sql("INSERT OVERWRITE {} TABLE new"), NEW),
    "one partition": (
        "parts",
        dynamic(sql("INSERT OVERWRITE {} PARTITION (p=1) SELECT id FROM new")),
        NEW,
    ),
    "directory": ("folder", sql("INSERT OVERWRITE DIRECTORY '{}' USING parquet TABLE new"), NEW),
    "new table": ("no table", sql(CREATE), []),
    "DROP TABLE first": ("table", sql("DROP TABLE {}", CREATE), NEW),
    "TRUNCATE first": ("table", sql("TRUNCATE TABLE {}", "INSERT INTO {} TABLE new"), NEW),
}


def create(spark, kind, folder):
    """Create a target with the rows `OLD`, and return its path or name."""
    name, writer = f"t{uuid4().hex}", spark.range(2, numPartitions=1).selectExpr("id", "1 p").write
    if kind in {"partitions", "parts"}:
        writer = writer.partitionBy("p")
    if kind in {"table", "parts"}:
        writer.saveAsTable(name)
    elif kind in {"folder", "partitions"}:
        writer.parquet(str(folder / name))
    return name if kind in {"table", "parts", "no table"} else str(folder / name)


def read(spark, target):
    if Path(target).is_absolute():
        return ids(spark.read.schema("id long").parquet(target)) if Path(target).exists() else []
    if not spark.catalog.tableExists(target):
        return []
    spark.catalog.refreshTable(target)
    return ids(spark.table(target))


def check_ways(spark, folder, ways):
    from embedq.spark.consumers.monitor import MONITOR

    broker, gates, found = Broker(folder / "q.db", durability="normal"), {}, {}

    @broker.job(name="write", spark=lambda: spark, retry=ONCE)
    def write(spark, name: str, target: str) -> None:
        ways[name][1](gates[name].rows(spark), target)

    with database(spark), broker:
        for name, (kind, _, expected) in ways.items():
            gate, target = gates.setdefault(name, Gate(folder)), create(spark, kind, folder)
            handle = write.enqueue(name, target)
            try:
                gate.wait()
                (job,) = MONITOR.jobs
                assert cancel_job(handle.id)
                job.interrupt()
                assert job.writes.delays_stop() == (NEW[0] in expected), name
                if NEW[0] not in expected:
                    wait_until(lambda: not running_jobs(), WAIT_S)
            finally:
                gate.open()
            wait_until(lambda handle=handle: handle.status().state == "failed", WAIT_S)
            found[name] = read(spark, target)
    assert found == {name: expected for name, (_, _, expected) in ways.items()}


if __name__ == "__main__":
    from pyspark.sql import SparkSession

    client = SparkSession.builder.remote(sys.argv[1]).getOrCreate()
    sample = {name: WAYS[name] for name in ("overwrite", "saveAsTable", "new table")}
    check_ways(client, Path.cwd(), sample | {"append": ("folder", append, OLD + NEW)})
    client.stop()
