"""A `pub` that blocks on a full queue does not delay the commands that would free space."""

from __future__ import annotations

import json
import socket

import pytest
from websockets.frames import Opcode

from tests.transports.zbus.websocket_frames import frame


@pytest.fixture
def queue(broker, ws):
    """A queue with a capacity of one message."""
    queue = broker.queue("q", max_length=1)
    ws().invoke(cmd="create", mq="q", channel="c")
    return queue


def holder(queue, client, **headers: object) -> str:
    """Hold the only message, start a `pub` that blocks, and return the held offset."""
    reported = client.invoke(cmd="sub", mq="q", channel="c", acknowledge=True, **headers)
    assert reported["status"] == 200
    queue.put("a")
    offset = client.next()["headers"]["offset"]
    client.send_command("b", cmd="pub", mq="q", id="pub")
    return offset


def settle(client, command: str, offset: str) -> None:
    client.send_command(cmd=command, mq="q", channel="c", offset=offset, id="settle")


def answers(client, *ids: str) -> dict[str, dict]:
    """Return the next responses and pushes as a dict."""
    found = [client.next() for _ in ids]
    reported = {each["headers"]["id"] if each["status"] else each["body"]: each for each in found}
    assert set(reported) == set(ids)
    return reported


@pytest.mark.parametrize("command", ["ack", "reject"])
def test_settlement_unblocks_a_pub(queue, ws, command):
    client = ws()
    settle(client, command, holder(queue, client))
    reported = answers(client, "pub", "settle", "b")
    assert reported["pub"]["status"] == reported["settle"]["status"] == 200


BETWEEN = {
    "a window": json.dumps({"headers": {"cmd": "sub", "mq": "q", "channel": "c", "id": "x"}}),
    "a look": json.dumps({"headers": {"cmd": "query", "mq": "q", "id": "x"}}),
    "an unknown command": json.dumps({"headers": {"cmd": "xyz", "id": "x"}}),
    "what is missing": json.dumps({"headers": {"cmd": "take", "id": "x"}}),
    "a pub elsewhere": json.dumps({"headers": {"cmd": "pub", "mq": "r", "id": "x"}}),
}


@pytest.mark.parametrize("between", BETWEEN.values(), ids=BETWEEN.keys())
def test_settlement_after_another_command_unblocks_a_pub(broker, queue, ws, between):
    client = ws()
    client.invoke(cmd="create", mq="r", channel="c")
    offset = holder(queue, client)
    client.send(frame(between))
    settle(client, "ack", offset)
    assert answers(client, "pub", "settle", "x", "b")["pub"]["status"] == 200


@pytest.mark.parametrize("between", [("{", Opcode.TEXT), ("hello", Opcode.PING)])
def test_settlement_after_a_malformed_message_unblocks_a_pub(queue, ws, between):
    client = ws()
    offset = holder(queue, client)
    client.send(frame(*between))
    settle(client, "ack", offset)
    bodies = {bytes(client.frame().data) for _ in range(4)}
    assert any(b"OK, PUB" in each for each in bodies)
    assert any(b"OK, ACK" in each for each in bodies)


def test_window_renewal_overtakes_a_blocked_pub(queue, ws):
    client = ws()
    client.invoke(cmd="sub", mq="q", channel="c", window=0)
    queue.put("a")
    client.send_command("b", cmd="pub", mq="q", id="pub")
    client.send_command(cmd="sub", mq="q", channel="c", window=5, id="sub")
    assert answers(client, "pub", "sub", "a", "b")["pub"]["status"] == 200


def test_take_unblocks_an_earlier_pub(queue, ws):
    client = ws()
    queue.put("a")
    client.send_command("b", cmd="pub", mq="q", id="pub")
    client.send_command(cmd="take", mq="q", channel="c", id="take")
    reported = answers(client, "pub", "take")
    assert [each["body"] for each in reported["take"]["body"]] == ["a"]


def test_settlement_unblocks_a_call(queue, ws):
    client = ws()
    assert client.invoke(cmd="sub", mq="q", channel="c", acknowledge=True)["status"] == 200
    queue.put("a")
    offset = client.next()["headers"]["offset"]
    client.send_json({"url": "/q/x", "headers": {"id": "call"}, "body": "b"})
    settle(client, "ack", offset)
    answers(client, "settle", "b")


def test_http_responses_stay_in_request_order(queue, http):
    client = http()
    queue.put("a")
    client.request(cmd="take", mq="q", channel="c", acknowledge="true")
    offset = client.response().body.split(b'"offset":"')[1].split(b'"')[0].decode()
    client.request(b"b", cmd="pub", mq="q")
    client.request(cmd="query", mq="q")
    client.request(cmd="ack", mq="q", channel="c", offset=offset)
    first, second, third = (client.response() for _ in range(3))
    assert first.body.startswith(b"OK, PUB")
    assert b'"messageDepth"' in second.body
    assert third.body.startswith(b"OK, ACK")


def test_take_waits_for_a_pub_that_is_not_blocked(broker, ws):
    queue = broker.queue("r", max_length=100)
    client = ws()
    client.invoke(cmd="create", mq="r", channel="c")
    for n in range(20):
        client.send_command(n, cmd="pub", mq="r", ack=False)
        client.send_command(cmd="take", mq="r", channel="c", id="take")
        reported = client.next()
        assert [each["body"] for each in reported["body"]] == [n]
    assert queue.stats().put == 20


def test_blocked_pub_completes_after_a_half_close(queue, ws):
    client = ws()
    queue.put("a")
    client.send_command("b", cmd="pub", mq="q", id="pub")
    client.send_command("c", cmd="pub", mq="q", id="another")
    client.socket.shutdown(socket.SHUT_WR)
    for body in "abc":
        with queue.get(timeout=60, group="c") as delivery:
            assert delivery.body == body
    assert [client.next()["headers"]["id"] for _ in range(2)] == ["pub", "another"]
