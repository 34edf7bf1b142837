"""The route through PostgreSQL: its selection, the end of its sessions, and its protection."""

import base64
import os
import signal
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from functools import wraps

import pytest

from embedq import Broker, RetryPolicy
from embedq.broker.admin import Admin
from embedq.errors import InvalidOption, NoHost
from embedq.ipc.client import database_socket
from embedq.ipc.client.connection import Connection
from embedq.ipc.client.engine import RemoteEngine
from embedq.ipc.database_link import Channel, Kind, Packet
from embedq.ipc.host import database_router
from embedq.node import roles
from embedq.storage.postgres import election
from embedq.support.database_url import parse_url
from tests.app.harness import spawn
from tests.app.postgres_cluster import end_host_session, epoch_of, execute, on_another_machine
from tests.ipc.tcp import free_port
from tests.polling import wait_until
from tests.processes import TIMEOUT_S, line_of, run, suspend

#: The sessions that listen, which are those with an advisory lock of one key.
LISTENERS = "SELECT pid FROM pg_locks WHERE locktype='advisory' AND objsubid=1 AND granted"


@pytest.fixture
def stack(monkeypatch):
    monkeypatch.setattr(database_socket, "CHECK_S", 0.05)
    monkeypatch.setattr(database_socket, "MAX_LATE_CHECKS", 200)
    monkeypatch.setattr(database_socket, "_PROBE_CHECKS", 20)
    with ExitStack() as stack:
        yield stack


class PortMapping:
    """Forwards the connections to its `endpoint` while it is enabled."""

    def __init__(self, stack, target):
        self._listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self._listener.settimeout(0.02)
        self.endpoint = f"tcp://127.0.0.1:{self._listener.getsockname()[1]}"
        self._target, self._sockets = target, []
        self.is_enabled, self._is_closed = False, False
        thread = threading.Thread(target=self._accept)
        thread.start()
        stack.callback(self.disable)
        stack.callback(thread.join)
        stack.callback(setattr, self, "_is_closed", True)

    def _accept(self):
        while not self._is_closed:
            with suppress(OSError), ExitStack() as opened:
                outer = opened.enter_context(self._listener.accept()[0])
                if self.is_enabled:
                    inner = socket.create_connection(("127.0.0.1", self._target))
                    opened.pop_all()
                    self._sockets += outer, inner
                    for pair in (outer, inner), (inner, outer):
                        threading.Thread(target=self._copy, args=pair, daemon=True).start()

    @staticmethod
    def _copy(source, target):
        with suppress(OSError):
            while data := source.recv(65536):
                target.sendall(data)

    def disable(self):
        self.is_enabled = False
        while self._sockets:
            with closing(self._sockets.pop()) as each, suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)


def running_job(stack, url):
    """Return a client with a running job, and a function that returns how often that has run."""
    worker, runs, finish = Broker(on_another_machine(url), role="client"), [], threading.Event()

    @worker.job(retry=RetryPolicy(max_attempts=1))
    def work():
        runs.append(1)
        return finish.wait(TIMEOUT_S)

    stack.enter_context(worker)
    stack.callback(finish.set)
    handle = work.enqueue()
    wait_until(lambda: runs)

    def count_runs():
        finish.set()
        assert handle.result(TIMEOUT_S)
        return len(runs)

    return worker, count_runs


def embedq(*arguments):
    done = run([sys.executable, "-m", "embedq", *arguments], capture_output=True, text=True)
    return done.stdout + done.stderr


@pytest.mark.parametrize("port", ["off", "closed", "silent", "invalid name"])
def test_client_that_cannot_reach_the_port_needs_no_setting(postgres_url, stack, port):
    options = {"endpoint": "off"}
    if port != "off":
        public = f"tcp://127.0.0.1:{free_port()}"
        if port == "silent":
            listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            public = f"tcp://127.0.0.1:{listener.getsockname()[1]}"
        elif port == "invalid name":
            public = "tcp://-:1"
        options = {"endpoint": f"tcp://127.0.0.1:{free_port()}", "public_endpoint": public}
    host = stack.enter_context(Broker(postgres_url, **options))
    published = execute(postgres_url, "SELECT endpoint FROM host")
    assert published == [(options.get("public_endpoint", ""),)]
    client = stack.enter_context(Broker(on_another_machine(postgres_url)))
    client.queue("q").put(b"1")
    assert (client.backend.route, host.queue("q").get(TIMEOUT_S).body) == ("database", b"1")


