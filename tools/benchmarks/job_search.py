"""Searching a million jobs, half of them finished, and its effect on a producer."""

import logging
import threading
from collections.abc import Callable
from functools import partial
from statistics import median
from time import perf_counter, sleep

from benchmarks.measure import Case, Run
from benchmarks.web import dashboard, milliseconds
from embedq import Broker, ErrorInfo
from embedq.broker.dispositions import AckWithResult
from embedq.broker.engine import Engine
from embedq.jobs.declaring.job import AnyJob

_BATCH = 1000
#: The order number of the oldest job, which a search reaches last.
_FIRST_ORDER = 4_711_000_000


def fill(broker: Broker, job: AnyJob, count: int) -> str:
    """Enqueue jobs and finish the older half, one in 100 after a failure. Return the first id."""
    first = job.enqueue(_FIRST_ORDER, email="first@example.org").id
    for start in range(1, count, _BATCH):
        orders = range(start, min(start + _BATCH, count))
        broker.jobs.enqueue_many(job.call(n, email=f"user{n}@example.org") for n in orders)
    engine = broker.backend
    if not isinstance(engine, Engine):
        raise TypeError("the benchmark must be the host of its database")
    group, error = engine.group(engine.queue(job.queue)), ErrorInfo("OSError", "smtp is down")
    for start in range(0, count // 2, _BATCH):
        leases = list(engine.claim(group, min(_BATCH, count // 2 - start)))
        for lease in leases[: len(leases) // 100]:
            engine.fail(lease, error=error, delay_s=0)
        if retried := len(leases) // 100:
            leases[:retried] = engine.claim(group, retried)
        result = AckWithResult((job.name, b"null", engine.now_ms(), 86_400_000))
        engine.settle([(lease, result) for lease in leases])
    return first


def enqueue_ms(job: AnyJob, meanwhile: Callable[[], object]) -> list[float]:
    """Time one `enqueue` per millisecond while another thread calls `meanwhile`."""
    thread = threading.Thread(target=meanwhile)
    thread.start()
    times: list[float] = []
    while thread.is_alive() or not times:
        started = perf_counter()
        job.enqueue(0, email="")
        times.append(1000 * (perf_counter() - started))
        sleep(0.001)
    return sorted(times)


def search(run: Run) -> dict[str, float]:
    """Time the first response of the Jobs page, and a whole search in the host process."""
    logging.getLogger("embedq").setLevel(logging.ERROR)
    broker = Broker(run.path, durability="normal")  # not started, so no job runs
    job = broker.job(name="shop.confirm_order")(lambda order, email: (order, email))
    first = fill(broker, job, run.count(1_000_000))
    queries = {
        "no filter": "",
        "oldest argument": f"search={_FIRST_ORDER}",
        "common word": "search=example",
        "non-ASCII word": "search=m%C3%BCller",
        "word in every body but no argument": "search=kwargs",
        "error text": "search=smtp",
        "short id": f"search={first[-8:]}",
        "errors in a period": "state=errors&period=12h",
        "empty period": "until=2020-01-01",
    }
    results = {}
    with dashboard(run) as (_, get):
        get("/jobs")
        for name, query in queries.items():
            times = [milliseconds(get, f"/jobs?{query}") for _ in range(3)]
            results[f"page ms, {name}"] = median(times)
    whole = partial(broker.jobs.list, search=str(_FIRST_ORDER))
    started = perf_counter()
    if [each.id for each in whole()] != [first]:
        raise RuntimeError("the search did not return exactly the oldest job")
    seconds = perf_counter() - started
    results["whole search ms"] = 1000 * seconds
    for name, meanwhile in (("alone", partial(sleep, seconds)), ("during a search", whole)):
        times = enqueue_ms(job, meanwhile)
        results[f"enqueue median ms, {name}"] = median(times)
        results[f"enqueue p99 ms, {name}"] = times[len(times) * 99 // 100]
    broker.stop()
    return results


CASES: dict[str, Case] = {"search": search}
RATIOS = [("enqueue median ms, during a search", "enqueue median ms, alone")]
