"""Brokers while PostgreSQL is down, and after it has lost commits."""

import os
import re
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack, contextmanager
from queue import SimpleQueue

import pytest

from embedq import Broker, RetryPolicy
from embedq.errors import NoHost, StoreBusy
from embedq.ipc import published_host
from embedq.ipc.client import connection
from embedq.ipc.host import session_manager
from embedq.node import client, failover
from embedq.storage.postgres import driver
from embedq.storage.postgres.store import PostgresStore
from embedq.support.database_url import parse_url
from tests.app.postgres_cluster import epoch_of, execute, on_another_machine
from tests.polling import wait_until
from tests.postgres import Server, find_programs
from tests.processes import TIMEOUT_S, kill_after, line_of

pytestmark = [pytest.mark.slow, pytest.mark.system]


@pytest.fixture(scope="module")
def server():
    pytest.importorskip("psycopg")
    programs = find_programs() or pytest.skip("the PostgreSQL server is not installed")
    with Server(programs) as server:
        yield server


@contextmanager
def outage(server):
    server.crash()
    try:
        yield
    finally:
        server.start()


def application(url):
    broker, received = Broker(url), SimpleQueue()

    @broker.queue("q").consumer(concurrency=4)
    def receive(body: bytes):
        received.put(body)

    @broker.schedule(every="1s")
    @broker.job
    def tick():
        pass

    return broker, received


def test_long_outage_is_logged_once_and_work_continues(server, monkeypatch, caplog):
    monkeypatch.setattr(client, "_POSTGRES_HOST_TIMEOUT_S", 0.5)
    monkeypatch.setattr(failover, "_RETRY_S", 0.0)
    attempts, connect = [], driver.connect
    monkeypatch.setattr(driver, "connect", lambda *a, **k: attempts.append(1) or connect(*a, **k))
    broker, received = application(server.new_schema())
    with broker:
        with outage(server):
            with pytest.raises(NoHost, match="cannot connect to postgresql") as caught:
                broker.queue("q").put(b"refused")
            assert caught.value.retryable
            attempts.clear()
            wait_until(lambda: len(attempts) > 40)
            logged = [each.getMessage() for each in caplog.records]
        wait_until(lambda: broker.backend.host_pid)
        broker.queue("q").put(b"1")
        assert received.get(timeout=TIMEOUT_S) == b"1"
    assert len(logged) <= 6, logged
    assert sum("cannot take over" in each for each in logged) in {1, 2}


def test_stop_does_not_wait_for_the_server(server, monkeypatch):
    monkeypatch.setattr(client, "_POSTGRES_HOST_TIMEOUT_S", None)
    monkeypatch.setattr(connection, "_STOPPING_TIMEOUT_S", 0.0)
    broker, _ = application(server.new_schema())
    with broker, outage(server):
        wait_until(lambda: broker.backend.host_pid is None)
        stopping = threading.Thread(target=broker.stop, args=["1h"])
        stopping.start()
        stopping.join(20)
        assert not stopping.is_alive()


APPLICATION = """
import sys
from embedq import Broker
from embedq.node import client
from embedq.ipc.client import connection

client._POSTGRES_HOST_TIMEOUT_S = None
connection._STOPPING_TIMEOUT_S = 0.0
broker = Broker(sys.argv[1], grace="1h")
broker.on("not_hosted", lambda _: print("down", flush=True))

@broker.queue("q").consumer(pool=sys.argv[2], concurrency=1)
def receive(body: bytes):
    print("received", flush=True)

if __name__ == "__main__":
    broker.queue("q").put(b"1")
    if sys.argv[2] == "process":
        broker.run()
    else:
        with broker:
            broker.queue("other").get(timeout=3600)
"""


@pytest.mark.parametrize("pool", ["thread", "process"])
def test_ctrl_c_does_not_wait_for_the_server(server, tmp_path, pool):
    (tmp_path / "app.py").write_text(APPLICATION)
    command = [sys.executable, tmp_path / "app.py", server.new_schema(), pool]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, process_group=0)
    with process, kill_after(process):
        assert line_of(process) == "received\n"
        with outage(server):
            assert line_of(process) == "down\n"
            process.send_signal(signal.SIGINT)
            process.wait()


def test_ids_are_not_reused_after_an_asynchronous_standby_is_promoted(server):
    url = server.new_schema()
    with ExitStack() as stack:
        host = stack.enter_context(Broker(url))
        kept = host.queue("kept").put(b"kept")
        consumer, received = application(on_another_machine(url))
        stack.enter_context(consumer)
        server.copy_to_standby()
        lost_queue = consumer.queue("lost")
        lost_queue.put(b"lost")
        lost = host.queue("kept").put_many([b"lost"] * 10_000)  # beyond the reserved seqs
        host.queue("q").put(b"1")
        assert received.get(timeout=TIMEOUT_S) == b"1"
        server.promote_standby()

        new = [host.queue(name).put(b"new") for name in ("created", "kept")]
        assert min(each.seq for each in new) > lost[-1].seq
        assert [each.id for each in consumer.queue("kept").peek(5)] == [kept.id, new[1].id]
        lost_queue.put(b"again")
        consumer.queue("q").put(b"2")
        assert received.get(timeout=TIMEOUT_S) == b"2"
        assert [each.body for each in host.queue("created").peek(5)] == [b"new"]
        assert [each.body for each in host.queue("lost").peek(5)] == [b"again"]
        assert epoch_of(url) > 1000