def test_route_follows_the_network_without_failing_a_call(postgres_url, stack, monkeypatch):
    is_running, may_finish, purge_dead = threading.Event(), threading.Event(), Admin.purge_dead

    def slow_purge(*arguments, **options):
        is_running.set()
        may_finish.wait(TIMEOUT_S)
        return purge_dead(*arguments, **options)

    mapping = PortMapping(stack, port := free_port())
    options = {"endpoint": f"tcp://127.0.0.1:{port}", "public_endpoint": mapping.endpoint}
    with monkeypatch.context() as patch:
        patch.setattr(Admin, "purge_dead", wraps(purge_dead)(slow_purge))
        stack.enter_context(Broker(postgres_url, **options))
    worker, count_runs = running_job(stack, postgres_url)
    backend, probes = worker.backend, []
    switch = Connection._switch_route
    monkeypatch.setattr(Connection, "_switch_route", lambda *a: probes.append(1) or switch(*a))
    with ThreadPoolExecutor(1) as threads:
        # A reconnect would fail this call.
        purged = threads.submit(worker.queue("q").dead.purge, all=True)
        assert is_running.wait(TIMEOUT_S)
        mapping.is_enabled = True
        wait_until(lambda: len(probes) > 1)
        assert backend.route == "database"
        may_finish.set()
        assert purged.result() == 0
    wait_until(lambda: backend.route == "tcp")
    mapping.disable()
    wait_until(lambda: backend.route == "database")
    assert (count_runs(), epoch_of(postgres_url), backend.handshakes) == (1, 1, 3)


@pytest.mark.parametrize("ended", ["client", "host", "link", "hung client", "hung host"])
def test_client_continues_after_the_end_of_a_session(postgres_url, stack, ended, monkeypatch):
    monkeypatch.setattr(database_router, "CHECK_S", 0.05)
    monkeypatch.setattr(database_router, "MAX_SILENT_CHECKS", 10_000)
    others = set(execute(postgres_url, LISTENERS))
    stack.enter_context(Broker(postgres_url, endpoint="off"))
    (host,) = wait_until(lambda: set(execute(postgres_url, LISTENERS)) - others)
    worker, count_runs = running_job(stack, postgres_url)
    (client,) = set(execute(postgres_url, LISTENERS)) - others - {host}
    with monkeypatch.context() as patch:
        if ended == "link":
            patch.setattr(database_router, "MAX_SILENT_CHECKS", 2)
        elif ended.startswith("hung"):
            side, (pid,) = (
                (database_router, host) if "host" in ended else (database_socket, client)
            )
            patch.setattr(side, "MAX_LATE_CHECKS", 10)
            os.kill(pid, signal.SIGSTOP)
            stack.callback(os.kill, pid, signal.SIGCONT)
        else:
            (pid,) = host if ended == "host" else client
            execute(postgres_url, f"SELECT pg_terminate_backend({pid})")
        wait_until(lambda: worker.backend.handshakes > 1)
    assert (count_runs(), epoch_of(postgres_url)) == (1, 1)


IDLE_WORKER = """
import sys, embedq
broker = embedq.Broker(sys.argv[1], role="client")
broker.queue("q").consumer(concurrency=4)(lambda message: None)
with broker:
    sys.stdin.read()
"""


@pytest.mark.parametrize("size", [1, 100_000])
def test_worker_that_was_killed_while_idle_costs_no_attempt(
    postgres_url, stack, size, monkeypatch
):
    monkeypatch.setattr(database_router, "CHECK_S", TIMEOUT_S)
    host = stack.enter_context(Broker(postgres_url, endpoint="off", role="host"))
    queue = host.queue("q", retry=RetryPolicy(max_attempts=1))
    worker = spawn(stack, IDLE_WORKER, on_another_machine(postgres_url))
    wait_until(lambda: any(each.waiters == 4 for each in queue.stats().groups), interval=0.05)
    listeners = len(execute(postgres_url, LISTENERS))
    worker.kill()
    wait_until(lambda: len(execute(postgres_url, LISTENERS)) < listeners)
    for _ in range(4):
        queue.put(bytes(size))
    assert [queue.get(20).attempt for _ in range(4)] == [1] * 4


def test_role_without_access_can_neither_read_nor_use_the_route(postgres_url, stack):
    import psycopg

    url = parse_url(postgres_url)
    execute(postgres_url, f"CREATE ROLE watch_{url.schema} LOGIN IN ROLE pg_monitor")
    address = url.address.replace("test@", f"watch_{url.schema}@")
    outsider = stack.enter_context(psycopg.connect(address, autocommit=True))
    host = stack.enter_context(Broker(postgres_url, endpoint="off"))
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        outsider.execute(f"SELECT client_secret FROM {url.schema}.host")
    channel = Channel(election.find_host(postgres_url).client_secret, url.schema, 1)
    statements = wait_until(
        lambda: outsider.execute(
            f"SELECT query FROM pg_stat_activity WHERE pid IN ({LISTENERS})"
        ).fetchall()
    )
    assert channel.name not in str(statements)

    # Suppose that the role has learnt the name, for example from the server's log.
    recorded = []
    outsider.add_notify_handler(lambda each: recorded.append(each.payload))
    outsider.execute(f"LISTEN {channel.name}")
    with Broker(on_another_machine(postgres_url)) as client:
        client.queue("q").put(b"secret text")
    outsider.execute("SELECT 1")
    outsider.execute("UNLISTEN *")
    assert any(b"secret text" in channel.decrypt(each.encode()).data for each in recorded)
    assert not any(b"secret text" in base64.b64decode(each) for each in recorded)
    forged = Channel(bytes(32), url.schema, 1).encrypt(Packet(Kind.OPEN, 7)).decode()
    router = host.holder.node.host._server._routers[b"d"]
    wait_until(lambda: not router._by_key)
    for payload in ["", "text", forged, *recorded]:
        outsider.execute("SELECT pg_notify(%s,%s)", (channel.name, payload))
    with Broker(on_another_machine(postgres_url)) as client:  # its packets follow those
        assert [each.body for each in client.queue("q").peek()] == [b"secret text"]
    assert 7 not in router._by_key


