"""Jobs with stored results, steps and idle schedules. Every library syncs each commit."""

import os
import signal
import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from importlib import import_module
from itertools import count
from statistics import median
from time import perf_counter, process_time, sleep, time
from zlib import crc32

from benchmarks import consumers, producers
from benchmarks.measure import TIMEOUT_S, Case, Run, drain_rate, rate
from embedq import Broker, step
from embedq.clock import VirtualClock

CALL = b'{"job":"add","args":[1,2]}'


def store_results(run: Run, total: int) -> None:
    """Create a database that already holds `total` results."""
    with Broker(run.path) as broker:
        broker.backend.admin.job_register("add")
    with closing(sqlite3.connect(run.path)) as db, db:
        db.execute(
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i+1 FROM n LIMIT ?) "
            "INSERT INTO job(seq,state,name,queue,enqueued,started,finished,expires,attempts,"
            "priority,successor,crc,headers,body,result) "
            "SELECT i,'succeeded','add','add',0,0,0,?+i,1,0,NULL,?,NULL,?,? FROM n",
            (total, int(1000 * (time() + 3600)), crc32(b"3"), CALL, b"3"),
        )
        db.execute("UPDATE meta SET value=value+? WHERE key='seq_reserved'", (total,))


def throughput(stored: int, run: Run) -> float:
    """Drain a backlog of jobs with two worker processes."""
    store_results(run, run.count(stored))
    app, total = import_module("benchmarks.jobs_app"), run.count(40_000)
    queue = app.broker.queue("add")
    for start in range(0, total, 1000):
        last = queue.put_many([CALL] * min(1000, total - start))[-1]
    with app.broker:
        per_second = drain_rate(lambda: queue.stats().length, total)
        app.broker.get_job(last.id).result(0)
    return per_second


@contextmanager
def huey_workers(*options: str) -> Iterator[None]:
    """Run huey's consumer with two worker processes."""
    command = [sys.executable, "-m", "huey.bin.huey_consumer", "benchmarks.jobs_huey_app.huey"]
    command += ["--workers=2", "--worker-type=process", "--quiet", "--no-periodic", *options]
    with subprocess.Popen(command, start_new_session=True) as process:
        try:
            yield
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def huey_throughput(run: Run) -> float:
    """Drain a backlog of huey tasks with results."""
    app, total = import_module("benchmarks.jobs_huey_app"), run.count(2000)
    for _ in range(total):
        app.add(1, 2)
    with huey_workers():
        return drain_rate(lambda: total - app.huey.result_count(), total)


def median_ms(call: Callable[[], object], samples: int) -> float:
    """Return the median duration of a call, after one call to warm up."""
    durations = []
    for _ in range(samples + 1):
        sleep(0.003)
        started = perf_counter()
        call()
        durations.append(1000 * (perf_counter() - started))
    return median(durations[1:])


def latency(run: Run) -> float:
    """Time from `enqueue` to the result, with idle worker processes."""
    app = import_module("benchmarks.jobs_app")
    with app.broker:
        return median_ms(lambda: app.add.enqueue(1, 2).result(TIMEOUT_S), run.count(200))


def huey_latency(run: Run) -> float:
    """The same with huey's default polling intervals."""
    app = import_module("benchmarks.jobs_huey_app")
    with huey_workers():
        return median_ms(lambda: app.add(1, 2).get(blocking=True, timeout=60), run.count(15))


def identity(n: int) -> int:
    """Return a step result to store."""
    return n


def batch_rate(kind: str, run: Run, size: int = 1000) -> float:
    """Store `size` calls or messages per commit, while no consumer is running."""
    broker, numbers = Broker(run.path), range(size)
    job, queue = broker.job(identity), broker.queue("plain")
    urgent = job.using(priority=1)
    calls = [job.call(n) for n in numbers]
    bodies = [call.body for call in calls]

    def documents() -> Iterator[object]:
        return ({"job": job.name, "args": [n]} for n in numbers)

    operations = {
        "calls": lambda: broker.jobs.enqueue_many(job.call(n) for n in numbers),
        "json": lambda: queue.put_many(documents()),
        "prepared": lambda: broker.jobs.enqueue_many(calls),
        "bytes": lambda: queue.put_many(bodies),
        "urgent calls": lambda: broker.jobs.enqueue_many(urgent.call(n) for n in numbers),
        "urgent json": lambda: queue.put_many(documents(), priority=1),
    }
    try:
        return size * rate(operations[kind], run.count(40))
    finally:
        broker.stop()


