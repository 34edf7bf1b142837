"""The calls of one client process, whose host is another process on the same machine.

The `get` loops are compared with Redis lists, which need `redis-server`. Both sync each write.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from time import perf_counter

from benchmarks.commits import add
from benchmarks.consumers import fill
from benchmarks.libraries import client_of_idle_host
from benchmarks.measure import BODY, Case, Run, rate
from benchmarks.redis_server import redis_client

#: The calls of all threads or tasks together, in the warm-up and again in the timed phase.
CALLS = 3000


def async_rate(operation: Callable[[], Awaitable[object]], count: int, tasks: int) -> float:
    """Return calls per second. Each task makes `count` warm-up calls and `count` timed calls."""

    async def work() -> None:
        for _ in range(count):
            await operation()

    async def measure() -> float:
        for _ in ("warm-up", "timed"):
            started = perf_counter()
            await asyncio.gather(*(work() for _ in range(tasks)))
        return count * tasks / (perf_counter() - started)

    return asyncio.run(measure())


def put(threads: int, run: Run) -> float:
    """Put one message per call."""
    with client_of_idle_host(run) as broker:
        operation = partial(broker.queue("bench").put, BODY)
        return rate(operation, run.count(CALLS // threads), threads)


def enqueue(threads: int, run: Run) -> float:
    """Enqueue one job per call."""
    with client_of_idle_host(run) as broker:
        operation = partial(broker.job(add).enqueue, 1, 2)
        return rate(operation, run.count(CALLS // threads), threads)


def aput(tasks: int, run: Run) -> float:
    """Put one message per call, on an event loop."""
    with client_of_idle_host(run) as broker:
        operation = partial(broker.queue("bench").aput, BODY)
        return async_rate(operation, run.count(CALLS // tasks), tasks)


def aenqueue(tasks: int, run: Run) -> float:
    """Enqueue one job per call, on an event loop."""
    with client_of_idle_host(run) as broker:
        operation = partial(broker.job(add).aenqueue, 1, 2)
        return async_rate(operation, run.count(CALLS // tasks), tasks)


def get_loop(run: Run, *, forward: bool) -> float:
    """Get and acknowledge one message at a time. With `forward`, also put it to another queue."""
    count = run.count(CALLS // 2)
    with client_of_idle_host(run) as broker:
        source = broker.queue("source")
        target = broker.queue("target")
        fill(source, 2 * count)

        def handle() -> None:
            delivery = source.get()
            if forward:
                target.put(delivery.body)
            delivery.ack()

        return rate(handle, count)


def redis_get_loop(run: Run, *, forward: bool) -> float:
    """The same with Redis, where a message stays in a second list until it is acknowledged."""
    count = run.count(CALLS // 2)
    with redis_client(run.folder) as client:
        client.rpush("source", *[BODY] * (2 * count))

        def handle() -> None:
            body = client.blmove("source", "in progress", timeout=0)
            if forward:
                client.rpush("target", body)
            client.lpop("in progress")

        return rate(handle, count)


CASES: dict[str, Case] = {
    "put": partial(put, 1),
    "put, 8 threads": partial(put, 8),
    "enqueue": partial(enqueue, 1),
    "enqueue, 8 threads": partial(enqueue, 8),
    "aput": partial(aput, 1),
    "aput, 8 tasks": partial(aput, 8),
    "aenqueue": partial(aenqueue, 1),
    "aenqueue, 8 tasks": partial(aenqueue, 8),
    "get + ack": partial(get_loop, forward=False),
    "Redis get + ack": partial(redis_get_loop, forward=False),
    "get + put + ack": partial(get_loop, forward=True),
    "Redis get + put + ack": partial(redis_get_loop, forward=True),
}
RATIOS = [(name, f"Redis {name}") for name in ("get + ack", "get + put + ack")]
PEER_CASES = {peer for _, peer in RATIOS}
