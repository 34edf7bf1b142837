"""Brokers that connect to their host over TCP, using real processes on loopback."""

from __future__ import annotations

import asyncio
import itertools
import subprocess
import threading
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from embedq import Broker, Empty, InvalidOption, Queue, RetryPolicy, current_job
from embedq.errors import EmbedqError, KeyRefused, NoHost
from embedq.ipc import keys
from tests.app.harness import Hosts, all_messages, wait_until
from tests.app.remote_setup import RemoteSetup
from tests.processes import TIMEOUT_S, line_of

CONSUMER = """
import sys
from embedq import Broker
broker = Broker(sys.argv[1], keys=sys.argv[2])
@broker.queue("orders", int).consumer(concurrency=2)
def handle(number: int) -> None:
    print(number, flush=True)
    if number < 0:
        sys.stdin.read()
broker.run()
"""


@pytest.fixture
def local_host(remote: RemoteSetup) -> Iterator[Broker]:
    """A host in this process."""
    with Broker(remote.path, endpoint=remote.endpoint, keys=remote.keys) as broker:
        broker.wait_until_served()
        yield broker


def test_queue_operations_work_over_tcp(remote: RemoteSetup, local_host: Broker) -> None:
    with remote.broker() as broker:
        orders = broker.queue("orders", str)
        assert broker.settings.path == remote.endpoint
        orders.put("through the socket", priority=3, headers={"a": "b"}, dedup_key="once")
        assert orders.put("through the socket", dedup_key="once").duplicate
        with orders.get(60) as delivery:
            assert (delivery.body, delivery.priority) == ("through the socket", 3)
            assert dict(delivery.headers) == {"a": "b"}
            delivery.extend("1m")
        orders.put_many(["one", "two", "three"])
        first, second, third = orders.get_many(3, 5)
        first.ack()
        second.reject("not wanted")
        third.nack(delay="1h")
        with pytest.raises(Empty):
            orders.get(0)
        (letter,) = orders.dead.list()
        assert (letter.detail, letter.body) == ("not wanted", b"two")
        assert len(orders.dead.redrive(all=True)) == 1
        assert orders.stats().length == local_host.queue("orders").stats().length == 2
        orders.pause()
        assert local_host.queue("orders").paused
        orders.resume()
        received: list[str] = []
        broker.on("purged", lambda notice: received.append(notice.name))
        assert orders.purge() == 2
        wait_until(lambda: received)


@pytest.mark.slow
def test_thread_and_async_consumers_work_over_tcp(remote: RemoteSetup, local_host: Broker) -> None:
    seen: Counter[str] = Counter()
    broker = remote.broker()

    @broker.queue("plain", int).consumer(concurrency=2)
    def plain(number: int) -> None:
        seen["plain"] += 1

    @broker.queue("waiting", int).consumer(concurrency=2)
    async def waiting(number: int) -> None:
        await asyncio.sleep(0)
        seen["waiting"] += 1

    with broker:
        for name in ("plain", "waiting"):
            local_host.queue(name, int).put_many(range(30))
        wait_until(lambda: seen == {"plain": 30, "waiting": 30})
        wait_until(lambda: local_host.queue("plain").stats().length == 0)


def test_async_put_and_get_work_over_tcp(remote: RemoteSetup, local_host: Broker) -> None:
    async def both() -> str:
        async with remote.broker() as broker:
            orders = broker.queue("orders", str)
            await orders.aput("x")
            delivery = await orders.aget(5)
            await delivery.aack()
            return str(delivery.body)

    assert asyncio.run(both()) == "x"
    assert local_host.queue("orders").stats().length == 0


@pytest.mark.slow
def test_delivery_of_a_killed_client_is_redelivered(
    remote: RemoteSetup, local_host: Broker
) -> None:
    orders = local_host.queue("orders", int)
    orders.put(-1)
    process = remote.run(CONSUMER, remote.endpoint, remote.keys)
    assert process.stdout is not None
    assert process.stdout.readline() == "-1\n"
    process.kill()
    with orders.get(30) as delivery:
        assert (delivery.body, delivery.attempt) == (-1, 2)


