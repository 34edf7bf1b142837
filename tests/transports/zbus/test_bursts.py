"""Bursts of messages and calls, and commands that directly follow a `take`."""

from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from embedq import Broker
from embedq.broker.admin import Admin
from embedq.broker.engine import Engine
from embedq.net import pacing
from tests import jitter
from tests.transports.zbus.clients import Ws
from tests.transports.zbus.conftest import URL
from tests.transports.zbus.websocket_frames import message

pytestmark = pytest.mark.slow


def publish(client, bodies):
    data = b"".join(message(headers={"cmd": "pub", "mq": "q"}, body=body) for body in bodies)
    with ThreadPoolExecutor(1) as pool:
        pool.submit(client.send, data)
        return {client.next()["status"] for _ in bodies}


def subscribe(client, mq="q", **headers):
    client.invoke(cmd="create", mq=mq, channel="c")
    assert client.invoke(cmd="sub", mq=mq, channel="c", **headers)["status"] == 200
    return client


@pytest.mark.parametrize("idle_channel", [False, True])
@pytest.mark.parametrize("role", ["host", "client"])
def test_ready_subscriber_receives_a_whole_burst(path, monkeypatch, role, idle_channel):
    monkeypatch.setattr(pacing, "MAX_WAIT_S", 120)
    bodies = list(range(5000))
    with Broker(path, durability="normal") as host, Broker(path, role="client") as client:
        listener = (host if role == "host" else client).listen(URL)
        subscriber, producer = subscribe(Ws(listener)), Ws(listener)
        with subscriber.socket, producer.socket, ThreadPoolExecutor(1) as pool:
            if idle_channel:
                producer.invoke(cmd="create", mq="q", channel="idle")
            statuses = pool.submit(publish, producer, bodies)
            for body in bodies:
                assert subscriber.next()["body"] == body
            assert statuses.result() == {200}


@pytest.mark.parametrize("state", ["no window", "paused", "not reading"])
def test_subscriber_that_receives_nothing_does_not_block_producers(broker, ws, monkeypatch, state):
    monkeypatch.setattr(pacing, "MAX_WAIT_S", 0.05 if state == "not reading" else 3600)
    queue = broker.queue("q", max_length=10, when_full="drop_oldest")
    subscribe(ws(), window=0 if state == "no window" else None)
    if state == "paused":
        queue.pause()
    assert publish(ws(), ["x" * 100_000] * 300) == {200}
    assert queue.stats().events["dropped"]


def receive(client, window, last, channel="c"):
    """Return the pushed bodies up to `last`, renewing the window whenever it is used up."""
    bodies = []
    while last not in bodies[-1:]:
        push = client.next()
        bodies.append(push["body"])
        if push["headers"]["window"] == "0":
            client.send_command(cmd="sub", mq="q", channel=channel, window=window, ack=False)
    return bodies


@pytest.fixture
def small_queue(broker, monkeypatch):
    monkeypatch.setattr(pacing, "MAX_WAIT_S", 120)
    return broker.queue("q", max_length=20, when_full="drop_oldest")


BURST = list(range(200))


@pytest.mark.parametrize("windows", [[1], [10], [1, 50]], ids=str)
def test_every_channel_receives_a_whole_burst_with_any_window(small_queue, ws, windows):
    with ThreadPoolExecutor() as pool:
        results = []
        for window in windows:
            client, channel = ws(), f"c{window}"
            client.invoke(cmd="create", mq="q", channel=channel)
            client.invoke(cmd="sub", mq="q", channel=channel, window=window)
            results.append(pool.submit(receive, client, window, BURST[-1], channel))
        assert publish(ws(), BURST) == {200}
        assert [each.result() for each in results] == [BURST] * len(windows)


def test_window_renewal_overtakes_the_paced_puts_of_its_connection(small_queue, ws):
    client = subscribe(ws(), window=10)
    headers = {"cmd": "pub", "mq": "q", "ack": False}
    client.send(b"".join(message(headers=headers, body=body) for body in BURST))
    assert receive(client, 10, BURST[-1]) == BURST


