"""The lightweight admin client."""

from __future__ import annotations

import socket
import subprocess
import sys
import threading
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import msgspec
import pytest

from embedq.broker.puts.staging import PlainBodies, Published, encode_messages as encode
from embedq.errors import (
    InvalidOption,
    KeyRefused,
    NoHost,
    QueueNotFound,
    StoreClosed,
)
from embedq.ipc import keys, protocol
from embedq.ipc.client.admin import connect_admin
from embedq.ipc.client.connection import Connection
from embedq.ipc.client.request_errors import with_unknown_outcome
from embedq.ipc.host.router import TcpConfig
from embedq.ipc.protocol import no_host
from embedq.storage.staged import Part
from tests.ipc.conftest import Host
from tests.ipc.tcp import free_port, make_keys
from tests.platforms import needs
from tests.polling import wait_until
from tests.processes import line_of
from tests.routes import socket_only

ROOT = Path(__file__).parents[3]


HOST = """
import sys
from embedq import Broker
broker = Broker(sys.argv[1], role="host")
broker.queue("orders").stats()
print("ready", flush=True)
sys.stdin.read()
"""


class Hosts:
    def __init__(self, path, client_path, stack):
        self.path, self.client_path, self.stack = path, client_path, stack

    def start(self):
        command, pipe = [sys.executable, "-c", HOST, self.path], subprocess.PIPE
        process = self.stack.enter_context(subprocess.Popen(command, stdin=pipe, stdout=pipe))
        self.stack.callback(process.kill)
        assert line_of(process).strip() == b"ready"
        return process

    def end(self, process):
        process.kill()
        process.wait()


@pytest.fixture
def hosts(host_path, client_path, route, monkeypatch):
    """Host processes. Fails unless every session of this process has used `route`."""
    used, handle_welcome = set(), Connection._handle_welcome

    def record(connection, welcome):
        used.add(connection.route)
        handle_welcome(connection, welcome)

    monkeypatch.setattr(Connection, "_handle_welcome", record)
    with ExitStack() as stack:
        yield Hosts(host_path, client_path, stack)
    assert used == {route}


def test_remote_calls_match_local_calls(host: Host) -> None:
    with connect_admin(host.client_path) as admin:
        assert admin.info("orders") == host.engine.admin.info("orders")
        with pytest.raises(QueueNotFound):
            admin.info("nothing")
    with pytest.raises(StoreClosed):
        admin.queues()


def test_session_rows_are_kept_only_for_clients_that_claimed_messages(
    host: Host,
) -> None:
    def named() -> list[str]:
        query = "SELECT name FROM session ORDER BY id"
        return host.engine.reader.read(lambda db: [name for (name,) in db.execute(query)])

    before = named()
    for _ in range(3):
        with connect_admin(host.client_path, name="admin") as admin:
            admin.info("orders")
    wait_until(lambda: named() == before)
    worker = host.peer()
    worker.put(host.queue_id, b"a")
    worker.settle_and_claim(group=host.group_id, most=1)
    worker.request(protocol.Bye)
    wait_until(lambda: named() == [*before, "peer"])


@socket_only
def test_tcp_connection_requires_an_allowed_key(unstarted: Host, tmp_path: Path) -> None:
    folder = make_keys(tmp_path / "keys", "ada")
    keys.new_pair(folder, "eve")
    endpoint = f"tcp://127.0.0.1:{free_port()}"
    listening = TcpConfig(endpoint, keys.host_keys(folder))
    unstarted.start(tcp=listening)
    with connect_admin(endpoint, folder / "ada.secret") as admin:
        assert admin.queues() == ["orders"]
    with (
        pytest.raises(KeyRefused, match="`keys`"),
        connect_admin(endpoint, folder / "eve.secret"),
    ):
        pass
    with pytest.raises(InvalidOption, match="`keys`"), connect_admin(endpoint):
        pass


@pytest.mark.slow
def test_call_waits_for_the_next_host(hosts: Hosts) -> None:
    first = hosts.start()
    with connect_admin(hosts.client_path, host_timeout=60.0) as admin:
        admin.declare("letters", {})
        hosts.end(first)
        responses: list[list[str]] = []
        thread = threading.Thread(target=lambda: responses.append(admin.queues()))
        thread.start()
        hosts.start()
        thread.join(60)
        assert [set(each) for each in responses] == [{"orders", "letters"}]


@pytest.mark.slow
def test_batch_is_published_once_across_host_kills(hosts: Hosts) -> None:
    """Kill one host after staging and one after publishing, and repeat both calls."""
    chunk = encode(PlainBodies(0, [b"a", b"b"]))
    part = Part("task", 1, 2)
    first = hosts.start()
    with connect_admin(hosts.client_path, host_timeout=60.0) as admin:
        admin.stage_put("orders", "sink", "task", 0, chunk)
        hosts.end(first)
        second = hosts.start()
        admin.stage_put("orders", "sink", "task", 0, chunk)
        assert admin.stage_publish("orders", "sink", 7, [part]) == Published(False, 2, 2)
        hosts.end(second)
        hosts.start()
        assert admin.stage_publish("orders", "sink", 7, [part]) == Published(True, 2, 0)
        assert admin.queue_stats("orders").stored == 2


