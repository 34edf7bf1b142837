"""Gathers and suspended jobs, with two worker threads in the host process.

Rates are children per second, from the first enqueue to the combined result. taskito always uses
`synchronous=NORMAL`, so embedq runs with `durability="normal"` in that comparison.
"""

import gc
import threading
from functools import partial
from importlib import import_module
from pathlib import Path
from time import perf_counter, process_time, sleep
from typing import Literal

import embedq
from benchmarks.jobs import identity
from benchmarks.jobs_taskito import BATCH_SIZES, taskito_queue
from benchmarks.measure import TIMEOUT_S, Case, Run
from embedq import Broker, gather, wait_for

_BATCH = 10_000
_LOOPS = ("host", "client", "continue_as")


def plain_jobs(broker: Broker, total: int) -> float:
    """Enqueue calls in batches, and wait until all have run."""
    job = broker.job(identity, queue="work", concurrency=2)
    started = perf_counter()
    for start in range(0, total, _BATCH):
        broker.jobs.enqueue_many(map(job.call, range(start, min(total, start + _BATCH))))
    broker.join(TIMEOUT_S)
    return total / (perf_counter() - started)


def plain(run: Run) -> float:
    """The rate of jobs that have no parent."""
    with Broker(run.path) as broker:
        return plain_jobs(broker, run.count(10_000))


def gather_rate(size: int, run: Run, durability: Literal["full", "normal"] = "full") -> float:
    """One parent in the same queue as its children. Fails unless it is resumed exactly once."""
    broker, total = Broker(run.path, durability=durability), run.count(size)
    runs: list[None] = []
    child = broker.job(identity, queue="work", concurrency=2)

    @broker.job(queue="work")
    def parent() -> int:
        runs.append(None)
        return sum(gather("all", map(child.call, range(total))))

    with broker:
        started = perf_counter()
        result = parent.enqueue().result(TIMEOUT_S)
        seconds = perf_counter() - started
    if (result, len(runs)) != (sum(range(total)), 2):
        raise AssertionError(f"the parent returned {result} after {len(runs)} runs")
    return total / seconds


def dbos_children(run: Run) -> float:
    """One DBOS workflow on SQLite that starts child workflows and then reads their results."""
    dbos, total = import_module("dbos").DBOS, run.count(300)
    config = {"name": "bench", "log_level": "ERROR", "run_admin_server": False}
    dbos(config={**config, "system_database_url": f"sqlite:///{run.path}"})
    child = dbos.workflow()(identity)

    def parent() -> int:
        handles = [dbos.start_workflow(child, n) for n in range(total)]
        return sum(handle.get_result() for handle in handles)

    registered = dbos.workflow()(parent)
    dbos.launch()
    try:
        started = perf_counter()
        registered()
        return total / (perf_counter() - started)
    finally:
        dbos.destroy()


def add_all(values: list[int]) -> int:
    """Combine the results of a chord."""
    return sum(values)


def taskito_chord(run: Run, batch_size: int) -> float:
    """One chord."""
    taskito, total = import_module("taskito"), run.count(2000)
    settings = {"scheduler_poll_interval_ms": 1, "scheduler_batch_size": batch_size}
    queue, task = taskito_queue(run, settings)
    combine = queue.task()(add_all)
    worker = threading.Thread(target=queue.run_worker, daemon=True)
    worker.start()
    try:
        task.delay(0, 0).result(timeout=TIMEOUT_S)  # excludes the worker's start-up
        started = perf_counter()
        members = taskito.group(*[task.s(n, 1) for n in range(total)])
        taskito.chord(members, combine.s()).apply(queue).result(timeout=TIMEOUT_S)
        return total / (perf_counter() - started)
    finally:
        queue.shutdown()
        worker.join(TIMEOUT_S)


def taskito_best_chord(run: Run) -> float:
    """The highest rate of all batch sizes, each with a new database."""
    return max(taskito_chord(Run(run.folder / str(n), run.scale), n) for n in BATCH_SIZES)


def resident_mb() -> float:
    """Return the resident memory of this process, on Linux."""
    gc.collect()
    status = Path("/proc/self/status").read_text(encoding="utf-8")
    return int(status.partition("VmRSS:")[2].split()[0]) / 1000


def suspended(run: Run) -> dict[str, float]:
    """The cost of jobs that wait for a signal, and of plain jobs in the same queue."""
    broker, total = Broker(run.path, durability="normal"), run.count(100_000)
    job = broker.job(lambda: wait_for("go", timeout="3d"), name="wait", queue="work")
    with broker:
        broker.wait_until_served()
        alone = plain_jobs(broker, run.count(20_000))
        before, started = resident_mb(), perf_counter()
        for start in range(0, total, 1000):
            broker.jobs.enqueue_many(job.call() for _ in range(min(1000, total - start)))
            broker.join(TIMEOUT_S)
        per_second = total / (perf_counter() - started)
        sleep(min(2, 2 * run.scale))
        cpu, started = process_time(), perf_counter()
        sleep(10 * run.scale)
        idle = 100 * (process_time() - cpu) / (perf_counter() - started)
        growth = resident_mb() - before
        return {
            "suspensions": per_second,
            "100,000 suspended jobs, idle % CPU": idle,
            "100,000 suspended jobs, additional MB": growth,
            "jobs before the suspensions": alone,
            "jobs beside 100,000 suspended jobs": plain_jobs(broker, run.count(20_000)),
        }


def loop_seconds(broker: Broker, total: int, *, continues: bool) -> float:
    """Run one job whose iterations each have a step and a sleep of one millisecond."""

    @broker.job(name=f"loop-{total}-{continues}")
    def loop(start: int) -> None:
        for n in range(start, total):
            embedq.step(f"step-{n}", identity, n)
            embedq.sleep(f"sleep-{n}", 0.001)
            if continues:
                embedq.continue_as(loop.call(n + 1))

    with broker:
        loop.enqueue(total - 1).result(TIMEOUT_S)  # excludes the worker's start-up
        started = perf_counter()
        loop.enqueue(0).result(TIMEOUT_S)
        return perf_counter() - started


def loops(label: str, run: Run) -> dict[str, float]:
    """The seconds of a short and a long loop. A client's host is a sidecar process."""
    return {
        f"seconds for {total:,} iterations, {label}": loop_seconds(
            Broker(run.folder / f"{total}.db", sidecar=label == "client"),
            run.count(total),
            continues=label == "continue_as",
        )
        for total in (100, 1000)
    }


CASES: dict[str, Case] = {
    "10,000 plain jobs": plain,
    "gather of 10,000": partial(gather_rate, 10_000),
    "gather of 100,000": partial(gather_rate, 100_000),
    "DBOS child workflows": dbos_children,
    "gather of 10,000, normal durability": partial(gather_rate, 10_000, durability="normal"),
    "taskito chord, tuned scheduler": taskito_best_chord,
    "suspended jobs": suspended,
    **{f"loops, {label}": partial(loops, label) for label in _LOOPS},
}
RATIOS = [
    ("gather of 10,000", "10,000 plain jobs"),
    ("gather of 100,000", "gather of 10,000"),
    ("gather of 10,000", "DBOS child workflows"),
    ("gather of 10,000, normal durability", "taskito chord, tuned scheduler"),
    ("jobs beside 100,000 suspended jobs", "jobs before the suspensions"),
    *[
        (f"seconds for 1,000 iterations, {label}", f"seconds for 100 iterations, {label}")
        for label in _LOOPS
    ],
]
