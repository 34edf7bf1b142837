"""Processes that enqueue single jobs at the same time, as the processes of a web server do.

embedq's producers are clients of a host in another process. huey's producers write to its SQLite
file directly. Both libraries sync each commit, and no worker is running.
"""

import multiprocessing
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from importlib import import_module
from multiprocessing.connection import Connection
from time import perf_counter

from benchmarks.commits import Operation, add
from benchmarks.libraries import require_synced
from benchmarks.measure import Case, Run
from embedq import Broker

PROCESS_COUNTS = {"1 process": 1, "4 processes": 4, "8 processes": 8}
#: The calls of all processes together, in the warm-up and again in the timed phase.
CALLS = 4000
PHASES = ("warm-up", "timed")
HUEY_APP = "benchmarks.jobs_huey_app"

Producer = Callable[[Run], AbstractContextManager[Operation]]


@contextmanager
def embedq_producer(run: Run) -> Iterator[Operation]:
    """Yield a function that enqueues one job through the host."""
    broker = Broker(run.path, role="client")
    try:
        yield partial(broker.job(add, name="add").enqueue, 1, 2)
    finally:
        broker.stop()


@contextmanager
def huey_producer(_run: Run) -> Iterator[Operation]:
    """Yield a function that enqueues one task in the working directory's database."""
    app = import_module(HUEY_APP)
    require_synced("huey", app.huey.storage.conn.execute("PRAGMA synchronous").fetchone()[0])
    yield partial(app.add, 1, 2)


def produce(producer: Producer, run: Run, count: int, parent: Connection) -> None:
    """Enqueue `count` jobs each time that the parent starts a phase."""
    with producer(run) as enqueue:
        for _ in PHASES:
            parent.recv()
            for _ in range(count):
                enqueue()
            parent.send("finished")
        parent.recv()  # An early exit would take CPU time from the other producers.


def run_phase(children: list[Connection]) -> float:
    """Start a phase in all producers, and return the seconds until the last has finished."""
    started = perf_counter()
    try:
        for child in children:
            child.send("start")
        for child in children:
            child.recv()
    except (EOFError, ConnectionError) as error:
        raise RuntimeError("a producer process has failed; see its error above") from error
    return perf_counter() - started


def total_rate(producer: Producer, processes: int, run: Run, backlog: Callable[[], int]) -> float:
    """Return the calls per second of all processes. `backlog` counts the stored jobs."""
    context, count = multiprocessing.get_context("spawn"), run.count(CALLS // processes)
    children: list[Connection] = []
    with ExitStack() as stack:
        for _ in range(processes):
            ours, theirs = context.Pipe()
            process = context.Process(target=produce, args=(producer, run, count, theirs))
            with theirs:
                process.start()
            children.append(stack.enter_context(ours))
            stack.callback(process.join)
            stack.callback(process.kill)
        seconds = {phase: run_phase(children) for phase in PHASES}
        stored, expected = backlog(), len(PHASES) * processes * count
    if stored != expected:
        raise RuntimeError(
            f"the queue has {stored} jobs; expected {expected}. Check that all producers use "
            "the same database, and that no worker is running"
        )
    return processes * count / seconds["timed"]


def embedq(processes: int, run: Run) -> float:
    """This process is the host, and enqueues nothing itself."""
    with Broker(run.path, role="host") as host:
        queue = host.queue("add")
        host.wait_until_served()
        return total_rate(embedq_producer, processes, run, lambda: queue.stats().length)


def huey(processes: int, run: Run) -> float:
    """This process creates the database before the producers start."""
    app = import_module(HUEY_APP)
    return total_rate(huey_producer, processes, run, app.huey.pending_count)


CASES: dict[str, Case] = {
    f"{name}, {label}": partial(library, processes)
    for label, processes in PROCESS_COUNTS.items()
    for name, library in (("enqueue", embedq), ("huey enqueue", huey))
}
RATIOS = [(f"enqueue, {label}", f"huey enqueue, {label}") for label in PROCESS_COUNTS]
