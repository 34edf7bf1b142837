"""The outbox relay: its rate on a backlog, its memory, its latency and its idle CPU time."""

import sqlite3
import sys
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from statistics import median
from time import perf_counter, process_time, sleep
from typing import Any

from benchmarks.measure import BODY, TIMEOUT_S, Case, Run, rate, wait_until
from embedq import Broker
from embedq.outbox.relay import _POLL_S

Connect = Callable[[], Any]
Database = Callable[[Run], AbstractContextManager[Connect]]


@contextmanager
def sqlite(run: Run) -> Iterator[Connect]:
    """Yield a function that connects to a new SQLite database in WAL mode."""
    connect = partial(sqlite3.connect, run.folder / "application.db", timeout=TIMEOUT_S)
    with closing(connect()) as connection:
        connection.execute("PRAGMA journal_mode=WAL")
    yield connect


@contextmanager
def postgresql(_run: Run) -> Iterator[Connect]:
    """Yield a function that connects to a new PostgreSQL server."""
    import psycopg  # noqa: PLC0415

    sys.path.append(str(Path(__file__).parents[2]))
    from tests import postgres  # noqa: PLC0415

    helper: Any = postgres
    if (programs := helper.find_programs()) is None:
        raise SystemExit("initdb was not found; install PostgreSQL, or pass --only='put|SQLite'")
    with helper.Server(programs) as server:
        yield partial(psycopg.connect, server.create_database())


def put(run: Run) -> float:
    """Put one message per call, without an outbox."""
    with Broker(run.path) as broker:
        return rate(partial(broker.queue("bench").put, BODY), run.count(2000))


def _backlog(run: Run, connect: Connect, count: int) -> Broker:
    broker = Broker(run.path)
    broker.outbox(connect).create_table()
    queue = broker.queue("bench")
    with closing(connect()) as connection:
        for start in range(0, count, 5000):
            queue.put_many([BODY] * min(5000, count - start), transaction=connection)
            connection.commit()
    queue.stats()
    return broker


def _drain(broker: Broker, connect: Connect, count: int) -> float:
    """Run the relay until all rows are stored and deleted, and return the seconds."""
    queue, started = broker.queue("bench"), perf_counter()
    with broker, closing(connect()) as connection:
        wait_until(lambda: queue.stats().put == count)
        wait_until(
            lambda: not connection.execute("SELECT 1 FROM embedq_outbox LIMIT 1").fetchall()
        )
        return perf_counter() - started


def drain(database: Database, run: Run) -> float:
    """Relay a backlog."""
    count = run.count(100_000)
    with database(run) as connect:
        return count / _drain(_backlog(run, connect, count), connect, count)


def memory(size: int, run: Run) -> float:
    """Return the peak of Python's allocations, in MB, while a backlog is relayed."""
    count = run.count(size)
    with sqlite(run) as connect:
        broker = _backlog(run, connect, count)
        tracemalloc.start()
        _drain(broker, connect, count)
        return tracemalloc.get_traced_memory()[1] / 1e6


def latency(database: Database, run: Run, *, is_local: bool = False) -> float:
    """Return the median milliseconds from the start of a commit to the start of its handler.

    Unless `is_local`, the producer has its own broker, so the relay finds the rows by polling.
    """
    broker, samples = Broker(run.path), []
    handled: SimpleQueue[float] = SimpleQueue()
    job = broker.job(lambda: handled.put(perf_counter()), name="bench")
    with database(run) as connect, closing(connect()) as connection:
        broker.outbox(connect).create_table()
        if not is_local:
            producer = Broker(run.path)
            producer.outbox(connect)
            job = producer.job(lambda: None, name="bench")
        with broker:
            for number in range(count := run.count(100)):
                sleep((1 + number / count) * _POLL_S)  # evenly spaced between two polls
                job.using(transaction=connection).enqueue()
                started = perf_counter()
                connection.commit()
                samples.append(handled.get(timeout=TIMEOUT_S) - started)
    return 1000 * median(samples)


def idle(database: Database, run: Run) -> float:
    """Return the CPU time of a process with an idle relay, in percent of one core."""
    broker = Broker(run.path)
    with database(run) as connect:
        broker.outbox(connect).create_table()
        with broker:
            wait_until(broker.backend.admin.outbox_reports)
            sleep(min(1, run.scale))
            used, started = process_time(), perf_counter()
            sleep(10 * run.scale)
            return 100 * (process_time() - used) / (perf_counter() - started)


CASES: dict[str, Case] = {
    "put": put,
    "relay from SQLite": partial(drain, sqlite),
    "relay from PostgreSQL": partial(drain, postgresql),
    "peak MB, 20,000 rows in SQLite": partial(memory, 20_000),
    "peak MB, 200,000 rows in SQLite": partial(memory, 200_000),
    "commit to handler ms, SQLite": partial(latency, sqlite),
    "commit to handler ms, PostgreSQL": partial(latency, postgresql),
    "commit to handler ms, SQLite, one broker": partial(latency, sqlite, is_local=True),
    "commit to handler ms, PostgreSQL, one broker": partial(latency, postgresql, is_local=True),
    "idle CPU %, SQLite": partial(idle, sqlite),
    "idle CPU %, PostgreSQL": partial(idle, postgresql),
}
RATIOS = [
    ("relay from SQLite", "put"),
    ("relay from PostgreSQL", "put"),
    ("peak MB, 200,000 rows in SQLite", "peak MB, 20,000 rows in SQLite"),
]