@pytest.mark.reliability
def test_killing_the_host_neither_loses_nor_duplicates_puts(remote: RemoteSetup) -> None:
    host = remote.host()
    with remote.broker() as broker:
        orders: Queue[Any] = broker.queue("orders")
        confirmed: list[list[int]] = [[] for _ in range(4)]
        stop = threading.Event()

        def put(number: int) -> None:
            for body in itertools.count(number * 1_000_000):
                if stop.is_set():
                    return
                try:
                    orders.put(body)
                except NoHost:
                    continue  # timed out, so the outcome is unknown
                confirmed[number].append(body)

        threads = [threading.Thread(target=put, args=(number,)) for number in range(4)]
        for thread in threads:
            thread.start()

        def wait_for_progress() -> None:
            minimum = min(map(len, confirmed)) + 10
            wait_until(lambda: min(map(len, confirmed)) >= minimum, 90)

        wait_for_progress()
        for _ in range(2):
            Hosts.end(host)
            host = remote.host()
            wait_for_progress()
        stop.set()
        for thread in threads:
            thread.join(60)
        stored = Counter(int(message.body) for message in all_messages(orders))
    assert set(stored.values()) == {1}
    assert set(stored) >= {body for each in confirmed for body in each}


@pytest.mark.reliability
def test_consumers_continue_with_the_next_host(remote: RemoteSetup) -> None:
    host = remote.host()
    seen: Counter[int] = Counter()
    broker = remote.broker()
    orders = broker.queue("orders", int)

    @orders.consumer(concurrency=2)
    def handle(number: int) -> None:
        seen[number] += 1

    with broker:
        orders.put_many(range(200))
        wait_until(lambda: len(seen) > 50, 30)
        Hosts.end(host)
        remote.host()
        wait_until(lambda: len(seen) == 200, 60)
        wait_until(lambda: orders.stats().length == 0, 30)


def test_unknown_key_error_explains_how_to_allow_it(
    remote: RemoteSetup, local_host: Broker
) -> None:
    file = remote.keys / "clients" / "ada.public"
    public = file.read_text().strip()
    file.unlink()
    with pytest.raises(KeyRefused, match=public) as caught:
        remote.broker().queue("orders").put("x")
    assert "embedq keys allow" in str(caught.value)
    keys.allow(remote.keys, "ada", bytes.fromhex(public))
    remote.broker().queue("orders").put("x")


