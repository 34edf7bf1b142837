"""Dashboard pages and scrapes at ten times the size, and the cost of an open dashboard."""

import logging
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from http import HTTPStatus
from http.client import HTTPConnection
from statistics import median
from time import perf_counter, sleep
from typing import Any

from benchmarks.measure import BODY, TIMEOUT_S, Case, Run
from embedq import Broker, Queue

TOKEN = "benchmark"  # noqa: S105
SIZES = {"100k": 100_000, "1M": 1_000_000}
PAGES = {
    "overview": "/",
    "large queue": "/queue?name=bench",
    "small queue": "/queue?name=small",
    "message": "/message?id={id}",
    "dead letters": "/dead",
    "error group": "/dead/group?queue=bench&fingerprint={fingerprint}",
    "jobs": "/jobs",
    "scrape": "/metrics",
}
JOB_PAGES = {"waiting job": "/job?id={id}", "waiting list": "/jobs", "workers": "/workers"}
#: The interval at which an open page refreshes.
REFRESH_S = 2.0


@contextmanager
def dashboard(run: Run) -> Iterator[tuple[subprocess.Popen[str], Callable[[str], str]]]:
    """Start `embedq web`; yield its process and a function that fetches a page."""
    command = [sys.executable, "-m", "embedq", f"--db={run.path}", "web", "--port=0"]
    with subprocess.Popen(
        [*command, f"--token={TOKEN}"], stdout=subprocess.PIPE, text=True
    ) as web:
        try:
            (port,) = re.findall(r":(\d+)/", next(iter(web.stdout or ())))
            yield web, partial(fetch, int(port))
        finally:
            web.send_signal(signal.SIGCONT)
            web.terminate()


def fetch(port: int, url: str) -> str:
    """Return a page, or raise RuntimeError."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)) as connection:
        connection.request("GET", url, headers={"Authorization": f"Bearer {TOKEN}"})
        response = connection.getresponse()
        if response.status != HTTPStatus.OK:
            raise RuntimeError(f"{url} returned status {response.status}")
        return response.read().decode()


def fill(queue: Queue[Any], messages: int, dead: int) -> None:
    """Store 100-byte messages, and dead letters with five different errors."""
    for start in range(0, messages + dead, 1000):
        queue.put_many([BODY[:100]] * min(1000, messages + dead - start))
    for batch, start in enumerate(range(0, dead, 200)):
        reason = f"error {'abcde'[batch % 5]}"
        queue.settle(queue.get_many(min(200, dead - start)), "reject", reason=reason)


def milliseconds(call: Callable[[str], object], url: str) -> float:
    """Time one request."""
    started = perf_counter()
    call(url)
    return 1000 * (perf_counter() - started)


def pages(run: Run) -> dict[str, float]:
    """Time the one-time indexing and each page, with one dead letter per ten messages.

    Requests alternate between the two sizes, so that changes in machine load affect both alike.
    """
    logging.getLogger("embedq").setLevel(logging.ERROR)
    results, requests = {}, {}
    with ExitStack() as stack:
        for size, messages in SIZES.items():
            sized = run._replace(folder=run.folder / size)
            broker = stack.enter_context(Broker(sized.path, durability="normal"))
            broker.job(name="noop")(lambda: None).using(delay="1d").enqueue()
            broker.queue("small").put(BODY)
            fill(broker.queue("bench"), run.count(messages), run.count(messages // 10))
            message_id = broker.queue("small").put(BODY).id
            _, get = stack.enter_context(dashboard(sized))
            get(PAGES["large queue"])
            results[f"first small queue ms, {size}"] = milliseconds(get, PAGES["small queue"])
            started = perf_counter()
            while "Grouping" in (page := get("/dead")):
                pass
            results[f"first grouping ms, {size}"] = 1000 * (perf_counter() - started)
            fingerprint = re.findall(r"fingerprint=(\w+)", page)[0]
            for name, template in PAGES.items():
                url = template.format(id=message_id, fingerprint=fingerprint)
                requests[f"{name} ms, {size}"] = partial(milliseconds, get, url)
        rounds = [{name: requests[name]() for name in sorted(requests)} for _ in range(15)]
    return results | {name: median(each[name] for each in rounds) for name in rounds[0]}


def waiting_jobs(run: Run) -> dict[str, float]:
    """Time the pages of jobs that wait behind a running job with the same limit key."""
    requests = {}
    with ExitStack() as stack:
        for size, jobs in SIZES.items():
            sized, finish = run._replace(folder=run.folder / size), threading.Event()
            broker = stack.enter_context(Broker(sized.path, durability="normal"))
            stack.callback(finish.set)
            limits: dict[str, Any] = {"concurrency_per_key": 1, "limit_key": lambda *_: "key"}
            job = broker.job(name="hold", **limits)(lambda _, finish=finish: finish.wait())
            for _ in range(0, run.count(jobs), 1000):
                last = broker.jobs.enqueue_many(job.call(n) for n in range(1000))[-1]
            _, get = stack.enter_context(dashboard(sized))
            for name, template in JOB_PAGES.items():
                url = template.format(id=last.id)
                requests[f"{name} ms, {size}"] = partial(milliseconds, get, url)
            stack.callback(broker.queue("hold").pause)
        rounds = [{name: requests[name]() for name in sorted(requests)} for _ in range(15)]
    return {name: median(each[name] for each in rounds) for name in rounds[0]}


def throughput(run: Run) -> dict[str, float]:
    """Put and consume while the dashboard is alternately suspended and showing the queue."""
    broker = Broker(run.path, durability="normal")
    queue = broker.queue("bench", max_length=2000)
    queue.consumer(concurrency=2)(lambda _: None)
    stopping = threading.Event()

    def produce() -> None:
        while not stopping.is_set():
            queue.put_many([BODY] * 100)

    def interval(refresh: Callable[[], object]) -> float:
        acked, started = queue.group().stats().acked, perf_counter()
        refresh()
        sleep(max(0, started + REFRESH_S * min(1, run.scale) - perf_counter()))
        return (queue.group().stats().acked - acked) / (perf_counter() - started)

    closed, opened = [], []
    producer = threading.Thread(target=produce, daemon=True)
    with broker, dashboard(run) as (web, get):
        producer.start()
        refresh = partial(get, PAGES["large queue"])
        refresh()
        for _ in range(3):
            web.send_signal(signal.SIGSTOP)
            closed.append(interval(lambda: None))
            web.send_signal(signal.SIGCONT)
            opened.append(interval(refresh))
        stopping.set()
        producer.join()
        queue.join()
    return {"no dashboard": median(closed), "open dashboard": median(opened)}


CASES: dict[str, Case] = {
    "pages": pages,
    "waiting jobs": waiting_jobs,
    "open dashboard": throughput,
}
RATIOS = [(f"{name} ms, 1M", f"{name} ms, 100k") for name in (*PAGES, *JOB_PAGES)]
RATIOS.append(("open dashboard", "no dashboard"))
