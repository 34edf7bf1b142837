"""A peer that freezes while it is sent a large message, behind which no heartbeat times out."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from embedq import Broker, Limits
from embedq.ipc.client import connection, dealer
from embedq.ipc.host import responsiveness
from tests.app.postgres_cluster import on_another_machine
from tests.ipc.tcp import free_port, make_keys
from tests.platforms import needs
from tests.polling import wait_until
from tests.processes import PYTHONPATH, TIMEOUT_S, kill, line_of, suspend
from tests.reliability.harness import idle_host

pytestmark = [pytest.mark.reliability, needs("SIGSTOP")]

#: More than the buffers of both ends of a TCP connection can hold.
BODY = bytes(Limits().body_bytes)
TCP = pytest.param("tcp", marks=needs("TCP_INFO"))


@pytest.fixture(autouse=True)
def without_heartbeat_timeouts(monkeypatch):
    """A heartbeat that is written just before the large message would detect the freeze."""
    monkeypatch.setattr("embedq.ipc.host.router._HEARTBEAT_MS", 0)
    monkeypatch.setattr("embedq.ipc.host.router._REMOTE_HEARTBEAT_MS", 0)
    monkeypatch.setattr("embedq.ipc.client.dealer.HEARTBEAT_TIMEOUT_MS", 600_000)
    monkeypatch.setattr(responsiveness, "_CHECK_CONNECTION_AFTER_S", 1)


@pytest.fixture
def start(tmp_path):
    """Return a function that starts Python with some arguments."""
    with ExitStack() as stack:

        def start_process(*arguments):
            process = subprocess.Popen(
                [sys.executable, *map(str, arguments)],
                cwd=tmp_path,
                env={**os.environ, "PYTHONPATH": PYTHONPATH},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
                start_new_session=True,
            )
            stack.enter_context(process)
            stack.callback(kill, process)
            return process

        yield start_process


@pytest.fixture
def receiver(request, tmp_path, start):
    """A host's queue, a client process that waits for a message of it, and its session."""
    path = tmp_path / "q.db"
    options, arguments = {}, [path]
    if request.param == "tcp":
        folder = make_keys(tmp_path / "keys", "client")
        options = {"endpoint": f"tcp://127.0.0.1:{free_port()}", "keys": folder}
        arguments = [options["endpoint"], folder / "client.secret"]
    with Broker(path, role="host", **options) as broker:
        scans = broker.queue("scans", bytes)
        broker.wait_until_served()
        process = start("-m", "tests.reliability.harness.large_receiver", *arguments)
        [session] = wait_until(broker.backend.process_registry.client_sessions)
        wait_until(lambda: any(map(session.has_waited, list(session.waiters))))
        assert session.route.name == request.param
        yield scans, process, session
        kill(process)


@pytest.mark.parametrize("receiver", ["socket"], indirect=True)
def test_frozen_local_client_loses_its_lease(receiver):
    check_frozen_client(*receiver)


@pytest.mark.parametrize("receiver", [TCP], indirect=True)
def test_frozen_remote_client_loses_its_lease(receiver):
    check_frozen_client(*receiver)


def check_frozen_client(scans, process, session):
    suspend(process)
    scans.put(BODY)
    wait_until(lambda: session.ended)
    with scans.get(TIMEOUT_S) as delivery:
        assert len(delivery.body) == len(BODY)


@pytest.mark.parametrize("receiver", ["socket", TCP], indirect=True)
def test_client_that_holds_its_gil_stays_connected(receiver):
    scans, process, session = receiver
    print(file=process.stdin, flush=True)
    assert line_of(process) == "holding\n"
    scans.put(BODY)
    enough_s = session.silent_s + responsiveness._FROZEN_CLIENT_CHECKS + 2
    wait_until(lambda: session.silent_s >= enough_s or not session.is_connected)
    print(file=process.stdin, flush=True)
    assert line_of(process).split() == [str(len(BODY)), "1"]


def start_host(start, location):
    process = start(idle_host.__file__, location)
    assert line_of(process) == "serving\n"
    return process


@pytest.mark.parametrize("storage", ["postgres"], indirect=True)
@pytest.mark.parametrize("expected_route", [TCP, "socket"])
def test_large_put_reaches_the_successor_of_a_frozen_host(
    location, start, expected_route, monkeypatch
):
    if expected_route == "socket":  # the timeout also applies to the beacon
        monkeypatch.setattr("embedq.ipc.client.dealer.HEARTBEAT_TIMEOUT_MS", 3_000)
    host = start_host(start, location)
    place = on_another_machine(location) if expected_route == "tcp" else location
    with ThreadPoolExecutor(1) as threads, Broker(place, sidecar=False) as broker:
        scans = broker.queue("scans", bytes)
        assert (broker.backend.host_pid, broker.backend.route) == (host.pid, expected_route)
        suspend(host)
        threads.submit(scans.put, BODY).result(TIMEOUT_S)
        assert broker.backend.host_pid == os.getpid()
        assert scans.stats().length == 1


def test_client_waits_as_long_as_a_frozen_host_can_keep_its_lock():
    """An earlier disconnect would fail the calls that are unsafe to repeat, and gain nothing."""
    driver = pytest.importorskip("embedq.storage.postgres.driver")
    assert (dealer._FROZEN_HOST_CHECKS - 1) * connection.TICK_S >= driver.SILENCE_S
