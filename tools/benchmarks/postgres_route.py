"""Clients that reach the host through PostgreSQL: rates, connections and the idle load.

Each case has a new server, as in the `postgres` suite. The idle cases require Linux.
"""

import os
from collections.abc import Iterable
from contextlib import ExitStack, closing
from functools import partial
from importlib import import_module
from pathlib import Path
from time import perf_counter, sleep

from benchmarks.measure import TIMEOUT_S, Case, Run, Starts, rate
from benchmarks.postgres import connect
from benchmarks.postgres_libraries import procrastinate_rates
from benchmarks.postgres_processes import idle_clients, remote_client, remote_host
from benchmarks.postgres_server import database, delayed

_THREADS, _WORKERS = 16, 8
_THREADED = f"enqueue with {_THREADS} threads"
#: The added seconds per round trip to PostgreSQL, and the number of idle clients.
_CONDITIONS = {"no latency": (0, 0), "1 ms": (0.001, 0), "50 idle clients": (0, 50)}
#: An idle client repeats all its statements within this time.
_IDLE_S = 20
_TOTALS = """
SELECT xact_commit+xact_rollback,pg_current_wal_insert_lsn()-'0/0' FROM pg_stat_database
WHERE datname=current_database()
"""


def embedq_rates(url: str, run: Run, idle: int) -> dict[str, float]:
    """Enqueue from one thread and from several, and then run the jobs in the same client."""
    starts, single, per_thread = Starts(), run.count(400), run.count(80)
    with (
        remote_host(url, "database"),
        idle_clients(url, idle),
        remote_client(url, "database") as broker,
    ):
        enqueue = partial(broker.job(starts.add, name="add", concurrency=_WORKERS).enqueue, 1, 2)
        rates = {"enqueue": rate(enqueue, single), _THREADED: rate(enqueue, per_thread, _THREADS)}
        last = enqueue()
        with broker:
            rates["jobs"] = starts.rate(2 * (single + per_thread * _THREADS))
            last.result(TIMEOUT_S)
    return rates


def compare(condition: str, run: Run) -> dict[str, float]:
    """Measure both libraries on one server. No embedq process runs beside procrastinate."""
    delay_s, idle = _CONDITIONS[condition]
    libraries = [
        ("embedq", partial(embedq_rates, idle=run.count(idle) if idle else 0)),
        ("procrastinate", partial(procrastinate_rates, concurrency=_WORKERS, threads=_THREADS)),
    ]
    with ExitStack() as stack:
        url = stack.enter_context(database())
        if delay_s:
            url = stack.enter_context(delayed(url, delay_s))
        return {
            f"{library} {name}, {condition}": value
            for library, rates in (libraries[::-1] if run.is_reversed else libraries)
            for name, value in rates(url, run).items()
        }


def connections(route: str, run: Run) -> dict[str, float]:
    """Count the server's sessions after each kind of process has done some work."""
    query = "SELECT count(*) FROM pg_stat_activity WHERE application_name=%s"
    with database() as url, closing(connect(url)) as db:

        def named(name: str) -> str:
            return f"{url}&application_name={name}"

        def count(name: str) -> int:
            sleep(0.2)  # the server removes a closed session asynchronously
            return int(db.execute(query, (name,)).fetchone()[0])

        with remote_host(named("host"), route):
            counts: dict[str, float] = {"an idle host": count("host")}
            with remote_client(named("client"), route) as broker:
                job = broker.job(Starts().add, name="add", concurrency=_WORKERS)
                with broker:
                    rate(lambda: job.enqueue(1, 2).result(TIMEOUT_S), run.count(20), _THREADS)
                    counts |= {"a busy host": count("host"), "a client": count("client")}
            os.environ["BENCHMARK_URL"] = named("pool")
            app = import_module("benchmarks.postgres_app")
            pids: set[int] = set()
            with app.broker:
                while len(pids) < app.PROCESSES:
                    handles = [app.pid.enqueue() for _ in range(2 * app.PROCESSES)]
                    pids.update(each.result(TIMEOUT_S) for each in handles)
                counts["a pool process"] = (count("pool") - counts["a client"]) / app.PROCESSES
    return {f"connections of {name}, {route}": value for name, value in counts.items()}


def cpu_s(pids: Iterable[int]) -> float:
    """Return the CPU time of the threads of some processes."""
    files = [file for pid in pids for file in Path(f"/proc/{pid}/task").glob("*/schedstat")]
    return sum(int(file.read_text(encoding="ascii").split()[0]) for file in files) / 1e9


def idle_load(clients: int, run: Run) -> dict[str, float]:
    """Measure the work of the server and the host while no process makes a call.

    Autovacuum is off, because it would analyze the new database during the measurement.
    """
    with (
        database("autovacuum=off") as url,
        closing(connect(url)) as db,
        remote_host(url, "database") as host,
        idle_clients(url, min(clients, run.count(clients))),
    ):
        sleep(3 * run.scale)  # sessions report their statistics with a delay
        server = [pid for (pid,) in db.execute("SELECT pid FROM pg_stat_activity")]

        def totals() -> dict[str, float]:
            transactions, wal_bytes = db.execute(_TOTALS).fetchone()
            return {
                "transactions per second": transactions,
                "WAL bytes per second": float(wal_bytes),
                "server CPU %": 100 * cpu_s(server),
                "host CPU %": 100 * cpu_s([host]),
            }

        totals()  # the first query loads the session's caches
        before, seconds = totals(), _IDLE_S * run.scale
        sleep(seconds)
        return {
            f"{name}, {clients} idle": (total - before[name]) / seconds
            for name, total in totals().items()
        }


def large_body(route: str, run: Run) -> dict[str, float]:
    """Put and get a body of random bytes."""
    body = os.urandom(run.count(16 << 20))
    with database() as url, remote_host(url, route), remote_client(url, route) as broker:
        queue = broker.queue("large")
        started = perf_counter()
        queue.put(body)
        stored = perf_counter()
        queue.get(timeout=TIMEOUT_S)
        return {
            f"put of 16 MiB s, {route}": stored - started,
            f"get of 16 MiB s, {route}": perf_counter() - stored,
        }


CASES: dict[str, Case] = {
    **{f"rates, {condition}": partial(compare, condition) for condition in _CONDITIONS},
    **{f"16 MiB, {route}": partial(large_body, route) for route in ("database", "tcp")},
    **{f"connections, {route}": partial(connections, route) for route in ("database", "tcp")},
    **{f"idle load, {clients}": partial(idle_load, clients) for clients in (0, 1, 50)},
}
RATIOS = [
    (f"embedq {name}, {condition}", f"procrastinate {name}, {condition}")
    for condition in _CONDITIONS
    for name in ("enqueue", _THREADED, "jobs")
]
