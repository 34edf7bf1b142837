"""The application of the host chaos test. Its worker processes log each number they handle.

It is configured through CHAOS_FOLDER, CHAOS_WORKERS and CHAOS_PLANTED, because its workers also
import this module. Tests must not import it, so that planted faults stay in its processes.
"""

from __future__ import annotations

import os
import time
from pathlib import Path

from embedq import Broker, Delivery, RetryPolicy, StaleLease
from tests.reliability.harness.chaos_faults import plant

FOLDER = Path(os.environ["CHAOS_FOLDER"])

plant(os.environ.get("CHAOS_PLANTED", ""))
broker = Broker(FOLDER / "app.db", grace="20s")
numbers = broker.queue("numbers", int, max_crashes=0, max_attempts=None)
_out = os.open(FOLDER / "out", os.O_WRONLY | os.O_CREAT | os.O_APPEND)


def log(what: str, delivery: Delivery[int]) -> None:
    """Append an unbuffered log entry."""
    os.write(_out, f"{what} {delivery.body} {delivery.seq} {os.getpid()}\n".encode())


@numbers.consumer(
    pool="process",
    concurrency=int(os.environ["CHAOS_WORKERS"]),
    retry=RetryPolicy(None, base=0, cap=0),
)
def work(number: int, delivery: Delivery[int]) -> None:
    """Handle a number, and ack every third one explicitly."""
    log("start", delivery)
    time.sleep(0.001)
    if number % 3:
        log("end", delivery)
        return
    log("acking", delivery)
    try:
        delivery.ack()
    except StaleLease:
        log("stale", delivery)
    else:
        log("acked", delivery)


if __name__ == "__main__":
    broker.run()
