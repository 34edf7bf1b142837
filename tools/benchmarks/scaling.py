"""The cost of operations at ten times the size."""

import logging
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from time import perf_counter
from typing import Any

from benchmarks.consumers import fill
from benchmarks.measure import BODY, TIMEOUT_S, Case, Run, rate
from embedq import Broker, Queue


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
        return 1000 / rate(broker.stats, 30_000 // queues)


def _elapsed_ms(operation: Callable[[], object]) -> float:
    started = perf_counter()
    operation()
    return 1000 * (perf_counter() - started)


def _drain(queue: Queue[Any], count: int, group: str = "default") -> None:
    for _ in range(count):
        queue.get(timeout=TIMEOUT_S, group=group).ack()


def restart_ms(queues: int, run: Run) -> float:
    """Time the first stats, peek and get of every queue after a restart."""
    names = [f"queue-{number}" for number in range(run.count(queues))]
    with Broker(run.path, durability="normal") as broker:
        for name in names:
            broker.queue(name).put_many([BODY] * 20)

    def use(queue: Queue[Any]) -> None:
        queue.stats()
        queue.peek(30)
        _drain(queue, 1)

    with Broker(run.path, durability="normal") as broker:
        return sum(_elapsed_ms(partial(use, broker.queue(name))) for name in names)


def groups_ms(groups: int, run: Run) -> float:
    """Time the delivery of 20 messages to each group of one queue."""
    names = [f"group-{number}" for number in range(run.count(groups))]
    with Broker(run.path, durability="normal") as broker:
        queue = broker.queue("bench")
        for name in names:
            queue.group(name, start="beginning")
        queue.put_many([BODY] * 20)
        return sum(_elapsed_ms(partial(_drain, queue, 20, name)) for name in names)


def drain_ms(options: Callable[[int], dict[str, Any]], messages: int, run: Run) -> float:
    """Time the delivery of a backlog. `options` returns the put options of each message."""
    with Broker(run.path, durability="normal") as broker:
        queue = broker.queue("bench")
        for number in range(run.count(messages)):
            queue.put(BODY, **options(number))
        return _elapsed_ms(partial(_drain, queue, run.count(messages)))


def limited_ms(keys: int, run: Run) -> float:
    """Time a consumer with limits per key, with ten consecutive messages for each key."""
    with Broker(run.path, durability="normal") as broker:
        queue = broker.queue("bench")
        queue.pause()
        for key in range(run.count(keys)):
            queue.put_many([BODY] * 10, headers={"limit-key": str(key)})

        @queue.consumer(concurrency=4, concurrency_per_key=1, rate_per_key="10/m")
        def handle(_: bytes) -> None:
            pass

        return _elapsed_ms(queue.resume) + _elapsed_ms(partial(queue.join, TIMEOUT_S))


def redrive_ms(letters: int, run: Run) -> float:
    """Time the redrive of all dead letters."""
    logging.getLogger("embedq").setLevel(logging.ERROR)
    with Broker(run.path, durability="normal") as broker:
        queue = broker.queue("bench")
        for _ in range(run.count(letters)):
            queue.put(BODY)
            queue.get(timeout=TIMEOUT_S).reject("benchmark")
        return _elapsed_ms(queue.dead.redrive)


def clients_ms(clients: int, run: Run) -> float:
    """Time 20 puts and gets by each of several connected clients."""
    with Broker(run.path, durability="normal"), ExitStack() as stack:
        brokers = [Broker(run.path, role="client") for _ in range(run.count(clients))]
        queues = [stack.enter_context(broker).queue("bench") for broker in brokers]
        puts = sum(_elapsed_ms(partial(queue.put, BODY)) for queue in queues * 20)
        return puts + sum(_elapsed_ms(partial(_drain, queue, 20)) for queue in queues)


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

#: Total times at a size and at ten times that size. A ratio of 10 is linear.
_TOTALS: list[tuple[str, Callable[[int, Run], float], int]] = [
    ("first use after restart ms, {:,} queues", restart_ms, 100),
    ("fan-out ms, {:,} groups", groups_ms, 20),
    ("drain ms, {:,} ordering keys", partial(drain_ms, lambda n: {"ordering_key": str(n)}), 1000),
    ("drain ms, {:,} delayed messages", partial(drain_ms, lambda _: {"delay": "1ms"}), 1000),
    ("drain ms, {:,} limit keys", limited_ms, 100),
    ("redrive ms, {:,} dead letters", redrive_ms, 500),
    ("put and get ms, {:,} clients", clients_ms, 4),
]
for label, measure, size in _TOTALS:
    CASES.update({label.format(each): partial(measure, each) for each in (size, 10 * size)})
    RATIOS.append((label.format(10 * size), label.format(size)))
