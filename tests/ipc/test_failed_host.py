"""Consumers and waiting calls outlast a host in another process whose store has failed."""

import asyncio
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from embedq import Broker, StoreCorrupt, StoreFailed
from embedq.errors import HostGone
from embedq.ipc import protocol
from embedq.ipc.client.connection import result_of
from tests.ipc.tcp import free_port, make_keys
from tests.polling import wait_until
from tests.processes import TIMEOUT_S, line_of

# It exits when its input ends. A line of input names the error with which its store stops.
HOST = """
import gc, json, sys, embedq
broker = embedq.Broker(sys.argv[1], role="host", **json.loads(sys.argv[2]))
broker.queue("other").put(0)
embedq.Broker(sys.argv[1], role="client").queue("other").put(0)  # waits for the server
(store,) = [each for each in gc.get_objects() if type(each).__name__ == "SqliteStore"]
print(flush=True)
for line in sys.stdin:
    store.stop(getattr(embedq, line.strip())("planted"))
    print(flush=True)
broker.stop()
"""
MESSAGES = 60


class HostProcess:
    def __init__(self, stack, path, options="{}"):
        self.process = subprocess.Popen(
            [sys.executable, "-c", HOST, path, options],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
            cwd=path.parent,
        )
        stack.enter_context(self.process)
        stack.callback(self.process.kill)
        assert line_of(self.process)

    def fail(self, error=StoreFailed):
        print(error.__name__, file=self.process.stdin, flush=True)
        assert line_of(self.process)

    def stop(self):
        self.process.stdin.close()
        self.process.wait(TIMEOUT_S)


@pytest.fixture
def stack():
    with ExitStack() as cleanup:
        yield cleanup


def record(body):
    """Record a message, and wait at one of them until the test has made the host fail."""
    folder, number = Path(body[0]), body[1]
    (folder / f"handled-{number}").touch()
    if number == MESSAGES // 2:  # late enough for prefetching
        wait_until((folder / "failed").exists)


async def record_async(body):
    await asyncio.to_thread(record, body)


def record_batch(batch):
    for body in batch:
        record(body)


CONSUMERS = {
    "thread": (record, {}),
    "async": (record_async, {}),
    "batch": (record_batch, {"batch": 4}),
    "process": (record, {"pool": "process"}),
}


if "FAILED_HOST_DATABASE" in os.environ:  # a worker process imports this module
    worker_broker = Broker(os.environ["FAILED_HOST_DATABASE"], role="client")
    worker_broker.queue("q").consumer(pool="process")(record)


def deferred_or_reported(broker):
    backend = broker.backend
    return backend._connection._deferred or backend.events.count("consumer_error")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "role", "error"),
    [
        ("thread", "client", StoreFailed),
        ("thread", "auto", StoreFailed),
        ("async", "client", StoreCorrupt),
        ("batch", "auto", StoreFailed),
        ("process", "client", StoreFailed),
        ("thread", "tcp", StoreCorrupt),
        ("async", "auto", StoreFailed),
    ],
)
def test_consumer_continues_with_the_next_host(monkeypatch, stack, path, *, kind, role, error):
    folder, options = path.parent, "{}"
    monkeypatch.setenv("FAILED_HOST_DATABASE", str(path))
    if role == "tcp":
        endpoint, keys = f"tcp://127.0.0.1:{free_port()}", make_keys(folder / "keys", "worker")
        options = f'{{"endpoint": "{endpoint}", "keys": "{keys}"}}'
    host = HostProcess(stack, path, options)
    broker = (
        Broker(endpoint, keys=keys / "worker.secret") if role == "tcp" else Broker(path, role=role)
    )
    queue = broker.queue("q")
    queue.put_many([[str(folder), number] for number in range(MESSAGES)])
    handler, consumer_options = CONSUMERS[kind]
    queue.consumer(**consumer_options)(handler)
    with broker:
        wait_until((folder / f"handled-{MESSAGES // 2}").exists)
        host.fail(error)
        (folder / "failed").touch()
        wait_until(lambda: deferred_or_reported(broker))
        host.stop()
        if role != "auto":
            HostProcess(stack, path, options)
        queue.put([str(folder), MESSAGES])
        wait_until(lambda: len(list(folder.glob("handled-*"))) == MESSAGES + 1)
        queue.join(TIMEOUT_S)
        assert not queue.dead.list()


