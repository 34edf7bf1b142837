"""One consumer thread on a queue with `retain=`, compared with a queue without it.

Messages have 200 bytes, jobs add two numbers, and commits are not synced.
"""

from functools import partial

from benchmarks.measure import TIMEOUT_S, Case, Run, Starts
from embedq import Broker

_TOTAL, _BATCH = 20_000, 1000


def _broker(retain: str | None, run: Run) -> Broker:
    broker = Broker(run.path, durability="normal")
    if retain is not None:
        broker.queue("bench", retain=retain)
    return broker


def messages(retain: str | None, run: Run) -> float:
    """Drain a backlog of messages."""
    broker, starts, batch = _broker(retain, run), Starts(), run.count(_BATCH)
    queue = broker.queue("bench")

    @queue.consumer
    def handle(_: bytes) -> None:
        starts.add(1, 2)

    for _ in range(_TOTAL // _BATCH):
        queue.put_many([bytes(200)] * batch)
    with broker:
        return starts.rate(batch * _TOTAL // _BATCH)


def jobs(retain: str | None, run: Run) -> float:
    """Drain a backlog of jobs, and store their results."""
    broker, starts, batch = _broker(retain, run), Starts(), run.count(_BATCH)
    job = broker.job(starts.add, name="add", queue="bench", concurrency=1)
    for _ in range(_TOTAL // _BATCH):
        last = broker.jobs.enqueue_many([job.call(1, 2)] * batch)[-1]
    with broker:
        rate = starts.rate(batch * _TOTAL // _BATCH)
        last.result(TIMEOUT_S)
    return rate


CASES: dict[str, Case] = {
    "messages": partial(messages, None),
    "retained messages": partial(messages, "1h"),
    "jobs": partial(jobs, None),
    "retained jobs": partial(jobs, "1h"),
}
RATIOS = [("retained messages", "messages"), ("retained jobs", "jobs")]