def test_queue_ids_are_not_reused_after_a_crash_with_normal_durability(server):
    url = server.new_schema()
    with Broker(url, durability="normal") as broker:
        [(pid,)] = execute(url, "SELECT pid FROM pg_stat_activity WHERE backend_type='walwriter'")
        os.kill(pid, signal.SIGSTOP)  # only a synchronous commit now writes the WAL
        try:
            first = broker.queue("first")
            first.put(b"may be lost")
        finally:
            os.kill(pid, signal.SIGKILL)
        with outage(server):
            pass
        broker.queue("second").put(b"second")
        first.put(b"first")
        assert [each.body for each in broker.queue("second").peek(5)] == [b"second"]


def test_host_releases_the_leases_of_a_lost_client_although_connections_are_refused(
    postgres_url, monkeypatch
):
    probes = []
    monkeypatch.setattr(session_manager, "REFUSED_GRACE_S", 0.1)
    monkeypatch.setattr(PostgresStore, "admits_clients", lambda _: bool(probes.append(1)))
    monkeypatch.setattr(connection.Connection, "_send_bye", lambda *_: None)
    with Broker(postgres_url) as host:
        host.queue("q").put(b"1")
        with Broker(on_another_machine(postgres_url), role="client") as lost:
            held = lost.queue("q").get(TIMEOUT_S)
            held.extend("1h")
            lost.backend._connection.close()
            again = host.queue("q").get(TIMEOUT_S)
        assert (again.id, again.attempt, bool(probes)) == (held.id, 2, True)


def test_job_runs_once_while_its_process_gets_no_connection_to_find_the_host(
    postgres_url, monkeypatch
):
    schema = parse_url(postgres_url).schema
    execute(postgres_url, f"CREATE ROLE {schema} LOGIN; CREATE SCHEMA AUTHORIZATION {schema}")
    url = postgres_url.replace("test@", f"{schema}@")
    worker, runs, probes = Broker(on_another_machine(url), role="client"), [], []
    is_limited, finish = threading.Event(), threading.Event()
    admits_clients, find_host = PostgresStore.admits_clients, published_host.find_host

    def find_unless_limited(*args, **options):  # it could win the connection by chance
        if is_limited.is_set():
            raise StoreBusy("too many connections")
        return find_host(*args, **options)

    def probe(store):
        if not probes:
            execute(postgres_url, f"ALTER ROLE {schema} CONNECTION LIMIT 1")
        probes.append(admits_clients(store))
        return probes[-1]

    @worker.job(retry=RetryPolicy(max_attempts=1))
    def work():
        runs.append(1)
        return finish.wait(TIMEOUT_S)

    monkeypatch.setattr(session_manager, "AWAITED_GRACE_S", 0)
    monkeypatch.setattr(published_host, "find_host", find_unless_limited)
    monkeypatch.setattr(PostgresStore, "admits_clients", probe)
    with Broker(url) as first, worker:
        handle = work.enqueue()
        wait_until(lambda: runs)
        is_limited.set()
        first.stop()
        with Broker(url):
            wait_until(lambda: probes[:2] == [False, False])
            execute(postgres_url, f"ALTER ROLE {schema} CONNECTION LIMIT -1")
            is_limited.clear()
            finish.set()
            assert (handle.result(TIMEOUT_S), runs) == (True, [1])
            worker.stop()


def test_new_host_waits_for_a_client_that_is_delayed_by_another_server(postgres_url, monkeypatch):
    """Without the further server in the URL, the grace period would end before the lookup."""
    url = re.sub(r"(host|port)=([^&]+)", r"\1=\2,\2", postgres_url)
    worker, runs, finish = Broker(on_another_machine(url), role="client"), [], threading.Event()
    is_delayed, find_host, checks = threading.Event(), published_host.find_host, []

    def find_unless_delayed(*args, **options):
        return None if is_delayed.is_set() else find_host(*args, **options)

    def count_check(_manager, _session):
        checks.append(1)
        return False

    @worker.job(retry=RetryPolicy(max_attempts=1))
    def work():
        runs.append(1)
        return finish.wait(TIMEOUT_S)

    monkeypatch.setattr(session_manager, "AWAITED_GRACE_S", 0)
    monkeypatch.setattr(session_manager, "_EXIT_CHECK_S", 0.02)
    monkeypatch.setattr("embedq.storage.postgres.driver.RESPONSE_S", TIMEOUT_S)
    monkeypatch.setattr(published_host, "find_host", find_unless_delayed)
    with Broker(url) as first, worker:
        handle = work.enqueue()
        wait_until(lambda: runs)
        is_delayed.set()
        first.stop()
        monkeypatch.setattr(session_manager.SessionManager, "_is_busy_worker", count_check)
        with Broker(url):
            wait_until(lambda: len(checks) > 60)  # more than in the usual grace period
            is_delayed.clear()
            finish.set()
            assert (handle.result(TIMEOUT_S), runs) == (True, [1])
            worker.stop()
