"""Run the host as a sidecar, so that a CPU-bound application does not slow down its workers."""

import logging
import os
import tempfile
import threading
from pathlib import Path

from embedq import Broker

# Workers import this file again, and inherit the database path through the environment.
os.environ.setdefault("EMBEDQ_PATH", str(Path(tempfile.mkdtemp()) / "squares.db"))
broker = Broker(sidecar=True)
numbers = broker.queue("numbers", int)
squares = broker.queue("squares", int)


@numbers.consumer(pool="process")
def square(number: int) -> None:
    """Square a number in a worker process, which connects directly to the sidecar."""
    squares.put(number * number)


def compute(finished: threading.Event) -> None:
    """Keep the application's GIL busy."""
    total = 0
    while not finished.is_set():
        total += sum(range(1_000))


def main() -> None:
    """Compute in a thread while a worker process handles messages."""
    logging.getLogger("embedq").setLevel(logging.ERROR)
    finished = threading.Event()
    with broker:
        threading.Thread(target=compute, args=(finished,)).start()
        numbers.put_many(range(1, 9))
        print("squares:", sorted(squares.get(60).body for _ in range(8)))
        finished.set()


if __name__ == "__main__":  # required, because workers import this file
    main()
