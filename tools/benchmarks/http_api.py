"""`POST /jobs` beside a bare Starlette route, and the cost of 1,000 waiting requests."""

import gc
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from multiprocessing import get_context
from statistics import median
from time import perf_counter, process_time

import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Mount, Route

import embedq.web
from benchmarks.libraries import client_of_idle_host
from benchmarks.measure import TIMEOUT_S, Case, Run, wait_until
from embedq import Broker
from embedq.web.server import bind

CONNECTIONS = 8
ROUNDS = 9
PATHS = {"bare route": "/bare", "POST /jobs": "/api/v1/jobs"}
HEADERS = "HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer api\r\n"


def add(a: int, b: int) -> int:
    """Do the work of a job."""
    return a + b


@contextmanager
def server(broker: Broker, *routes: Route) -> Iterator[int]:
    """Serve the routes and the API in a thread, and yield the port."""
    api = embedq.web.app(broker, auth="none", api_token="api", api_jobs=["*"])  # noqa: S106
    app = Starlette(routes=[*routes, Mount("", api)])
    running = uvicorn.Server(uvicorn.Config(app, log_level="error", ws="none"))
    with bind("127.0.0.1", 0) as listener:
        thread = threading.Thread(target=running.run, args=([listener],))
        thread.start()
        try:
            yield listener.getsockname()[1]
        finally:
            running.should_exit = True
            thread.join()


def connect(port: int) -> socket.socket:
    """Open a connection to the server."""
    return socket.create_connection(("127.0.0.1", port), TIMEOUT_S)


def post(port: int, path: str, count: int) -> float:
    """Send `count` requests on each connection, and return the requests per second."""
    body = '{"job": "add", "args": [1, 2]}'
    request = f"POST {path} {HEADERS}Content-Length: {len(body)}\r\n\r\n{body}".encode()
    with ExitStack() as stack:
        connections = [stack.enter_context(connect(port)) for _ in range(CONNECTIONS)]
        started = perf_counter()
        for turn in range(count + 1):
            for each in connections:
                if turn:
                    receive(each)
                if turn < count:
                    each.sendall(request)
        return count * CONNECTIONS / (perf_counter() - started)


def receive(connection: socket.socket) -> None:
    """Read one response, or raise RuntimeError unless its status is 201."""
    response = b""
    while not response.endswith(b"}") and (chunk := connection.recv(4096)):
        response += chunk
    if not response.startswith(b"HTTP/1.1 201"):
        raise RuntimeError(f"expected status 201, got {response!r}")


def post_rates(broker: Broker, run: Run) -> dict[str, float]:
    """Alternate between the two routes. The HTTP client is another process, and no job runs."""
    count = run.count(200)
    job = broker.job(name="add")(add)

    async def bare(request: Request) -> JSONResponse:
        handle = await job.aenqueue(*(await request.json())["args"])
        return JSONResponse({"id": handle.id}, 201)

    samples: dict[str, list[float]] = {}
    client = ProcessPoolExecutor(1, get_context("spawn"))
    with client, broker, server(broker, Route("/bare", bare, methods=["POST"])) as port:
        broker.queue("add").pause()
        for name, path in [*PATHS.items()] * ROUNDS:
            started = process_time()
            samples.setdefault(name, []).append(client.submit(post, port, path, count).result())
            per_cpu_second = count * CONNECTIONS / (process_time() - started)
            samples.setdefault(f"{name}, per CPU second", []).append(per_cpu_second)
        broker.queue("add").purge()
    return {name: median(values) for name, values in samples.items()}


def enqueueing(run: Run) -> dict[str, float]:
    """The web server's process is the host."""
    return post_rates(Broker(run.path), run)


def enqueueing_in_client(run: Run) -> dict[str, float]:
    """The web server's process is a client of the host."""
    with client_of_idle_host(run) as broker:
        return {f"client's {name}": value for name, value in post_rates(broker, run).items()}


def has_waiters(broker: Broker, count: int) -> bool:
    """Return whether requests are waiting for exactly `count` jobs."""
    engine = broker.backend.local_engine
    return engine is not None and len(engine.job_waiters.seqs()) == count


def waiting(run: Run) -> dict[str, float]:
    """Run jobs in the serving process, with and without 1,000 requests that wait for others."""
    broker, count = Broker(run.path), run.count(10_000)
    job = broker.job(name="add")(add)
    samples: dict[str, list[float]] = {}
    with broker, server(broker) as port:
        later = job.using(delay="1d")
        awaited = broker.jobs.enqueue_many(later.call(1, 2) for _ in range(1000))
        for name, handles in [("no waiting request", []), ("waiting requests", awaited)] * ROUNDS:
            with ExitStack() as stack:
                for each in handles:
                    request = f"GET /api/v1/jobs/{each.id}?wait=60 {HEADERS}\r\n"
                    stack.enter_context(connect(port)).sendall(request.encode())
                wait_until(partial(has_waiters, broker, len(handles)))
                gc.collect()  # otherwise the requests of the previous pass are freed in this one
                started, cpu = perf_counter(), process_time()
                broker.jobs.enqueue_many(job.call(1, 2) for _ in range(count))[-1].result()
                samples.setdefault(name, []).append(count / (perf_counter() - started))
                per_cpu_second = count / (process_time() - cpu)
                samples.setdefault(f"{name}, per CPU second", []).append(per_cpu_second)
    return {name: median(values) for name, values in samples.items()}


CASES: dict[str, Case] = {
    "enqueueing over HTTP": enqueueing,
    "enqueueing over HTTP in a client": enqueueing_in_client,
    "waiting over HTTP": waiting,
}
RATIOS = [
    (f"{name}{unit}", f"{baseline}{unit}")
    for name, baseline in [
        ("POST /jobs", "bare route"),
        ("client's POST /jobs", "client's bare route"),
        ("waiting requests", "no waiting request"),
    ]
    for unit in ("", ", per CPU second")
]