@pytest.mark.parametrize("command", ["workers", "doctor"])
def test_commands_name_the_route(postgres_url, stack, command):
    stack.enter_context(Broker(postgres_url, endpoint="off"))
    worker, _ = running_job(stack, postgres_url)
    wait_until(lambda: [each.route for each in worker.workers()] == ["database"])
    expected = {
        "workers": "connected through PostgreSQL",
        "doctor": "yes, through PostgreSQL (it has no TCP endpoint)",
    }
    assert expected[command] in embedq(command, "--db", on_another_machine(postgres_url))


FROZEN_HOST = """
import sys, embedq
with embedq.Broker(sys.argv[1]) as broker:
    print("serving", flush=True)
    sys.stdin.read()
"""


@pytest.mark.parametrize("role", ["auto", "client"])
def test_process_that_starts_while_the_host_is_frozen_waits(
    postgres_url, stack, role, monkeypatch
):
    frozen = spawn(stack, FROZEN_HOST, postgres_url, start_new_session=True)
    assert line_of(frozen) == "serving\n"
    if role == "client":
        stack.enter_context(Broker(on_another_machine(postgres_url)))
    suspend(frozen)
    monkeypatch.setattr(database_socket, "_ESTABLISH_S", 0.1)
    open_ = RemoteEngine.open

    def time_out_once(backend, _):
        """End the first attempt early, and then release the lock as the server would."""
        patch.undo()
        try:
            open_(backend, 0.1)
        finally:
            end_host_session(postgres_url)

    patch = stack.enter_context(pytest.MonkeyPatch.context())
    patch.setattr(RemoteEngine, "open", time_out_once)
    monkeypatch.setattr(roles, "CONNECT_TIMEOUT_S", TIMEOUT_S)
    broker = stack.enter_context(Broker(on_another_machine(postgres_url), role=role))
    broker.queue("q").put(b"1")
    assert epoch_of(postgres_url) == 2


def test_error_says_that_both_routes_have_failed(postgres_url, stack, monkeypatch):
    monkeypatch.setattr(database_router.DatabaseRouter, "_connect", lambda _: None)
    stack.enter_context(Broker(postgres_url, endpoint="off"))
    monkeypatch.setattr(roles, "CONNECT_TIMEOUT_S", 0.1)
    monkeypatch.setattr(roles, "UNRESPONSIVE_TIMEOUT_S", 0)
    with pytest.raises(NoHost, match="directly or through PostgreSQL"):
        Broker(on_another_machine(postgres_url)).start()


URL, FIXED = "postgresql://db/shop", "tcp://*:5555"


@pytest.mark.parametrize(
    ("path", "endpoint", "public", "problem"),
    [
        (URL, None, "tcp://10.0.0.5:80", "requires an endpoint with a fixed port"),
        (URL, "off", "tcp://10.0.0.5:80", "requires an endpoint with a fixed port"),
        (URL, "tcp://*:0", "tcp://10.0.0.5:80", "requires an endpoint with a fixed port"),
        (URL, FIXED, "tcp://*:80", "without \\* or port 0"),
        (URL, FIXED, "10.0.0.5:80", "as in tcp://"),
        (URL, False, None, "use 'off' for no TCP port"),
        ("q.db", FIXED, "tcp://10.0.0.5:80", "requires a PostgreSQL URL"),
    ],
)
def test_invalid_endpoints_are_refused(path, endpoint, public, problem):
    with pytest.raises(InvalidOption, match=problem):
        _ = Broker(path, endpoint=endpoint, public_endpoint=public).settings


@pytest.mark.parametrize("location", ["q.db", ":memory:"])
def test_no_endpoint_is_valid_without_postgresql(location, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("EMBEDQ_ENDPOINT", "OFF")
    with Broker(location) as broker:
        broker.wait_until_served()
        assert broker.queue("q").put(b"1").seq == 1
