"""Driver for test_interruptions.py: `python recovery.py SETTINGS_JSON`."""

import json
import sys
from collections import Counter
from contextlib import suppress

from pyspark import SparkContext
from pyspark.sql.functions import col, udf
from pyspark.sql.types import LongType

from embedq import Broker, RetryPolicy, SparkFailed, step
from embedq.spark import session

broker = Broker("q.db")
runs = Counter()
double = udf(lambda number: 2 * number, LongType())


def factory():
    return session(master="local[1]", **json.loads(sys.argv[1]))


def load(spark, event):
    """Ignore any error, as a loop over tables does."""
    runs[event] += 1
    rows = spark.range(2, numPartitions=1).select(double("id"))
    # A function of an earlier context would send its accumulator updates to a closed socket.
    accumulator = double._unwrapped._judf.func().accumulator()
    assert accumulator.id() == spark.sparkContext._javaAccumulator.id()
    if runs[event] == 1 and event == "killed":
        SparkContext._gateway.proc.kill()
        SparkContext._gateway.proc.wait()
    if runs[event] == 1 and event == "stopped by the JVM":
        spark.sparkContext._jsc.stop()
    try:
        with suppress(Exception):
            return [value for (value,) in rows.collect()]
        return []
    finally:
        if event.startswith("stopped"):
            spark.stop()


@broker.job(spark=factory, retry=RetryPolicy(max_attempts=1))
def interrupted(spark, event: str) -> list[int]:
    return step("load", load, spark, event)


def stale(spark) -> None:
    with suppress(Exception):
        spark.range(1).select(column).collect()


factory()
column = col("id")
with broker:
    events = ("killed", "stopped by the job", "stopped by the JVM")
    results = {event: [interrupted.enqueue(event).result(), runs[event]] for event in events}

broker = Broker("stale.db")
id = broker.job(stale, spark=factory).enqueue().id
try:
    broker.run()
except SparkFailed as error:
    status = Broker("stale.db").get_job(id).status()
    results["stale"] = [error.code, status.state, len(status.failures)]
json.dump(results, sys.stdout)
