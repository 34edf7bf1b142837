"""The worker of the `postgres_workers` suite, whose threads compete for the GIL."""

from pathlib import Path

from embedq import Broker

THREADS = 8
broker = Broker()


@broker.job(name="compute", concurrency=THREADS)
def compute(number: int) -> None:
    """Create the file `started-NUMBER`, and run Python code until the file `stop` exists."""
    Path(f"started-{number}").touch()
    while not Path("stop").exists():
        total = 0
        for each in range(1_000_000):
            total += each
