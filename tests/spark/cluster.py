"""Driver for test_cluster.py: `python -m tests.spark.cluster FOLDER SETTINGS_JSON`.

Hosts a queue, reads and writes it from separate executors over TCP, and prints the results.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import Any

from embedq import Broker
from embedq.ipc import keys
from embedq.spark import read_stream, run_query
from tests.ipc.tcp import free_port, make_keys

ROWS = 4_000
RESULTS = 300
MASTER = "local-cluster[2,1,1024]"


def round_trip(spark: Any, options: dict[str, str]) -> dict[str, object]:
    rows = spark.range(0, ROWS, 1, 4).selectExpr("CAST(id AS STRING) AS body")
    rows.write.format("embedq").mode("append").options(**options).save()
    found = spark.read.format("embedq").schema("seq long, body binary").options(**options)
    read = found.option("maxRecordsPerPartition", 1_000).load()
    bodies = {int(bytes(row.body)) for row in read.collect()}
    parents = spark.sparkContext.range(0, 40, 1, 4).map(lambda _: os.getppid()).distinct()
    return {
        "written": len(bodies),
        "whole": bodies == set(range(ROWS)),
        "tasks": read.rdd.getNumPartitions(),
        "executors": sorted(parents.collect()),
    }


def stream_to_parquet(spark: Any, options: dict[str, str], folder: Path) -> int:
    writer = read_stream(spark, options, schema="functions int").writeStream
    writer = writer.option("checkpointLocation", str(folder / "checkpoint"))
    run_query(lambda: writer.trigger(availableNow=True).start(str(folder / "out")))
    return spark.read.parquet(str(folder / "out")).where("functions = 1").count()


def read_error(spark: Any, options: dict[str, str]) -> str:
    try:
        spark.read.format("embedq").options(**options).load().collect()
    except Exception as error:  # noqa: BLE001
        return str(error)
    return ""


def main(folder: Path, settings: dict[str, str]) -> None:
    from embedq.spark import session

    key_folder = make_keys(folder / "keys", "executors")
    keys.new_pair(key_folder, "unauthorized")
    endpoint = f"tcp://127.0.0.1:{free_port()}"
    with Broker(folder / "q.db", endpoint=endpoint, keys=key_folder, role="host") as broker:
        queue = broker.queue("orders")
        remote = {"endpoint": endpoint, "keys": key_folder / "executors.secret", "path": None}
        options = queue.spark_options(**remote)
        spark = session("cluster", master=MASTER, **settings)
        try:
            result = round_trip(spark, options)
            results = broker.queue("results", dict, retain="1d")
            results.put_many([{"file": str(n), "functions": 1} for n in range(RESULTS)])
            given = results.spark_options(startingOffsets="earliest", **remote)
            result["streamed"] = stream_to_parquet(spark, given, folder / "lake")
            result["stored"] = queue.stats().stored
            result["unauthorized"] = read_error(
                spark, {**options, "keys": str(key_folder / "unauthorized.secret")}
            )
            result["elsewhere"] = read_error(
                spark, {"path": str(folder / "not-there" / "q.db"), "subscribe": "orders"}
            )
        finally:
            spark.stop()
    sys.stdout.write(f"{json.dumps(result)}\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]), json.loads(sys.argv[2]))
