"""The PostgreSQL store, compared with other libraries and under unfavourable conditions.

Each case has a new server with the default settings, which sync each commit. Jobs add two numbers
on eight threads, and their results are stored.
"""

from contextlib import ExitStack, closing
from functools import partial
from importlib import import_module
from time import perf_counter, sleep
from typing import Any

from benchmarks import postgres_libraries as libraries
from benchmarks.measure import BODY, TIMEOUT_S, Case, Run, Starts, rate
from benchmarks.postgres_processes import remote_client, remote_host
from benchmarks.postgres_server import database, delayed
from embedq import Broker

_BATCH = 1000


def connect(url: str) -> Any:  # noqa: ANN401
    """Open a connection of another application."""
    return import_module("psycopg").connect(url, autocommit=True)


def workload(
    label: str, run: Run, broker: Broker, *, threads: int = 1, batches: int = 15, workers: int = 8
) -> dict[str, float]:
    """Enqueue single jobs while no worker runs, add batches of them, and then run them all."""
    starts, count = Starts(), run.count(1000 if threads == 1 else 100)
    job = broker.job(starts.add, name="add", concurrency=max(workers, threads))
    enqueued = rate(partial(job.enqueue, 1, 2), count, threads)
    for _ in range(batches):
        last = broker.jobs.enqueue_many([job.call(1, 2)] * run.count(_BATCH))[-1]
    with broker:
        ran = starts.rate(2 * count * threads + batches * run.count(_BATCH))
        last.result(TIMEOUT_S)
    return {f"enqueue, {label}": enqueued, f"jobs, {label}": ran}


def host(run: Run) -> dict[str, float]:
    """The producer and the workers are in the host's process."""
    with database() as url:
        return workload("host", run, Broker(url))


def client(label: str, workers: int, run: Run) -> dict[str, float]:
    """The producer and the workers are in a TCP client."""
    with database() as url, remote_host(url, "tcp"), remote_client(url, "tcp") as broker:
        return workload(label, run, broker, batches=10, workers=workers)


def threads(label: str, delay_s: float, run: Run) -> dict[str, float]:
    """32 producer threads, and then 32 worker threads."""
    with ExitStack() as stack:
        url = stack.enter_context(database())
        if delay_s:
            url = stack.enter_context(delayed(url, delay_s))
        return workload(label, run, Broker(url), threads=32)


def backlog(run: Run) -> dict[str, float]:
    """A million jobs wait, and the planner's statistics describe one.

    Without `track_counts`, neither autovacuum nor the host notices that the tables have grown.
    """
    total = run.count(1_000_000)
    with database("track_counts=off") as url, closing(connect(url)) as db:
        broker = Broker(url)
        db.execute("SET search_path=embedq")
        broker.job(Starts().add, name="add").enqueue(1, 2)
        db.execute("ANALYZE")
        broker.stop()
        db.execute(
            "INSERT INTO msg(seq,queue,put_at,kind,crc,body) SELECT seq+n,queue,put_at,kind,crc,"
            "body FROM msg,generate_series(1,%s) n",
            (total,),
        )
        db.execute("UPDATE meta SET value=value+%s WHERE key='seq_reserved'", (total,))
        db.execute("UPDATE meta SET value=0 WHERE key='clean'")  # the host counts the messages
        db.execute("CHECKPOINT")
        broker, starts = Broker(url), Starts()
        job = broker.job(starts.add, name="add", concurrency=8)
        enqueued = rate(partial(job.enqueue, 1, 2), run.count(1000))
        with broker:
            ran = starts.rate(run.count(17_000))
    return {"enqueue, backlog of 1M": enqueued, "jobs, backlog of 1M": ran}


def open_transaction(run: Run) -> dict[str, float]:
    """Another session's snapshot keeps the dead rows of 5,000 commits and 50,000 messages."""
    with database() as url, closing(connect(url)) as db:
        broker = Broker(url)
        queue = broker.queue("earlier")
        db.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        db.execute("SELECT pg_current_xact_id()")
        for _ in range(run.count(5000)):
            queue.put_many([b""] * 10)
        while messages := queue.get_many(_BATCH):
            queue.settle(messages)
        return workload("open transaction", run, broker)


def steady_load(run: Run) -> dict[str, float]:
    """The peak size of all tables and indexes in each third of a load of 2,000 messages a second.

    Autovacuum runs every second instead of every minute, so that a short run has many cycles.
    """
    size = (
        "SELECT sum(pg_total_relation_size(oid)) FROM pg_class "
        "WHERE relkind='r' AND relnamespace=CAST('embedq' AS regnamespace)"
    )
    peaks = {}
    with (
        database("autovacuum_naptime=1") as url,
        closing(connect(url)) as db,
        Broker(url) as broker,
    ):
        queue = broker.queue("bench")
        for third in ("first", "second", "last"):
            sizes = []
            for _ in range(run.count(60)):
                started = perf_counter()
                queue.put_many([BODY] * 100)
                queue.settle(queue.get_many(100))
                sizes.append(int(db.execute(size).fetchone()[0]))
                sleep(max(0, started + 0.05 - perf_counter()))
            peaks[f"MB of tables, {third} third"] = max(sizes) / 1e6
    return peaks


CASES: dict[str, Case] = {
    "host": host,
    "pgqueuer": partial(libraries.pgqueuer, "pgqueuer", 500),
    "pgqueuer with defaults": partial(libraries.pgqueuer, "pgqueuer with defaults", 10),
    "pgqueuer limited to 8": partial(libraries.pgqueuer, "pgqueuer limited to 8", 4, limit=8),
    "TCP client": partial(client, "TCP client", 8),
    "procrastinate": partial(libraries.procrastinate, "procrastinate", 8),
    "TCP client, 32 workers": partial(client, "TCP client, 32 workers", 32),
    "procrastinate, 32 workers": partial(libraries.procrastinate, "procrastinate, 32 workers", 32),
    "DBOS": libraries.dbos,
    "32 threads": partial(threads, "32 threads", 0),
    "32 threads, 1 ms": partial(threads, "32 threads, 1 ms", 0.001),
    "backlog": backlog,
    "open transaction": open_transaction,
    "steady load": steady_load,
}
PEER_CASES = {name for name in CASES if name.startswith(("pgqueuer", "procrastinate", "DBOS"))}
RATIOS = [
    *[
        (f"{kind}, {role}", f"{library} {kind}")
        for kind in ("enqueue", "jobs")
        for role in ("host", "TCP client")
        for library in ("procrastinate", "pgqueuer", "pgqueuer with defaults", "DBOS")
    ],
    *[(f"jobs, {role}", "pgqueuer limited to 8 jobs") for role in ("host", "TCP client")],
    *[
        (f"{kind}, {condition}", f"{kind}, {normal}")
        for condition, normal in (
            ("32 threads, 1 ms", "32 threads"),
            ("backlog of 1M", "host"),
            ("open transaction", "host"),
        )
        for kind in ("enqueue", "jobs")
    ],
    ("jobs, TCP client, 32 workers", "procrastinate, 32 workers jobs"),
    ("MB of tables, last third", "MB of tables, second third"),
]
