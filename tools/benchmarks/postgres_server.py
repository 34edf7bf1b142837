"""A private PostgreSQL server that syncs each commit, and a proxy that adds latency to it."""

import multiprocessing
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from queue import SimpleQueue
from threading import Thread
from time import perf_counter, sleep
from typing import Any
from urllib.parse import parse_qs, urlsplit


@contextmanager
def database(*settings: str) -> Iterator[str]:
    """Yield the URL of an empty database on a new server. Settings have the form `name=value`."""
    sys.path.append(str(Path(__file__).parents[2]))
    from tests import postgres  # noqa: PLC0415

    helper: Any = postgres
    if (programs := helper.find_programs()) is None:
        raise SystemExit("initdb was not found; install PostgreSQL, or select another suite")
    with helper.Server(programs, ("fsync=on", *settings)) as server:
        yield server.url("postgres")


def _forward(source: socket.socket, target: socket.socket, delay_s: float) -> None:
    """Copy a stream. Reading continues during a delay, so that delays do not add up."""
    chunks: SimpleQueue[tuple[float, bytes]] = SimpleQueue()

    def send_when_due() -> None:
        with suppress(OSError):
            while (chunk := chunks.get())[1]:
                sleep(max(0, chunk[0] - perf_counter()))
                target.sendall(chunk[1])
            target.shutdown(socket.SHUT_WR)

    Thread(target=send_when_due, daemon=True).start()
    with suppress(OSError):
        while data := source.recv(1 << 20):
            if delay_s:
                chunks.put((perf_counter() + delay_s, data))
            else:
                target.sendall(data)
    chunks.put((0, b""))


def _serve(listener: socket.socket, address: str, delay_s: float) -> None:
    while True:
        client, server = listener.accept()[0], socket.socket(socket.AF_UNIX)
        server.connect(address)
        for args in ((client, server, delay_s), (server, client, 0)):
            Thread(target=_forward, args=args, daemon=True).start()


@contextmanager
def delayed(url: str, delay_s: float) -> Iterator[str]:
    """Yield a URL for the same database, on which each round trip takes `delay_s` longer."""
    (folder,) = parse_qs(urlsplit(url).query)["host"]
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(f"{folder}/.s.PGSQL.5433")
        listener.listen()
        args = (listener, f"{folder}/.s.PGSQL.5432", delay_s)
        proxy = multiprocessing.get_context("fork").Process(target=_serve, args=args, daemon=True)
        proxy.start()
    try:
        yield url.replace("port=5432", "port=5433")
    finally:
        proxy.kill()
        proxy.join()
