"""The lightweight admin client."""

from __future__ import annotations

import socket
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import msgspec
import pytest

from embedq.broker.staging import PlainBodies, Published, encode_messages as encode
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
from embedq.ipc.host.router import TcpConfig
from embedq.storage.staged import Part
from tests.app.test_takeover import Hosts
from tests.ipc.abroad import free_port, make_keys
from tests.ipc.conftest import Served
from tests.ipc.peer import eventually
from tests.processes import line_of

ROOT = Path(__file__).parents[2]


@pytest.fixture
def host(unstarted: Served) -> Served:
    unstarted.start()
    return unstarted


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    with ExitStack() as stack:
        yield Hosts(tmp_path / "app.db", stack)


def test_remote_calls_match_local_calls(host: Served) -> None:
    with connect_admin(host.path) as office:
        assert office.info("orders") == host.desk.admin.info("orders")
        with pytest.raises(QueueNotFound):
            office.info("nothing")
    with pytest.raises(StoreClosed):
        office.queues()


def test_session_rows_are_kept_only_for_clients_that_claimed_messages(
    host: Served,
) -> None:
    def named() -> list[str]:
        with closing(sqlite3.connect(f"file:{host.path}?mode=ro", uri=True)) as database:
            return [name for (name,) in database.execute("SELECT name FROM session ORDER BY id")]

    before = named()
    for _ in range(3):
        with connect_admin(host.path, name="errand") as office:
            office.info("orders")
    eventually(lambda: named() == before)
    worker = host.peer()
    worker.put(host.q, b"a")
    worker.exchange(group=host.g, most=1)
    worker.ask(protocol.Bye)
    eventually(lambda: named() == [*before, "peer"])


def test_tcp_connection_requires_an_allowed_key(unstarted: Served, tmp_path: Path) -> None:
    folder = make_keys(tmp_path / "keys", "ada")
    keys.new_pair(folder, "eve")
    place = f"tcp://127.0.0.1:{free_port()}"
    listening = TcpConfig(place, keys.host_keys(folder))
    unstarted.start(tcp=listening)
    with connect_admin(place, folder / "ada.secret") as office:
        assert office.queues() == ["orders"]
    with (
        pytest.raises(KeyRefused, match="or set `keys` to another"),
        connect_admin(place, folder / "eve.secret"),
    ):
        pass
    with pytest.raises(InvalidOption, match="set `keys` to the file"), connect_admin(place):
        pass


def test_call_waits_for_the_next_host(hosts: Hosts) -> None:
    first = hosts.start()
    with connect_admin(hosts.path, host_timeout=60.0) as office:
        office.declare("letters", {})
        hosts.end(first)
        answers: list[list[str]] = []
        asking = threading.Thread(target=lambda: answers.append(office.queues()))
        asking.start()
        hosts.start()
        asking.join(60)
        assert [set(each) for each in answers] == [{"orders", "letters"}]


def test_batch_is_published_once_across_host_kills(hosts: Hosts) -> None:
    """Kill one host after staging and one after publishing, and repeat both calls."""
    chunk = encode(PlainBodies(0, [b"a", b"b"]))
    part = Part("task", 1, 2)
    first = hosts.start()
    with connect_admin(hosts.path, host_timeout=60.0) as office:
        office.stage_put("orders", "sink", "task", 0, chunk)
        hosts.end(first)
        second = hosts.start()
        office.stage_put("orders", "sink", "task", 0, chunk)
        assert office.stage_publish("orders", "sink", 7, [part]) == Published(False, 2, 2)
        hosts.end(second)
        hosts.start()
        assert office.stage_publish("orders", "sink", 7, [part]) == Published(True, 2, 0)
        assert office.queue_stats("orders").stored == 2


def test_missing_host_error_names_the_endpoint_option(tmp_path: Path) -> None:
    with (
        pytest.raises(NoHost, match=r"there is no such file\nhint: .*`endpoint`") as caught,
        connect_admin(tmp_path / "no.db", host_timeout=0.1),
    ):
        pass
    assert caught.value.details == {"path": str(tmp_path / "no.db")}
    folder = make_keys(tmp_path / "keys", "ada")
    place = f"tcp://127.0.0.1:{free_port()}"
    with (
        pytest.raises(NoHost, match=r"nobody answers at(.|\n)*`endpoint`"),
        connect_admin(place, folder / "ada.secret", host_timeout=0.1),
    ):
        pass


def test_call_raises_no_host_after_the_timeout(
    hosts: Hosts, monkeypatch: pytest.MonkeyPatch
) -> None:
    made: list[Connection] = []

    def link(*args: Any, **options: Any) -> Connection:
        made.append(Connection(*args, **options))
        return made[0]

    monkeypatch.setattr("embedq.ipc.client.admin.Connection", link)
    host = hosts.start()
    with connect_admin(hosts.path) as office:
        made[0]._host_timeout = 0.1  # set after connecting, which may be slow
        hosts.end(host)
        with pytest.raises(NoHost, match=r"no process hosts .*app.db\n"):
            office.queues()


@pytest.mark.parametrize("place", ["", "tcp://nowhere", "tcp://*:1", "http://localhost:80"])
def test_invalid_endpoint_is_rejected(place: str) -> None:
    with pytest.raises(InvalidOption, match="is no address of a host"), connect_admin(place):
        pass


def test_endpoint_of_another_service_raises_no_host(tmp_path: Path) -> None:
    folder = make_keys(tmp_path / "keys", "ada")
    with socket.create_server(("127.0.0.1", 0)) as other:
        place = f"tcp://127.0.0.1:{other.getsockname()[1]}"

        def babble() -> None:
            try:
                while True:
                    connection, _ = other.accept()
                    with connection:
                        connection.sendall(b"SSH-2.0-something\r\n" * 20)
            except OSError:
                return  # closed

        babbling = threading.Thread(target=babble)
        babbling.start()
        with (
            pytest.raises(NoHost, match=r"what listens at|nobody answers at"),
            connect_admin(place, folder / "ada.secret", host_timeout=0.3),
        ):
            pass
        other.shutdown(socket.SHUT_RDWR)
    babbling.join(20)
    assert not babbling.is_alive()


FORKING = """
import os, sys
from embedq.ipc.client.admin import connect_admin
from embedq.errors import ForkedBroker
with connect_admin(sys.argv[1]) as office:
    office.queues()
    pid = os.fork()
    if not pid:
        try:
            office.queues()
        except ForkedBroker:
            with connect_admin(sys.argv[1]) as own:
                print(own.queues(), flush=True)
        os._exit(0)
    os.waitpid(pid, 0)
    print(office.queues(), flush=True)
assert not {"asyncio", "click", "embedq.app"} & set(sys.modules)
"""


def test_forked_child_needs_its_own_connection(host: Served) -> None:
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORKING, str(host.path)]
    with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True) as process:
        assert [line_of(process), line_of(process)] == ["['orders']\n"] * 2
        assert process.wait(60) == 0


def test_large_results_are_cached_only_for_non_idempotent_calls(
    unstarted: Served,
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
    for verb in ("large", "once"):
        request = protocol.Call(peer.n(), verb, msgspec.Raw(b"\x90"))
        for _ in range(2):
            peer.send(request)
            assert isinstance(peer.answer_to(request.n), protocol.CallResult)
    assert done == ["large", "large", "once"]
