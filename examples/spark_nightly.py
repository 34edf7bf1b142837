"""A scheduled Spark job that resumes after its last finished step."""

import logging
import tempfile
from pathlib import Path
from zoneinfo import ZoneInfo

from pyspark.sql import SparkSession, functions

from embedq import Broker, RetryPolicy, current_job, step
from embedq.spark import session

logging.getLogger("embedq").setLevel(logging.CRITICAL)
home = Path(tempfile.mkdtemp())
broker = Broker(home / "jobs.db")


def start_spark() -> SparkSession:
    """Return the session. This is called again if the JVM dies."""
    return session("nightly")


def extract(spark: SparkSession, day: str) -> str:
    """Replace a day's orders. A dynamic overwrite keeps the old rows if it is interrupted."""
    print("extracting")
    orders = spark.range(99).selectExpr("id % 3 AS shop", "id AS amount")
    writer = orders.withColumn("day", functions.lit(day)).write.partitionBy("day")
    writer.option("partitionOverwriteMode", "dynamic").mode("overwrite").parquet(f"{home}/orders")
    return f"{home}/orders/day={day}"


def summarize(spark: SparkSession, path: str) -> dict[int, int]:
    """Return the total of each shop. The first attempt fails to demonstrate resuming."""
    print("summarizing, attempt", current_job().attempt)
    if current_job().attempt == 1:
        raise ConnectionError("the warehouse is unavailable")
    totals = spark.read.parquet(path).groupBy("shop").sum("amount")
    return dict(sorted(totals.collect()))


@broker.schedule("0 3 * * *", tz="Europe/Paris", overlap="skip", name="nightly")
@broker.job(
    spark=start_spark,
    timeout="4h",
    retry=RetryPolicy(base="100ms"),
)
def nightly(spark: SparkSession) -> dict[int, int]:
    """Build the daily report."""
    tick = current_job().scheduled_at  # in UTC, whose date can differ from the local one
    if tick is None:
        raise ValueError("this job has no tick; start it through its schedule")
    day = tick.astimezone(ZoneInfo("Europe/Paris")).date()
    path = step("extract", extract, spark, str(day))
    return step("summarize", summarize, spark, path)


with broker:  # A real application calls broker.run() and waits for 03:00.
    print("totals:", broker.jobs.run_schedule("nightly").result(timeout="5m"))
