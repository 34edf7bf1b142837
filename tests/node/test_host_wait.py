"""The logins of a process without a host, and the deadlines of one that is far from PostgreSQL."""

from contextlib import ExitStack, closing

import pytest

from embedq import Broker
from embedq.access import observer
from embedq.access.location import locate
from embedq.access.temporary_host import open_or_connect
from embedq.clock import SystemClock
from embedq.errors import NoHost
from embedq.ipc import routes
from embedq.ipc.client import connection, host_wait
from embedq.ipc.client.admin import connect_admin
from embedq.node import client as app_client, host_preference, roles
from embedq.storage.postgres import driver, election
from embedq.storage.postgres.store import open_postgres_store
from tests.app.harness import spawn
from tests.app.postgres_cluster import execute, on_another_machine
from tests.app.slow_logins import delay_logins
from tests.polling import wait_until
from tests.processes import TIMEOUT_S, line_of

pytestmark = [pytest.mark.slow, pytest.mark.system]

HOST = """
import sys, embedq
with embedq.Broker(sys.argv[1], endpoint="off") as broker:
    print("serving", flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def database(postgres):
    """The URLs of a new database for its superuser and for an ordinary role, and that role."""
    url = postgres.create_database()
    role = f"role_{execute(url, 'SELECT current_database()')[0][0]}"
    execute(url, f"CREATE ROLE {role} LOGIN; CREATE SCHEMA embedq AUTHORIZATION {role}")
    return url, url.replace("test@", f"{role}@"), role


def record_calls(monkeypatch, owner, name):
    calls, function = [], getattr(owner, name)

    def record(*arguments, **options):
        calls.append(1)
        return function(*arguments, **options)

    monkeypatch.setattr(owner, name, record)
    return calls


def lose_host(stack, monkeypatch, url, role="client"):
    """Return a broker whose host was killed, its queue, and a function to wait for attempts."""
    monkeypatch.setattr(host_wait.HostWait, "pause_s", lambda *_: 0.01)
    host = spawn(stack, HOST, url)
    assert line_of(host) == "serving\n"
    broker = stack.enter_context(Broker(on_another_machine(url), role=role))
    queue = broker.queue("q")
    queue.put(b"1")
    attempts = record_calls(monkeypatch, connection.Connection, "_connect_once")
    host.kill()

    def wait_for_attempts(count):
        attempts.clear()
        wait_until(lambda: len(attempts) > count)

    return broker, queue, wait_for_attempts


def test_process_without_a_host_neither_logs_in_nor_reads_locks(database, stack, monkeypatch):
    admin_url, url, role = database
    monkeypatch.setattr(app_client, "_POSTGRES_HOST_TIMEOUT_S", 0)
    monkeypatch.setattr(host_wait, "_MAX_WAIT_S", TIMEOUT_S)
    broker, queue, wait_for_attempts = lose_host(stack, monkeypatch, url)
    wait_until(lambda: election.find_host(url) is None)
    wait_for_attempts(3)
    with pytest.raises(NoHost, match="no process is hosting"):
        queue.put(b"2")
    logins = record_calls(monkeypatch, driver, "connect")
    scans = record_calls(monkeypatch, election, "current_host")
    for _ in range(20):
        with pytest.raises(NoHost, match="no process is hosting"):
            queue.put(b"2")
    assert (logins, scans) == ([], [])
    handshakes = broker.backend.handshakes
    stack.enter_context(Broker(url))
    wait_until(lambda: broker.backend.handshakes > handshakes)
    assert queue.put(b"2").seq > 1
    broker.stop()
    sessions = f"SELECT 1 FROM pg_stat_activity WHERE usename='{role}' AND application_name~'mach'"
    wait_until(lambda: not execute(admin_url, sessions))


def test_candidate_does_not_compete_with_a_host_that_is_starting(database, stack, monkeypatch):
    _, url, _ = database
    monkeypatch.setattr(host_preference, "PRODUCER_DELAY_S", 10 * TIMEOUT_S)
    monkeypatch.setattr(host_wait, "_MAX_WAIT_S", TIMEOUT_S)
    _, queue, wait_for_attempts = lose_host(stack, monkeypatch, url, role="auto")
    wait_until(lambda: election.find_host(url) is None)
    starting = open_postgres_store(url)
    try:
        wait_for_attempts(3)
        monkeypatch.setattr(host_preference, "PRODUCER_DELAY_S", 0)
        takeovers = record_calls(monkeypatch, election, "acquire")
        wait_for_attempts(20)
        assert not takeovers
    finally:
        starting.close(clean=True)
    assert queue.put(b"2").seq > 1


@pytest.mark.parametrize("limited", ["ROLE", "DATABASE"])
def test_waiting_process_leaves_the_last_connections_to_the_host(
    database, stack, limited, monkeypatch
):
    admin_url, url, role = database
    broker, queue, wait_for_attempts = lose_host(stack, monkeypatch, url)
    wait_for_attempts(3)
    name = role if limited == "ROLE" else role.removeprefix("role_")
    execute(admin_url, f"ALTER {limited} {name} CONNECTION LIMIT 8")
    wait = broker.backend._connection._host_wait
    wait_until(lambda: wait._db is None and wait._ends_at)
    stack.enter_context(Broker(url))
    assert queue.put(b"2").seq > 1


def test_pauses_grow_and_differ_but_leave_time_to_reconnect():
    wait = host_wait.HostWait("", lambda: None, connection._DISCOVERY_INTERVAL_S)
    first, last = ({wait.pause_s(at) for _ in range(100)} for at in (0, 3600))
    assert min(len(first), len(last)) > 1
    assert max(first) <= 0.25 < min(last) < max(last) < routes.TCP.lookup_s / 2


def observe(url, timeout):
    with closing(observer.Observer(timeout=timeout)) as reader:
        return reader.connect(url).route


def change(url, timeout):
    with closing(open_or_connect(locate(url), "full", None, SystemClock(), timeout)) as backend:
        return backend.route


def administer(url, timeout):
    with connect_admin(url, host_timeout=timeout) as admin:
        return admin.stats() and "database"


def start_broker(url, timeout):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(roles, "CONNECT_TIMEOUT_S", timeout)
        patch.setattr(roles, "UNRESPONSIVE_TIMEOUT_S", 0)
        with Broker(url, role="client") as broker:
            return broker.backend.route


@pytest.mark.parametrize("reader", [observe, change, administer, start_broker])
def test_deadline_starts_after_the_logins(postgres_url, stack, reader, monkeypatch):
    """The two logins to reach the host together take longer than the deadline."""
    timeout = 2.0
    stack.enter_context(Broker(postgres_url, endpoint="off"))
    delay_logins(monkeypatch, timeout / 2)
    assert reader(on_another_machine(postgres_url), timeout) == "database"
