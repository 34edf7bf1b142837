"""All steps of a stop share one deadline, and its report counts only committed releases."""

import asyncio
import os
import re
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack, contextmanager, suppress

import pytest

from embedq import Broker, RetryPolicy
from embedq.errors import StoreBusy, StoreClosed
from embedq.node import host_preference, sidecar_launcher
from embedq.platform.process_tree import descendants
from embedq.platform.processes import has_exited
from embedq.platform.signals import send_signal
from embedq.workers import shutdown
from tests.app.harness import host_process
from tests.app.postgres_cluster import on_another_machine
from tests.polling import wait_until
from tests.postgres_tools import outage
from tests.processes import TIMEOUT_S, kill, kill_after, lines_until

pytestmark = pytest.mark.slow
needs_sigstop = pytest.mark.skipif(sys.platform == "win32", reason="only on systems with SIGSTOP")

#: Only the deadline can end a stop, because the other timeouts are disabled.
APPLICATION = """
import asyncio, os, sys, time
from embedq import Broker, RetryPolicy
from embedq.node import client, host_preference
from embedq.ipc.client import connection
from embedq.workers import manager, shutdown
from embedq.workers.pools.process_pool import ProcessPool

client._HOST_TIMEOUT_S = client._POSTGRES_HOST_TIMEOUT_S = None
connection._STOPPING_TIMEOUT_S = 3600
shutdown.STORE_TIMEOUT_S = manager._CLOSE_TIMEOUT_S = 0.5
shutdown.SETTLE_TIMEOUT_S = 0.1
broker = Broker(grace=0)
if "AWAITS_HOST" in os.environ:
    shutdown.STORE_TIMEOUT_S = shutdown.SETTLE_TIMEOUT_S = 60
    host_preference.Candidate.may_take_over = lambda *_, **__: is_abandoned
    is_abandoned = False
    abandon = ProcessPool.abandon
    def abandon_after_handlers(pool):
        global is_abandoned
        while pool.running:
            time.sleep(0.01)
        abandon(pool)
        is_abandoned = True
    ProcessPool.abandon = abandon_after_handlers
queue = broker.queue("q", retry=RetryPolicy(max_attempts=1))

def blocking(body: bytes):
    os.write(1, b"handling\\n")
    time.sleep(3600)

async def awaiting(body: bytes):
    os.write(1, b"handling\\n")
    await asyncio.sleep(3600)

pool = os.environ["POOL"]
if pool == "async":
    queue.consumer(awaiting, concurrency=2)
else:
    queue.consumer(blocking, concurrency=2, pool=pool)
broker.on("drain_finished", lambda event: print("event", event.fields["released"], flush=True))

if __name__ == "__main__":
    if sys.argv[1] == "run":
        report = broker.run()
    else:
        with broker:
            sys.stdin.readline()
            if sys.argv[1] == "with":
                sys.exit()
            report = broker.stop()
    print(f"stopped {report.released} released, {report.unconfirmed} unconfirmed")
"""


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@contextmanager
def busy_worker(location, folder, pool, interface):
    """Yield a process whose handlers are running, and a function that stops it."""
    (folder / "app.py").write_text(APPLICATION)
    arguments = ["-m", "embedq", "run", "app"] if interface == "command" else ["app.py", interface]
    with Broker(location) as producer:
        producer.queue("q").put_many([b"1", b"2"])
    with subprocess.Popen(
        [sys.executable, *arguments],
        env={**os.environ, "POOL": pool, "EMBEDQ_PATH": str(location)},
        cwd=folder,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as process:

        def stop():
            if interface in {"command", "run"}:
                process.terminate()
            process.stdin.close()
            with kill_after(process):
                output = process.stdout.read()
                assert process.wait() == 0
            return output

        try:
            for _ in range(2):
                lines_until(process, "handling")
            yield process, stop
        finally:
            kill(process)


@contextmanager
def suspended(pids):
    send_signal(pids, signal.SIGSTOP)
    try:
        yield
    finally:
        send_signal(pids, signal.SIGCONT)


def silent(postgres):
    server = int((postgres.folder / "data/postmaster.pid").read_text().split()[0])
    return suspended([server, *descendants([server])])


def check_nothing_is_reported_as_released(output, interface):
    assert "event 0\n" in output
    assert not re.search(r"[1-9] released", output)
    if interface != "with":
        assert "2 unconfirmed" in output


@needs_sigstop
@pytest.mark.system
@pytest.mark.parametrize(
    ("fault", "is_host", "pool", "interface"),
    [
        (silent, True, "thread", "command"),
        (silent, True, "process", "stop"),
        (silent, False, "async", "run"),
        (outage, True, "async", "with"),
        (outage, False, "thread", "stop"),
    ],
)
def test_postgres_is_unavailable(postgres, tmp_path, stack, *, fault, is_host, pool, interface):
    url = postgres.new_schema()
    if not is_host:
        stack.enter_context(Broker(on_another_machine(url)))
    worker, stop = stack.enter_context(busy_worker(url, tmp_path, pool, interface))
    children = descendants([worker.pid])
    with fault(postgres):
        check_nothing_is_reported_as_released(stop(), interface)
        wait_until(lambda: all(map(has_exited, children)))


@needs_sigstop
@pytest.mark.parametrize(
    ("pool", "interface"), [("thread", "with"), ("async", "command"), ("process", "run")]
)
def test_host_of_a_file_is_suspended(tmp_path, pool, interface):
    path = tmp_path / "q.db"
    with (
        host_process(path) as host,
        busy_worker(path, tmp_path, pool, interface) as (_, stop),
        suspended([host.pid]),
    ):
        check_nothing_is_reported_as_released(stop(), interface)


@pytest.mark.system
@pytest.mark.parametrize("pool", ["thread", "async"])
def test_stopping_worker_hosts_in_its_own_process(postgres_url, stack, monkeypatch, pool):
    spawned, started, end = [], threading.Event(), threading.Event()
    monkeypatch.setattr(sidecar_launcher, "_spawn", lambda _: spawned.append(1) or 1 / 0)
    monkeypatch.setattr(shutdown, "STORE_TIMEOUT_S", TIMEOUT_S)
    stack.callback(end.set)
    host = stack.enter_context(Broker(on_another_machine(postgres_url)))
    worker = Broker(postgres_url)
    queue = worker.queue("q", retry=RetryPolicy(max_attempts=1))

    def blocking(body: bytes):
        started.set()
        end.wait(TIMEOUT_S)

    async def awaiting(body: bytes):
        started.set()
        await asyncio.Event().wait()

    queue.consumer(awaiting if pool == "async" else blocking, concurrency=1)
    with worker:
        queue.put(b"1")
        assert started.wait(TIMEOUT_S)
        worker._lifecycle.manager.halt()
        host.stop()
        report = worker.stop(0)
    assert (report.released, report.unconfirmed, spawned) == (1, 0, [])
    with Broker(postgres_url) as reader:
        assert reader.queue("q").get(timeout=TIMEOUT_S).attempt == 1


@pytest.mark.system
def test_worker_processes_release_to_the_next_host(postgres_url, tmp_path, stack, monkeypatch):
    monkeypatch.setenv("AWAITS_HOST", "1")
    monkeypatch.setattr(host_preference, "STABLE_S", TIMEOUT_S)
    host = stack.enter_context(Broker(on_another_machine(postgres_url)))
    _, stop = stack.enter_context(busy_worker(postgres_url, tmp_path, "process", "stop"))
    host.stop()
    assert "2 released, 0 unconfirmed" in stop()
    with Broker(postgres_url) as reader:
        assert [reader.queue("q").get(timeout=TIMEOUT_S).attempt for _ in range(2)] == [1, 1]


def test_every_commit_renews_the_deadline(tmp_path, stack, monkeypatch):
    monkeypatch.setattr(shutdown, "STORE_TIMEOUT_S", 1.0)
    started, end = threading.Semaphore(0), threading.Event()
    stack.callback(end.set)
    stack.enter_context(Broker(tmp_path / "q.db"))
    worker = Broker(tmp_path / "q.db", role="client")

    @worker.queue("q").consumer(concurrency=10)
    def handle(body: bytes):
        started.release()
        end.wait(TIMEOUT_S)

    with worker:
        worker.queue("q").put_many([b"1"] * 10)
        assert all(started.acquire(timeout=TIMEOUT_S) for _ in range(10))
        settle = worker.backend.settle

        def settle_slowly(settlements):
            end.wait(0.2)  # ten commits take twice as long as the deadline
            return settle(settlements)

        monkeypatch.setattr(worker.backend, "settle", settle_slowly)
        report = worker.stop(0)
    assert (report.released, report.unconfirmed) == (10, 0)


def test_release_of_a_lost_lease_is_not_counted(tmp_path, stack):
    started, end = threading.Event(), threading.Event()
    stack.callback(end.set)
    broker = Broker(tmp_path / "q.db")

    @broker.queue("q").consumer(concurrency=1)
    def handle(body: bytes):
        started.set()
        end.wait(TIMEOUT_S)

    with broker:
        broker.queue("q").put(b"1")
        assert started.wait(TIMEOUT_S)
        broker.queue("q").purge()
        assert broker.stop(0).released == 0


def test_event_listener_closes_a_client_on_its_own_thread(tmp_path, stack, monkeypatch):
    stack.enter_context(Broker(tmp_path / "q.db"))
    client, threads = stack.enter_context(Broker(tmp_path / "q.db")), []
    close = client.backend.close
    monkeypatch.setattr(
        client.backend, "close", lambda: (close(), threads.append(threading.current_thread().name))
    )
    client.on("paused", lambda _: client.stop())
    with suppress(StoreClosed):
        client.queue("q").pause()
    wait_until(lambda: threads)
    assert threads == ["embedq-events"]


@pytest.mark.parametrize("pool", ["thread", "async"])
def test_outcome_that_was_not_committed_is_unconfirmed(tmp_path, stack, monkeypatch, pool):
    started, end = threading.Event(), threading.Event()
    stack.enter_context(Broker(tmp_path / "q.db"))
    worker = Broker(tmp_path / "q.db", role="client")

    def blocking(body: bytes):
        started.set()
        end.wait(TIMEOUT_S)

    async def awaiting(body: bytes):
        await asyncio.to_thread(blocking, body)

    def refuse(*_, **__):
        raise StoreBusy("the database is not available")

    worker.queue("q").consumer(awaiting if pool == "async" else blocking)
    worker.on("drain_started", lambda _: end.set())
    with worker:
        worker.queue("q").put(b"1")
        assert started.wait(TIMEOUT_S)
        for method in ("settle", "asettle", "settle_and_claim", "asettle_and_claim"):
            monkeypatch.setattr(worker.backend, method, refuse)
        report = worker.stop(TIMEOUT_S)
    assert (report.finished, report.unconfirmed, report.is_clean) == (1, 1, False)
