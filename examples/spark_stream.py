"""Receive sales from another program, sum them in a supervised stream, and save the totals.

`python3 tools/dev.py demo --spark` installs Spark and runs this program. Each run writes to a new
temporary directory.
"""

import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.streaming.query import StreamingQuery

from embedq import Broker
from embedq.spark import read_stream, session

#: A client that needs only a socket. It publishes each line of its input with the PHPMQ protocol.
CLIENT = """
import socket, sys
with socket.create_connection(("127.0.0.1", int(sys.argv[1]))) as server:
    for body in sys.stdin.buffer.read().splitlines():
        server.sendall(b"H0100102P01%029d%sP02%029d%s" % (5, b"sales", len(body), body))
"""


@dataclass
class Sale:
    """The JSON body of a message."""

    shop: str
    cents: int


home = Path(tempfile.mkdtemp(prefix="embedq-demo-"))
broker = Broker(home / "shop.db")
sales = broker.queue("sales", Sale)
listener = broker.listen("phpmq://127.0.0.1:0")
saved: dict[str, int] = {}


def start_spark() -> SparkSession:
    """Return the session. embedq calls this again if the JVM dies."""
    return session("sales")


@broker.job(spark=start_spark, name="save")
def save(spark: SparkSession, cents: dict[str, int]) -> None:
    """Replace the table of totals, so that a repeated call changes nothing."""
    table = spark.createDataFrame(list(cents.items()), "shop string, cents long")
    table.write.mode("overwrite").parquet(str(home / "totals"))
    saved.update(cents)


def enqueue_save(batch: DataFrame, _number: int) -> None:
    """Pass the totals so far to the job. The key keeps the calls in order."""
    save.using(ordering_key="totals").enqueue({row[0]: row[1] for row in batch.collect()})


@broker.stream(spark=start_spark)
def totals(spark: SparkSession) -> StreamingQuery:
    """Start the query. embedq calls this again after a failure or a restart."""
    rows = read_stream(spark, sales, group="totals", malformed="invalid").where("invalid IS NULL")
    writer = rows.groupBy("shop").sum("cents").writeStream.outputMode("complete")
    writer = writer.option("checkpointLocation", str(home / "checkpoint"))
    return writer.foreachBatch(enqueue_save).start()


def publish(bodies: list[str]) -> None:
    """Send messages from another process."""
    command = [sys.executable, "-c", CLIENT, str(listener.address[1])]
    subprocess.run(command, input="\n".join(bodies), text=True, check=True)  # noqa: S603


def wait_for_total(cents: int) -> None:
    """Wait until the job has saved this total, and print the table."""
    while sum(saved.values()) != cents:
        if (status := broker.streams.status("totals")).state == "failed":
            raise SystemExit(status.last_error)
        time.sleep(0.1)
    print("saved totals:", ", ".join(f"{shop} {total}" for shop, total in sorted(saved.items())))


orders = ['{"shop": "north", "cents": 250}', '{"shop": "south", "cents": 100}'] * 50
with broker:
    print("a client sends 100 sales and an invalid message while Spark starts", flush=True)
    publish([*orders, "not JSON"])
    wait_for_total(17_500)

    print("the stream is restarted, and the client sends 100 more sales", flush=True)
    broker.streams.restart("totals")
    while broker.streams.status("totals").starts == 1:
        time.sleep(0.1)
    publish(orders)
    wait_for_total(35_000)
print(f"the table is in {home / 'totals'}")
