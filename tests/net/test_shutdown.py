"""Listener shutdown: grace periods and operations in flight."""

from __future__ import annotations

import socket
import threading

import pytest

from embedq import Broker
from embedq.app import listeners
from embedq.app.listeners import BrokerListener
from embedq.net import shutdown
from embedq.net.queues import QueueResolver
from tests.conformance.transport_suite import dial, reset
from tests.net.client import Client
from tests.net.lines import LINES
from tests.platforms import needs_reset
from tests.polling import wait_until

HOUR = 3_600


@pytest.fixture(autouse=True)
def _wait_for_stalled_clients(monkeypatch):
    monkeypatch.setattr(shutdown, "_STALL_S", HOUR)


def stalled_client(broker: Broker) -> tuple[BrokerListener, socket.socket]:
    """Connect a client that does not read a response larger than the socket buffer."""
    broker.queue("large").put(b"b" * 8_000_000)
    listener = broker.listen("lines://127.0.0.1:0", transport=LINES)
    client = dial(listener)
    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    client.sendall(b"GET large\n")
    assert client.recv(1) == b"M"
    return listener, client


def end_grace_period(broker: Broker) -> None:
    assert broker._listeners is not None
    broker._listeners.end_grace_period()


@pytest.mark.slow
@pytest.mark.parametrize("source", ["stop", "broker"])
def test_explicit_grace_period_applies_to_clients(tmp_path, monkeypatch, source):
    monkeypatch.setattr(listeners, "GRACE_S", HOUR)
    broker = Broker(tmp_path / "q.db", grace=0.05 if source == "broker" else HOUR)
    broker.start()
    listener, client = stalled_client(broker)
    broker.stop(0.05 if source == "stop" else None)
    assert listener.cut == 1
    client.close()


@pytest.mark.slow
def test_default_grace_period_is_the_listeners_own(tmp_path, monkeypatch):
    monkeypatch.setattr(listeners, "GRACE_S", 0.05)
    broker = Broker(tmp_path / "q.db")
    broker.start()
    broker.stop(HOUR)  # applies to this stop only
    broker.start()
    listener, client = stalled_client(broker)
    broker.stop()
    assert listener.cut == 1
    client.close()


@pytest.mark.slow
def test_ending_the_grace_period_aborts_remaining_clients(tmp_path):
    broker = Broker(tmp_path / "q.db")
    broker.start()
    listener, client = stalled_client(broker)
    drained = threading.Thread(target=broker.stop, args=(HOUR,))
    drained.start()
    inner = listener.inner
    assert inner is not None
    wait_until(lambda: inner._site.is_draining)
    assert listener.stats.connections == 1
    end_grace_period(broker)
    drained.join(60)
    assert not drained.is_alive()
    assert listener.cut == 1
    client.close()


def test_client_that_does_not_read_is_aborted_before_the_grace_period_ends(tmp_path, monkeypatch):
    monkeypatch.setattr(shutdown, "_STALL_S", 0.01)
    broker = Broker(tmp_path / "q.db")
    broker.start()
    listener, client = stalled_client(broker)
    broker.stop(HOUR)
    assert listener.cut == 1
    client.close()


def test_grace_period_can_be_ended_before_the_drain(tmp_path):
    broker = Broker(tmp_path / "q.db")
    broker.start()
    listener, client = stalled_client(broker)
    end_grace_period(broker)
    broker.stop(HOUR)
    assert listener.cut == 1
    client.close()


@needs_reset
def test_stop_waits_for_a_put_whose_queue_is_being_created(tmp_path, monkeypatch):
    started, proceed = threading.Event(), threading.Event()
    find = QueueResolver._look_up

    def slowly(names, key):
        started.set()
        assert proceed.wait(60)
        return find(names, key)

    monkeypatch.setattr(QueueResolver, "_look_up", slowly)
    with Broker(tmp_path / "q.db") as broker:
        listener = broker.listen("lines://127.0.0.1:0", transport=LINES)
        client = Client(listener)
        client.socket.sendall(b"PUT new x\n")
        assert started.wait(60)
        reset(client)
        wait_until(lambda: not listener.stats.connections, 60)
        # Let the stop begin first. The test also passes if the timer fires earlier.
        timer = threading.Timer(0.1, proceed.set)
        timer.start()
    timer.join()
    with Broker(tmp_path / "q.db") as broker:
        assert broker.queue("new").stats().stored == 1