def double(number):
    return 2 * number


@pytest.mark.slow
def test_get_and_result_wait_for_the_next_host(stack, path):
    host = HostProcess(stack, path)
    pool = stack.enter_context(ThreadPoolExecutor(4))
    broker = Broker(path, role="client")
    stack.callback(broker.stop)
    queue = broker.queue("q")
    queue.put_many([0, 1, 2])
    queue.get().ack()
    handle = broker.job(double).enqueue(2)
    host.fail()
    calls = [
        pool.submit(lambda: queue.get(TIMEOUT_S).body),
        pool.submit(lambda: asyncio.run(queue.aget(TIMEOUT_S)).body),
        pool.submit(handle.result, TIMEOUT_S),
        pool.submit(asyncio.run, handle.aresult(TIMEOUT_S)),
    ]
    deferred = broker.backend._connection._deferred
    wait_until(lambda: len(deferred) + sum(call.done() for call in calls) == len(calls))
    with pytest.raises(StoreFailed):
        queue.put(3)
    host.stop()
    with Broker(path, role="host") as next_host:
        next_host.job(double)
        results = [call.result() for call in calls]
    assert (sorted(results[:2]), results[2:]) == ([1, 2], [4, 4])


@pytest.mark.slow
def test_host_started_by_a_failover_is_replaced_when_its_store_fails(stack, path):
    host = HostProcess(stack, path)
    broker, handled, failures = Broker(path), threading.Event(), []
    queue = broker.queue("q")
    queue.consumer(lambda _body: handled.set())
    with broker:
        broker.on("store_failed", failures.append)
        host.stop()
        failover = broker.holder.node._failover
        failed = wait_until(lambda: failover.host)
        wait_until(lambda: broker.backend.host_pid == os.getpid())
        queue.stats()
        failed.backend.abort("embedq-test", MemoryError())
        wait_until(lambda: failover.host not in {None, failed})
        queue.put(1)
        assert handled.wait(TIMEOUT_S)
    assert len(failures) == 1


def refused_claim(scripted, code, **options):
    host = scripted.host()
    connection = scripted.connection(**options)
    host.welcome()
    done = threading.Event()
    pending = connection.send(
        lambda n, _: protocol.SettleAndClaim(n, [], 1, 1, None), lambda _: done.set()
    )
    host.send(protocol.ErrorResponse(host.get(protocol.SettleAndClaim).n, code, "planted"))
    wait_until(lambda: connection._deferred)
    return connection, pending, done


@pytest.mark.parametrize("end", ["timeout", "cancel"])
@pytest.mark.parametrize(
    ("code", "error"),
    [("store_failed", StoreFailed), ("store_corrupt", StoreCorrupt), ("store_closed", HostGone)],
)
def test_wait_ends_with_the_error_of_a_host_that_keeps_running(scripted, clock, code, error, end):
    connection, pending, done = refused_claim(scripted, code, clock=clock)
    clock.advance(5) if end == "timeout" else connection.cancel(pending.n)
    assert done.wait(TIMEOUT_S)
    with pytest.raises(error) as caught:
        result_of(pending)
    assert caught.value.retryable


@pytest.mark.parametrize("code", ["store_failed", "store_corrupt", "store_busy", "store_full"])
def test_client_keeps_reconnecting_after_a_store_has_refused_it(scripted, code):
    first = scripted.host()
    connection = scripted.connection()
    first.welcome()
    wait_until(lambda: connection.welcome)
    first.end()
    second = scripted.host()
    second.get(protocol.Hello)
    second.send(protocol.Refused(code, "planted", []))
    second.welcome()
    wait_until(lambda: connection.welcome and connection.welcome.epoch == second.epoch)
