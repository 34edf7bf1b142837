"""The TCP endpoint and its authentication, over real sockets."""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import zmq

from embedq.errors import StoreBusy, StoreFailed
from embedq.ipc import keys, protocol
from embedq.ipc.client.dealer import DealerSocket
from embedq.ipc.host.monitor import MonitorEvent
from embedq.ipc.host.router import LOCAL, RouterSocket, TcpConfig
from embedq.ipc.host.session_manager import SessionManager
from embedq.telemetry.events import Notice
from embedq.version import __version__
from tests.ipc.conftest import Host
from tests.ipc.peer import Peer, done
from tests.ipc.routers import LocalRouter
from tests.ipc.tcp import free_port, make_keys
from tests.platforms import needs
from tests.polling import wait_until


class TcpHost(Host):
    """A host that also listens on a TCP port."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.keys = make_keys(path.parent / "keys", "ada", "bob")
        self.endpoint = f"tcp://127.0.0.1:{free_port()}"
        self.received: list[Notice] = []
        self.engine.events.on("*", self.received.append)

    def serve(self) -> None:
        self.start(tcp=TcpConfig(self.endpoint, keys.host_keys(self.keys)))

    def events(self, name: str) -> list[Notice]:
        self.engine.events.flush()
        return [notice for notice in self.received if notice.name == name]

    def remote(self, name: str = "ada", *, hello: bool = True, **options: Any) -> Peer:
        known = keys.client_keys(self.keys / f"{name}.secret")

        def prepare(created: zmq.Socket[bytes]) -> None:
            created.setsockopt(zmq.CURVE_SERVERKEY, known.host)
            created.setsockopt(zmq.CURVE_PUBLICKEY, known.pair.public)
            created.setsockopt(zmq.CURVE_SECRETKEY, known.pair.secret)

        return self.peer_with(prepare, hello=hello, **options)

    def peer_with(
        self, prepare: Callable[[zmq.Socket[bytes]], object], *, hello: bool, **options: Any
    ) -> Peer:
        created = Peer(self.endpoint, prepare=prepare, **options)
        peer = self.stack.enter_context(created)
        if hello:
            peer.hello()
        return peer


@pytest.fixture
def unstarted_tcp(tmp_path: Path) -> Iterator[TcpHost]:
    host = TcpHost(tmp_path / "q.db")
    with host.stack:
        yield host


@pytest.fixture
def tcp_host(unstarted_tcp: TcpHost) -> TcpHost:
    unstarted_tcp.serve()
    return unstarted_tcp


def test_local_and_remote_clients_share_a_queue(tcp_host: TcpHost) -> None:
    local, remote = tcp_host.peer(), tcp_host.remote()
    remote.put(tcp_host.queue_id, b"remote")
    local.put(tcp_host.queue_id, b"local")
    (lease,) = local.settle_and_claim(group=tcp_host.group_id, most=1).leases
    assert lease.message.body == b"remote"
    local.settle_and_claim(done(lease, tcp_host.group_id))
    (lease,) = remote.settle_and_claim(group=tcp_host.group_id, most=1).leases
    assert lease.message.body == b"local"
    remote.settle_and_claim(done(lease, tcp_host.group_id))
    assert tcp_host.group.acked == 2
    assert tcp_host.events("reachable")[0].fields == {"endpoint": tcp_host.endpoint}


def test_session_name_starts_with_the_key_name(tcp_host: TcpHost) -> None:
    welcome = tcp_host.remote("bob", hello=False).hello()
    assert tcp_host.engine.store.session_names([welcome.session]) == {welcome.session: "bob/peer"}


def test_long_client_name_is_truncated(tcp_host: TcpHost) -> None:
    welcome = tcp_host.peer(hello=False).hello(name="x" * 1_000_000)
    (name,) = tcp_host.engine.store.session_names([welcome.session]).values()
    assert name == "x" * 200


def test_progress_table_path_from_a_remote_client_is_ignored(
    tcp_host: TcpHost, tmp_path: Path
) -> None:
    marks = tcp_host.server._folder / f"{'0' * 32}.marks"
    marks.write_bytes(bytes(80))
    welcome = tcp_host.remote(hello=False).hello(progress_table=str(marks))
    assert welcome.progress_slots == 0
    assert marks.exists()


def test_remote_client_leases_are_redelivered_after_a_disconnect(tcp_host: TcpHost) -> None:
    remote = tcp_host.remote()
    remote.put(tcp_host.queue_id, b"x")
    (lease,) = remote.settle_and_claim(group=tcp_host.group_id, most=1).leases
    tcp_host.server._sessions._grace_s = 0.05
    remote.close()
    (again,) = (
        tcp_host.peer().settle_and_claim(group=tcp_host.group_id, most=1, wait_ms=20_000).leases
    )
    # Without a progress table, the delivery counts as started.
    assert (again.message.seq, again.attempt) == (lease.message.seq, 2)
    wait_until(lambda: tcp_host.events("client_lost"))
    assert tcp_host.events("client_lost")[0].fields["started"] == 1


def test_listener_delivery_of_a_lost_remote_client_is_not_a_crash(
    tcp_host: TcpHost,
) -> None:
    remote = tcp_host.remote()
    remote.put(tcp_host.queue_id, b"x")
    remote.settle_and_claim(group=tcp_host.group_id, most=1, outside=True)
    tcp_host.server._sessions._grace_s = 0.05
    remote.close()
    (again,) = (
        tcp_host.peer().settle_and_claim(group=tcp_host.group_id, most=1, wait_ms=20_000).leases
    )
    assert (again.attempt, again.suspect) == (2, False)
    assert not tcp_host.events("crashed_delivery")


def test_remote_client_keeps_its_leases_if_it_reconnects_in_time(tcp_host: TcpHost) -> None:
    remote = tcp_host.remote()
    remote.put(tcp_host.queue_id, b"x")
    (lease,) = remote.settle_and_claim(group=tcp_host.group_id, most=1).leases
    remote.close()
    back = tcp_host.remote(hello=False, session=remote.token, numbers=remote.numbers)
    held = protocol.HeldLease(tcp_host.group_id, lease.message.seq, lease.counter, True)
    welcome = back.hello(epoch=tcp_host.engine.store.epoch, held=[held])
    assert welcome.tokens == [(0, lease.counter)]
    assert back.settle_and_claim(done(lease, tcp_host.group_id)).stale == []
    assert tcp_host.group.acked == 1


def assert_refused(tcp_host: TcpHost, connect: Callable[[], Peer]) -> None:
    """Assert that a peer is refused while another client keeps working."""
    other = tcp_host.remote("bob")
    before = tcp_host.server.stats.refused
    peer = connect()
    with contextlib.suppress(zmq.Again):
        peer.socket.send(protocol.encode([hello(peer)]), zmq.NOBLOCK)
    wait_until(
        lambda: tcp_host.server.stats.refused > before and tcp_host.events("client_refused")
    )
    assert not peer.receive(0.05)
    other.put(tcp_host.queue_id, b"x")


def hello(peer: Peer) -> protocol.Hello:
    return protocol.Hello(__version__, peer.token, "peer", os.getpid())


def test_unknown_key_is_refused_and_reported(tcp_host: TcpHost) -> None:
    (tcp_host.keys / "clients" / "ada.public").unlink()
    assert_refused(tcp_host, lambda: tcp_host.remote(hello=False))
    events = tcp_host.events("client_refused")
    ada = keys.client_keys(tcp_host.keys / "ada.secret").pair.public
    assert (events[0].fields["address"], ada.hex() in str(events[0].fields["why"])) == (
        "127.0.0.1",
        True,
    )


def test_unencrypted_client_is_refused(tcp_host: TcpHost) -> None:
    assert_refused(tcp_host, lambda: tcp_host.peer_with(lambda _: None, hello=False))
    # Either side may detect the mismatch first.
    assert "encryption" in str(tcp_host.events("client_refused")[0].fields["why"])


def test_client_with_the_wrong_host_key_is_refused(tcp_host: TcpHost) -> None:
    def prepare(created: zmq.Socket[bytes]) -> None:
        ada = keys.client_keys(tcp_host.keys / "ada.secret")
        created.setsockopt(zmq.CURVE_SERVERKEY, ada.pair.public)
        created.setsockopt(zmq.CURVE_PUBLICKEY, ada.pair.public)
        created.setsockopt(zmq.CURVE_SECRETKEY, ada.pair.secret)

    assert_refused(tcp_host, lambda: tcp_host.peer_with(prepare, hello=False))
    assert "another host" in str(tcp_host.events("client_refused")[0].fields["why"])


def test_handshake_failure_is_diagnosed_when_send_detects_the_disconnect(
    tcp_host: TcpHost,
) -> None:
    ada = keys.client_keys(tcp_host.keys / "ada.secret")
    wrong = replace(ada, host=ada.pair.public)
    ours, theirs = socket.socketpair()
    with ours, theirs, DealerSocket(tcp_host.endpoint, ours, wrong) as dealer:
        wait_until(lambda: not dealer.can_send)  # disconnected, but the monitor has not been read
        dealer.send(b"hello")
        assert dealer.disconnected
        assert "host.public" in dealer.diagnosis


@pytest.mark.slow
def test_non_zeromq_peer_does_not_affect_clients(tcp_host: TcpHost) -> None:
    port = int(tcp_host.endpoint.rpartition(":")[2])
    with socket.create_connection(("127.0.0.1", port)) as other:
        other.sendall(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n" * 10)
        other.settimeout(20)
        with contextlib.suppress(ConnectionResetError):
            while other.recv(4096):
                pass
    tcp_host.remote().put(tcp_host.queue_id, b"x")


def test_allowed_key_changes_apply_to_new_connections(tcp_host: TcpHost) -> None:
    ada = tcp_host.remote()
    file = tcp_host.keys / "clients" / "ada.public"
    public = bytes.fromhex(file.read_text())
    file.unlink()
    ada.put(tcp_host.queue_id, b"this connection stays")
    assert_refused(tcp_host, lambda: tcp_host.remote(hello=False))
    keys.allow(tcp_host.keys, "ada", public)
    tcp_host.remote().put(tcp_host.queue_id, b"back")


def test_bind_is_retried_until_the_port_is_free(unstarted_tcp: TcpHost, monkeypatch) -> None:
    monkeypatch.setattr("embedq.ipc.host.router._BIND_RETRY_S", 0.02)
    port = int(unstarted_tcp.endpoint.rpartition(":")[2])
    with socket.socket() as other:
        other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        other.bind(("127.0.0.1", port))
        other.listen()
        unstarted_tcp.serve()
        unstarted_tcp.peer().put(unstarted_tcp.queue_id, b"local clients are served")
        wait_until(lambda: unstarted_tcp.events("not_served"))
        assert unstarted_tcp.endpoint in str(
            unstarted_tcp.events("not_served")[0].fields["detail"]
        )
    wait_until(lambda: unstarted_tcp.events("reachable"))
    unstarted_tcp.remote().put(unstarted_tcp.queue_id, b"x")


FORKING = """
import os, sys
from pathlib import Path
from embedq.broker.host import open_engine
from embedq.ipc import keys
from embedq.ipc.host.router import TcpConfig
from embedq.ipc.host.server import Server
path, endpoint, folder = sys.argv[1:]
engine = open_engine(path)
server = Server(engine, path, tcp=TcpConfig(endpoint, keys.host_keys(folder)))
server.start()
engine.put(engine.queue("orders"), b"x")
print("serving", flush=True)
sys.stdin.readline()
if os.fork() == 0:
    print("child", flush=True)
    sys.stdin.read()
    os._exit(0)
