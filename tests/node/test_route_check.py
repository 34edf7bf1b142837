"""The host tests its route through PostgreSQL, and declares no client lost while that fails."""

import os
import signal
import threading
from contextlib import ExitStack, closing, contextmanager, suppress

import pytest

from embedq import Broker, RetryPolicy
from embedq.ipc.client import database_socket
from embedq.ipc.host import database_router, session_manager
from embedq.ipc.host.session_manager import SessionManager
from embedq.ipc.routes import BY_PREFIX, DATABASE
from embedq.storage.postgres import election
from embedq.storage.postgres.connection import PostgresConnection
from embedq.storage.postgres.notifications import ListeningConnection
from embedq.support.database_url import parse_url
from tests.app.harness import spawn
from tests.app.postgres_cluster import epoch_of, execute, on_another_machine
from tests.polling import wait_until
from tests.postgres import Server, find_programs
from tests.processes import TIMEOUT_S, line_of, run

pytestmark = [pytest.mark.slow, pytest.mark.system]

#: The sessions that listen, which are those with an advisory lock of one key.
LISTENERS = """
SELECT pid FROM pg_locks JOIN pg_stat_activity USING (pid)
WHERE locktype='advisory' AND objsubid=1 AND granted AND datname=current_database()
"""
WORKER = """
import sys, embedq
with embedq.Broker(sys.argv[1], role="client") as broker:
    with broker.queue("q").get(60):
        print("started", flush=True)
        sys.stdin.readline()
    print("finished", flush=True)
"""


@pytest.fixture(scope="module")
def server():
    """A server on which a commit with `synchronous_commit=on` waits for a missing standby."""
    pytest.importorskip("psycopg")
    programs = find_programs() or pytest.skip("the PostgreSQL server is not installed")
    settings = ["synchronous_standby_names=missing", "synchronous_commit=local"]
    options = run([programs / "postgres", "--describe-config"], capture_output=True, text=True)
    if "max_notify_queue_pages" in options.stdout:
        settings.append("max_notify_queue_pages=64")
    with Server(programs, settings) as server:
        yield server


@pytest.fixture
def url(server):
    return server.create_database()


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def connect(url):
    import psycopg

    return psycopg.connect(parse_url(url).address, autocommit=True)


def as_ordinary_role(url):
    role = f"role_{execute(url, 'SELECT current_database()')[0][0]}"
    execute(url, f"CREATE ROLE {role} LOGIN; CREATE SCHEMA embedq AUTHORIZATION {role}")
    return url.replace("test@", f"{role}@")


def listeners(url):
    return {pid for (pid,) in execute(url, LISTENERS)}


@contextmanager
def table_lock(url, _listener):
    with connect(url) as db, db.transaction():
        tables = "SELECT string_agg('embedq.'||tablename,',') FROM pg_tables WHERE schemaname=%s"
        db.execute(f"LOCK TABLE {db.execute(tables, ['embedq']).fetchone()[0]}")
        yield


@contextmanager
def waiting_notify(url, _listener):
    with connect(url) as db:
        pid = db.info.backend_pid
        db.execute("SET synchronous_commit=on")
        commit = threading.Thread(target=db.execute, args=["CREATE TABLE t(); NOTIFY application"])
        commit.start()
        try:
            waiting = f"SELECT 1 FROM pg_stat_activity WHERE pid={pid} AND wait_event='SyncRep'"
            wait_until(lambda: execute(url, waiting))
            yield
        finally:
            execute(url, f"SELECT pg_cancel_backend({pid})")
            commit.join(TIMEOUT_S)


@contextmanager
def full_queue(url, _listener):
    """Before PostgreSQL 17, the queue has 8 GB, so a function raises its error instead."""
    import psycopg

    with connect(url) as db:
        if db.info.server_version < 170_000:
            db.execute("""
                ALTER FUNCTION pg_notify RENAME TO original_notify;
                CREATE FUNCTION pg_catalog.pg_notify(text,text) RETURNS void LANGUAGE plpgsql AS
                $$BEGIN RAISE 'too many notifications in the NOTIFY queue' USING ERRCODE='54000';
                END$$""")
            yield
            db.execute(
                "DROP FUNCTION pg_notify; ALTER FUNCTION original_notify RENAME TO pg_notify"
            )
            return
        db.execute("LISTEN application")
        with db.transaction(), connect(url) as sender:
            with suppress(psycopg.errors.ProgramLimitExceeded):
                for _ in range(1_000):
                    sender.execute("SELECT pg_notify('application',repeat('x',7000))")
                pytest.fail("the queue is not full")
            yield


@contextmanager
def dead_listener(_url, listener):
    """Stop the host's listening session, and keep the host from opening another one."""
    may_listen, listen = threading.Event(), ListeningConnection.__init__

    def listen_later(*arguments, **options):
        may_listen.wait(TIMEOUT_S)
        listen(*arguments, **options)

    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        patch.setattr(ListeningConnection, "__init__", listen_later)
        stack.callback(may_listen.set)
        os.kill(listener, signal.SIGSTOP)
        stack.callback(os.kill, listener, signal.SIGCONT)
        yield


def start_job(stack, url):
    """Return the host, a process that holds a message, and their listening sessions."""
    host = stack.enter_context(Broker(url, endpoint="off", role="host"))
    queue = host.queue("q", retry=RetryPolicy(max_attempts=2))
    queue.put(b"1")
    (listener,) = wait_until(lambda: listeners(url))
    worker = spawn(stack, WORKER, on_another_machine(url))
    assert line_of(worker) == "started\n"
    (client,) = listeners(url) - {listener}
    return host, worker, listener, client


