"""The cost of a job's limits, for the job itself and for the other jobs in its queue."""

import sys
import time
from functools import partial
from typing import Any

from benchmarks.measure import Case, Run, Starts, drain_rate
from embedq import Broker
from embedq.message import draft
from embedq.payload import JSON

_BATCH = 1000


def add(a: int, b: int) -> int:
    """Return a result to store."""
    return a + b


def put_calls(broker: Broker, calls: list[tuple[str, str | None]]) -> None:
    """Store calls, each with a job name and an optional limit key."""
    backend = broker.backend
    drafts = [
        draft(
            f'{{"job":"{name}","args":[{n},1]}}'.encode(),
            JSON,
            None if key is None else {"embedq-job": name, "limit-key": key},
        )
        for n, (name, key) in enumerate(calls)
    ]
    for start in range(0, len(drafts), _BATCH):
        backend.put_drafts(backend.declare("work", {}), drafts[start : start + _BATCH])


def drain(broker: Broker, names: list[str], *, keys: int = 0, blocked: int = 0) -> float:
    """Drain one call per name with two threads.

    The calls have `keys` different limit keys. `blocked` calls remain because of a limit.
    """
    queue = broker.queue("work")
    put_calls(broker, [(name, str(n % keys) if keys else None) for n, name in enumerate(names)])
    with broker:
        return drain_rate(lambda: queue.stats().length - blocked, len(names) - blocked)


def one_job(run: Run, *, keys: int = 0, **limits: Any) -> float:  # noqa: ANN401
    """A job with its own queue. Without `keys`, the worker computes the limit keys."""
    broker = Broker(run.path)
    broker.job(add, name="add", queue="work", concurrency=2, **limits)
    return drain(broker, ["add"] * run.count(40_000), keys=keys)


def shared_queue(run: Run, *, exhausted: bool = False, **limits: Any) -> float:  # noqa: ANN401
    """A queue in which every hundredth call belongs to a job with `limits`."""
    broker = Broker(run.path)
    broker.job(add, name="add", queue="work", concurrency=2)
    broker.job(add, name="limited", queue="work", **limits)
    names = ["add" if n % 100 else "limited" for n in range(run.count(40_000))]
    return drain(broker, names, blocked=names.count("limited") - 1 if exhausted else 0)


def with_quota(run: Run, *, keys: int = 0, cost: Any = None, **values: Any) -> float:  # noqa: ANN401
    """Like `one_job`, under a quota with capacity."""
    broker = Broker(run.path)
    options = {"quota": broker.quota("vendor", **values), "cost": cost}
    broker.job(add, name="add", queue="work", concurrency=2, **options)
    return drain(broker, ["add"] * run.count(40_000), keys=keys)


def beside_waiting_keys(run: Run, keys: int) -> float:
    """Jobs of one key, while each of `keys` others has used its rate and has a waiting call."""
    broker, keys = Broker(run.path), run.count(keys)
    vendor = broker.quota("vendor", rate_per_key="1/h")
    vendor.set(key="paid", rate="1000000/s")
    starts = Starts()  # `stats` would take longer with more waiting calls
    broker.job(starts.add, name="add", queue="work", concurrency=2, quota=vendor)
    queue = broker.queue("work")
    put_calls(broker, [("add", str(n % keys)) for n in range(2 * keys)])
    with broker:
        while vendor.status().waiting < keys:
            time.sleep(0.5)
        queue.pause()
        put_calls(broker, [("add", "paid")] * (count := run.count(20_000)))
        queue.resume()
        return drain_rate(lambda: keys + count - len(starts.times), count)


_per_key = partial(one_job, concurrency_per_key=1, limit_key=lambda a, _: a)
_fair = partial(one_job, fair=True, limit_key=lambda a, _: a)
CASES: dict[str, Case] = {
    "jobs, 2 threads": one_job,
    "concurrency_per_key=1, distinct keys": partial(_per_key, keys=sys.maxsize),
    "concurrency_per_key=1, keys from the worker": _per_key,
    "fair=True, 10 keys": partial(_fair, keys=10),
    "fair=True, 10,000 keys": partial(_fair, keys=10_000),
    "rate with capacity": partial(one_job, rate="1000000/s", keys=1),
    "quota with a rate": partial(with_quota, rate="1000000/s", keys=1),
    "quota with a rate, costs from the worker": partial(
        with_quota, rate="1000000/s", cost=lambda _, b: b
    ),
    "quota with concurrency_per_key=1, distinct keys": partial(
        with_quota, concurrency_per_key=1, keys=sys.maxsize
    ),
    "quota beside 1,000 waiting keys": partial(beside_waiting_keys, keys=1_000),
    "quota beside 100,000 waiting keys": partial(beside_waiting_keys, keys=100_000),
    "jobs beside an unlimited job": shared_queue,
    "jobs beside an exhausted rate": partial(shared_queue, exhausted=True, rate="1/h"),
    "jobs beside a rate with capacity": partial(shared_queue, rate="100000/s"),
    "jobs beside a concurrency limit": partial(shared_queue, concurrency_per_key=1),
}
RATIOS = [
    ("concurrency_per_key=1, distinct keys", "jobs, 2 threads"),
    ("concurrency_per_key=1, keys from the worker", "jobs, 2 threads"),
    ("fair=True, 10 keys", "jobs, 2 threads"),
    ("fair=True, 10,000 keys", "jobs, 2 threads"),
    ("quota with a rate", "rate with capacity"),
    ("quota with a rate, costs from the worker", "rate with capacity"),
    ("quota with concurrency_per_key=1, distinct keys", "concurrency_per_key=1, distinct keys"),
    ("quota beside 100,000 waiting keys", "quota beside 1,000 waiting keys"),
    ("jobs beside an exhausted rate", "jobs beside an unlimited job"),
    ("jobs beside a rate with capacity", "jobs beside an unlimited job"),
    ("jobs beside a concurrency limit", "jobs beside an unlimited job"),
]
