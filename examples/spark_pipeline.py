"""Parse files in worker processes, stream the results to Parquet, and write a report.

    python examples/spark_pipeline.py            # the modules of the standard library
    python examples/spark_pipeline.py FOLDER     # the Python files below a folder

On a cluster, executors connect over TCP with a key (see docs/spark.md#running-on-a-cluster):

    export EMBEDQ_ENDPOINT=tcp://127.0.0.1:5555 EMBEDQ_KEYS=keys
    python examples/spark_pipeline.py --master 'local-cluster[2,1,1024]'
"""

import argparse
import logging
import sysconfig
from pathlib import Path
from typing import Any

from pyspark.sql import functions as f
from spark_pipeline_work import broker, files, results

from embedq.spark import read_stream, run_query, session
from embedq.spark.pipelines import report


def arguments() -> argparse.Namespace:
    """Read the command line."""
    parser = argparse.ArgumentParser()
    parser.add_argument("folder", nargs="?", type=Path)
    parser.add_argument("--master", help="Spark master URL (default: local mode)")
    return parser.parse_args()


def cluster_options() -> dict[str, Any]:
    """Return the options for remote executors, if the broker has a TCP endpoint."""
    if (endpoint := broker.settings.endpoint) is not None:
        keys = Path(broker.settings.keys or "") / "executors.secret"
        return {"endpoint": endpoint, "keys": keys, "path": None}
    return {}


def main() -> int:
    """Run the pipeline; return 1 if a file was lost."""
    args = arguments()
    logging.getLogger("embedq").setLevel(logging.ERROR)  # the report has the dead letters
    home = Path(broker.settings.path).parent
    folder = args.folder or Path(sysconfig.get_path("stdlib"))
    names = sorted(map(str, folder.glob("**/*.py" if args.folder else "*.py")))
    with broker:
        files.put_many(names)
        files.join()
        print(f"{len(names):,} files: {results.stats().stored:,} results,", end=" ")
        print(f"{files.stats().dead} dead letters")

        spark = session("pipeline", master=args.master)
        rows = read_stream(spark, results, group="parquet", **cluster_options())
        writer = rows.writeStream.option("checkpointLocation", str(home / "checkpoint"))
        run_query(lambda: writer.trigger(availableNow=True).start(str(home / "results")))
        table = spark.read.schema(rows.schema).parquet(str(home / "results"))
        [found] = table.agg(f.count("file"), f.sum(table.functions + table.classes)).collect()
        print(f"Parquet: {found[0]:,} rows, {found[1]:,} functions and classes")

        done = report(spark, files.spark_options(**cluster_options()), home / "report")
        print(f"report: {done.deliveries:,} deliveries, {len(done.plots)} plots")
        print(f"open {done.page}")
        return int(found[0] + files.stats().dead != len(names))


if __name__ == "__main__":  # worker processes import this module
    raise SystemExit(main())