@pytest.mark.reliability
def test_revoked_key_fails_calls_after_the_next_reconnect(
    remote: RemoteSetup, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Otherwise a slow host startup would raise NoHost before the key is refused.
    monkeypatch.setattr("embedq.node.roles.CONNECT_TIMEOUT_S", 60.0)
    host = remote.host()
    with remote.broker() as broker:
        orders = broker.queue("orders")
        orders.put("x")
        (remote.keys / "clients" / "ada.public").unlink()
        orders.put("the connection that is there stays")
        Hosts.end(host)
        remote.host()
        with pytest.raises(KeyRefused):
            orders.get(60)
        with pytest.raises(KeyRefused):
            orders.put("x")


def assert_no_host(broker: Broker, monkeypatch: pytest.MonkeyPatch, expected: str) -> None:
    """Assert that NoHost mentions `expected`, allowing more time on a slow machine."""
    for timeout in (0.3, 4.0, 30.0):
        monkeypatch.setattr("embedq.node.roles.CONNECT_TIMEOUT_S", timeout)
        with pytest.raises(NoHost) as caught:
            broker.queue("orders").put("x")
        if expected in str(caught.value):
            return
    pytest.fail(str(caught.value))


@pytest.mark.slow
def test_wrong_host_key_error_names_the_key_file(
    remote: RemoteSetup, local_host: Broker, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = keys.new_pair(tmp_path / "other", "bob")
    keys.trust(tmp_path / "other", other.public)
    assert_no_host(
        Broker(remote.endpoint, keys=tmp_path / "other"),
        monkeypatch,
        str(tmp_path / "other" / "host.public"),
    )
    local_host.queue("orders").put("nobody else notices")


@pytest.mark.slow
def test_unreachable_host_error_names_the_address(
    remote: RemoteSetup, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert_no_host(remote.broker(), monkeypatch, remote.endpoint)


def test_conflicting_tcp_settings_are_refused(remote: RemoteSetup) -> None:
    for settings in (
        {"path": "x.db", "endpoint": "tcp://127.0.0.1:0"},
        {"path": ":memory:", "endpoint": "tcp://127.0.0.1:0", "keys": remote.keys},
        {"path": remote.endpoint},
        {"path": remote.endpoint, "keys": remote.keys, "role": "host"},
        {"path": remote.endpoint, "keys": remote.keys, "endpoint": remote.endpoint},
    ):
        with pytest.raises(EmbedqError) as caught:
            Broker(**settings).queue("orders").put("x")
        assert caught.value.code in {"invalid_option", "insecure_listener"}
        assert caught.value.hint


def test_host_with_missing_keys_does_not_create_the_database(
    remote: RemoteSetup, tmp_path: Path
) -> None:
    (tmp_path / "empty").mkdir()
    with pytest.raises(InvalidOption, match=r"host\.secret"):
        Broker(remote.path, endpoint=remote.endpoint, keys=tmp_path / "empty").queue("orders").put(
            "x"
        )
    assert not remote.path.exists()


def end_host(process: subprocess.Popen[str], how: str) -> None:
    if how == "stopped":
        process.communicate(timeout=TIMEOUT_S)
        assert process.returncode == 0
    Hosts.end(process)


@pytest.mark.reliability
@pytest.mark.parametrize("how", ["stopped", "killed"])
def test_running_job_keeps_its_lease_across_host_restarts(
    remote: RemoteSetup, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("embedq.node.roles.CONNECT_TIMEOUT_S", TIMEOUT_S)
    host = remote.host()
    broker, starts, finish = remote.broker(), [], threading.Event()

    @broker.job(
        name="charge", retry=RetryPolicy(max_attempts=1), concurrency=2, concurrency_per_key=1
    )
    def charge(number: int) -> int:
        starts.append((number, current_job().attempt))
        assert finish.wait(4 * TIMEOUT_S)
        return number

    with broker:
        try:
            calls = [charge.enqueue(number) for number in (1, 2)]
            wait_until(lambda: starts)
            end_host(host, how)
            # A script without the endpoint is the host in between.
            with Broker(remote.path) as script, pytest.raises(Empty):
                script.queue("charge").get(0)
            host = remote.host()
            assert calls[0].status().state == "running"
            end_host(host, how)
            assert starts == [(1, 1)]
        finally:
            finish.set()  # the job ends while there is no host
        remote.host()
        assert [call.result(TIMEOUT_S) for call in calls] == [1, 2]
    assert starts == [(1, 1), (2, 1)]


@pytest.mark.reliability
@pytest.mark.parametrize("how", ["stopped", "killed"])
def test_client_that_dies_between_hosts_costs_one_attempt_and_is_awaited_once(
    remote: RemoteSetup, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("embedq.ipc.host.session_manager.AWAITED_GRACE_S", 0.2)
    host = remote.host()
    with remote.broker() as producer:
        producer.queue("orders", int).put(-1)
    client = remote.run(CONSUMER, remote.endpoint, remote.keys)
    assert line_of(client) == "-1\n"
    end_host(host, how)
    Hosts.end(client)
    with Broker(remote.path) as broker, broker.queue("orders", int).get(TIMEOUT_S) as delivery:
        assert delivery.attempt == 2
    with Broker(remote.path) as broker:
        assert broker.backend.recovered_leases is None
