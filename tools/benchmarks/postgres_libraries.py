"""Other job queues on PostgreSQL. Each enqueues single jobs, and then runs a backlog.

All use logged tables and synchronous commits. Only DBOS stores the results.
"""

import asyncio
from functools import partial
from importlib import import_module
from time import perf_counter
from typing import Any

from benchmarks.measure import Run, Starts, rate
from benchmarks.postgres_server import database


def procrastinate_rates(
    url: str, run: Run, concurrency: int, threads: int = 0
) -> dict[str, float]:
    """Defer with the synchronous connector, and run a coroutine in the asynchronous worker.

    Finally, defer from `threads` threads, with a connection for each.
    """
    library, starts, count = import_module("procrastinate"), Starts(), run.count(400)

    async def add(a: int, b: int) -> int:
        return starts.add(a, b)

    async def work() -> None:
        async with app.open_async():
            await app.run_worker_async(concurrency=concurrency, wait=False)

    app = library.App(connector=library.PsycopgConnector(conninfo=url))
    defer = partial(app.task(name="add")(add).defer, a=1, b=2)
    with app.replace_connector(library.SyncPsycopgConnector(conninfo=url)), app.open():
        app.schema_manager.apply_schema()
        rates = {"enqueue": rate(defer, count)}
    asyncio.run(work())
    rates["jobs"] = starts.rate(2 * count)
    if threads:
        connector = library.SyncPsycopgConnector(conninfo=url, min_size=threads)
        with app.replace_connector(connector), app.open():
            rates[f"enqueue with {threads} threads"] = rate(defer, run.count(40), threads)
    return rates


def procrastinate(label: str, concurrency: int, run: Run) -> dict[str, float]:
    """Measure procrastinate on a new server."""
    with database() as url:
        rates = procrastinate_rates(url, run, concurrency)
    return {f"{label} {name}": value for name, value in rates.items()}


class UncommittedJobs:
    """Counts the jobs that pgqueuer has claimed, and whose outcome it has not committed yet."""

    def __init__(self, queries: Any) -> None:  # noqa: ANN401
        self.current = self.peak = 0
        self._dequeue, self._log_jobs = queries.dequeue, queries.log_jobs
        queries.dequeue, queries.log_jobs = self._count_claims, self._count_outcomes

    async def _count_claims(self, **options: object) -> list[object]:
        jobs: list[object] = await self._dequeue(**options)
        self.current += len(jobs)
        self.peak = max(self.peak, self.current)
        return jobs

    async def _count_outcomes(self, outcomes: list[object]) -> None:
        await self._log_jobs(outcomes)
        self.current -= len(outcomes)

    def require_at_most(self, limit: int) -> None:
        """Raise RuntimeError if the count has exceeded `limit`, or has never risen."""
        if not 0 < self.peak <= limit:
            raise RuntimeError(
                f"pgqueuer had up to {self.peak} uncommitted jobs; expected 1 to {limit}. Check "
                "how this version of pgqueuer claims jobs and applies max_concurrent_tasks"
            )


def pgqueuer(label: str, batch_size: int, run: Run, limit: int | None = None) -> dict[str, float]:
    """Use asyncpg and uvloop, as its command line does.

    `limit` is the maximum number of uncommitted jobs. pgqueuer's claim query enforces it, and
    pgqueuer requires it to be at least twice `batch_size`.
    """
    library, starts = import_module("pgqueuer"), Starts()
    count, total = run.count(1000), run.count(15_000)

    async def add(_job: object) -> None:
        starts.add(1, 2)

    async def measure(url: str) -> tuple[float, UncommittedJobs]:
        connection = await import_module("asyncpg").connect(url)
        queries = library.Queries(library.AsyncpgDriver(connection))
        await queries.install()
        for _ in ("warm-up", "timed"):
            started = perf_counter()
            for _ in range(count):
                await queries.enqueue("add", b"[1,2]")
        enqueued = count / (perf_counter() - started)
        await queries.enqueue(["add"] * total, [b"[1,2]"] * total, [0] * total)
        uncommitted = UncommittedJobs(queries)
        manager = library.QueueManager(queries)
        manager.entrypoint("add")(add)
        drain = import_module("pgqueuer.types").QueueExecutionMode.drain
        await manager.run(batch_size=batch_size, max_concurrent_tasks=limit, mode=drain)
        await connection.close()
        return enqueued, uncommitted

    with database() as url:
        enqueued, uncommitted = import_module("uvloop").run(measure(url))
    if limit is not None:
        uncommitted.require_at_most(limit)
    return {
        f"{label} enqueue": enqueued,
        f"{label} jobs": starts.rate(total + 2 * count),
        f"{label} peak of uncommitted jobs": uncommitted.peak,
    }


def dbos(run: Run) -> dict[str, float]:
    """Enqueue workflows without steps. They wait until their queue is registered."""
    library, starts, count = import_module("dbos").DBOS, Starts(), run.count(200)

    def add(a: int, b: int) -> int:
        return starts.add(a, b)

    with database() as url:
        address = url.replace("@/", "@localhost/")  # DBOS requires a name; `host=` overrides it
        library(config={"name": "bench", "log_level": "ERROR", "system_database_url": address})
        workflow = library.workflow()(add)
        library.launch()
        try:
            enqueued = rate(lambda: library.enqueue_workflow("bench", workflow, 1, 2), count)
            library.register_queue("bench", worker_concurrency=32, polling_interval_sec=0.01)
            ran = starts.rate(2 * count)
        finally:
            library.destroy(workflow_completion_timeout_sec=10)
    return {"DBOS enqueue": enqueued, "DBOS jobs": ran}
