"""The same operations through Python, the command line and HTTP, at two sizes.

The Python calls run in the host. The commands and `embedq web` are its clients, and the time of a
command includes the start of its process. HTTP is the JSON API if it has the operation, and
otherwise the dashboard's page.
"""

import csv
import json
import logging
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from decimal import Decimal
from functools import partial
from http import HTTPStatus
from http.client import HTTPConnection
from statistics import median
from time import perf_counter
from urllib.parse import urlsplit

import embedq
from benchmarks.measure import TIMEOUT_S, Case, Run, wait_until
from embedq import Broker, JobFailed, Reject, Snooze

TOKEN = "benchmark-token-of-the-dashboard"  # noqa: S105
API_TOKEN = "benchmark-token-of-the-api"  # noqa: S105
SIZES = {"700": 700, "7,000": 7000}
REPETITIONS = 3


class Interfaces:
    """Times operations on one database, in milliseconds."""

    def __init__(self, run: Run, broker: Broker, port: int | None, size: int) -> None:
        self.run = run
        self.broker = broker
        self.size = size
        self.times: dict[str, float] = {}
        self._port = port

    def command(self, *arguments: str) -> None:
        """Run a command."""
        command = [sys.executable, "-m", "embedq", f"--db={self.run.path}", *arguments]
        subprocess.run(command, check=True, capture_output=True, timeout=TIMEOUT_S)

    def request(self, url: str, body: object = None) -> None:
        """Send a GET request, or a POST request with a JSON body, and read the response."""
        token = API_TOKEN if url.startswith("/api/") else TOKEN
        headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        method, content = ("GET", None) if body is None else ("POST", json.dumps(body))
        with closing(HTTPConnection("127.0.0.1", self._port, timeout=TIMEOUT_S)) as connection:
            connection.request(method, url, content, headers)
            response = connection.getresponse()
            text = response.read()
        if response.status >= HTTPStatus.MULTIPLE_CHOICES:
            raise RuntimeError(f"{url} returned status {response.status}: {text[:200]!r}")

    def time(self, name: str, call: Callable[[], object], repetitions: int = REPETITIONS) -> None:
        """Record the median time of a call."""
        samples = []
        for _ in range(repetitions):
            started = perf_counter()
            call()
            samples.append(1000 * (perf_counter() - started))
        self.times[name] = median(samples)

    def compare(self, name: str, call: Callable[[], object], command: list[str], url: str) -> None:
        """Time a read through each interface."""
        self.time(f"{name}, Python", call)
        self.time(f"{name}, command", partial(self.command, *command))
        self.time(f"{name}, HTTP", partial(self.request, url))