def test_missing_host_error_names_the_endpoint_option(tmp_path: Path) -> None:
    with (
        pytest.raises(NoHost, match="`endpoint`") as caught,
        connect_admin(tmp_path / "no.db", host_timeout=0.1),
    ):
        pass
    assert caught.value.details == {"path": str(tmp_path / "no.db")}
    folder = make_keys(tmp_path / "keys", "ada")
    endpoint = f"tcp://127.0.0.1:{free_port()}"
    with (
        pytest.raises(NoHost, match="`endpoint`"),
        connect_admin(endpoint, folder / "ada.secret", host_timeout=0.1),
    ):
        pass


@pytest.mark.slow
def test_call_raises_no_host_after_the_timeout(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    created: list[Connection] = []

    def connection(*args: Any, **options: Any) -> Connection:
        created.append(Connection(*args, **options))
        return created[0]

    monkeypatch.setattr("embedq.ipc.client.admin.Connection", connection)
    process = hosts.start()
    with connect_admin(hosts.client_path) as admin:
        created[0]._host_timeout = 0.1  # set after connecting, which may be slow
        hosts.end(process)
        with pytest.raises(NoHost, match=r"q\.db|schema=store"):
            admin.queues()


@pytest.mark.slow
@socket_only
def test_call_with_an_unknown_outcome_names_the_database(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lose(*_: object) -> bytes:
        raise with_unknown_outcome(no_host())

    hosts.start()
    with connect_admin(hosts.client_path) as admin:
        monkeypatch.setattr(Connection, "call", lose)
        with pytest.raises(NoHost, match=r"q\.db") as caught:
            admin.queues()
    assert caught.value.details["outcome"] == "unknown"


@pytest.mark.parametrize("endpoint", ["", "tcp://nowhere", "tcp://*:1", "http://localhost:80"])
def test_invalid_endpoint_is_rejected(endpoint: str) -> None:
    with pytest.raises(InvalidOption, match="endpoint"), connect_admin(endpoint):
        pass


def test_endpoint_of_another_service_raises_no_host(tmp_path: Path) -> None:
    folder = make_keys(tmp_path / "keys", "ada")
    with socket.create_server(("127.0.0.1", 0)) as other:
        endpoint = f"tcp://127.0.0.1:{other.getsockname()[1]}"

        def serve_banner() -> None:
            while not done.is_set():
                with suppress(OSError), other.accept()[0] as connection:
                    connection.sendall(b"SSH-2.0-something\r\n" * 20)

        done = threading.Event()
        other.settimeout(0.05)
        thread = threading.Thread(target=serve_banner)
        thread.start()
        try:
            with (
                pytest.raises(NoHost, match="`endpoint`"),
                connect_admin(endpoint, folder / "ada.secret", host_timeout=0.3),
            ):
                pass
        finally:
            done.set()
            thread.join(20)
    assert not thread.is_alive()


FORKING = """
import os, sys
from embedq.ipc.client.admin import connect_admin
from embedq.errors import ForkedBroker
with connect_admin(sys.argv[1]) as admin:
    admin.queues()
    pid = os.fork()
    if not pid:
        try:
            admin.queues()
        except ForkedBroker:
            with connect_admin(sys.argv[1]) as own:
                print(own.queues(), flush=True)
        os._exit(0)
    os.waitpid(pid, 0)
    print(admin.queues(), flush=True)
assert not {"click", "embedq.app"} & set(sys.modules)
assert "asyncio" not in sys.modules or sys.argv[1].startswith("postgresql:")  # psycopg imports it
"""


@pytest.mark.slow
@needs("fork")
def test_forked_child_needs_its_own_connection(host: Host) -> None:
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORKING, host.client_path]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        assert [line_of(process), line_of(process)] == ["['orders']\n"] * 2
        assert process.wait(60) == 0


def test_large_results_are_cached_only_for_non_idempotent_calls(
    unstarted: Host,
) -> None:
    done: list[str] = []

    def large(args: bytes, _: object) -> bytes:
        done.append("large")
        return msgspec.msgpack.encode(b"x" * 10_000)

    def once(args: bytes, _: object) -> bytes:
        done.append("once")
        return msgspec.msgpack.encode(b"x" * 10_000)

    large.__dict__["idempotent"] = True
    unstarted.start(handlers={"large": large, "once": once})
    peer = unstarted.peer()
    for method in ("large", "once"):
        request = protocol.Call(peer.n(), method, msgspec.Raw(b"\x90"))
        for _ in range(2):
            peer.send(request)
            assert isinstance(peer.response_to(request.n), protocol.CallResult)
    assert done == ["large", "large", "once"]
