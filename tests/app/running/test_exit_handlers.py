"""A host answers its own process and other processes while its exit handlers run."""

import os
import subprocess
import sys
import threading
from contextlib import ExitStack

import pytest

from embedq import Broker
from embedq.support.executors import HostThreadPool
from tests.app.harness import ROOT
from tests.app.postgres_cluster import client_location
from tests.processes import TIMEOUT_S, kill, kill_after, line_of
from tests.routes import every_store_and_route


def resume(process):
    process.stdin.write("\n")
    process.stdin.flush()


def check_exiting_host(location, route, *options):
    """Let a process take over, and use it as the host from within and outside its exit handler."""
    command = [sys.executable, "-m", "tests.app.exiting_host", os.fspath(location), *options]
    pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
    with ExitStack() as stack:
        with Broker(location, role="host") as first_host:
            first_host.wait_until_served()
            host = stack.enter_context(subprocess.Popen(command, cwd=ROOT, text=True, **pipes))
            stack.callback(kill, host)
            assert line_of(host) == "connected\n"
        resume(host)
        assert line_of(host) == "exiting\n"

        worker = Broker(client_location(location, route), role="client")

        @worker.job(name="double")
        def double(number: int) -> int:
            return 2 * number

        with kill_after(host), worker:
            assert worker.queue("events").stats().length == 1
            assert double.enqueue(1).result(TIMEOUT_S) == 2
            resume(host)
            assert line_of(host) == "42\n"
            assert [each.body for each in worker.queue("farewells").peek(2)] == [b"goodbye"]
        _, errors = host.communicate("\n", TIMEOUT_S)
    assert (host.returncode, errors) == (0, "")


@pytest.mark.slow
@every_store_and_route
def test_host_answers_during_exit_handlers(location, route):
    check_exiting_host(location, route)


@pytest.mark.slow
def test_host_answers_during_exit_handlers_if_python_starts_no_threads(path):
    check_exiting_host(path, "socket", "no-late-threads")


LARGE_MESSAGES_AT_EXIT = """
import atexit, os, sys
from embedq import Broker

broker = Broker(sys.argv[1], role=sys.argv[2])
queue = broker.queue("large", bytes)
queue.stats()

@atexit.register
def finish():
    print("exiting", flush=True)
    sys.stdin.readline()
    queue.put(os.urandom(2 << 20))

queue.put(os.urandom(2 << 20))
print("connected", flush=True)
sys.stdin.readline()
"""


@pytest.mark.slow
@pytest.mark.parametrize(("role", "other_role"), [("host", "client"), ("client", "host")])
def test_large_messages_pass_during_exit_handlers(path, role, other_role):
    """A send without copying would register an exit handler of pyzmq, which forbids more."""
    command = [sys.executable, "-c", LARGE_MESSAGES_AT_EXIT, os.fspath(path), role]
    pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
    with ExitStack() as stack:
        broker = Broker(path, role=other_role)
        if other_role == "host":
            stack.enter_context(broker).wait_until_served()
        process = stack.enter_context(subprocess.Popen(command, cwd=ROOT, text=True, **pipes))
        stack.callback(kill, process)
        assert line_of(process) == "connected\n"
        stack.callback(broker.stop)
        for expected in ("exiting\n", ""):
            assert len(broker.queue("large", bytes).peek(1)[0].body) == 2 << 20
            resume(process)
            assert process.stdout.readline() == expected
        assert (process.wait(TIMEOUT_S), process.stderr.read()) == (0, "")
    with Broker(path) as reopened:
        assert reopened.queue("large", bytes).stats().length == 2


def test_pool_of_a_host_that_starts_during_the_exit_needs_no_standby_thread(monkeypatch):
    def refuse(_thread):
        raise RuntimeError("can't create new thread at interpreter shutdown")

    with monkeypatch.context() as python_3_12_1:
        python_3_12_1.setattr("embedq.support.executors._STARTS_LATE_THREADS", False)
        python_3_12_1.setattr(threading.Thread, "start", refuse)
        pool = HostThreadPool(1, "embedq-call")
    with pool:
        assert pool.submit(abs, -1).result(TIMEOUT_S) == 1
