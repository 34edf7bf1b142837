"""Driver for test_cluster.py: `python -m tests.spark.cluster FOLDER`, in its own namespaces.

Connects with the code of the Spark guide, and runs each stage on the cluster. FOLDER/results.json
receives each stage's result or traceback, and a journal of what the program did without Spark.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import sys
import traceback
from pathlib import Path

from pyarrow import parquet
from pyspark import TaskContext
from pyspark.sql import functions as f

from embedq.errors import InvalidOption
from embedq.ipc import keys
from embedq.spark import read, read_stream, run_query, write, write_stream
from embedq.spark.pipelines import archive, redrive, replay, report, triage
from tests.docs.markdown import ROOT, blocks
from tests.ipc.tcp import key_variable, make_keys
from tests.spark import machines

ORDERS = 300
SCHEMA = "number long, total long"


def run_guide():
    """Execute the guide's example, and return its variables."""
    section = (ROOT / "docs" / "spark.md").read_text().split("\n## Running on a cluster\n")[1]
    variables = {}
    exec(next(blocks(section)).text, variables)
    return variables


def take(queue):
    """Yield each available delivery."""
    while deliveries := queue.get_many(20):
        yield from deliveries


def consume(queue):
    bodies = []
    for delivery in take(queue):
        bodies.append(delivery.body)
        delivery.ack()
    return bodies


def archived(folder):
    """Read the rows of an archive's dataset without Spark."""
    files = sorted(folder.glob("batch=*/*.parquet"))
    return [row for file in files for row in parquet.ParquetFile(file).read().to_pylist()]


class Stages:
    """The stages, which run in the order of `NAMES`."""

    NAMES = (
        "produce source stream errors unshared_archive shared_archive "
        "settle history report triage replay redrive sink"
    ).split()

    def __init__(self, folder, guide):
        self.local, self.shared = folder / "local", folder / "shared"
        self.broker, self.spark = guide["broker"], guide["spark"]
        self.orders, self.options, self.rows = guide["orders"], guide["options"], guide["rows"]
        self.audit, self.originals = self.broker.queue("audit"), self.broker.queue("originals")

    def remote(self, queue):
        connection = {name: self.options[name] for name in ("endpoint", "keys")}
        return queue.spark_options(**connection, path=None)

    def produce(self):
        journal = [{"number": n, "total": n * 7 % 200} for n in range(ORDERS)]
        self.orders.put_many(journal)
        self.audit.put_many(journal)
        self.originals.put_many(journal)
        return journal

    def source(self):
        machine = f.udf(lambda: socket.gethostname(), "string", useArrow=False)  # noqa: PLW0108
        split = read(self.spark, self.options, schema=SCHEMA, maxRecordsPerPartition=100)
        found = split.select(f.struct("*").alias("order"), machine().alias("machine")).collect()
        self.rows.explain(extended=True)
        return {
            "guide": [row.asDict() for row in self.rows.collect()],
            "split": [row.order.asDict() for row in found],
            "machines": sorted({row.machine for row in found}),
        }

    def sink(self):
        """Copy the orders, and kill the executor that reaches the last one first.

        This stage is the last, so that no time is spent on the executor's replacement.
        """

        def kill_executor(number):
            if number == ORDERS - 1 and TaskContext.get().attemptNumber() == 0:
                os.kill(int(os.environ["JVM_PID"]), signal.SIGKILL)
            return True

        copies = self.broker.queue("copies")
        rows = read(self.spark, self.remote(self.originals), schema=SCHEMA, minPartitions=2)
        survives = f.udf(kill_executor, "boolean", useArrow=False)
        write(rows.where(survives("number")), self.remote(copies))
        return consume(copies)

    def stream(self):
        streamed, lake = self.broker.queue("streamed"), str(self.shared / "lake")
        rows = read_stream(self.spark, self.options, schema=SCHEMA, startingOffsets="earliest")
        once, checkpoints = {"availableNow": True}, self.shared / "checkpoints"
        target = self.remote(streamed)
        query = run_query(
            lambda: write_stream(rows, target, checkpoint=checkpoints / "queue", trigger=once)
        )
        query.explain(extended=True)
        writer = rows.writeStream.option("checkpointLocation", str(checkpoints / "lake"))
        run_query(lambda: writer.trigger(**once).start(lake))
        files = [row.asDict() for row in self.spark.read.parquet(lake).collect()]
        return {"queue": consume(streamed), "parquet": files}

    def errors(self):
        def error_of(options):
            try:
                self.spark.read.format("embedq").options(**options).load().collect()
            except Exception as error:  # noqa: BLE001
                return str(error)
            return ""

        keys.new_pair(self.local / "keys", "unauthorized")
        unauthorized = str(self.local / "keys" / "unauthorized.secret")
        missing = str(self.local / "not-there" / "shop.db")
        return {
            "unauthorized": error_of({**self.options, "keys": unauthorized}),
            "missing": error_of({"path": missing, "subscribe": "orders"}),
        }

    def archive_audit(self, folder):
        return archive(self.spark, self.remote(self.audit), folder, include="messages", group="a")

    def unshared_archive(self):
        try:
            outcome = self.archive_audit(self.local / "archive")
        except InvalidOption as error:
            outcome = str(error)
        return {"outcome": outcome, "stored": self.audit.stats().stored}

    def shared_archive(self):
        result = self.archive_audit(self.shared / "audit")
        bodies = [json.loads(row["body"]) for row in archived(self.shared / "audit" / "messages")]
        return {"rows": result.rows, "bodies": bodies, "stored": self.audit.stats().stored}

    def settle(self):
        journal = []
        for delivery in take(self.orders):
            dead = delivery.body["number"] % 50 == 0
            if dead:
                delivery.reject("unknown customer")
            else:
                delivery.ack()
            outcome = "dead" if dead else "acked"
            journal.append({"id": str(delivery.id), "outcome": outcome, "body": delivery.body})
        return journal

    def history(self):
        archive(self.spark, self.options, self.shared / "orders", minPartitions=2)
        return [[row["id"], row["outcome"]] for row in archived(self.shared / "orders/history")]

    def report(self):
        result = report(self.spark, self.shared / "orders", self.local / "report")
        return {"deliveries": result.deliveries, "page": "orders" in result.page.read_text()}

    def triage(self):
        self.causes = triage(self.spark, self.options, minPartitions=2)
        return [[cause.message, cause.letters] for cause in self.causes]

    def replay(self):
        again = self.broker.queue("again")
        replay(self.spark, self.options, self.remote(again), dead=True)
        return consume(again)

    def redrive(self):
        redrive(self.spark, self.options, self.orders, [self.causes[0].fingerprint])
        return consume(self.orders)


def main(folder):
    with machines.cluster(folder):
        # The workers are already running, so only Spark can pass the variable to the executors.
        key_folder = make_keys(folder / "local" / "keys", "executors")
        os.environ["QUEUE_KEYS"] = key_variable(key_folder, "executors")
        stages, results = Stages(folder, run_guide()), {}
        with stages.broker, stages.spark:
            for name in stages.NAMES:
                try:
                    results[name] = getattr(stages, name)()
                except Exception:  # noqa: BLE001 - the test reports every failed stage
                    results.setdefault("failures", {})[name] = traceback.format_exc()
                (folder / "results.json").write_text(json.dumps(results))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
