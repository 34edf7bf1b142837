"""The pauses of maintenance and the cost of a start, with 100,000 and 1,000,000 stored rows.

A pause is the longest put of another thread. Its CPU time is that of the whole process during the
put, which does not include the work of a PostgreSQL server. Commits are not synced.
A failed batch has 500 or 5,000 ordering keys. It is one commit, so its expected ratio is 10.
The memory of a start is read from /proc, so that case needs Linux.
"""

import json
import logging
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import median
from zlib import crc32

from benchmarks import postgres_server
from benchmarks.measure import TIMEOUT_S, Case, Run, wait_until
from embedq import Broker
from embedq.broker.core import StoreOnlyTask
from embedq.broker.dispositions import ACK, Disposition, Nack
from embedq.broker.host import open_engine
from embedq.broker.state import Lease, QueueState
from embedq.message import Draft
from embedq.storage.ops import Op, Transaction

SIZES = {"small": 100_000, "large": 1_000_000}
_BATCH, _SQL_BATCH = 1000, 50_000
_DAY_MS = 86_400_000
_RARE_QUEUES = 60
_ROWS_PER_BATCH_KEY = 200
_STARTS = 3
#: Prints the time and the memory that a start needs until a new job has run, and then exits.
_START = """
import json, logging, os, resource, sys, time
from embedq import Broker

def resident_mb():
    with open("/proc/self/statm") as file:
        return int(file.read().split()[1]) * resource.getpagesize() / 1e6

logging.disable(logging.WARNING)
with Broker(":memory:") as other:  # loads the modules
    other.job(lambda: None, name="remind").enqueue().result(300)
broker = Broker(sys.argv[1], durability="normal")
remind = broker.job(lambda: None, name="remind")
before, started = resident_mb(), time.perf_counter()
with broker:
    remind.enqueue().result(300)
    print(json.dumps([1000 * (time.perf_counter() - started), resident_mb() - before]), flush=True)
    if sys.argv[2] == "kill":
        os._exit(0)
"""


class _Clock:
    """The system clock plus an offset."""

    ahead_s = 0.0

    def time(self) -> float:
        return time.time() + self.ahead_s

    def monotonic(self) -> float:
        return time.monotonic() + self.ahead_s


@dataclass
class _InsertResults(Op):
    queue: QueueState
    count: int
    now: int
    call: bytes

    def execute(self, tx: Transaction) -> None:
        first, now, expires = tx.take_seqs(self.count), self.now, self.now + _DAY_MS
        numbers = (
            f"WITH RECURSIVE numbers(n) AS (SELECT CAST({first} AS bigint) UNION ALL "  # noqa: S608
            f"SELECT n+1 FROM numbers WHERE n<{first + self.count - 1}) "
        )
        tx.execute(
            f"{numbers}INSERT INTO job(seq,state,name,queue,enqueued,finished,expires,attempts,"  # noqa: S608
            "priority,crc,body,result) "
            "SELECT n,'succeeded','remind',?,?,?,?,1,0,?,?,? FROM numbers",
            (self.queue.name, now, now, expires, crc32(b"null"), self.call, b"null"),
        )
        tx.execute(
            f"{numbers}INSERT INTO dedup(queue,key,seq,expires) "  # noqa: S608
            "SELECT ?,'key-'||n,n,? FROM numbers",
            (self.queue.id, expires),
        )