def set_grace_period(monkeypatch, seconds):
    monkeypatch.setitem(BY_PREFIX, DATABASE.prefix, DATABASE._replace(lookup_s=seconds))


def outlast_grace_period(monkeypatch, seconds):
    """Wait for more checks than a grace period has. Return a list of the lost clients."""
    checks, lost, expire = [], [], SessionManager._on_grace_expired
    monkeypatch.setattr(SessionManager, "_is_busy_worker", lambda *_: checks.append(1))
    monkeypatch.setattr(
        SessionManager, "_on_grace_expired", lambda *a: lost.append(1) or expire(*a)
    )
    monkeypatch.setattr(session_manager, "_DRAIN_S", session_manager._EXIT_CHECK_S)
    wait_until(lambda: lost or len(checks) > (seconds + 1) / session_manager._EXIT_CHECK_S)
    return lost


@pytest.mark.parametrize("fault", [table_lock, waiting_notify, full_queue, dead_listener])
def test_live_job_runs_once_while_the_route_is_blocked(url, stack, fault, monkeypatch):
    grace_s = DATABASE.lookup_s if fault is table_lock else 1
    set_grace_period(monkeypatch, grace_s)
    monkeypatch.setattr(database_router, "CHECK_S", 0.2)
    host, worker, listener, client = start_job(stack, url)
    with fault(url, listener):
        execute(url, f"SELECT pg_terminate_backend({client})")
        lost = outlast_grace_period(monkeypatch, grace_s)
        if grace_s == 1:  # which is too short for a reconnect
            monkeypatch.setattr(SessionManager, "_is_busy_worker", lambda *_: True)
    print(file=worker.stdin, flush=True)
    assert (line_of(worker), lost) == ("finished\n", [])
    assert (host.queue("q").peek(), epoch_of(url)) == ([], 1)


@pytest.mark.parametrize("route", ["restored", "forbidden"])
def test_job_of_a_killed_worker_runs_again(url, stack, route, monkeypatch):
    """A route that the role may not use at all is no reason to wait."""
    set_grace_period(monkeypatch, 1)
    monkeypatch.setattr(database_router, "CHECK_S", 0.2)
    host, worker, *_ = start_job(stack, as_ordinary_role(url))
    if route == "forbidden":
        execute(url, "REVOKE EXECUTE ON FUNCTION pg_notify FROM PUBLIC")
        worker.kill()
    else:
        with waiting_notify(url, None):
            worker.kill()
            assert not outlast_grace_period(monkeypatch, 1)
    assert host.queue("q").get(TIMEOUT_S).attempt == 2


@pytest.mark.parametrize("fault", ["silent", "not listening"])
def test_host_without_clients_replaces_its_listening_connection(
    url, stack, fault, monkeypatch, caplog
):
    monkeypatch.setattr(database_router, "CHECK_S", 0.05)
    host = stack.enter_context(Broker(url, endpoint="off"))
    (listener,) = wait_until(lambda: listeners(url))
    if fault == "silent":
        os.kill(listener, signal.SIGSTOP)
        stack.callback(os.kill, listener, signal.SIGCONT)
    else:
        router = host.holder.node.host._server._routers[b"d"]
        router._loop.call_soon_threadsafe(wait_until(lambda: router._db).execute, "UNLISTEN *")
    wait_until(lambda: listeners(url) - {listener})
    assert "cannot serve clients through PostgreSQL" in caplog.text
    monkeypatch.undo()
    with Broker(on_another_machine(url), role="client") as client:
        assert client.queue("q").put(b"1").seq == 1


def test_idle_processes_read_no_locks_and_clients_no_tables(url, stack, monkeypatch):
    own_url = as_ordinary_role(url)
    monkeypatch.setattr(database_socket, "CHECK_S", 0.02)
    monkeypatch.setattr(database_socket, "MAX_LATE_CHECKS", 10_000)
    stack.enter_context(Broker(own_url, endpoint="off"))
    client = stack.enter_context(Broker(on_another_machine(own_url), role="client"))
    client.queue("q").put(b"1")
    execute(url, "REVOKE EXECUTE ON FUNCTION pg_lock_status FROM PUBLIC")
    checks, step = [], database_socket._DirectProbe.step
    monkeypatch.setattr(
        database_socket._DirectProbe, "step", lambda *a: checks.append(1) or step(*a)
    )
    with table_lock(url, None):
        wait_until(lambda: len(checks) > 60)  # the host also makes its checks in that time
    assert (client.backend.handshakes, epoch_of(url)) == (1, 1)
    execute(url, "GRANT EXECUTE ON FUNCTION pg_lock_status TO PUBLIC")


def test_client_notices_a_silent_host_unless_its_second_session_runs(url, monkeypatch):
    monkeypatch.setattr(
        election, "_WATCH", election._WATCH.replace(f">{election._STUCK_MS}", ">0")
    )
    running = "SELECT pg_advisory_lock_shared(CAST(? AS INTEGER),CAST(? AS INTEGER))"
    with closing(election.acquire(url)) as host, closing(PostgresConnection(url)) as client:
        (backend,) = host.execute("SELECT pg_backend_pid()").fetchone()

        def watch():
            return election.watch_host(client, backend, "tcp://host:1").fetchone()

        wait_until(lambda: watch() is None)
        with closing(PostgresConnection(url)) as second_session:
            second_session.execute(running, (election._RUNNING_CLASS, backend)).fetchone()
            assert watch() == ("tcp://host:1",)
            election.release(host)  # as a pooler does before it reuses the session
            assert watch() is None
