"""A client becomes the host when the host exits, and only then."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from embedq import Broker, StoreFailed, StoreInUse
from embedq.ipc.host.server import Server
from embedq.node.failover import Failover
from embedq.storage.disk.lockfile import owner_of
from tests.app.harness import host_process
from tests.processes import line_of

HOLDER = """
import sys, threading
from embedq import Broker
broker = Broker(sys.argv[1], role="client")
delivery = broker.queue("orders", int).get(60)
print("held", flush=True)
threading.Event().wait(60)
"""


class FakeHost:
    """A host that counts how often it was closed."""

    def __init__(self) -> None:
        self.closed = 0

    def close(self) -> None:
        self.closed += 1


def join_attempt(failover: Failover) -> None:
    thread = failover._thread
    assert thread is not None
    thread.join(60)


def test_losing_the_race_is_not_an_error() -> None:
    def open_host() -> FakeHost:
        raise StoreInUse("another process is the host")

    errors: list[Exception] = []
    failover = Failover(open_host, lambda: 0.0, errors.append)
    failover.trigger()
    join_attempt(failover)
    failover.trigger()
    join_attempt(failover)
    assert (errors, failover.host) == ([], None)


def test_failed_attempt_is_reported_and_retried_after_a_second() -> None:
    now = [0.0]
    tries: list[float] = []

    def open_host() -> FakeHost:
        tries.append(now[0])
        raise StoreFailed("no disk")

    errors: list[Exception] = []
    failover = Failover(open_host, lambda: now[0], errors.append)
    for moment in (0.0, 0.5, 1.0):
        now[0] = moment
        failover.trigger()
        join_attempt(failover)
    assert tries == [0.0, 1.0]
    assert [str(error).split("\n")[0] for error in errors] == ["no disk", "no disk"]


def test_new_host_is_not_replaced_within_a_second() -> None:
    now = [0.0]
    opened: list[FakeHost] = []

    def open_host() -> FakeHost:
        opened.append(FakeHost())
        return opened[-1]

    failover = Failover(open_host, lambda: now[0], lambda _: None)
    for moment in (0.0, 0.5, 1.0):
        now[0] = moment
        failover.trigger()
        join_attempt(failover)
    assert [host.closed for host in opened] == [1, 0]


@pytest.mark.slow
def test_slow_server_startup_does_not_open_the_database_twice(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, start = tmp_path / "app.db", Server.start

    def slowly(server: Server, *arguments: object) -> None:
        threading.Event().wait(0.3)  # several host discovery intervals
        start(server, *arguments)

    with host_process(path) as process, Broker(path) as broker:
        monkeypatch.setattr(Server, "start", slowly)
        process.kill()
        broker.queue("orders", int).put(1)
        owner = owner_of(path)
        assert owner is not None
        assert owner.epoch == 2


def test_host_started_during_close_is_shut_down() -> None:
    opening, proceed = threading.Event(), threading.Event()
    opened = FakeHost()

    def open_host() -> FakeHost:
        opening.set()
        proceed.wait(60)
        return opened

    failover = Failover(open_host, lambda: 0.0, lambda _: None)
    failover.trigger()
    opening.wait(60)
    closer = threading.Thread(target=failover.close)
    closer.start()
    proceed.set()
    closer.join(60)
    assert (opened.closed, closer.is_alive()) == (1, False)


@pytest.mark.parametrize("how", ["killed", "stopped in order"])
@pytest.mark.slow
def test_a_client_takes_over_when_its_host_is_gone(tmp_path: Path, how: str) -> None:
    path = tmp_path / "app.db"
    with host_process(path) as host, Broker(path) as broker:
        orders = broker.queue("orders", int)
        orders.put(1)
        assert broker.backend.host_pid == host.pid
        if how == "killed":
            host.kill()
        else:
            assert host.stdin is not None
            host.stdin.close()
        host.wait()
        orders.put(2)
        assert broker.backend.host_pid == os.getpid()
        assert sorted(delivery.body for delivery in orders.get_many(10, 5)) == [0, 1, 2]
    with Broker(path, role="host") as again:
        assert again.queue("orders").stats().length == 3


@pytest.mark.slow
def test_client_role_waits_for_another_host(tmp_path: Path) -> None:
    path = tmp_path / "app.db"
    with host_process(path) as host, Broker(path, role="client") as broker:
        orders = broker.queue("orders", int)
        orders.put(1)
        host.kill()
        host.wait()
        with host_process(path):
            orders.put(2)
            assert len(orders.peek()) == 4


@pytest.mark.slow
def test_client_keeps_its_lease_across_failover(tmp_path: Path) -> None:
    path = tmp_path / "app.db"
    with host_process(path) as host, Broker(path) as broker:
        orders = broker.queue("orders", int)
        held = orders.get(60)
        host.kill()
        host.wait()
        orders.put(1)  # answered by the next host
        (other,) = orders.get_many(10, 5)
        assert (held.body, other.body) == (0, 1)
        held.ack()
        other.ack()
        assert orders.stats().length == 0


@pytest.mark.slow
def test_lease_that_no_client_reclaims_counts_as_an_attempt(tmp_path: Path) -> None:
    path = tmp_path / "app.db"
    with host_process(path) as host, Broker(path) as broker:
        orders = broker.queue("orders", int)
        command = [sys.executable, "-c", HOLDER, str(path)]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as holder:
            assert line_of(holder) == "held\n"
            holder.kill()
            host.kill()
        host.wait()
        again = orders.get(60)
        assert (again.body, again.attempt) == (0, 2)
        again.ack()
