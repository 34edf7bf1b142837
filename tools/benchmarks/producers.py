"""Put throughput, compared with raw sqlite3 and other SQLite queues."""

import multiprocessing
import os
import sys
import threading
from functools import partial
from queue import SimpleQueue
from tempfile import TemporaryDirectory

import zmq

from benchmarks import libraries
from benchmarks.libraries import Library
from benchmarks.measure import BODY, TIMEOUT_S, Case, Run, rate


def put(library: Library, run: Run, threads: int = 1) -> float:
    """Put one message per call."""
    with library(run) as operations:
        return rate(operations.put, run.count(2000 if threads == 1 else 400), threads)


def sync_ms(run: Run) -> float:
    """Return the mean time to overwrite 4 KB of a file and sync it, as a commit does."""
    from embedq.platform.files import sync_descriptor  # noqa: PLC0415  # older baselines lack it

    block = 4 * BODY
    with (run.folder / "log").open("wb", buffering=0) as file:

        def commit() -> None:
            file.seek(0)
            file.write(block)
            # SQLite uses fdatasync() on Linux, which omits the modification time.
            (os.fdatasync if sys.platform == "linux" else sync_descriptor)(file.fileno())

        return 1000 / rate(commit, run.count(500))


def put_many(library: Library, size: int, run: Run) -> float:
    """Put `size` messages per call."""
    with library(run) as operations:
        return size * rate(lambda: operations.put_many(size), run.count(20_000 // size))


def put_with_busy_thread(library: Library, run: Run) -> float:
    """Put while another thread competes for the GIL."""
    stop = threading.Event()

    def spin() -> None:
        while not stop.is_set():
            pass

    with library(run) as operations:
        threading.Thread(target=spin).start()
        try:
            return rate(operations.put, run.count(40))
        finally:
            stop.set()


def ideal_group_commit(threads: int, run: Run) -> float:
    """Insert one row for every thread in each commit, which bounds the rate of concurrent puts."""
    waiting: SimpleQueue[threading.Lock] = SimpleQueue()
    count = run.count(400)

    def write() -> None:
        with libraries.raw_sqlite(run) as operations:
            for _ in range(2 * count):  # includes the warm-up
                batch = [waiting.get() for _ in range(threads)]
                operations.put_many(threads)
                for committed in batch:
                    committed.release()

    def submit() -> None:
        committed = threading.Lock()
        committed.acquire()
        waiting.put(committed)
        committed.acquire()

    threading.Thread(target=write).start()
    return rate(submit, count, threads)


def serve_inserts(endpoint: str, run: Run) -> None:
    """Insert one row for each request, until the process is terminated."""
    with libraries.raw_sqlite(run) as operations, zmq.Context().socket(zmq.REP) as socket:
        socket.bind(endpoint)
        while socket.recv():
            operations.put()
            socket.send(b"")


def insert_over_zeromq(run: Run) -> float:
    """Make one round trip and one insert per call, which is the upper bound for a put over IPC."""
    with TemporaryDirectory() as folder, zmq.Context().socket(zmq.REQ) as socket:
        endpoint = f"ipc://{folder}/socket"
        context = multiprocessing.get_context("spawn")
        server = context.Process(target=serve_inserts, args=(endpoint, run))
        server.start()
        try:
            socket.rcvtimeo, socket.linger = round(TIMEOUT_S * 1000), 0
            socket.connect(endpoint)
            return rate(lambda: (socket.send(BODY), socket.recv()), run.count(2000))
        finally:
            server.terminate()
            server.join()


BULK_PEERS: dict[str, Library] = {
    "sqlite3": libraries.raw_sqlite,
    "localqueue": libraries.localqueue,
    "simplebroker": libraries.simplebroker,
}
PEERS = {**BULK_PEERS, "persist-queue": libraries.persist_queue}

CASES: dict[str, Case] = {
    "disk sync ms": sync_ms,
    "put": partial(put, libraries.embedq),
    **{f"{name} put": partial(put, library) for name, library in PEERS.items()},
    "put over IPC": partial(put, partial(libraries.embedq, sidecar=True)),
    "sqlite3 put over ZeroMQ": insert_over_zeromq,
    "put, 16 threads": partial(put, libraries.embedq, threads=16),
    "sqlite3 put, 16 threads": partial(ideal_group_commit, 16),
    "put, busy thread": partial(put_with_busy_thread, libraries.embedq),
    "sqlite3 put, busy thread": partial(put_with_busy_thread, libraries.raw_sqlite),
    "put_many(100)": partial(put_many, libraries.embedq, 100),
    **{f"{name} bulk(100)": partial(put_many, peer, 100) for name, peer in BULK_PEERS.items()},
    "put_many(500)": partial(put_many, libraries.embedq, 500),
    "localqueue bulk(500)": partial(put_many, libraries.localqueue, 500),
}
RATIOS = [
    *(("put", f"{name} put") for name in PEERS),
    ("put over IPC", "put"),
    ("put over IPC", "sqlite3 put over ZeroMQ"),
    ("sqlite3 put over ZeroMQ", "sqlite3 put"),
    ("put, 16 threads", "sqlite3 put"),
    ("sqlite3 put, 16 threads", "sqlite3 put"),
    ("put, busy thread", "sqlite3 put, busy thread"),
    *(("put_many(100)", f"{name} bulk(100)") for name in BULK_PEERS),
    ("put_many(500)", "localqueue bulk(500)"),
]
