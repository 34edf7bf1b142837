"""The cost of operations at ten times the size, and beside removed or unrelated messages."""

import logging
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from time import perf_counter, process_time, time
from typing import Any

from benchmarks.consumers import fill
from benchmarks.measure import BODY, TIMEOUT_S, Case, Run, rate
from embedq import Broker, Empty, Queue
from embedq.broker.host import open_engine
from embedq.clock import VirtualClock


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
        return _elapsed_ms(partial(queue.dead.redrive, all=True))


def clients_ms(clients: int, run: Run) -> float:
    """Time 20 puts and gets by each of several connected clients."""
    with Broker(run.path, durability="normal"), ExitStack() as stack:
        brokers = [Broker(run.path, role="client") for _ in range(run.count(clients))]
        queues = [stack.enter_context(broker).queue("bench") for broker in brokers]
        puts = sum(_elapsed_ms(partial(queue.put, BODY)) for queue in queues * 20)
        return puts + sum(_elapsed_ms(partial(_drain, queue, 20)) for queue in queues)


def removed_get_ms(how: str, run: Run) -> float:
    """Time 100 gets from a queue whose first 5,000 messages were "dropped" or "cancelled"."""
    with Broker(run.path) as broker:
        queue = broker.queue("bench", max_length=1000, when_full="drop_oldest")
        queue.get_many(1)
        for _ in range(5 if how else 0):
            receipts = queue.put_many([BODY] * 1000)
            if how == "cancelled":
                queue.cancel(*[receipt.id for receipt in receipts])
        queue.put_many([BODY] * 1000)
        return _elapsed_ms(partial(_drain, queue, run.count(100)))


def _fill_expiring(broker: Broker, count: int) -> Queue[Any]:
    logging.getLogger("embedq").setLevel(logging.ERROR)
    queue = broker.queue("bench")
    queue.get_many(1)
    for start in range(0, count, 1000):
        queue.put_many([BODY] * min(1000, count - start), ttl="1h")
    return queue


def expired_get_ms(run: Run) -> float:
    """Time `get(timeout=0.2)` behind 15,000 expired messages."""
    clock = VirtualClock(time() - 7200)
    with Broker(run.path, clock=clock) as broker:
        _fill_expiring(broker, run.count(15_000)).put(BODY)
    with Broker(run.path) as broker:
        started = perf_counter()
        with suppress(Empty):
            broker.queue("bench").get(timeout=0.2).ack()
        return 1000 * (perf_counter() - started)


def ttl_put_rate(run: Run) -> float:
    """Measure `put_many` with a ttl in messages per second."""
    with Broker(run.path) as broker:
        count = run.count(40_000)
        return 1000 * count / _elapsed_ms(partial(_fill_expiring, broker, count))


def expiry_rate(run: Run) -> float:
    """Measure the messages per second that expire after a restart, without a consumer."""
    clock, count = VirtualClock(time() - 7200), run.count(40_000)
    with Broker(run.path, clock=clock) as broker:
        _fill_expiring(broker, count)
    started = perf_counter()
    with Broker(run.path) as broker:
        broker.queue("bench").join(TIMEOUT_S)
        return count / (perf_counter() - started)


def idle_pass_ms(age_s: int, run: Run) -> float:
    """Measure the CPU time of a maintenance pass with 60,000 acked, retained messages."""
    clock = VirtualClock()
    with Broker(run.path, durability="normal", clock=clock) as broker:
        broker.queue("bench", retain="1d")
        queue = _fill_expiring(broker, run.count(60_000))
        while queue.get_many(1000, auto_ack=True):
            pass
    clock.advance(age_s)
    with open_engine(run.path, clock=clock, maintenance=False) as engine:
        engine.maintenance.run_once()
        started = process_time()
        for _ in range(100):
            engine.maintenance.run_once()
        return 10 * (process_time() - started)


def list_jobs_ms(others: int, run: Run) -> float:
    """Time the listing of two jobs between which another queue received messages."""
    with Broker(run.path, durability="normal") as broker:
        job = broker.job(lambda: None, name="remind").using(delay="10d")
        job.enqueue()
        fill(broker.queue("bench"), others and run.count(others))
        job.enqueue()
        return 1000 / rate(broker.jobs.list, run.count(500))


CASES: dict[str, Case] = {
    ":memory: put, backlog 10,000": partial(memory_put, 10_000),
    ":memory: put, backlog 100,000": partial(memory_put, 100_000),
    "stats ms, 300 queues": partial(stats_ms, 300),
    "stats ms, 3,000 queues": partial(stats_ms, 3000),
    "100 gets ms, nothing removed": partial(removed_get_ms, ""),
    "100 gets ms, behind 5,000 dropped": partial(removed_get_ms, "dropped"),
    "100 gets ms, behind 5,000 cancelled": partial(removed_get_ms, "cancelled"),
    "get(timeout=0.2) ms, behind 15,000 expired": expired_get_ms,
    "put_many with a ttl": ttl_put_rate,
    "expiry without a consumer": expiry_rate,
    "idle pass CPU ms, retained before their ttl": partial(idle_pass_ms, 0),
    "idle pass CPU ms, retained past their ttl": partial(idle_pass_ms, 7200),
    "list 2 jobs ms, alone": partial(list_jobs_ms, 0),
    "list 2 jobs ms, beside 300,000 messages": partial(list_jobs_ms, 300_000),
}
RATIOS = [
    (":memory: put, backlog 100,000", ":memory: put, backlog 10,000"),
    ("stats ms, 3,000 queues", "stats ms, 300 queues"),
    ("100 gets ms, behind 5,000 dropped", "100 gets ms, nothing removed"),
    ("100 gets ms, behind 5,000 cancelled", "100 gets ms, nothing removed"),
    ("expiry without a consumer", "put_many with a ttl"),
    ("idle pass CPU ms, retained past their ttl", "idle pass CPU ms, retained before their ttl"),
    ("list 2 jobs ms, beside 300,000 messages", "list 2 jobs ms, alone"),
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
