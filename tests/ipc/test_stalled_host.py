"""A host that stalls or is suspended does not read its Unix socket, and must catch up later."""

import os
import threading
from contextlib import contextmanager

import pytest

from embedq.broker.dispositions import ACK
from embedq.ipc import beacon, zmtp
from embedq.ipc.client.dealer import DealerSocket
from embedq.ipc.host import unix_router
from embedq.ipc.runtime_dir import (
    endpoint_of,
    remove_stale_files,
    socket_of,
    socket_path,
    unread_path,
)
from embedq.platform.endpoint import connect
from tests.ipc.client.connected import Client
from tests.platforms import needs
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.routes import socket_only

pytestmark = needs("Unix sockets")

#: More than the send buffer of a socket holds.
LARGE = bytes(900_000)


@pytest.fixture
def client(host):
    created = Client(host)
    host.stack.callback(created.engine.close)
    return created


@contextmanager
def stalled(host):
    """Block the server thread, as another thread does if it holds the GIL."""
    has_begun = threading.Event()
    may_end = threading.Event()

    def stall():
        has_begun.set()
        may_end.wait()

    host.server._loop.call_soon_threadsafe(stall)
    try:
        assert has_begun.wait(TIMEOUT_S)
        yield
    finally:
        may_end.set()


def send_put(client, body):
    """Send a put in a message of its own, without waiting for the response."""
    engine = client.engine
    pending = engine._connection.send(engine._build_put(client.queue, [body], 0), lambda _: None)
    wait_until(lambda: pending.sent, interval=0)


def stored_bodies(host):
    return [message.body for message in host.engine.peek(host.queue, 10_000)]


def close(client):
    client.engine.close()
    wait_until(lambda: not client.engine._connection._thread.is_alive())


@pytest.mark.parametrize("small_puts", [1, 1_500])
@socket_only
@pytest.mark.slow
def test_requests_of_a_client_that_closes_take_effect_once(host, client, small_puts):
    engine = client.engine
    engine.put(client.queue, b"finished")
    (lease,) = engine.wait_claim(client.group, 1, TIMEOUT_S)
    bodies = [b"first", LARGE, *(b"%d" % each for each in range(small_puts))]
    with stalled(host):
        for body in bodies:
            send_put(client, body)
        engine._connection.send(engine._build_settle([(lease, ACK)]), lambda _: None)
        close(client)
    wait_until(lambda: host.server.stats.sessions == 0)
    wait_until(lambda: stored_bodies(host) == bodies)
    assert not list(socket_of(host.server.endpoint).parent.glob("*.unread"))


@socket_only
@pytest.mark.slow
def test_forked_child_does_not_hide_the_end_of_the_connection(host, client, monkeypatch):
    leave_unread = DealerSocket.leave_unread

    def leave_with_inherited_copy(dealer, *args):
        host.stack.callback(os.close, os.dup(dealer._fd))
        leave_unread(dealer, *args)

    monkeypatch.setattr(DealerSocket, "leave_unread", leave_with_inherited_copy)
    with stalled(host):
        send_put(client, LARGE)
        close(client)
    wait_until(lambda: stored_bodies(host) == [LARGE])


def test_next_host_removes_an_unread_file(tmp_path):
    old, current = (unread_path(endpoint_of(socket_path(tmp_path, n)), b"a") for n in (12, 1))
    old.touch()
    current.touch()
    assert remove_stale_files(tmp_path, 1) == [old]


@socket_only
@pytest.mark.parametrize("first_bytes", [beacon.REQUEST, zmtp.HANDSHAKE[:10]], ids=len)
def test_abandoned_attempts_to_connect_are_discarded_together(host, monkeypatch, first_bytes):
    """They accumulate during a suspension, and precede the clients that must reconnect in time."""
    checks = []
    check = unix_router.descriptors.check
    with stalled(host):
        for _ in range(50):
            with connect(socket_of(host.server.endpoint), TIMEOUT_S) as abandoned:
                abandoned.send(first_bytes)
        monkeypatch.setattr(
            unix_router.descriptors, "check", lambda count: checks.append(check(count))
        )
    host.peer()
    assert len(checks) <= 2


@socket_only
def test_stopping_host_removes_the_unread_file_of_an_open_connection(host, client):
    path = unread_path(host.server.endpoint, client.engine._connection.welcome.address)
    path.touch()
    host.server.stop()
    assert not path.exists()
