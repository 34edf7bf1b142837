"""The TCP endpoint and its authentication, over real sockets."""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import zmq

from embedq.events import Notice
from embedq.ipc import keys, protocol
from embedq.ipc.client.dealer import DealerSocket
from embedq.ipc.host.router import TcpConfig
from tests.ipc.abroad import free_port, make_keys
from tests.ipc.conftest import Served
from tests.ipc.peer import Peer, done, eventually


class Abroad(Served):
    """A host that also listens on a TCP port."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.keys = make_keys(path.parent / "keys", "ada", "bob")
        self.endpoint = f"tcp://127.0.0.1:{free_port()}"
        self.heard: list[Notice] = []
        self.desk.events.on("*", self.heard.append)

    def serve(self) -> None:
        self.start(tcp=TcpConfig(self.endpoint, keys.host_keys(self.keys)))

    def told(self, name: str) -> list[Notice]:
        return [notice for notice in self.heard if notice.name == name]

    def far(self, name: str = "ada", *, hello: bool = True, **options: Any) -> Peer:
        known = keys.client_keys(self.keys / f"{name}.secret")

        def prepare(made: zmq.Socket[bytes]) -> None:
            made.setsockopt(zmq.CURVE_SERVERKEY, known.host)
            made.setsockopt(zmq.CURVE_PUBLICKEY, known.pair.public)
            made.setsockopt(zmq.CURVE_SECRETKEY, known.pair.secret)

        return self.peer_with(prepare, hello=hello, **options)

    def peer_with(
        self, prepare: Callable[[zmq.Socket[bytes]], object], *, hello: bool, **options: Any
    ) -> Peer:
        made = Peer(self.endpoint, prepare=prepare, **options)
        peer = self.stack.enter_context(made)
        if hello:
            peer.hello()
        return peer


@pytest.fixture
def closed(tmp_path: Path) -> Iterator[Abroad]:
    served = Abroad(tmp_path / "q.db")
    with served.stack:
        yield served


@pytest.fixture
def abroad(closed: Abroad) -> Abroad:
    closed.serve()
    return closed


def test_local_and_remote_clients_share_a_queue(abroad: Abroad) -> None:
    near, far = abroad.peer(), abroad.far()
    far.put(abroad.q, b"from afar")
    near.put(abroad.q, b"from here")
    (lease,) = near.exchange(group=abroad.g, most=1).leases
    assert lease.message.body == b"from afar"
    near.exchange(done(lease, abroad.g))
    (lease,) = far.exchange(group=abroad.g, most=1).leases
    assert lease.message.body == b"from here"
    far.exchange(done(lease, abroad.g))
    assert abroad.group.acked == 2
    assert abroad.told("reachable")[0].fields == {"endpoint": abroad.endpoint}


def test_session_name_starts_with_the_key_name(abroad: Abroad) -> None:
    welcome = abroad.far("bob", hello=False).hello()
    assert abroad.desk.store.session_names([welcome.session]) == {welcome.session: "bob/peer"}


def test_long_client_name_is_truncated(abroad: Abroad) -> None:
    welcome = abroad.peer(hello=False).hello(name="x" * 1_000_000)
    (name,) = abroad.desk.store.session_names([welcome.session]).values()
    assert name == "x" * 200


def test_progress_table_path_from_a_remote_client_is_ignored(
    abroad: Abroad, tmp_path: Path
) -> None:
    marks = tmp_path / "q.db.ipc" / f"{'0' * 32}.marks"
    marks.write_bytes(bytes(80))
    welcome = abroad.far(hello=False).hello(marks=str(marks))
    assert welcome.marks == 0
    assert marks.exists()


def test_remote_client_leases_are_redelivered_after_a_disconnect(abroad: Abroad) -> None:
    far = abroad.far()
    far.put(abroad.q, b"x")
    (lease,) = far.exchange(group=abroad.g, most=1).leases
    far.close()
    (again,) = abroad.peer().exchange(group=abroad.g, most=1, wait_ms=20_000).leases
    # Without a progress table, the delivery counts as started.
    assert (again.message.seq, again.attempt) == (lease.message.seq, 2)
    assert abroad.told("client_lost")[0].fields["started"] == 1


def test_listener_delivery_of_a_lost_remote_client_is_not_a_crash(
    abroad: Abroad,
) -> None:
    far = abroad.far()
    far.put(abroad.q, b"x")
    far.exchange(group=abroad.g, most=1, outside=True)
    far.close()
    (again,) = abroad.peer().exchange(group=abroad.g, most=1, wait_ms=20_000).leases
    assert (again.attempt, again.suspect) == (2, False)
    assert not abroad.told("crashed_delivery")


def test_remote_client_keeps_its_leases_if_it_reconnects_in_time(abroad: Abroad) -> None:
    far = abroad.far()
    far.put(abroad.q, b"x")
    (lease,) = far.exchange(group=abroad.g, most=1).leases
    far.close()
    back = abroad.far(hello=False, session=far.token, numbers=far.numbers)
    held = protocol.HeldLease(abroad.g, lease.message.seq, lease.counter, True)
    welcome = back.hello(epoch=abroad.desk.store.epoch, held=[held])
    assert welcome.tokens == [(0, lease.counter)]
    assert back.exchange(done(lease, abroad.g)).stale == []
    assert abroad.group.acked == 1


def refused(abroad: Abroad, connect: Callable[[], Peer]) -> None:
    """Assert that a peer is refused while another client keeps working."""
    other = abroad.far("bob")
    before = abroad.server.stats.refused
    peer = connect()
    with contextlib.suppress(zmq.Again):
        peer.socket.send(protocol.encode([hello(peer)]), zmq.NOBLOCK)
    eventually(lambda: abroad.server.stats.refused > before)
    assert not peer.receive(0.05)
    other.put(abroad.q, b"x")


def hello(peer: Peer) -> protocol.Hello:
    return protocol.Hello(list(protocol.VERSIONS), peer.token, "peer", os.getpid())


def test_unknown_key_is_refused_and_reported(abroad: Abroad) -> None:
    (abroad.keys / "clients" / "ada.public").unlink()
    refused(abroad, lambda: abroad.far(hello=False))
    told = abroad.told("client_refused")
    ada = keys.client_keys(abroad.keys / "ada.secret").pair.public
    assert (told[0].fields["address"], ada.hex() in str(told[0].fields["why"])) == (
        "127.0.0.1",
        True,
    )


def test_unencrypted_client_is_refused(abroad: Abroad) -> None:
    refused(abroad, lambda: abroad.peer_with(lambda _: None, hello=False))
    # Either side may detect the mismatch first.
    assert "does not encrypt" in str(abroad.told("client_refused")[0].fields["why"])


def test_client_with_the_wrong_host_key_is_refused(abroad: Abroad) -> None:
    def prepare(made: zmq.Socket[bytes]) -> None:
        ada = keys.client_keys(abroad.keys / "ada.secret")
        made.setsockopt(zmq.CURVE_SERVERKEY, ada.pair.public)
        made.setsockopt(zmq.CURVE_PUBLICKEY, ada.pair.public)
        made.setsockopt(zmq.CURVE_SECRETKEY, ada.pair.secret)

    refused(abroad, lambda: abroad.peer_with(prepare, hello=False))
    assert "another host" in str(abroad.told("client_refused")[0].fields["why"])


def test_handshake_failure_is_diagnosed_when_send_detects_the_disconnect(abroad: Abroad) -> None:
    ada = keys.client_keys(abroad.keys / "ada.secret")
    wrong = replace(ada, host=ada.pair.public)
    ours, theirs = socket.socketpair()
    with ours, theirs, DealerSocket(abroad.endpoint, 1_000, ours, wrong) as line:
        eventually(lambda: not line.can_send)  # disconnected, but the monitor has not been read
        line.send(b"hello")
        assert line.disconnected
        assert "has not the key" in line.diagnosis


def test_non_zeromq_peer_does_not_affect_clients(abroad: Abroad) -> None:
    port = int(abroad.endpoint.rpartition(":")[2])
    with socket.create_connection(("127.0.0.1", port)) as stranger:
        stranger.sendall(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n" * 10)
        stranger.settimeout(20)
        with contextlib.suppress(ConnectionResetError):
            while stranger.recv(4096):
                pass
    abroad.far().put(abroad.q, b"x")


def test_allowed_key_changes_apply_to_new_connections(abroad: Abroad) -> None:
    ada = abroad.far()
    file = abroad.keys / "clients" / "ada.public"
    public = bytes.fromhex(file.read_text())
    file.unlink()
    ada.put(abroad.q, b"this connection stays")
    refused(abroad, lambda: abroad.far(hello=False))
    keys.allow(abroad.keys, "ada", public)
    abroad.far().put(abroad.q, b"back")


def test_bind_is_retried_until_the_port_is_free(closed: Abroad) -> None:
    port = int(closed.endpoint.rpartition(":")[2])
    with socket.socket() as other:
        other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        other.bind(("127.0.0.1", port))
        other.listen()
        closed.serve()
        closed.peer().put(closed.q, b"near clients are served")
        eventually(lambda: closed.told("not_served"))
        assert closed.endpoint in str(closed.told("not_served")[0].fields["detail"])
    eventually(lambda: closed.told("reachable"))
    closed.far().put(closed.q, b"x")


FORKING = """
import os, sys
from pathlib import Path
from embedq.broker.host import open_engine
from embedq.ipc import keys
from embedq.ipc.host.router import TcpConfig
from embedq.ipc.host.server import Server
path, endpoint, folder = sys.argv[1:]
desk = open_engine(path)
server = Server(desk, path, tcp=TcpConfig(endpoint, keys.host_keys(folder)))
server.start()
desk.put(desk.queue("orders"), b"x")
print("serving", flush=True)
sys.stdin.readline()
if os.fork() == 0:
    print("child", flush=True)
    sys.stdin.read()
    os._exit(0)
os.wait()
"""


def test_forked_child_does_not_keep_the_port(closed: Abroad) -> None:
    path = closed.path.with_name("other.db")
    command = [sys.executable, "-c", FORKING, str(path), closed.endpoint, str(closed.keys)]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as parent:
        assert parent.stdin is not None
        assert parent.stdout is not None
        assert parent.stdout.readline() == "serving\n"
        closed.far()
        parent.stdin.write("fork\n")
        parent.stdin.flush()
        assert parent.stdout.readline() == "child\n"
        parent.kill()
        closed.serve()  # the child is still running
        eventually(lambda: closed.told("reachable"))
        closed.far("bob").put(closed.q, b"x")
