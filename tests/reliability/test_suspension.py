"""Hosts and clients that are suspended with SIGSTOP for longer than a lease (P6)."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from embedq import Broker
from embedq.ipc.database_link import MAX_SILENT_CHECKS
from embedq.ipc.host import database_router
from tests.platforms import needs
from tests.processes import PYTHONPATH, kill, line_of, suspend
from tests.reliability.harness.engine_kills import ROOT
from tests.reliability.harness.suspended_host import HANDLERS, LEASE_S, PULLED

pytestmark = [pytest.mark.reliability, needs("SIGSTOP")]

ONCE = dict.fromkeys(HANDLERS, 1)


def suspend_and_resume(path: Path, *more: str) -> dict[str, Any]:
    """Suspend a host for three lease periods and return its results."""
    command = [sys.executable, "-m", "tests.reliability.harness.suspended_host", str(path), *more]
    environment = {**os.environ, "PYTHONPATH": PYTHONPATH}
    with subprocess.Popen(
        command,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=environment,
        cwd=ROOT,
        start_new_session=True,
    ) as host:
        try:
            assert line_of(host) == b"ready\n"
            suspend(host)
            threading.Event().wait(3 * LEASE_S)
            host.send_signal(signal.SIGCONT)
            out, _ = host.communicate(b"go\n", timeout=60)
            return json.loads(out)
        finally:
            host.kill()


def check(seen: dict[str, Any]) -> None:
    # Auto-renewed leases survive, although nothing could renew them during the suspension.
    assert seen["started"] == ONCE
    assert seen["cancel reason"] is None
    assert seen["block"] == "acked"
    # The others expire: each message is redelivered once, and old tokens have no effect.
    assert not seen["extended"]
    assert seen["stale"] == PULLED
    assert seen["same"]
    assert seen["attempts"] == [2] * PULLED
    assert seen["more"] == 0


def test_suspended_host_keeps_its_auto_renewed_leases(tmp_path):
    check(suspend_and_resume(tmp_path / "q.db"))


def test_missing_renewal_of_host_leases_is_detected(tmp_path):
    seen = suspend_and_resume(tmp_path / "q.db", "no-renewal")
    with pytest.raises(AssertionError):
        check(seen)
    assert seen["started"] != ONCE


#: Several lease periods, but less than the heartbeat timeout of a client.
STOPPED_S = 1.5


@pytest.fixture(autouse=True)
def short_heartbeats(monkeypatch):
    monkeypatch.setattr("embedq.ipc.host.router._HEARTBEAT_MS", 100)
    monkeypatch.setattr("embedq.ipc.host.router._HEARTBEAT_TIMEOUT_MS", 1_000)


HEAD = """
import sys
from embedq import Broker, StaleLease

def say(line):
    print(line, flush=True)
"""
HOST = (
    HEAD
    + """
broker = Broker(sys.argv[1], role="host")
broker.queue("orders", str, lease="300ms")
broker.wait_until_served()
say("serving")
sys.stdin.read()
"""
)
CLIENT = (
    HEAD
    + """
with Broker(sys.argv[1], role="client") as broker:
    try:
        with broker.queue("orders", str).get(30) as delivery:
            say(f"start {delivery.body} {delivery.attempt} {broker.backend.route}")
            sys.stdin.readline()
    except StaleLease:
        say("stale")
    else:
        say("acked")
"""
)


@contextmanager
def program(source: str, path: Path) -> Iterator[subprocess.Popen[str]]:
    process = subprocess.Popen(
        [sys.executable, "-c", source, str(path)],
        start_new_session=True,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        cwd=ROOT,
    )
    try:
        yield process
    finally:
        kill(process)
        process.communicate()


def go_on(process: subprocess.Popen[str]) -> str:
    """Send a line to a process and return its reply."""
    assert process.stdin is not None
    process.stdin.write("go on\n")
    process.stdin.flush()
    return line_of(process)


def test_suspended_client_gets_stale_lease(route, host_path, client_path, monkeypatch) -> None:
    with Broker(host_path, role="host") as broker:
        orders = broker.queue("orders", str, lease="300ms")
        orders.put("x")
        with program(CLIENT, client_path) as client:
            assert line_of(client) == f"start x 1 {route}\n"
            suspend(client)
            monkeypatch.setattr(database_router, "MAX_SILENT_CHECKS", 1)
            with orders.get(timeout=60) as again:
                assert (again.body, again.attempt) == ("x", 2)
            monkeypatch.setattr(database_router, "MAX_SILENT_CHECKS", MAX_SILENT_CHECKS)
            client.send_signal(signal.SIGCONT)
            assert go_on(client) == "stale\n"
        assert orders.stats().length == 0
        assert not list(orders.dead.list())


def test_running_client_keeps_its_lease(route, host_path, client_path) -> None:
    with Broker(host_path, role="host") as broker:
        orders = broker.queue("orders", str, lease="300ms")
        orders.put("x")
        with program(CLIENT, client_path) as client:
            assert line_of(client) == f"start x 1 {route}\n"
            assert orders.get_many(1, timeout=STOPPED_S) == []
            assert go_on(client) == "acked\n"


@pytest.mark.parametrize("fate", ["stopped", "killed"])
def test_failover_happens_for_a_killed_host_but_not_a_suspended_one(
    route: str, host_path: Path, client_path: Path, fate: str
) -> None:
    with program(HOST, host_path) as host:
        assert line_of(host) == "serving\n"
        with Broker(client_path) as broker:
            assert broker.backend.route == route
            orders = broker.queue("orders", str)
            orders.put("held")
            with orders.get(timeout=30) as held:
                orders.stats()  # ensures that the host has processed the renewal request
                putter = threading.Thread(target=orders.put, args=("during",))
                if fate == "stopped":
                    suspend(host)
                else:
                    host.kill()
                putter.start()
                putter.join(STOPPED_S)
                assert fate == "killed" or putter.is_alive()
                host.send_signal(signal.SIGCONT)
                putter.join(60)
                assert held.body == "held"
            wanted = host.pid if fate == "stopped" else os.getpid()
            assert broker.backend.host_pid == wanted
            assert [message.body for message in orders.peek()] == [b"during"]
