"""The host is killed under load: clients continue, and each put is stored once."""

from __future__ import annotations

import itertools
import os
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from embedq import Broker
from embedq.errors import NoHost
from tests.app.harness import LONG, Hosts, all_messages, spawn, wait_until
from tests.processes import line_of

pytestmark = pytest.mark.reliability


@pytest.fixture
def hosts(host_path: Path) -> Iterator[Hosts]:
    with ExitStack() as stack:
        yield Hosts(host_path, stack)


@pytest.fixture
def connect(route: str, client_path: Path) -> Callable[..., Broker]:
    """Return a function that connects a client on the route, without starting its consumers."""

    def connect(role: str = "auto") -> Broker:
        broker = Broker(client_path, role=role)
        assert broker.backend.route == route
        return broker

    return connect


@pytest.mark.parametrize("role", ["auto", "client"])
def test_killing_the_host_neither_loses_nor_duplicates_concurrent_puts(
    hosts: Hosts, connect, role: str
) -> None:
    host = hosts.start()
    with connect(role) as broker:
        orders = broker.queue("orders")
        confirmed: list[list[int]] = [[] for _ in range(16)]
        stop = threading.Event()

        def put(number: int) -> None:
            for body in itertools.count(number * 1_000_000):
                if stop.is_set():
                    return
                try:
                    orders.put(body, headers={} if number % 2 else {"plain": "no"})
                except NoHost:
                    continue  # timed out, so the outcome is unknown
                confirmed[number].append(body)

        threads = [threading.Thread(target=put, args=(number,)) for number in range(16)]
        for thread in threads:
            thread.start()

        def wait_for_progress() -> None:
            minimum = min(map(len, confirmed)) + 20
            wait_until(lambda: min(map(len, confirmed)) >= minimum, 60)

        wait_for_progress()
        hosts.end(host)
        if role == "client":
            hosts.end(hosts.start())
            hosts.start()
        wait_for_progress()
        stop.set()
        for thread in threads:
            thread.join(60)
        stored = Counter(int(message.body) for message in all_messages(orders))
        assert set(stored.values()) == {1}
        assert set(stored) >= {body for each in confirmed for body in each}
        hosted_here = broker.backend.host_pid == os.getpid()
        assert hosted_here == (role == "auto")


def test_consumers_continue_with_the_next_host(hosts: Hosts, connect) -> None:
    host = hosts.start()
    seen: Counter[int] = Counter()
    lock = threading.Lock()
    broker = connect()
    orders = broker.queue("orders", int)

    @orders.consumer(concurrency=4)
    def handle(number: int) -> None:
        with lock:
            seen[number] += 1

    with broker:
        orders.put_many(range(500))
        wait_until(lambda: len(seen) > 100, 30)
        hosts.end(host)
        orders.put_many(range(500, 700))
        wait_until(lambda: len(seen) == 700, 60)
        wait_until(lambda: orders.stats().length == 0, 30)
    # Only messages whose ack was not committed before the kill may be repeated.
    assert sum(count - 1 for count in seen.values()) <= 8


def test_idle_consumer_stops_without_a_host(hosts: Hosts, connect, monkeypatch) -> None:
    monkeypatch.setattr("embedq.ipc.client.connection._STOPPING_TIMEOUT_S", 0.2)
    monkeypatch.setattr("embedq.node.client._HOST_TIMEOUT_S", 1.0)
    monkeypatch.setattr("embedq.node.client._POSTGRES_HOST_TIMEOUT_S", 1.0)
    host = hosts.start()
    broker = connect("client")

    @broker.queue("orders", int).consumer
    def handle(number: int) -> None: ...

    broker.start()
    hosts.end(host)
    wait_until(lambda: broker.backend.host_pid is None)
    stopper = threading.Thread(target=broker.stop)
    stopper.start()
    stopper.join(20)
    assert not stopper.is_alive()


def test_event_subscriptions_survive_failover(hosts: Hosts, connect) -> None:
    host = hosts.start()
    received: list[str | None] = []
    with connect("client") as broker:
        broker.on("paused", lambda notice: received.append(notice.queue))
        orders = broker.queue("orders")
        orders.pause()
        wait_until(lambda: received == ["orders"])
        hosts.end(host)
        hosts.start()
        orders.resume()
        orders.pause()
        wait_until(lambda: received == ["orders", "orders"])


TOGETHER = """
import sys
from embedq import Broker
from embedq.node.host import Host
print("ready", flush=True)
for line in sys.stdin:
    broker = Broker(line.strip())
    broker.queue("orders").put("x")
    print(isinstance(broker.holder.node, Host), flush=True)
    sys.stdin.readline()
    broker.stop()
    print("stopped", flush=True)
"""


def test_simultaneous_starts_elect_one_host(tmp_path: Path) -> None:
    with ExitStack() as stack:
        processes = [spawn(stack, TOGETHER) for _ in range(2)]

        def send_line(line: str) -> None:
            for process in processes:
                assert process.stdin is not None
                process.stdin.write(f"{line}\n")
                process.stdin.flush()

        def read_lines() -> list[str]:
            return sorted(line_of(process) for process in processes if process.stdout)

        assert read_lines() == ["ready\n"] * 2
        for turn in range(50 if LONG else 10):
            path = tmp_path / f"{turn}.db"
            send_line(str(path))
            assert read_lines() == ["False\n", "True\n"], turn
            send_line("stop")
            assert read_lines() == ["stopped\n"] * 2
            with Broker(path, role="host") as broker:
                assert broker.queue("orders").stats().length == 2
