"""Failover works when a forked child outlives the host."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from embedq import Broker
from embedq.errors import StoreInUse
from tests.app.harness import wait_until
from tests.processes import kill, line_of
from tests.workers.process_app import is_running

pytestmark = [
    pytest.mark.reliability,
    pytest.mark.skipif(sys.platform != "linux", reason="only on Linux: needs /proc"),
]

ROOT = Path(__file__).resolve().parents[2]

HOST = """
import fcntl, multiprocessing, os, sys, threading, warnings
from concurrent.futures import ProcessPoolExecutor
from embedq import Broker

warnings.simplefilter("ignore")  # newer Pythons warn about fork() with threads

def keep_the_lock():
    fd = os.open(sys.argv[1] + ".lock", os.O_RDWR)
    fcntl.lockf(fd, fcntl.LOCK_EX)  # waits until the host is dead
    open(sys.argv[1] + ".leaked", "w").close()

def begin():
    if "leaks" in sys.argv:
        threading.Thread(target=keep_the_lock, daemon=True).start()

broker = Broker(sys.argv[1], role="host")
broker.queue("orders", int).put(0)
broker.wait_until_served()
pool = ProcessPoolExecutor(1, multiprocessing.get_context("fork"), begin)
print(pool.submit(os.getpid).result(), flush=True)
sys.stdin.read()
"""


@contextmanager
def host_with_a_child(path: Path, *more: str) -> Iterator[tuple[subprocess.Popen[str], int]]:
    """Start a host with a forked child, and kill both afterwards."""
    process = subprocess.Popen(
        [sys.executable, "-c", HOST, str(path), *more],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd=ROOT,
    )
    child = 0
    try:
        child = int(line_of(process))
        yield process, child
    finally:
        kill(process)
        if child:
            with suppress(ProcessLookupError):
                os.kill(child, signal.SIGKILL)
        process.communicate()


def test_forked_child_of_a_killed_host_does_not_block_failover(tmp_path: Path) -> None:
    path = tmp_path / "q.db"
    with host_with_a_child(path) as (host, child), Broker(path) as broker:
        orders = broker.queue("orders", int)
        orders.put(1)
        host.kill()
        host.wait()
        orders.put(2)
        assert is_running(child)
        assert broker.backend.host_pid == os.getpid()
        assert [delivery.body for delivery in orders.get_many(10, 5)] == [0, 1, 2]


def test_planted_fault_child_holding_the_lock_blocks_the_next_host(path: Path) -> None:
    with host_with_a_child(path, "leaks") as (host, child):
        host.kill()
        host.wait()
        wait_until(path.with_name("q.db.leaked").exists)
        with pytest.raises(StoreInUse):
            Broker(path, role="host").start()
        assert is_running(child)
