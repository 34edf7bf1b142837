"""Listeners in two processes delete nothing that the other's clients still need."""

from __future__ import annotations

import pytest

from tests.polling import wait_until
from tests.transports.listening_processes import listening_processes
from tests.transports.zbus.clients import Ws

pytestmark = pytest.mark.slow


@pytest.fixture
def processes(path):
    """The host and a client of one database, each with a listener."""
    with listening_processes(path, "zbus") as start:
        yield start(), start(), start


@pytest.fixture
def connect(open_clients):
    def connect(process) -> Ws:
        open_clients.append(Ws(process))
        return open_clients[-1]

    return connect


@pytest.fixture(params=["host first", "client first"])
def pair(request, processes):
    return processes[:2] if request.param == "host first" else processes[1::-1]


def run(client: Ws, cmd: str, body: object = None, **headers: object) -> int:
    return client.invoke(body, cmd=cmd, mq="q", **headers)["status"]


def subscribed(client: Ws, **headers: object) -> Ws:
    assert run(client, "sub", channel="c", **headers) == 200
    return client


def describe(client: Ws) -> dict:
    return client.invoke(cmd="query", mq="q")["body"]


def publish(client: Ws, tags: list[str]) -> None:
    for number, tag in enumerate(tags):
        assert run(client, "pub", number, tag=tag) == 200


def received(client: Ws, count: int) -> list[int]:
    return sorted(client.next()["body"] for _ in range(count))


def test_message_reaches_the_matching_subscriber_of_the_other_process(pair, connect):
    admin = connect(pair[0])
    run(admin, "create", channel="c", mqType="disk")
    red, blue = (
        subscribed(connect(p), filter=f) for p, f in zip(pair, ["red", "blue"], strict=True)
    )
    publish(admin, ["red", "blue", "green"] * 20)
    assert received(red, 20) == list(range(0, 60, 3))
    assert received(blue, 20) == list(range(1, 60, 3))
    wait_until(lambda: describe(admin)["size"] == 0)  # No subscriber matches "green".


def test_message_waits_for_the_window_and_the_new_filter_of_the_other_process(pair, connect):
    admin = connect(pair[0])
    run(admin, "create", channel="c", mqType="disk")
    red = subscribed(connect(pair[0]), filter="red")
    blue = subscribed(connect(pair[1]), filter="green", window=0)
    subscribed(blue, filter="blue", window=0)
    publish(admin, ["blue"] * 5 + ["red"])
    assert red.next()["body"] == 5
    pushes = []
    for _ in range(5):
        blue.send_command(cmd="sub", mq="q", channel="c", window=1, acknowledge=True, ack=False)
        pushes.append(blue.next())
    assert sorted(each["body"] for each in pushes) == list(range(5))
    assert {each["headers"]["attempt"] for each in pushes} == {"1"}


def test_filter_of_a_killed_process_no_longer_keeps_messages(processes, connect):
    host, client, _ = processes
    admin = connect(host)
    run(admin, "create", channel="c", mqType="disk")
    subscribed(connect(host), filter="red")
    subscribed(connect(client), filter="blue")
    client.kill()
    publish(admin, ["blue"])
    wait_until(lambda: describe(admin)["size"] == 0)


def test_filters_are_respected_after_the_host_is_killed(processes, connect):
    host, second, start = processes
    third = start()
    admin = connect(second)
    run(admin, "create", channel="c", mqType="disk")
    red = subscribed(connect(second), filter="red")
    blue = subscribed(connect(third), filter="blue", window=0)
    host.kill()
    admin = wait_until(lambda: run(admin, "query") == 200 and admin)
    publish(admin, ["blue"] * 5 + ["red"])
    assert red.next()["body"] == 5
    blue.send_command(cmd="sub", mq="q", channel="c", ack=False)
    assert received(blue, 5) == list(range(5))


@pytest.mark.parametrize("is_recreated", [False, True])
def test_outdated_channel_filter_drops_nothing(processes, connect, is_recreated):
    one, other = map(connect, processes[:2])
    run(other, "create", channel="c", mqType="disk", filter="red")
    subscribed(other)
    if is_recreated:
        run(one, "remove", channel="c")
        assert other.next()["status"] == 404
        run(one, "create", channel="c")
        subscribed(other)
    else:
        run(one, "create", channel="c", filter="blue")
    publish(one, ["blue"])
    assert other.next()["body"] == 0


@pytest.mark.parametrize("mask", ["mqMask", "channelMask"])
def test_temporary_queue_or_channel_lasts_until_the_last_subscriber_leaves(pair, connect, mask):
    admin = connect(pair[0])
    run(admin, "create", channel="c", mqType="disk", **{mask: 1})
    leaves, stays = (subscribed(connect(process), window=0) for process in pair)
    publish(admin, ["a"])
    leaves.close()
    wait_until(lambda: describe(admin)["consumerCount"] == 0)
    assert run(admin, "query", channel="c") == 200
    stays.send_command(cmd="sub", mq="q", channel="c", ack=False)
    assert stays.next()["body"] == 0
    stays.close()
    wait_until(lambda: run(admin, "query", channel="c") == 404)


def test_temporary_queue_is_removed_when_the_other_process_is_killed(processes, connect):
    host, client, _ = processes
    admin = connect(host)
    run(admin, "create", channel="c", mqMask=1)
    subscribed(connect(client))
    subscribed(connect(host)).close()
    wait_until(lambda: describe(admin)["consumerCount"] == 0)
    client.kill()
    wait_until(lambda: run(admin, "query") == 404)


def test_cleared_mask_removes_nothing(pair, connect):
    one, other = map(connect, pair)
    run(one, "create", channel="c", mqMask=1)
    subscriber = subscribed(connect(pair[0]))
    run(other, "create", mqMask=0)
    subscriber.close()
    wait_until(lambda: describe(one)["consumerCount"] == 0)
    assert run(one, "query", channel="c") == 200


@pytest.mark.parametrize("command", ["pub", "take", "sub", "query"])
def test_recreated_queue_is_served_by_both(pair, connect, command):
    one, other = map(connect, pair)
    run(one, "create", channel="c")
    run(one, "take", channel="c")
    run(other, "remove")
    assert run(one, "query") == 404
    run(other, "create", channel="c", mqType="disk")
    publish(other, ["a"])
    assert run(one, command, channel="c") == 200
    if command == "sub":
        assert one.next()["body"] == 0


def test_create_keeps_the_settings_that_the_other_process_stored(pair, connect):
    one, other = map(connect, pair)
    run(one, "create")
    run(one, "remove")
    run(other, "create", channel="c", mqType="disk", mqMask=4, filter="a")
    run(one, "create", channel="c")
    for found in map(describe, (one, other)):
        assert (found["type"], found["mask"], found["channels"][0]["filter"]) == ("disk", 4, "a")
