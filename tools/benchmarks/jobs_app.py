"""The jobs that embedq's worker processes import. They use the working directory."""

from embedq import Broker

broker = Broker("bench.db")


@broker.job(name="add", pool="process", concurrency=2)
def add(a: int, b: int) -> int:
    """Return a result to store."""
    return a + b
