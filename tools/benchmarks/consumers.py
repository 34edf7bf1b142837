"""Consumer throughput with handlers that do nothing, and put-to-handler latency."""

from collections.abc import Callable
from functools import partial
from importlib import import_module
from queue import SimpleQueue
from statistics import median, quantiles
from time import perf_counter, sleep
from typing import Any

from benchmarks import libraries, producers
from benchmarks.measure import BODY, TIMEOUT_S, Case, Run, drain_rate, rate
from embedq import Broker, Queue

MAX_PASSES = 6


def handle(body: bytes) -> None:
    """Do nothing."""


async def handle_async(body: bytes) -> None:
    """Do nothing."""


def handle_batch(bodies: list[bytes]) -> None:
    """Do nothing."""


def fill(queue: Queue[Any], total: int) -> None:
    """Put `total` messages."""
    for start in range(0, total, 1000):
        queue.put_many([BODY] * min(1000, total - start))


def drain(broker: Broker, total: int) -> float:
    """Fill the queue, then start the broker's consumers and time them."""
    queue = broker.queue("bench")
    fill(queue, total)
    with broker:
        return drain_rate(lambda: queue.stats().length, total)


def in_process(handler: Callable[[bytes], Any], run: Run, prefetch: int | None = None) -> float:
    """One consumer with otherwise default options."""
    broker = Broker(run.path)
    broker.queue("bench").consumer(prefetch=prefetch)(handler)
    return drain(broker, run.count(1000 if prefetch == 1 else 30_000))


def ordered_batches(size: int, run: Run) -> float:
    """One ordering key, in batches of `size`."""
    broker, total = Broker(run.path), run.count(1000 if size == 1 else 30_000)
    queue = broker.queue("bench")
    queue.consumer(batch=size, batch_per_key=size)(handle_batch)
    for start in range(0, total, 1000):
        queue.put_many([BODY] * min(1000, total - start), ordering_key="device")
    with broker:
        return drain_rate(lambda: queue.stats().length, total)


def worker_processes(run: Run) -> float:
    """Two worker processes."""
    return drain(import_module("benchmarks.embedq_app").broker, run.count(60_000))


def huey_processes(run: Run) -> float:
    """Two huey worker processes. huey deletes a task before it runs it, with no ack."""
    app, total = import_module("benchmarks.huey_app"), run.count(3000)
    for _ in range(total):
        app.enqueue(BODY)
    with app.consumer():
        return drain_rate(app.huey.pending_count, total)


def get_and_ack(library: libraries.Library, backlog: int, run: Run) -> float:
    """Get and acknowledge one message at a time.

    Syncing an append is slower than syncing an overwrite, so the passes are repeated until one
    leaves the size of the WAL unchanged. The first pass never counts.
    """

    def wal_bytes() -> int:
        return sum(file.stat().st_size for file in run.folder.rglob("*-wal"))

    count = run.count(backlog // 2)
    with library(run) as operations:
        for number in range(MAX_PASSES):
            operations.put_many(2 * count)
            size = wal_bytes()
            result = rate(operations.get_and_ack, count)
            if number and wal_bytes() == size:
                break
    return result


def latency(run: Run) -> dict[str, float]:
    """Time from the start of `put` to the handler, and of a put without a consumer."""
    broker = Broker(run.path)
    queue, unconsumed = broker.queue("bench"), broker.queue("unconsumed")
    arrivals: SimpleQueue[float] = SimpleQueue()

    @queue.consumer
    def record(_: bytes) -> None:
        arrivals.put(perf_counter())

    deliveries, puts = [], []
    with broker:
        for _ in range(run.count(200)):
            sleep(0.003)
            started = perf_counter()
            queue.put(BODY)
            deliveries.append(1000 * (arrivals.get(timeout=TIMEOUT_S) - started))
            sleep(0.003)
            started = perf_counter()
            unconsumed.put(BODY)
            puts.append(1000 * (perf_counter() - started))
    return {
        "put to handler, p50 ms": median(deliveries),
        "put to handler, p99 ms": quantiles(deliveries, n=100, method="inclusive")[-1],
        "idle put, p50 ms": median(puts),
    }


PEERS = {name: library for name, library in producers.PEERS.items() if name != "sqlite3"}

CASES: dict[str, Case] = {
    "put": producers.CASES["put"],
    "thread consumer": partial(in_process, handle),
    "async consumer": partial(in_process, handle_async),
    "thread consumer, prefetch=1": partial(in_process, handle, prefetch=1),
    "async consumer, prefetch=1": partial(in_process, handle_async, prefetch=1),
    "one key, batches of 1": partial(ordered_batches, 1),
    "one key, batches of 100": partial(ordered_batches, 100),
    "2 worker processes": worker_processes,
    "huey, 2 processes": huey_processes,
    "get + ack": partial(get_and_ack, libraries.embedq, 1000),
    **{f"{name} get + ack": partial(get_and_ack, peer, 1000) for name, peer in PEERS.items()},
    "latency": latency,
}
RATIOS = [
    ("thread consumer", "put"),
    ("async consumer", "put"),
    ("thread consumer, prefetch=1", "put"),
    ("async consumer, prefetch=1", "put"),
    ("one key, batches of 100", "one key, batches of 1"),
    ("2 worker processes", "huey, 2 processes"),
    *(("get + ack", f"{name} get + ack") for name in PEERS),
    ("put to handler, p50 ms", "idle put, p50 ms"),
]
