"""Driver for test_jvm_death.py: `python jvm_death.py DATABASE SETTINGS_JSON`."""

from __future__ import annotations

import json
import os
import signal
import sys
import threading

from embedq import Broker, Delivery
from embedq.spark import session
from embedq.telemetry.events import Notice


def main(path: str, settings: dict[str, str]) -> None:
    """Kill the JVM while a job of each queue runs in it.

    The waits include the start of a JVM, so they have no limit. The test detects a hang.
    """
    from pyspark import SparkContext
    from pyspark.sql import SparkSession

    jvm_pids: list[int] = []

    def factory() -> SparkSession:
        spark = session("jvm-death", master="local[2,4]", **settings)
        gateway = SparkContext._gateway
        assert gateway is not None
        jvm_pids.append(gateway.proc.pid)
        return spark

    broker = Broker(path)
    lost: list[str] = []

    def note(notice: Notice) -> None:
        lost.append(str(notice.fields["queue"]))

    broker.on("spark_lost", note)
    inside, ends = threading.Barrier(3), threading.Semaphore(0)
    attempts: list[tuple[str, int]] = []
    first = {"a", "b"}

    def handle(body: str, spark: SparkSession, delivery: Delivery[str]) -> None:
        attempts.append((body, delivery.attempt))
        if body in first:
            first.discard(body)
            inside.wait()
            # This job runs entirely in the JVM, so only the blocked call sees the kill.
            spark.range(1 << 60, numPartitions=2).selectExpr("sum(id * id % 7)").collect()
            raise AssertionError("the job should run until the JVM is killed")
        assert spark.range(10).count() == 10
        ends.release()

    for name in ("a", "b"):
        broker.queue(name, str).consumer(spark=factory)(handle)
    with broker:
        for name in ("a", "b"):
            broker.queue(name, str).put(name)
        inside.wait()
        os.kill(jvm_pids[0], signal.SIGKILL)
        for _ in range(2):
            ends.acquire()
    json.dump(
        {"attempts": sorted(attempts), "lost": sorted(lost), "made": len(set(jvm_pids))},
        sys.stdout,
    )


if __name__ == "__main__":
    main(sys.argv[1], json.loads(sys.argv[2]))
