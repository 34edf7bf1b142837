"""Calls that wait for their own commit: their rate, WAL pages and, with `--sync-delay`, syncs.

The libraries differ by a few percent, which is less than the drift of a disk between two
processes. Each case therefore runs both libraries in one process, in alternating short blocks.
"""

import sqlite3
from collections.abc import Callable
from contextlib import closing
from functools import partial
from importlib import import_module
from pathlib import Path
from time import perf_counter

from benchmarks import libraries, slow_sync
from benchmarks.measure import Case, Run
from embedq import Broker

#: Enough calls for every WAL to reach its final size, so that no timed sync follows an append.
WARM_UP = 1100
BLOCKS, BLOCK_CALLS = 100, 20
COUNTED_CALLS = 300
WAL_HEADER_BYTES, FRAME_HEADER_BYTES = 32, 24

Operation = Callable[[], object]


def wal_pages(database: Path, operation: Operation, count: int) -> float:
    """Return the mean number of pages that a call appends to the WAL of an idle database."""
    with closing(sqlite3.connect(f"{database.as_uri()}?mode=ro", uri=True)) as reader:
        (page_bytes,) = reader.execute("PRAGMA page_size").fetchone()

        def frames() -> int:
            # Frames from before the last reset of the WAL have other salts than its header.
            log = Path(f"{database}-wal").read_bytes()
            starts = range(WAL_HEADER_BYTES, len(log), FRAME_HEADER_BYTES + page_bytes)
            return sum(log[start + 8 : start + 16] == log[16:24] for start in starts)

        reader.execute("BEGIN")
        reader.execute("SELECT count(*) FROM sqlite_master").fetchone()
        operation()  # the last commit that can reset the WAL while the snapshot is open
        before = frames()
        for _ in range(count):
            operation()
        return (frames() - before) / count


def compare(run: Run, sides: dict[str, tuple[Path, Operation]]) -> dict[str, float]:
    """Measure operations, each of which writes to its own database."""
    order = [(name, operation) for name, (_, operation) in sides.items()]
    for _, operation in order:
        for _ in range(run.count(WARM_UP)):
            operation()
    seconds, syncs = dict.fromkeys(sides, 0.0), dict.fromkeys(sides, 0)
    for _ in range(run.count(BLOCKS)):
        for name, operation in order:
            synced, started = slow_sync.calls(), perf_counter()
            for _ in range(BLOCK_CALLS):
                operation()
            seconds[name] += perf_counter() - started
            syncs[name] += slow_sync.calls() - synced
        order.reverse()
    calls, results = run.count(BLOCKS) * BLOCK_CALLS, {}
    for name, (database, operation) in sides.items():
        results[name] = calls / seconds[name]
        results[f"{name}, WAL pages"] = wal_pages(database, operation, run.count(COUNTED_CALLS))
        if syncs[name]:
            results[f"{name}, syncs per 1,000"] = 1000 * syncs[name] / calls
    return results


def get_and_ack(run: Run) -> dict[str, float]:
    """Two commits per message. embedq deletes the message; persist-queue only marks it."""
    total = run.count(WARM_UP) + run.count(BLOCKS) * BLOCK_CALLS + run.count(COUNTED_CALLS) + 1
    with libraries.embedq(run) as ours, libraries.persist_queue(run) as theirs:
        ours.put_many(total)
        theirs.put_many(total)
        sides = {
            "get + ack": (run.path, ours.get_and_ack),
            "persist-queue get + ack": (run.folder / "data.db", theirs.get_and_ack),
        }
        return compare(run, sides)


def put(run: Run) -> dict[str, float]:
    """One commit per message, beside an insert into a table without any queue semantics."""
    raw = run._replace(folder=run.folder / "raw")
    raw.folder.mkdir()
    with libraries.embedq(run) as ours, libraries.raw_sqlite(raw) as theirs:
        return compare(run, {"put": (run.path, ours.put), "sqlite3 put": (raw.path, theirs.put)})


def add(a: int, b: int) -> int:
    """The job, which is never run."""
    return a + b


def enqueue(run: Run) -> dict[str, float]:
    """One commit per call of a function with two integers, while no worker is running."""
    path = run.folder / "huey.db"
    huey, broker = (
        import_module("huey").SqliteHuey(filename=str(path), fsync=True),
        Broker(run.path),
    )
    libraries.require_synced("huey", huey.storage.conn.execute("PRAGMA synchronous").fetchone()[0])
    sides: dict[str, tuple[Path, Operation]] = {
        "enqueue": (run.path, partial(broker.job(add).enqueue, 1, 2)),
        "huey enqueue": (path, partial(huey.task()(add), 1, 2)),
    }
    try:
        return compare(run, sides)
    finally:
        broker.stop()


CASES: dict[str, Case] = {"get + ack": get_and_ack, "put": put, "enqueue": enqueue}
RATIOS = [
    ("get + ack", "persist-queue get + ack"),
    ("put", "sqlite3 put"),
    ("enqueue", "huey enqueue"),
]