def test_burst_continues_for_another_subscriber_after_a_disconnect(small_queue, ws):
    first = subscribe(ws(), window=5)
    with ThreadPoolExecutor(1) as pool:
        statuses = pool.submit(publish, ws(), BURST)
        assert [first.next()["body"] for _ in range(5)] == BURST[:5]
        first.close()
        second = ws()
        second.send_command(cmd="sub", mq="q", channel="c", window=10, ack=False)
        assert receive(second, 10, BURST[-1]) == BURST[5:]
        assert statuses.result() == {200}


@pytest.mark.parametrize("behaviour", ["stalls", "disconnects", "trickles", "nacks"])
def test_subscriber_that_does_not_keep_up_cannot_block_producers(
    broker, ws, monkeypatch, behaviour
):
    monkeypatch.setattr(pacing, "MAX_WAIT_S", 0.2)
    queue = broker.queue("q", max_length=2, when_full="drop_oldest")
    client = subscribe(ws(), window=1, acknowledge=behaviour == "nacks")
    names = {"mq": "q", "channel": "c", "ack": False}
    with ThreadPoolExecutor(1) as pool:
        statuses = pool.submit(publish, ws(), BURST)
        push = client.next()
        if behaviour == "disconnects":
            client.close()
        while behaviour in {"trickles", "nacks"} and push["body"] != BURST[-1]:
            if wait([statuses], 0.1).done:
                break
            if behaviour == "nacks":
                client.send_command(cmd="nack", offset=push["headers"]["offset"], **names)
            client.send_command(cmd="sub", window=1, **names)
            push = client.next()
        assert statuses.result() == {200}
    assert queue.stats().events["dropped"]


def test_pipelined_calls_share_commits_and_queue_lookups(broker, ws, monkeypatch):
    service, caller, lookups, queues = subscribe(ws(), "/svc"), ws(), [], Admin.queues
    monkeypatch.setattr(Admin, "queues", lambda self: lookups.append(1) or queues(self))
    commits = broker.stats().commits
    caller.send(b"".join(message(url="/svc/f", headers={}, body=n) for n in range(900)))
    assert [service.next()["body"] for _ in range(900)] == list(range(900))
    assert len(lookups) < 90
    assert broker.stats().commits - commits < 300


def test_call_sees_a_queue_created_earlier_in_its_pipeline(ws):
    caller, call = ws(), message(url="/new/f", headers={})
    caller.send(call + message(headers={"cmd": "create", "mq": "/new"}) + call)
    assert [caller.next()["status"] for _ in range(3)] == [404, 200, 502]


def test_root_queue_serves_every_path_without_a_longer_match(ws):
    root, other, caller = subscribe(ws(), "/"), subscribe(ws(), "/other"), ws()
    for service, url in [(other, "/other/f"), (root, "/math/plus"), (root, "plus"), (root, "/")]:
        caller.send_json({"url": url, "headers": {}})
        assert service.next()["url"] == url


@pytest.fixture
def slow_acks(monkeypatch):
    monkeypatch.setattr(Engine, "asettle", jitter.delayed(Engine.asettle, 0.1))


@pytest.mark.parametrize("pipelined", [False, True])
@pytest.mark.parametrize("commands", ["take query", "take remove create take"])
def test_later_commands_see_the_automatic_ack(ws, slow_acks, pipelined, commands):
    client = ws()
    client.invoke(cmd="create", mq="q", channel="c")
    publish(client, [1])
    requests = [
        {"cmd": cmd, "mq": "q", "channel": None if cmd == "query" else "c"}
        for cmd in commands.split()
    ]
    if pipelined:
        client.send(b"".join(message(headers=each) for each in requests))
    first, *_, last = [client.next() if pipelined else ws().invoke(**each) for each in requests]
    assert len(first["body"]) == 1
    assert last["body"]["size"] == 0 if "query" in commands else last["status"] == 604
