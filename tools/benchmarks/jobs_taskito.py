"""Jobs with results in embedq and taskito, with two worker threads in the producer's process.

taskito always uses `synchronous=NORMAL`, so embedq runs with `durability="normal"` here.
"""

import logging
import threading
from importlib import import_module
from typing import Any

from benchmarks.job_limits import add
from benchmarks.measure import TIMEOUT_S, Case, Run, drain_rate, rate
from embedq import Broker

#: The best size of taskito's claims depends on the machine.
BATCH_SIZES = (4, 16, 64, 256)


def enqueue(run: Run) -> float:
    """Single calls of `enqueue`."""
    broker = Broker(run.path, durability="normal")
    job = broker.job(add)
    try:
        return rate(lambda: job.enqueue(1, 2), run.count(3000))
    finally:
        broker.stop()


def drain(run: Run) -> float:
    """Run a backlog of calls."""
    broker, total = Broker(run.path, durability="normal"), run.count(20_000)
    job = broker.job(add, concurrency=2)
    for n in range(total):
        last = job.enqueue(n, 1)
    with broker:
        per_second = drain_rate(lambda: broker.queue(job.queue).stats().length, total)
        last.result(TIMEOUT_S)
    return per_second


def taskito_queue(run: Run, settings: dict[str, int]) -> tuple[Any, Any]:
    """Return a taskito queue and its task."""
    logging.disable(logging.INFO)  # By default, it logs two lines for each task.
    queue = import_module("taskito").Queue(db_path=str(run.path), workers=2, **settings)
    return queue, queue.task()(add)


def taskito_enqueue(run: Run) -> float:
    """Single calls of `delay`."""
    _, task = taskito_queue(run, {})
    return rate(lambda: task.delay(1, 2), run.count(3000))


def taskito_drain(run: Run, batch_size: int) -> float:
    """Run a backlog of tasks."""
    settings = {"scheduler_poll_interval_ms": 1, "scheduler_batch_size": batch_size}
    (queue, task), total = taskito_queue(run, settings), run.count(2000)
    for n in range(total):
        last = task.delay(n, 1)
    worker = threading.Thread(target=queue.run_worker, daemon=True)
    worker.start()
    try:
        per_second = drain_rate(lambda: total - queue.stats()["completed"], total)
        last.result(timeout=TIMEOUT_S)
    finally:
        queue.shutdown()
        worker.join(TIMEOUT_S)
    return per_second


def taskito_best_drain(run: Run) -> float:
    """The highest rate of all batch sizes, each with a new database."""
    return max(taskito_drain(Run(run.folder / str(n), run.scale), n) for n in BATCH_SIZES)


CASES: dict[str, Case] = {
    "enqueue, normal durability": enqueue,
    "taskito enqueue": taskito_enqueue,
    "jobs, 2 threads, normal durability": drain,
    "taskito, 2 threads, tuned scheduler": taskito_best_drain,
}
RATIOS = [
    ("enqueue, normal durability", "taskito enqueue"),
    ("jobs, 2 threads, normal durability", "taskito, 2 threads, tuned scheduler"),
]
