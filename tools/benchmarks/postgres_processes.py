"""A host and clients of a PostgreSQL store that behave as if they were on different machines."""

import multiprocessing
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from multiprocessing.connection import Connection
from tempfile import TemporaryDirectory
from typing import Any

from embedq import Broker

#: Without role="host", it would hand its lock over to a client that has consumers.
_HOST = """
import sys, embedq
with embedq.Broker(sys.argv[1], role="host") as broker:
    broker.stats()
    print(flush=True)
    sys.stdin.read()
"""


@contextmanager
def remote_host(url: str, route: str) -> Iterator[int]:
    """Run a host that other processes reach on `route`, and yield its pid.

    For "tcp" and "database", it has its own runtime directory, which hides its local socket.
    """
    settings = {"EMBEDQ_ENDPOINT": "off"} if route == "database" else {}
    with (
        TemporaryDirectory() as folder,
        subprocess.Popen(
            [sys.executable, "-c", _HOST, url],
            env=os.environ | settings | ({} if route == "socket" else {"XDG_RUNTIME_DIR": folder}),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        ) as process,
    ):
        if process.stdout is None or not process.stdout.readline():
            raise RuntimeError("the host did not start; see its error above")
        yield process.pid


@contextmanager
def remote_client(url: str, route: str) -> Iterator[Broker]:
    """Yield a client that is not started. Raises RuntimeError unless it uses only `route`."""
    broker = Broker(url, role="client")
    backend: Any = broker.backend

    def check() -> None:
        actual = getattr(backend, "route", "tcp")  # an older baseline has no other remote route
        if (actual, backend.handshakes) != (route, 1):
            raise RuntimeError(
                f"the client has connected {backend.handshakes} times, last on the route "
                f"{actual!r}; expected once, on {route!r}. Repeat the run on an idle machine"
            )

    try:
        check()
        yield broker
        check()
    finally:
        broker.stop()


def _stay_idle(url: str, parent: Connection) -> None:
    with remote_client(url, "database") as broker:
        broker.queue("idle").stats()
        parent.send("connected")
        parent.recv()


@contextmanager
def idle_clients(url: str, count: int) -> Iterator[None]:
    """Run processes that stay connected to the host through PostgreSQL, and make no calls."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__, "psycopg", "embedq.ipc.client.database_socket"])
    processes = []
    with ExitStack() as exits, ExitStack() as requests:
        for _ in range(count):
            ours, theirs = context.Pipe()
            process = context.Process(target=_stay_idle, args=(url, theirs), daemon=True)
            with theirs:
                process.start()
            processes.append(process)
            exits.callback(process.join)
            ours.recv()
            requests.callback(ours.send, "exit")
        yield
    if any(each.exitcode for each in processes):
        raise RuntimeError("an idle client has failed; see its error above")