@contextmanager
def web_server(run: Run) -> Iterator[int | None]:
    """Start `embedq web` with the API, and yield its port."""
    options = ["--port=0", f"--token={TOKEN}", f"--api-token={API_TOKEN}", "--api-jobs=*"]
    command = [sys.executable, "-m", "embedq", f"--db={run.path}", "web", *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as web:
        try:
            words = next(iter(web.stdout or ())).split()
            yield urlsplit(next(word for word in words if "://" in word)).port
        finally:
            web.terminate()


def invoice(number: int) -> dict[int, tuple[str, Decimal]]:
    """Return a result whose types JSON does not have."""
    return {number: (f"customer {number}", Decimal(number) / 4)}


def batches(bench: Interfaces) -> None:
    """Store a batch, and read its status, its results and its events once it has ended."""
    broker = bench.broker
    job = broker.job(name="invoice")(invoice)
    broker.start()
    started = perf_counter()
    batch = broker.jobs.enqueue_batch([job.call(number) for number in range(bench.size)])
    bench.times["enqueue a batch, Python"] = 1000 * (perf_counter() - started)
    batch.result(TIMEOUT_S)
    url = f"/api/v1/jobs/{batch.id}"
    bench.compare("batch results", batch.result, ["jobs", "show", batch.id, "--json"], url)
    bench.compare(
        "watch", lambda: list(batch.watch()), ["jobs", "watch", batch.id], f"{url}/events"
    )
    children = partial(broker.jobs.list, parent=batch.id)
    command = ["jobs", "list", f"--parent={batch.id}"]
    bench.compare("calls of a batch", children, command, f"/jobs?parent={batch.id}")


def quotas(bench: Interfaces) -> None:
    """Read and change a quota that delays one call for each of many keys."""
    broker = bench.broker
    quota = broker.quota("vendor", rate_per_key="1/h")
    job = broker.job(name="invoice", quota=quota, limit_key=str)(invoice)
    broker.start()
    calls = [job.call(number) for number in range(bench.size)]
    for handle in broker.jobs.enqueue_many(calls):
        handle.result(TIMEOUT_S)
    broker.jobs.enqueue_many(calls)
    bench.compare(
        "quota status", quota.status, ["quotas", "show", "vendor"], "/quotas?name=vendor"
    )
    oldest = partial(broker.jobs.list, limit_key="0")
    bench.compare("list by key", oldest, ["jobs", "list", "--limit-key=0"], "/jobs?limit_key=0")
    bench.time("hold a quota, Python", partial(quota.hold, "1m"))
    bench.time("hold a quota, command", partial(bench.command, "quotas", "hold", "vendor", "1m"))


def workflows(bench: Interfaces) -> None:
    """Read, signal and export a waiting job that has many steps."""
    broker = bench.broker

    @broker.job(name="close_month")
    def close_month(steps: int) -> None:
        embedq.patched("rounding")
        for number in range(steps):
            embedq.step(f"invoice {number}", invoice, number)
        embedq.wait_for("approval")

    broker.start()
    handle = close_month.enqueue(bench.size)
    next(status for status in handle.watch(TIMEOUT_S) if status.state == "suspended")
    bench.compare(
        "job with steps", handle.status, ["jobs", "show", handle.id], f"/job?id={handle.id}"
    )
    names = (f"note-{number}" for number in range(3 * REPETITIONS))
    url = f"/api/v1/jobs/{handle.id}/signals"
    bench.time("signal, Python", lambda: handle.signal(next(names), 1))
    bench.time("signal, command", lambda: bench.command("jobs", "signal", handle.id, next(names)))
    bench.time("signal, HTTP", lambda: bench.request(f"{url}/{next(names)}", 1))
    export = ["export", "--output=jobs.jsonl", "--overwrite"]
    bench.time("export a journal, command", partial(bench.command, *export))
    bench.time("import a journal, command", partial(bench.command, "import", "jobs.jsonl"), 1)


def failures(bench: Interfaces) -> None:
    """List and redrive failed jobs."""
    broker = bench.broker

    @broker.job(name="charge")
    def charge(number: int) -> None:
        raise Reject(f"card {number} was {('declined', 'stolen', 'expired')[number % 3]}")

    broker.start()
    batch = broker.jobs.enqueue_batch([charge.call(number) for number in range(bench.size)])

    def wait_until_failed() -> None:
        try:
            batch.result(TIMEOUT_S)
        except JobFailed:
            return
        raise RuntimeError("the batch has succeeded; expected it to fail")

    wait_until_failed()
    queue = broker.queue("charge")
    bench.compare("dead letters", queue.dead.list, ["dead", "list", "charge"], "/dead")
    queue.pause()
    bench.time("redrive a batch, Python", batch.redrive, 1)
    queue.resume()
    wait_until_failed()
    queue.pause()
    bench.time("redrive a batch, command", partial(bench.command, "jobs", "redrive", batch.id), 1)


def snoozes(bench: Interfaces) -> None:
    """List and wake jobs that have raised `Snooze`."""
    broker = bench.broker

    @broker.job(name="poll")
    def poll(number: int) -> None:
        raise Snooze(3600 + number)

    broker.start()
    handles = broker.jobs.enqueue_many(poll.call(number) for number in range(bench.size))
    queue = broker.queue("poll")

    def pause_when_snoozed() -> None:
        queue.resume()
        wait_until(lambda: broker.jobs.counts(name="poll")["delayed"] == bench.size)
        queue.pause()

    pause_when_snoozed()
    delayed = partial(broker.jobs.list, state="delayed")
    command = ["jobs", "list", "--state=delayed"]
    bench.compare("snoozed jobs", delayed, command, "/jobs?state=delayed")
    bench.time("wake all, Python", partial(broker.jobs.run_now, [x.id for x in handles]), 1)
    pause_when_snoozed()
    command = ["jobs", "run-now", "--name=poll"]
    bench.time("wake all, command", partial(bench.command, *command), 1)


def streams(bench: Interfaces) -> None:
    """List and pause a hundredth as many streams. None starts, so that no JVM is measured."""
    broker = bench.broker

    def no_session() -> None:
        raise RuntimeError("the benchmark has no Spark session")

    for number in range(max(1, bench.size // 100)):
        broker.stream(spark=no_session, name=f"totals-{number}")(lambda _: None)
    broker.start()
    wait_until(lambda: all(each.failures for each in broker.streams.list()))
    bench.compare("list streams", broker.streams.list, ["streams", "list"], "/api/v1/streams")
    bench.time("pause a stream, Python", partial(broker.streams.pause, "totals-0"))
    bench.time("pause a stream, command", partial(bench.command, "streams", "pause", "totals-0"))
    url = "/api/v1/streams/totals-0/pause"
    bench.time("pause a stream, HTTP", partial(bench.request, url, {}))


def input_rows(bench: Interfaces) -> None:
    """Enqueue one call for each row of a table."""
    broker = bench.broker

    @broker.job(name="book")
    def book(account: str, amount: float, day: str) -> None: ...

    broker.start()
    broker.queue("book").pause()
    rows = [(f"K-{n}", n * 1.25, f"2027-01-{n % 28 + 1:02}") for n in range(bench.size)]
    with (bench.run.folder / "rows.csv").open("w", newline="", encoding="utf-8") as file:
        csv.writer(file).writerows([("account", "amount", "day"), *rows])

    def post() -> None:
        bench.request("/api/v1/calls", {"job": "book", "calls": [{"args": row} for row in rows]})

    command = [
        "jobs",
        "enqueue",
        "book",
        "--csv=rows.csv",
        "--type=amount=float",
        "--type=day=date",
    ]
    bench.time(
        "enqueue rows, Python", lambda: broker.jobs.enqueue_many(book.call(*r) for r in rows)
    )
    bench.time("enqueue rows, command", partial(bench.command, *command))
    bench.time("enqueue rows, HTTP", post)
    one_row = {"job": "book", "args": rows[0]}
    bench.time("enqueue one row, HTTP", partial(bench.request, "/api/v1/jobs", one_row), 100)


def measure(operations: Callable[[Interfaces], None], label: str, run: Run) -> dict[str, float]:
    """Time the operations of one subject at one size."""
    logging.disable()
    broker = Broker(run.path, role="host")
    try:
        broker.wait_until_served()
        with web_server(run) as port:
            bench = Interfaces(run, broker, port, run.count(SIZES[label]))
            bench.request("/")
            operations(bench)
    finally:
        broker.stop()
    return {f"{name}, {label}, ms": value for name, value in bench.times.items()}


CASES: dict[str, Case] = {
    f"{operations.__name__}, {label}": partial(measure, operations, label)
    for operations in (batches, quotas, workflows, failures, snoozes, streams, input_rows)
    for label in SIZES
}
RATIOS: list[tuple[str, str]] = []
