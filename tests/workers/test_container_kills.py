"""A process and the worker processes that die with it count as one crash (P5)."""

import os
import signal
import subprocess
import sys
from contextlib import contextmanager, suppress

import pytest

from embedq import Broker, Empty
from tests.platforms import needs
from tests.polling import wait_until

pytestmark = [pytest.mark.slow, needs("SIGSTOP")]

QUEUES = ("first", "second", "threaded")
PROGRAM = """
import os, threading
from pathlib import Path
from embedq import Broker

broker = Broker({location!r}, role={role!r})

def handle(name: str):
    Path(f"running-{{os.getpid()}}").touch()
    threading.Event().wait()

@broker.queue("first", max_crashes=2).consumer(pool="process", concurrency=1)
def first(name: str):
    handle(name)

@broker.queue("second", max_crashes=2).consumer(pool="process", concurrency=1)
def second(name: str):
    handle(name)

@broker.queue("threaded", max_crashes=2).consumer(concurrency=1)
def threaded(name: str):
    handle(name)

def main():
    with broker:
        for name in {queues!r}:
            broker.queue(name).put(name)
        threading.Event().wait()
"""


def running(folder):
    """Return the ids of the processes that have started a handler."""
    return {int(path.name.removeprefix("running-")) for path in folder.glob("running-*")}


def kill_together(folder, pids):
    """Stop all processes before killing them, so that none observes the exit of another."""
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in pids:
            (folder / f"running-{pid}").unlink(missing_ok=True)
            with suppress(ProcessLookupError):
                os.kill(pid, number)


@contextmanager
def container(folder, location, role):
    """Run a handler for each queue, and kill all processes on exit. Yields the parent's id."""
    program = PROGRAM.format(location=str(location), role=role, queues=QUEUES)
    (folder / "shop.py").write_text(program)
    with subprocess.Popen([sys.executable, "-c", "import shop; shop.main()"], cwd=folder) as main:
        try:
            wait_until(lambda: len(running(folder)) == len(QUEUES))
            yield main.pid
        finally:
            kill_together(folder, [main.pid, *(running(folder) - {main.pid})])


def assert_retried_one_at_a_time(broker):
    queues = [broker.queue(name) for name in QUEUES]
    wait_until(lambda: not any(queue.group().stats().leased for queue in queues))
    while queues:
        delivery = queues.pop(0).get(timeout=30)
        assert delivery.attempt == 2
        for queue in queues:
            with pytest.raises(Empty):
                queue.get(timeout=0)
        delivery.ack()


def test_workers_that_die_with_the_host_do_not_share_a_last_chance(location, tmp_path):
    with container(tmp_path, location, "auto"):
        pass
    with Broker(location) as broker:
        assert_retried_one_at_a_time(broker)


def test_workers_that_die_with_a_client_do_not_share_a_last_chance(location, tmp_path):
    with Broker(location) as broker:
        with container(tmp_path, location, "client"):
            pass
        assert_retried_one_at_a_time(broker)


def test_workers_whose_parent_survives_are_separate_crashes(tmp_path):
    with container(tmp_path, tmp_path / "shop.db", "auto") as parent:
        kill_together(tmp_path, running(tmp_path) - {parent})
        wait_until(lambda: len(running(tmp_path)) == len(QUEUES))
