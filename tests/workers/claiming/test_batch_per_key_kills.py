"""Ordered batches through kill -9 of a worker, a client or the host, and through a shutdown."""

import json
import os
import signal
import subprocess
import sys
from contextlib import ExitStack

import pytest

from embedq import Broker
from tests import processes
from tests.platforms import needs
from tests.polling import wait_until

pytestmark = pytest.mark.slow

CONSUMER = """
import json, os, sys, time
from embedq import Batch, Broker, RetryPolicy

broker = Broker(os.environ["LOCATION"], role=os.environ["ROLE"], grace=0.1)

@broker.queue("q").consumer(
    batch=9, batch_per_key=9, pool=os.environ["POOL"], retry=RetryPolicy(base=0)
)
def handle(batch: Batch[int]):
    print(json.dumps([os.getpid(), [[n.body, n.attempt] for n in batch.deliveries]]), flush=True)
    while batch[0] == 0 and batch.deliveries[0].attempt == 1:
        if os.path.exists("fail"):
            batch.ack(0)
            raise OSError
        time.sleep(0.01)

if __name__ == "__main__":
    broker.run()
"""
HOST = """
import os, sys, embedq
with embedq.Broker(os.environ["LOCATION"], role="host"):
    print("ready", flush=True)
    sys.stdin.read()
"""
FIRST_BATCH = [[number, 1] for number in range(4)]
AFTER_CRASH = [[[0, 2]], FIRST_BATCH[1:]]


@pytest.fixture
def start(location, tmp_path):
    """Put four messages of one key, and return a function that starts a program."""
    with Broker(location) as broker:
        broker.queue("q").put_many(range(4), ordering_key="k")
    (tmp_path / "consumer.py").write_text(CONSUMER)
    (tmp_path / "host.py").write_text(HOST)
    with ExitStack() as stack:

        def start(program, role="auto", pool="thread"):
            env = os.environ | {"LOCATION": str(location), "ROLE": role, "POOL": pool}
            command, pipe = [sys.executable, f"{program}.py"], subprocess.PIPE
            options = {"cwd": tmp_path, "env": env, "text": True, "start_new_session": True}
            process = subprocess.Popen(command, stdin=pipe, stdout=pipe, **options)
            stack.enter_context(process)
            stack.callback(processes.kill, process)
            assert program != "host" or processes.line_of(process) == "ready\n"
            return process

        yield start


def batches(process, count):
    return [json.loads(processes.line_of(process))[1] for _ in range(count)]


def kill(*victims):
    for process in victims:
        processes.kill(process)
        process.wait(processes.TIMEOUT_S)


def test_killed_host_counts_one_attempt(start):
    first = start("consumer")
    assert batches(first, 1) == [FIRST_BATCH]
    kill(first)
    assert batches(start("consumer"), 2) == AFTER_CRASH


def test_killed_worker_counts_one_attempt(start):
    consumer = start("consumer", pool="process")
    pid, batch = json.loads(processes.line_of(consumer))
    assert batch == FIRST_BATCH
    os.kill(pid, getattr(signal, "SIGKILL", signal.SIGTERM))
    assert batches(consumer, 2) == AFTER_CRASH


@pytest.mark.parametrize(
    "order",
    [pytest.param("host, failover, client", marks=needs("SIGSTOP")), "client", "host, client"],
)
def test_killed_client_counts_one_attempt(start, order):
    host = start("host")
    client = start("consumer", "client")
    assert batches(client, 1) == [FIRST_BATCH]
    if "host" in order:
        kill(host)
    if "failover" in order:
        processes.suspend(client)  # so that it cannot present its leases
        start("host")
    kill(client)
    assert batches(start("consumer"), 2) == AFTER_CRASH


def test_batch_is_settled_after_a_failover(start, tmp_path):
    host = start("host")
    client = start("consumer", "client")
    assert batches(client, 1) == [FIRST_BATCH]
    kill(host)
    start("host")
    (tmp_path / "fail").touch()
    assert batches(client, 1) == [[[1, 2], [2, 1], [3, 1]]]


@needs("SIGTERM")
def test_shutdown_counts_no_attempt(start):
    first = start("consumer", pool="process")
    assert batches(first, 1) == [FIRST_BATCH]
    first.terminate()
    wait_until(lambda: first.poll() is not None)
    assert batches(start("consumer"), 1) == [FIRST_BATCH]
