"""The first process to open a database is its host, and later ones are clients."""

from __future__ import annotations

import subprocess
import sys
import threading
from pathlib import Path

import pytest

from embedq import Broker, StoreInUse
from embedq.broker.host import open_engine
from embedq.errors import Empty, NoHost
from embedq.node.roles import Node, open_node
from tests.app.harness import wait_until
from tests.ipc.tcp import free_port, make_keys
from tests.platforms import WINDOWS

OTHER = """
import sys
from embedq import Broker
with Broker(sys.argv[1]) as broker:
    orders = broker.queue("orders", int)
    receipt = orders.put(int(sys.argv[2]))
    print(receipt.id, orders.stats().length, type(broker.holder.node).__name__)
"""


def other_process(path: Path, number: int) -> list[str]:
    done = subprocess.run(
        [sys.executable, "-c", OTHER, str(path), str(number)],
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    return done.stdout.split()


@pytest.mark.slow
def test_a_second_process_puts_through_the_first(path: Path) -> None:
    with Broker(path) as broker:
        orders = broker.queue("orders", int)
        broker.wait_until_served()
        ident, length, role = other_process(path, 7)
        assert (length, role) == ("1", "Client")
        with orders.get(60) as delivery:
            assert (delivery.id, delivery.body) == (ident, 7)


def open_and_stall(*arguments: object) -> Node:
    """Simulate a thread that is descheduled until any server startup has finished."""
    node = open_node(*arguments)
    node.wait_until_served()
    return node


def emits(broker: Broker, event: str) -> bool:
    received = threading.Event()
    broker.on(event, lambda _: received.set())
    with broker:
        broker.wait_until_served()
        broker.backend.events.flush(60)
        return received.is_set()


def test_server_startup_events_reach_subscribers(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("embedq.node.runtime.open_node", open_and_stall)
    endpoint, keys = f"tcp://127.0.0.1:{free_port()}", make_keys(path.with_name("keys"), "ada")
    assert emits(Broker(path, endpoint=endpoint, keys=keys), "reachable")
    blocked = path.with_name("blocked.db")
    if WINDOWS:  # the host cannot write its socket file
        blocked.with_name("blocked.db.ipc").joinpath("1.sock").mkdir(parents=True)
    else:
        blocked.with_name("blocked.db.ipc").touch()
    assert emits(Broker(blocked), "not_served")


@pytest.mark.slow
def test_only_process_is_the_host(path: Path) -> None:
    ident, length, role = other_process(path, 7)
    assert (length, role) == ("1", "Host")
    with Broker(path) as broker:
        assert [message.id for message in broker.queue("orders").peek()] == [ident]


def test_second_broker_in_a_process_is_a_client_of_the_first(path: Path) -> None:
    with Broker(path) as host, Broker(path, role="client") as client:
        on_host, on_client = host.queue("orders", str), client.queue("orders", str)
        on_client.put("through the socket", priority=3, headers={"a": "b"})
        with on_host.get(60) as delivery:
            assert (delivery.body, delivery.priority) == ("through the socket", 3)
            assert dict(delivery.headers) == {"a": "b"}
        on_host.put_many(["one", "two"])
        first, second = on_client.get_many(2, 5)
        first.ack()
        second.reject("not wanted")
        with pytest.raises(Empty):
            on_client.get(0)
        (letter,) = on_client.dead.list()
        assert (letter.detail, letter.body) == ("not wanted", b"two")
        assert [receipt.seq for receipt in on_client.dead.redrive(all=True)] == [4]
        client_stats, host_stats = on_client.stats(), on_host.stats()
        assert (client_stats.length, client_stats.put, client_stats.events) == (
            1,
            4,
            host_stats.events,
        )
        on_client.pause()
        assert on_host.paused
        assert [group.name for group in on_client.groups] == ["default"]
        assert on_client.purge() == 1


@pytest.mark.slow
def test_a_consumer_of_a_client_handles_what_the_host_puts(path: Path) -> None:
    seen: list[int] = []
    with Broker(path) as host:
        client = Broker(path, role="client")

        @client.queue("orders", int).consumer
        def see(number: int) -> None:
            seen.append(number)

        with client:
            orders = host.queue("orders", int)
            orders.put_many(range(20))
            wait_until(lambda: not orders.stats().length)
        assert sorted(seen) == list(range(20))


def test_host_events_are_forwarded_to_a_subscribed_client(path: Path) -> None:
    received: list[str] = []
    with Broker(path) as host:
        client = Broker(path, role="client")
        client.on("paused", lambda notice: received.append(str(notice.queue)))
        with client:
            client.queue("orders").put("x")  # the round trip confirms the subscription
            host.queue("orders").pause()
            wait_until(lambda: received)
    assert received == ["orders"]


def test_client_without_a_host_raises_no_host(path: Path, monkeypatch) -> None:
    monkeypatch.setattr("embedq.node.roles.CONNECT_TIMEOUT_S", 0.1)
    with pytest.raises(NoHost):
        Broker(path, role="client").queue("orders").put("x")


def test_host_without_a_server_raises_store_in_use(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("embedq.node.roles.OPEN_ATTEMPTS", 3)
    with open_engine(path), pytest.raises(StoreInUse):
        Broker(path).queue("orders").put("x")