class _Host:
    """An engine with the workloads. Each stores `count` rows and returns the step to measure."""

    def __init__(self, location: str) -> None:
        self.clock = _Clock()
        self.engine = open_engine(location, durability="normal", clock=self.clock)
        self.call = Broker(":memory:").job(lambda: None, name="remind").encode((), {})

    def store(
        self, name: str, count: int, draft: Callable[[int], Draft], how: Disposition | None = None
    ) -> None:
        """Put messages, and settle them if `how` is given."""
        engine = self.engine
        queue = engine.queue(name)
        group = engine.group(queue)
        for start in range(0, count, _BATCH):
            drafts = [draft(number) for number in range(start, min(start + _BATCH, count))]
            engine.put_drafts(queue, drafts)
            while how is not None and (leases := engine.claim(group, _BATCH)):
                engine.settle([(lease, how) for lease in leases])

    def store_results(self, name: str, count: int) -> None:
        """Store results and dedup keys that expire in a day. SQL is faster than running jobs."""
        engine = self.engine
        queue = engine.queue(name)
        engine.admin.job_register(name)
        for start in range(0, count, _SQL_BATCH):
            insert = _InsertResults(
                queue, min(_SQL_BATCH, count - start), engine.now_ms(), self.call
            )
            engine.writer.run(StoreOnlyTask(insert))

    def skip_days(self, days: int, *tables: str) -> None:
        """Move the clock, and wait until maintenance has emptied the tables."""
        self.clock.ahead_s += days * _DAY_MS / 1000
        for table in tables:
            query = f"SELECT 1 FROM {table} LIMIT 1"  # noqa: S608
            wait_until(lambda query=query: not self._rows(query))  # type: ignore[misc]

    def _rows(self, query: str) -> Sequence[object]:
        return self.engine.store.query(lambda db: db.execute(query).fetchall())

    def history(self, count: int) -> Callable[[], object]:
        """Save the floors of rarely used queues beside a history, and then delete that history."""
        rare = [f"rare{number}" for number in range(_RARE_QUEUES)]
        for name in rare:
            self.store(name, 1, lambda _: Draft(b""), ACK)
        self.engine.declare("events", {"retain_ms": _DAY_MS})
        self.store("events", count, lambda _: Draft(b"x"), ACK)
        for name in rare:
            self.store(name, 1, lambda _: Draft(b""), ACK)

        def save_and_delete() -> None:
            self.clock.ahead_s += 61
            time.sleep(2.5)  # two maintenance passes
            self.skip_days(2, "delivery")

        return save_and_delete

    def purge(self, count: int) -> Callable[[], object]:
        """Purge waiting messages."""
        self.store("backlog", count, lambda _: Draft(b"x"))
        return partial(self.engine.admin.purge, "backlog")

    def message_expiry(self, count: int) -> Callable[[], object]:
        """Dead-letter messages whose `ttl` has passed."""
        expires = self.engine.now_ms() + _DAY_MS
        self.store("expiring", count, lambda _: Draft(b"x", expires_at_ms=expires))
        return partial(self.skip_days, 2, "msg WHERE expires IS NOT NULL")

    def result_expiry(self, count: int) -> Callable[[], object]:
        """Delete expired results and dedup keys."""
        self.store_results("results", count)
        return partial(self.skip_days, 2, "job", "dedup")

    def deletion(self, count: int) -> Callable[[], object]:
        """Delete a queue with results and dedup keys."""
        self.store_results("retired", count)
        return partial(self.engine.admin.delete_queue, "retired")

    def failed_batch(self, count: int) -> Callable[[], object]:
        """Fail a `batch_per_key` batch that has two messages of each ordering key."""
        engine, keys = self.engine, max(1, count // _ROWS_PER_BATCH_KEY)
        self.store("keyed", 2 * keys, lambda number: Draft(b"x", ordering_key=str(number % keys)))
        group = engine.group(engine.queue("keyed"))
        batch: list[Lease] = []
        while heads := engine.claim(group, _BATCH):
            tails = [(lease.seq, lease.counter, 1) for lease in heads]
            batch += heads
            batch += engine.settle_and_claim(group, (), _BATCH, tails=tails).leases
        return partial(engine.settle, [(lease, Nack(None, 60.0)) for lease in batch])

    def longest_put_ms(self, step: Callable[[], object]) -> tuple[float, float]:
        """Put once per millisecond during `step`. Return the longest time and CPU time."""
        put, done = partial(self.engine.put, self.engine.queue("other")), threading.Event()
        times = [(0.0, 0.0)]

        def produce() -> None:
            while not done.wait(0.001):
                started, cpu = time.perf_counter(), time.process_time()
                put(b"")
                times.append((time.perf_counter() - started, time.process_time() - cpu))

        put(b"")
        producer = threading.Thread(target=produce)
        producer.start()
        try:
            wait_until(lambda: times[1:])
            step()
        finally:
            done.set()
            producer.join()
        elapsed, cpu = zip(*times, strict=True)
        return 1000 * max(elapsed), 1000 * max(cpu)


Measure = Callable[[str, int], dict[str, float]]


def pause(workload: str, location: str, count: int) -> dict[str, float]:
    """Measure the longest put during a workload."""
    host = _Host(location)
    with host.engine:
        elapsed, cpu = host.longest_put_ms(getattr(host, workload.replace(" ", "_"))(count))
    return {"longest put ms": elapsed, "longest put CPU ms": cpu}


def start(location: str, count: int) -> dict[str, float]:
    """Measure new processes, after a clean stop and after a kill, with delayed keyed jobs."""
    host = _Host(location)
    due = host.engine.now_ms() + 30 * _DAY_MS
    draft = partial(Draft, host.call, available_at_ms=due)
    with host.engine:
        host.store("remind", count, lambda number: draft(ordering_key=f"{number:08}"))
    results: dict[str, float] = {}
    for name, ending in (("after a stop", "stop"), ("after a kill", "kill")):
        command = [sys.executable, "-c", _START, location, ending]
        # The first process only provides the ending that the next one starts from.
        lines = [subprocess.check_output(command, timeout=TIMEOUT_S) for _ in range(1 + _STARTS)]
        times, memory = zip(*map(json.loads, lines[1:]), strict=True)
        results |= {f"ms {name}": median(times), f"MB {name}": median(memory)}
    return results


@contextmanager
def _database(store: str, path: Path) -> Iterator[str]:
    with ExitStack() as stack:
        is_file = store == "SQLite"
        yield os.fspath(path) if is_file else stack.enter_context(postgres_server.database())


def both_sizes(case: str, store: str, measure: Measure, run: Run) -> dict[str, float]:
    """Measure each size in a new database."""
    logging.getLogger("embedq").setLevel(logging.ERROR)
    results: dict[str, float] = {}
    for size in sorted(SIZES, reverse=not run.is_reversed):
        with _database(store, run.folder / f"{size}.db") as location:
            values = measure(location, run.count(SIZES[size]))
        results |= {f"{case}: {name}, {size}": value for name, value in values.items()}
    return results


_PAUSES = ("history", "purge", "message expiry", "result expiry", "deletion", "failed batch")
_MEASURES: dict[str, Measure] = {name: partial(pause, name) for name in _PAUSES} | {"start": start}
CASES: dict[str, Case] = {
    f"{store}, {name}": partial(both_sizes, f"{store}, {name}", store, measure)
    for store in ("SQLite", "PostgreSQL")
    for name, measure in _MEASURES.items()
}
_VALUES = (
    "longest put ms",
    "longest put CPU ms",
    *(f"{unit} after a {ending}" for ending in ("stop", "kill") for unit in ("ms", "MB")),
)
RATIOS = [
    (f"{case}: {name}, large", f"{case}: {name}, small") for case in CASES for name in _VALUES
]
