"""The cost of stored logs and of options. The first two cases also run on older checkouts."""

import logging
import re
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path
from statistics import median
from time import process_time
from typing import Any

from benchmarks.measure import Case, Run, drain_rate, rate
from embedq import Broker

log = logging.getLogger("benchmark")
#: Enqueues and runs jobs in one thread. Only the difference between two sizes is used.
PROGRAM = """
import sys
from embedq import Broker
from embedq.workers.claiming import prefetch
prefetch.PREFETCH_S = prefetch.HOLD_S = 60  # otherwise the slowdown would reduce the batches
broker = Broker(sys.argv[1], durability="normal")
job = broker.job(lambda a, b: a + b, name="add")
total = int(sys.argv[3])
if sys.argv[2] == "enqueue":
    for n in range(total):
        job.enqueue(n, 2)
    broker.stop()
else:
    broker.queue("add").put_many([b'{"job":"add","args":[1,2]}'] * total)
    broker.run(burst=True)
"""


def instructions(kind: str, run: Run) -> float:
    """Return jobs per million instructions, which `valgrind` counts for the whole process."""

    def measure(total: int) -> int:
        options = "--tool=cachegrind --cache-sim=no --cachegrind-out-file=/dev/null".split()
        program = [sys.executable, "-c", PROGRAM, f"{total}.db", kind, str(total)]
        command = ["valgrind", *options, *program]
        report = subprocess.run(
            command, cwd=run.folder, capture_output=True, text=True, check=True
        )
        return int(re.findall(r"I\s+refs:\s+([\d,]+)", report.stderr)[-1].replace(",", ""))

    small, large = run.count(2000), run.count(2000) + run.count(8000)
    return 1e6 * (large - small) / (measure(large) - measure(small))


def three_records(a: int, b: int) -> int:
    """A job that logs."""
    log.info("adding %d and %d", a, b)
    log.info("checking the sum")
    log.info("done")
    return a + b


def drain(function: Callable[[int, int], int], options: dict[str, Any], run: Run) -> float:
    """Drain a backlog of jobs on one thread."""
    broker, total = Broker(run.path), run.count(20_000)
    job = broker.job(function, name="add", **options)
    for start in range(0, total, 1000):
        broker.jobs.enqueue_many([job.call(1, 2)] * min(1000, total - start))
    with broker:
        return drain_rate(lambda: broker.queue("add").stats().length, total)


def drain_to_file(run: Run) -> float:
    """Like `drain`, with the records in a log file instead of the database."""
    handler = logging.FileHandler(Path(run.folder, "jobs.log"), encoding="utf-8")
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(name)s %(message)s"))
    log.addHandler(handler)
    log.setLevel(logging.INFO)
    return drain(three_records, {}, run)


def drain_discarded(run: Run) -> float:
    """Like `drain`, with records that are created and then discarded."""
    log.addHandler(logging.NullHandler())
    log.setLevel(logging.INFO)
    return drain(three_records, {}, run)


def enqueue(call: Callable[[Any, int], object], run: Run) -> float:
    """Enqueue one call at a time. `call` takes the job and the number of the call."""
    broker, numbers = Broker(run.path), count()
    job = broker.job(three_records, name="add")
    try:
        return rate(lambda: call(job, next(numbers)), run.count(1500))
    finally:
        broker.stop()


def enqueue_cpu(run: Run) -> dict[str, float]:
    """Return the CPU time of one enqueue. Short turns expose all variants to the same load."""
    broker, size = Broker(run.path, durability="normal"), run.count(200)
    job = broker.job(three_records, name="add")
    variants: dict[str, Callable[[], object]] = {
        "CPU µs, no options": partial(job.enqueue, 1, 2),
        "CPU µs, delay": partial(job.using(delay="1h").enqueue, 1, 2),
        "CPU µs, delay and using()": lambda: job.using(delay="1h").enqueue(1, 2),
    }
    samples: dict[str, list[float]] = {name: [] for name in variants}
    try:
        for _ in range(run.count(40)):
            for name, call in variants.items():
                started = process_time()
                for _ in range(size):
                    call()
                samples[name].append(1e6 * (process_time() - started) / size)
    finally:
        broker.stop()
    return {name: median(times) for name, times in samples.items()}


CASES: dict[str, Case] = {
    "jobs per million instructions": partial(instructions, "run"),
    "enqueues per million instructions": partial(instructions, "enqueue"),
    "jobs without records": partial(drain, three_records, {}),
    "3 records, discarded": drain_discarded,
    "3 records, to a file": drain_to_file,
    "3 records, stored": partial(drain, three_records, {"job_logs": "info"}),
    "enqueue": partial(enqueue, lambda job, n: job.enqueue(n, 2)),
    "delayed enqueue": partial(enqueue, lambda job, n: job.using(delay="1h").enqueue(n, 2)),
    "CPU time of an enqueue": enqueue_cpu,
    "debounced enqueue": partial(  # the calls replace each other under 100 keys
        enqueue, lambda job, n: job.using(unique_key=str(n % 100), debounce="1h").enqueue(n, 2)
    ),
}
RATIOS = [
    ("3 records, stored", "jobs without records"),
    ("3 records, stored", "3 records, discarded"),
    ("3 records, stored", "3 records, to a file"),
    ("CPU µs, delay", "CPU µs, no options"),
    ("CPU µs, delay and using()", "CPU µs, no options"),
    ("debounced enqueue", "enqueue"),
    ("debounced enqueue", "delayed enqueue"),
]
