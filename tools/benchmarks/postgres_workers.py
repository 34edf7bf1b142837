"""Workers with eight threads on PostgreSQL: their rates on each route, and their effect on others.

Each case has a new server, as in the `postgres` suite.
"""

import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from importlib import import_module
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import perf_counter, sleep

from benchmarks import postgres_libraries as libraries
from benchmarks.measure import TIMEOUT_S, Case, Run, Starts, wait_until
from benchmarks.postgres_processes import remote_client, remote_host
from benchmarks.postgres_server import database
from embedq import Broker

_THREADS, _BATCH, _PREFETCH = 8, 1000, 100
#: "host" is the host's own process. A worker reaches its sidecar on the route "socket".
_LOCAL_OR_TCP = ("host", "socket", "tcp")
_ROUTES = (*_LOCAL_OR_TCP, "database")
_APPLICATION = "benchmarks.postgres_computing_app"


def jobs(route: str, prefetch: int | None, run: Run) -> float:
    """Run a backlog of jobs that add two numbers, and store their results."""
    starts, batches, size = Starts(), 15 if prefetch else 6, run.count(_BATCH)
    with ExitStack() as stack:
        url = stack.enter_context(database())
        if route == "host":
            broker = Broker(url, role="host")
        else:
            stack.enter_context(remote_host(url, route))
            broker = stack.enter_context(remote_client(url, route))
        job = broker.job(starts.add, name="add", concurrency=_THREADS, prefetch=prefetch)
        for _ in range(batches):
            last = broker.jobs.enqueue_many([job.call(1, 2)] * size)[-1]
        with broker:
            ran = starts.rate(batches * size)
            last.result(TIMEOUT_S)
    return ran


def median_ms(operation: Callable[[], object], seconds: float) -> float:
    """Return the median duration of calls that are 10 ms apart, like those of web requests."""
    durations: list[float] = []
    deadline = perf_counter() + seconds
    while not durations or perf_counter() < deadline:
        started = perf_counter()
        operation()
        durations.append(perf_counter() - started)
        sleep(0.01)
    return 1000 * median(durations)


def computing_worker(run: Run) -> dict[str, float]:
    """A web process starts first, and hands the lock over to `embedq run` on another machine."""
    with ExitStack() as stack:
        os.environ["EMBEDQ_PATH"] = stack.enter_context(database())
        app, web = import_module(_APPLICATION), Broker()
        stack.callback(web.stop)
        enqueue = partial(web.job(Starts().add, name="add").enqueue, 1, 2)
        web.stats()
        command = [sys.executable, "-m", "embedq", "run", f"{_APPLICATION}:broker"]
        env = {**os.environ, "XDG_RUNTIME_DIR": stack.enter_context(TemporaryDirectory())}
        worker = subprocess.Popen(command, env=env, stdout=subprocess.DEVNULL)
        stack.enter_context(worker)
        stack.callback(worker.terminate)
        stack.callback(Path("stop").touch)
        wait_until(lambda: web.backend.host_pid not in {None, os.getpid()})
        median_ms(enqueue, run.scale)  # warm-up
        idle = median_ms(enqueue, 4 * run.scale)
        stack.callback(app.broker.stop)
        app.broker.jobs.enqueue_many(map(app.compute.call, range(app.THREADS)))
        wait_until(lambda: len(list(run.folder.glob("started-*"))) == app.THREADS)
        busy = median_ms(enqueue, 4 * run.scale)
    return {"enqueue ms, idle worker": idle, "enqueue ms, computing worker": busy}


CASES: dict[str, Case] = {
    **{f"defaults, {route}": partial(jobs, route, None) for route in _ROUTES},
    "procrastinate": partial(libraries.procrastinate, "procrastinate", _THREADS),
    **{f"prefetch=100, {route}": partial(jobs, route, _PREFETCH) for route in _ROUTES},
    "pgqueuer with defaults": partial(libraries.pgqueuer, "pgqueuer with defaults", 10),
    "computing worker": computing_worker,
}
RATIOS = [
    *[(f"defaults, {route}", "procrastinate jobs") for route in _ROUTES],
    *[(f"prefetch=100, {route}", "pgqueuer with defaults jobs") for route in _LOCAL_OR_TCP],
    ("enqueue ms, computing worker", "enqueue ms, idle worker"),
]
