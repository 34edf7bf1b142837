"""A process of test_streams.py: `python stream_worker.py DATABASE [SETTINGS_JSON]`.

With settings, it declares a stream, and writes the pid of each JVM to the file `jvm`.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

from embedq import Broker
from embedq.spark import session


def declare(broker: Broker, settings: dict[str, str]) -> None:
    from embedq.spark import read_stream, write_stream

    def start_spark():
        spark = session("stream", master="local[2,2]", **settings)
        Path("jvm").write_text(str(spark.sparkContext._gateway.proc.pid))
        return spark

    @broker.stream(spark=start_spark)
    def copy(spark):
        rows = read_stream(spark, broker.queue("clicks"), schema="id long", group="copy")
        return write_stream(rows, broker.queue("paid"), checkpoint="checkpoint")


if __name__ == "__main__":
    application = Broker(sys.argv[1])
    for argument in sys.argv[2:]:
        declare(application, json.loads(argument))
    application.run()
