"""The cost of operations at ten times the size."""

from functools import partial

from benchmarks.consumers import fill
from benchmarks.measure import BODY, Case, Run, rate
from embedq import Broker


def memory_put(backlog: int, run: Run) -> float:
    """Put into an in-memory broker that has a backlog."""
    with Broker(":memory:") as broker:
        queue = broker.queue("bench")
        fill(queue, run.count(backlog))
        return rate(lambda: queue.put(BODY), run.count(2000))


def stats_ms(queues: int, run: Run) -> float:
    """Time `broker.stats()` with one message in each queue."""
    with Broker(run.path, durability="normal") as broker:
        for number in range(run.count(queues)):
            broker.queue(f"queue-{number}").put(BODY)
        return 1000 / rate(broker.stats, 3)


CASES: dict[str, Case] = {
    ":memory: put, backlog 10,000": partial(memory_put, 10_000),
    ":memory: put, backlog 100,000": partial(memory_put, 100_000),
    "stats ms, 300 queues": partial(stats_ms, 300),
    "stats ms, 3,000 queues": partial(stats_ms, 3000),
}
RATIOS = [
    (":memory: put, backlog 100,000", ":memory: put, backlog 10,000"),
    ("stats ms, 3,000 queues", "stats ms, 300 queues"),
]
