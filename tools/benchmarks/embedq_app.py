"""The application that embedq's worker processes import. It uses the working directory."""

from embedq import Broker, Queue

broker = Broker("bench.db")
queue: Queue[bytes] = broker.queue("bench")


@queue.consumer(pool="process", concurrency=2)
def handle(body: bytes) -> None:
    """Do nothing."""
