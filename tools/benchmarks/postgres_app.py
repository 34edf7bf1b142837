"""The job that the worker processes of the `postgres_route` suite import."""

import os
from time import sleep

from embedq import Broker

PROCESSES = 2
broker = Broker(os.environ["BENCHMARK_URL"], role="client")


@broker.job(name="pid", pool="process", concurrency=PROCESSES)
def pid() -> int:
    """Identify the worker process, slowly enough that the other processes also get jobs."""
    sleep(0.05)
    return os.getpid()
