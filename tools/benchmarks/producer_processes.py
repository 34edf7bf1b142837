"""Processes that enqueue single jobs at the same time, as the processes of a web server do.

embedq's producers are clients of a host in another process. huey's producers write to its SQLite
file directly. Both libraries sync each commit.

In the cases "enqueue", no worker is running. In the cases "enqueue and run", two threads of the
benchmark's process run the jobs and store their results. Those cases count completed jobs, because
a library could otherwise raise its rate by starving its workers.
"""

import multiprocessing
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from importlib import import_module
from multiprocessing.connection import Connection
from time import perf_counter

from benchmarks import slow_sync
from benchmarks.commits import Operation, add
from benchmarks.libraries import require_synced
from benchmarks.measure import Case, Run, wait_until
from embedq import Broker

PROCESS_COUNTS = {"1 process": 1, "4 processes": 4, "8 processes": 8}
#: The duration of the warm-up, which grows the WAL, and again of the timed phase.
PHASE_S = 2.0
WORKERS = 2
#: How often huey's idle workers poll. Its default backs off to 10 s.
HUEY_POLL_S = 0.02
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


def wait_for_imports() -> None:
    """Wait for the imports that a client makes in the background a second after it connects.

    Those of eight processes can outlast the warm-up, and would then slow the timed phase down.
    """
    for thread in threading.enumerate():
        if thread.name == "embedq-imports":
            thread.join()


def produce(producer: Producer, run: Run, parent: Connection) -> None:
    """Enqueue until each deadline that the parent sends, and respond with the number of calls.

    The parent ends this process, because an early exit would take CPU time from the others.
    """
    with producer(run) as enqueue:
        parent.send("ready")
        while True:
            deadline = parent.recv()
            calls = 0
            while not calls or perf_counter() < deadline:
                enqueue()
                calls += 1
            wait_for_imports()
            parent.send(calls)


@contextmanager
def producer_pool(producer: Producer, processes: int, run: Run) -> Iterator[list[Connection]]:
    """Start the producers, and yield a connection to each once all are ready."""
    context = multiprocessing.get_context("spawn")
    children: list[Connection] = []
    with ExitStack() as stack:
        for _ in range(processes):
            ours, theirs = context.Pipe()
            process = context.Process(target=produce, args=(producer, run, theirs))
            with theirs:
                process.start()
            children.append(stack.enter_context(ours))
            stack.callback(process.join)
            stack.callback(process.kill)
        try:
            for child in children:
                child.recv()
            yield children
        except (EOFError, ConnectionError) as error:
            raise RuntimeError("a producer process has failed; see its error above") from error


def run_phase(children: list[Connection], seconds: float) -> int:
    """Let all producers enqueue for `seconds`, and return the number of their calls."""
    deadline = perf_counter() + seconds  # all processes of a machine share this clock
    for child in children:
        child.send(deadline)
    return sum(child.recv() for child in children)


def enqueue_rate(
    producer: Producer, processes: int, run: Run, backlog: Callable[[], int]
) -> float:
    """Return the calls per second of all processes. `backlog` counts the stored jobs."""
    seconds = PHASE_S * run.scale
    with producer_pool(producer, processes, run) as children:
        warm_up_calls = run_phase(children, seconds)
        timed_calls = run_phase(children, seconds)
        stored = backlog()
    expected = warm_up_calls + timed_calls
    if stored != expected:
        raise RuntimeError(
            f"the queue has {stored} jobs; expected {expected}. Check that all producers use "
            "the same database, and that no worker is running"
        )
    return timed_calls / seconds


def completion_rate(
    producer: Producer, processes: int, run: Run, completed: Callable[[], int]
) -> float:
    """Return the jobs per second from the first call until the last result is stored.

    `completed` counts the stored results. It is called only after the producers have stopped.
    """
    seconds = PHASE_S * run.scale
    with producer_pool(producer, processes, run) as children:
        warm_up_calls = run_phase(children, seconds)
        wait_until(lambda: completed() >= warm_up_calls)
        started = perf_counter()
        timed_calls = run_phase(children, seconds)
        wait_until(lambda: completed() >= warm_up_calls + timed_calls)
        return timed_calls / (perf_counter() - started)


def embedq_enqueue(processes: int, run: Run) -> float:
    """This process is the host, and enqueues nothing itself."""
    with Broker(run.path, role="host") as host:
        queue = host.queue("add")
        host.wait_until_served()
        return enqueue_rate(embedq_producer, processes, run, lambda: queue.stats().length)


def embedq_enqueue_and_run(processes: int, run: Run) -> float:
    """This process is the host, and runs the jobs."""
    host = Broker(run.path, role="host")
    host.job(add, name="add", concurrency=WORKERS)

    def completed() -> int:
        stats = host.queue("add").stats()
        return stats.put - stats.length - stats.dead

    with host:
        host.wait_until_served()
        return completion_rate(embedq_producer, processes, run, completed)


def huey_enqueue(processes: int, run: Run) -> float:
    """This process creates the database before the producers start."""
    huey = import_module(HUEY_APP).huey
    return enqueue_rate(huey_producer, processes, run, huey.pending_count)


def huey_enqueue_and_run(processes: int, run: Run) -> float:
    """This process runs huey's consumer."""
    huey = import_module(HUEY_APP).huey
    consumer = huey.create_consumer(
        workers=WORKERS, periodic=False, initial_delay=HUEY_POLL_S, max_delay=HUEY_POLL_S
    )
    consumer.start()
    try:
        return completion_rate(huey_producer, processes, run, huey.result_count)
    finally:
        consumer.stop()


WORKLOADS = {
    "enqueue": (embedq_enqueue, huey_enqueue),
    "enqueue and run": (embedq_enqueue_and_run, huey_enqueue_and_run),
}
DISKS = {"": 0, ", 1 ms": 1} if slow_sync.is_supported() else {"": 0}

CASES: dict[str, Case] = {}
RATIOS: list[tuple[str, str]] = []
SYNC_DELAYS: dict[str, float] = {}
for disk, delay_ms in DISKS.items():
    for workload, (ours, theirs) in WORKLOADS.items():
        for label, count in PROCESS_COUNTS.items():
            name = f"{workload}, {label}{disk}"
            peer = f"huey {name}"
            CASES[name] = partial(ours, count)
            CASES[peer] = partial(theirs, count)
            RATIOS.append((name, peer))
            SYNC_DELAYS[name] = delay_ms
            SYNC_DELAYS[peer] = delay_ms
PEER_CASES = {peer for _, peer in RATIOS}