os.wait()
"""


@pytest.mark.slow
@needs("fork")
def test_forked_child_does_not_keep_the_port(unstarted_tcp: TcpHost) -> None:
    path = unstarted_tcp.path.with_name("other.db")
    command = [
        sys.executable,
        "-c",
        FORKING,
        str(path),
        unstarted_tcp.endpoint,
        str(unstarted_tcp.keys),
    ]
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as parent:
        assert parent.stdin is not None
        assert parent.stdout is not None
        assert parent.stdout.readline() == "serving\n"
        unstarted_tcp.remote()
        parent.stdin.write("fork\n")
        parent.stdin.flush()
        assert parent.stdout.readline() == "child\n"
        parent.kill()
        unstarted_tcp.serve()  # the child is still running
        wait_until(lambda: unstarted_tcp.events("reachable"))
        unstarted_tcp.remote("bob").put(unstarted_tcp.queue_id, b"x")


def test_handshake_that_timed_out_while_the_host_was_paused_is_not_a_refusal(
    tcp_host: TcpHost,
) -> None:
    server, port = tcp_host.server, int(tcp_host.endpoint.rpartition(":")[2])
    paused, resume = threading.Event(), threading.Event()

    def pause() -> None:
        paused.set()
        resume.wait(20)
        server._watchdog._checked_at -= 14

    server._loop.call_soon_threadsafe(pause)
    assert paused.wait(20)
    with socket.create_connection(("127.0.0.1", port), timeout=20) as abandoned:
        abandoned.shutdown(socket.SHUT_WR)
        while abandoned.recv(100):
            pass
    resume.set()
    tcp_host.remote().put(tcp_host.queue_id, b"x")
    assert (tcp_host.events("client_refused"), server.stats.refused) == ([], 0)


def test_claim_of_a_closed_connection_costs_no_attempt(
    tcp_host: TcpHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The message becomes ready while the host still reads the connection's last frames.
    monkeypatch.setattr("embedq.ipc.host.session_manager._DRAIN_S", 60)
    group, peer = tcp_host.group, tcp_host.remote()
    claim = protocol.SettleAndClaim(1, [], group.id, 1, None, None, True)
    peer.socket.send(protocol.encode([claim]))
    wait_until(lambda: group.waiters)
    peer.close()
    wait_until(lambda: not tcp_host.server.stats.connections)
    tcp_host.engine.put(tcp_host.queue, b"x")
    assert [lease.attempt for lease in tcp_host.engine.wait_claim(group, 1, 10)] == [1]


@pytest.mark.parametrize("has_session", [False, True])
@pytest.mark.parametrize(("first", "second"), [("peer", "remote"), ("remote", "peer")])
def test_late_disconnect_event_does_not_affect_a_client_of_the_other_socket(
    unstarted_tcp: TcpHost,
    monkeypatch: pytest.MonkeyPatch,
    first: str,
    second: str,
    *,
    has_session: bool,
) -> None:
    host, reused_fd = unstarted_tcp, 100_000
    on_hello = SessionManager.on_hello
    monitor_events = {each: each.monitor_events for each in (RouterSocket, LocalRouter)}
    delayed: dict[RouterSocket, MonitorEvent] = {}
    accepted: list[RouterSocket] = []
    released, delivered = threading.Event(), threading.Event()

    def events(router: RouterSocket) -> Iterator[MonitorEvent]:
        """Give each connection the same descriptor, and delay the first disconnect."""
        if released.is_set() and router in delayed:
            yield delayed.pop(router)
            delivered.set()
        for event in monitor_events[LocalRouter if router.prefix == LOCAL else RouterSocket](
            router
        ):
            if event.kind == "accepted":
                accepted.append(router)
                yield event._replace(fd=reused_fd)
            elif event.kind == "closed" and not released.is_set():
                delayed[router] = event._replace(fd=reused_fd)

    for each in monitor_events:
        monkeypatch.setattr(each, "monitor_events", events)
    monkeypatch.setattr(
        SessionManager, "on_hello", lambda self, to, _, *more: on_hello(self, to, reused_fd, *more)
    )
    host.serve()
    with getattr(host, first)() as previous:
        previous.bye()
    wait_until(lambda: delayed)
    peer = getattr(host, second)(hello=has_session)
    wait_until(lambda: len(accepted) == 2)
    released.set()
    host.server._loop.call_soon_threadsafe(host.server._read_monitors)
    wait_until(delivered.is_set)
    assert host.server.stats.connections == 1
    if not has_session:
        peer.hello()
    peer.put(host.queue_id, b"x")
    assert host.server._sessions.by_token[peer.token].is_connected


def test_failed_start_logs_no_traceback(unstarted_tcp, monkeypatch, caplog):
    def refuse(_):
        raise StoreBusy("too many connections")

    monkeypatch.setattr(SessionManager, "recover", refuse)
    with pytest.raises(StoreFailed, match="too many connections"):
        unstarted_tcp.serve()
    assert not [each for each in caplog.records if each.name == "asyncio"]