def steps(run: Run) -> float:
    """Consecutive steps of one job in the host process."""
    numbers = count()
    with Broker(run.path) as broker:

        @broker.job
        def workflow() -> float:
            return rate(lambda: step(str(next(numbers)), identity, 1), run.count(1000))

        return workflow.enqueue().result(TIMEOUT_S)


def dbos_steps(run: Run) -> float:
    """Consecutive steps of one DBOS workflow on SQLite."""
    dbos = import_module("dbos").DBOS
    config = {"name": "bench", "log_level": "ERROR", "run_admin_server": False}
    dbos(config={**config, "system_database_url": f"sqlite:///{run.path}"})
    durable = dbos.step()(identity)

    def workflow() -> float:
        return rate(lambda: durable(1), run.count(200))

    registered = dbos.workflow()(workflow)
    dbos.launch()
    try:
        return float(registered())
    finally:
        dbos.destroy()


def idle_schedules(run: Run) -> float:
    """CPU use of the whole process with 1,000 schedules that are not due."""
    broker = Broker(run.path)
    job = broker.job(identity)
    for n in range(1000):
        broker.schedule(f"{n % 60} 3 29 2 *", tz="Europe/Paris", name=str(n), args=[n])(job)
    with broker:
        broker.jobs.schedules()
        broker.wait_until_served()
        sleep(min(1, run.scale))
        cpu, started = process_time(), perf_counter()
        sleep(4 * run.scale)
        return 100 * (process_time() - cpu) / (perf_counter() - started)


def dynamic_schedules(run: Run) -> dict[str, float]:
    """Set one schedule per customer, and enqueue a tick of all of them."""
    clock, total = VirtualClock(), run.count(5000)
    broker = Broker(run.path, clock=clock)
    job, started = broker.job(identity), perf_counter()
    for n in range(total):
        broker.jobs.set_schedule(str(n), job, f"{n % 60} 3 * * *", tz="Europe/Paris", args=[n])
    stored = perf_counter()
    clock.advance(86_400)
    ticks = broker.jobs.scheduler.run_due()
    finished = perf_counter()
    broker.stop()
    return {
        "set_schedule": total / (stored - started),
        "ticks of run-time schedules": ticks / (finished - stored),
    }


def with_job_tables(case: Case, run: Run) -> float | dict[str, float]:
    """Run a benchmark of plain messages on a database that also holds job results."""
    store_results(run, 1000)
    return case(run)


CASES: dict[str, Case] = {
    "jobs, 2 processes": partial(throughput, 0),
    "jobs, 1M stored results": partial(throughput, 1_000_000),
    "huey with results, 2 processes": huey_throughput,
    "enqueue to result, p50 ms": latency,
    "huey enqueue to result, p50 ms": huey_latency,
    "enqueue_many": partial(batch_rate, "calls"),
    "put_many, same JSON": partial(batch_rate, "json"),
    "enqueue_many, prepared calls": partial(batch_rate, "prepared"),
    "put_many, same bytes": partial(batch_rate, "bytes"),
    "enqueue_many, priority": partial(batch_rate, "urgent calls"),
    "put_many, priority": partial(batch_rate, "urgent json"),
    "steps": steps,
    "DBOS steps": dbos_steps,
    "1,000 idle schedules, % CPU": idle_schedules,
    "run-time schedules": dynamic_schedules,
    "put": producers.CASES["put"],
    "put beside jobs": partial(with_job_tables, producers.CASES["put"]),
    "thread consumer": consumers.CASES["thread consumer"],
    "thread consumer beside jobs": partial(with_job_tables, consumers.CASES["thread consumer"]),
}
RATIOS = [
    ("jobs, 2 processes", "huey with results, 2 processes"),
    ("jobs, 1M stored results", "jobs, 2 processes"),
    ("enqueue to result, p50 ms", "huey enqueue to result, p50 ms"),
    ("enqueue_many", "put_many, same JSON"),
    ("enqueue_many, prepared calls", "put_many, same bytes"),
    ("enqueue_many, priority", "put_many, priority"),
    ("steps", "DBOS steps"),
    ("put beside jobs", "put"),
    ("thread consumer beside jobs", "thread consumer"),
]
