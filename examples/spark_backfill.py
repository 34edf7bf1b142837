"""A Spark backfill with one child job per partition, which resumes after kill -9.

Run it with `--kill` to kill the process during the third partition, then run it again.
"""

import logging
import os
import signal
import sys
from datetime import date
from pathlib import Path

from pyspark.sql import SparkSession, functions

from embedq import Broker, gather
from embedq.spark import session

logging.getLogger("embedq").setLevel(logging.ERROR)
DAYS = [date(2027, 1, day) for day in (1, 2, 3, 4)]
TABLE = str(Path("backfill-orders").absolute())
broker = Broker("backfill.db")
loaded: list[str] = []


def start_spark() -> SparkSession:
    """Return the session. This is called again if the JVM dies."""
    return session("backfill")


@broker.job(spark=start_spark, concurrency=1, timeout="1h")
def load(spark: SparkSession, day: date) -> int:
    """Replace one partition. A dynamic overwrite keeps the old rows if it is interrupted."""
    orders = spark.range(100 * day.day).selectExpr("id % 3 AS shop", "id AS amount")
    writer = orders.withColumn("day", functions.lit(day)).write.partitionBy("day")
    writer.option("partitionOverwriteMode", "dynamic").mode("overwrite").parquet(TABLE)
    if "--kill" in sys.argv and day == DAYS[2]:
        print("kill -9 while loading", day, flush=True)
        os.kill(os.getpid(), signal.SIGKILL)
    loaded.append(str(day))
    return orders.count()


@broker.job
def backfill(days: list[date]) -> int:
    """Load all partitions and return the number of rows. The wait occupies no worker."""
    calls = [load.call(day) for day in days]
    return sum(gather("days", calls, timeout="6h"))


# While the backfill is unfinished, the unique key makes this return the existing job.
handle = backfill.using(unique_key="january").enqueue(DAYS)
if (children := handle.status().children) is None:
    print("starting the backfill")
else:
    print(f"resuming after {children.succeeded} of {children.total} partitions")

with broker:
    rows = handle.result(timeout="10m")
    print("loaded in this run:", *sorted(loaded))
    print("rows:", rows, "loaded,", start_spark().read.parquet(TABLE).count(), "in the table")
