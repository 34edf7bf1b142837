"""A client on a Unix socket leaves a frozen host, but not one that only holds its GIL."""

import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from embedq import Broker
from embedq.ipc import beacon, protocol
from embedq.ipc.client import dealer
from embedq.ipc.runtime_dir import find_host, socket_of
from embedq.platform.endpoint import connect
from tests.checkout import ROOT
from tests.ipc.scripted import hello
from tests.platforms import needs
from tests.polling import wait_until
from tests.processes import TIMEOUT_S, kill, line_of, suspend

pytestmark = [pytest.mark.slow, needs("Unix sockets")]


@pytest.fixture
def path(tmp_path):
    return tmp_path / "q.db"


@pytest.fixture
def process(path):
    command = [sys.executable, "-m", "tests.ipc.blocking_host", str(path)]
    pipe = subprocess.PIPE
    with subprocess.Popen(
        command, cwd=ROOT, stdin=pipe, stdout=pipe, text=True, start_new_session=True
    ) as host:
        try:
            assert line_of(host) == "serving\n"
            yield host
        finally:
            kill(host)


@pytest.fixture
def client(process, path):
    """A socket with a session, whose send buffer is not yet full."""
    reader, writer = socket.socketpair()
    with reader, writer, dealer.DealerSocket(find_host(path).endpoint, reader) as connected:
        connected.send(protocol.encode([hello()]))
        wait_until(connected.receive_all)
        yield connected


def hold_gil(process):
    print(file=process.stdin, flush=True)
    assert line_of(process) == "holding\n"


def fill_send_buffer(client):
    client.send(protocol.encode([protocol.Put(1, 1, 0, [bytes(4 << 20)])]))


def stays_connected(client):
    client.poll(0.1)
    client.disconnect_if_frozen()
    return not client.disconnected


@pytest.mark.parametrize("is_full", [True, False])
def test_client_leaves_a_frozen_host(process, client, is_full):
    suspend(process)
    if is_full:
        fill_send_buffer(client)
    wait_until(lambda: not stays_connected(client))


def test_request_completes_after_a_suspended_host_resumes(process, path):
    with ThreadPoolExecutor(1) as threads, Broker(path, role="client") as broker:
        orders = broker.queue("orders")
        orders.put(b"before")
        suspend(process)
        put = threads.submit(orders.put, b"meanwhile")
        wait_until(lambda: broker.backend._connection.welcome is None)
        process.send_signal(signal.SIGCONT)
        assert put.result(TIMEOUT_S).seq == 2


def test_client_stays_with_a_host_that_holds_its_gil(process, client, monkeypatch):
    checks = []
    check = beacon.BeaconObserver._check
    monkeypatch.setattr(beacon.BeaconObserver, "_check", lambda *a: checks.append(check(*a)))
    monkeypatch.setattr(beacon, "_DISCARD_BYTES", 30)
    hold_gil(process)
    fill_send_buffer(client)
    enough = 2 * dealer.HEARTBEAT_TIMEOUT_MS // dealer.HEARTBEAT_MS
    wait_until(lambda: not stays_connected(client) or len(checks) >= enough)
    assert not client.disconnected
    print(file=process.stdin, flush=True)
    wait_until(client.receive_all)


def test_request_is_repeated_if_the_client_had_no_descriptor(process, path, monkeypatch):
    receive = beacon.receive_sockets

    def lose_descriptor(channel):
        if channel.recv(1 << 10).endswith(b"+"):
            monkeypatch.setattr(beacon, "receive_sockets", receive)
            return b""
        return b"greeting"

    monkeypatch.setattr(beacon, "receive_sockets", lose_descriptor)
    file = socket_of(find_host(path).endpoint)
    with closing(beacon.BeaconObserver(file, 0.01, TIMEOUT_S)) as observer:
        wait_until(lambda: not observer.is_frozen() and observer._fd is not None)
    assert beacon.receive_sockets is receive


def test_clients_that_have_left_cause_no_sigpipe(process, path):
    hold_gil(process)
    with connect(socket_of(find_host(path).endpoint), TIMEOUT_S) as connection:
        connection.send(beacon.REQUEST)
    print(file=process.stdin, flush=True)
    with Broker(path, role="client") as broker:
        broker.queue("orders").put(b"served")
    assert process.poll() is None
