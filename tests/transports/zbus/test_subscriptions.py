"""zbus subscriptions: windows, filters, masks and removal."""

from __future__ import annotations

from typing import Any

import pytest

from embedq.net import NetLimits
from embedq_transports.zbus import ZBUS, commands
from embedq_transports.zbus.subscriptions import notify_removed
from tests.conformance.transport_suite import TIMEOUT_S
from tests.polling import wait_until
from tests.transports.zbus.clients import Ws
from tests.transports.zbus.conftest import URL


def subscribe(client, **headers: object):
    answer = client.invoke(cmd="sub", mq="q", **{"channel": "c", **headers})
    assert answer["status"] == 200, answer
    return client


def assert_no_more(client) -> None:
    """Use a round trip to check that no push is on its way."""
    assert client.invoke(cmd="ping", id="nothing")["headers"]["id"] == "nothing"


def bodies(client, count: int) -> list[Any]:
    return [client.next()["body"] for _ in range(count)]


def test_push_has_the_string_headers_that_clients_need(queue, ws):
    client = subscribe(ws(), window=5)
    queue.put("hello")
    push = client.next()
    assert push["status"] is None
    headers = push["headers"]
    assert (headers["mq"], headers["channel"], headers["window"]) == ("q", "c", "4")
    assert headers["offset"].isdecimal()
    assert isinstance(headers["id"], str)
    assert isinstance(headers["source"], str)


def test_window_counts_down_and_can_be_renewed(queue, ws):
    client = subscribe(ws(), window=2)
    for n in range(9):
        queue.put(n)
    assert bodies(client, 2) == [0, 1]
    assert_no_more(client)
    client.send_command(cmd="sub", mq="q", channel="c", window="3", ack="false")
    assert [client.next()["headers"]["window"] for _ in range(3)] == ["2", "1", "0"]
    client.send_command(cmd="sub", mq="q", channel="c", window=0, ack=False)
    assert_no_more(client)
    client.send_command(cmd="sub", mq="q", channel="c", ack=False)
    assert bodies(client, 4) == [5, 6, 7, 8]
    wait_until(lambda: queue.stats().stored == 0)


def test_new_window_replaces_the_remaining_credit(queue, ws):
    client = subscribe(ws(), window=3)
    subscribe(client, window=2)
    for n in range(9):
        queue.put(n)
    assert bodies(client, 2) == [0, 1]
    assert_no_more(client)


def test_subscribers_compete_and_channels_fan_out(broker, queue, ws):
    admin = ws()
    admin.invoke(cmd="create", mq="q", channel="d")
    first, second = subscribe(ws(), window=50), subscribe(ws(), window=50)
    other = subscribe(ws(), channel="d")
    for n in range(100):
        queue.put(n)
    assert sorted([*bodies(first, 50), *bodies(second, 50)]) == list(range(100))
    assert bodies(other, 100) == list(range(100))


def test_connection_can_have_several_subscriptions(broker, ws):
    client = ws()
    for name in "abc":
        client.invoke(cmd="create", mq=name, channel=name)
        client.invoke(cmd="sub", mq=name, channel=name, window=1)
    for name in "abc":
        broker.queue(name).put(f"to {name}")
    got = {push["headers"]["mq"]: push["body"] for push in (client.next() for _ in "abc")}
    assert got == {"a": "to a", "b": "to b", "c": "to c"}


def test_messages_that_match_no_filter_are_dropped(queue, ws):
    client = subscribe(ws(), filter="a.*;z")
    for tag in ("a.b", "b", None, "z", "a.b.c"):
        queue.put(str(tag), headers={} if tag is None else {"tag": tag})
    assert bodies(client, 2) == ["a.b", "z"]
    assert_no_more(client)
    wait_until(lambda: queue.stats().stored == 0)


def test_window_renewal_keeps_the_filter(queue, ws):
    client = subscribe(ws(), filter="a", window=1)
    subscribe(client, window=9, ack="true")  # Like an automatic renewal, without a filter.
    for tag in ("b", "a"):
        queue.put(tag, headers={"tag": tag})
    assert bodies(client, 1) == ["a"]
    subscribe(client, filter="")
    queue.put("c", headers={"tag": "c"})
    assert bodies(client, 1) == ["c"]


def test_each_subscriber_receives_its_matching_messages(queue, ws):
    even, odd = subscribe(ws(), filter="even"), subscribe(ws(), filter="odd")
    for n in range(40):
        queue.put(n, headers={"tag": "odd" if n % 2 else "even"})
    assert sorted(bodies(even, 20)) == list(range(0, 40, 2))
    assert sorted(bodies(odd, 20)) == list(range(1, 40, 2))


def test_parked_message_waits_for_the_matching_subscriber(queue, ws):
    slow, other = subscribe(ws(), filter="s", window=1), subscribe(ws(), filter="o")
    for n in range(6):
        queue.put(n, headers={"tag": "s"})
    queue.put("last", headers={"tag": "o"})
    assert bodies(other, 1) == ["last"]
    assert bodies(slow, 1) == [0]
    assert_no_more(slow)
    slow.send_command(cmd="sub", mq="q", channel="c", filter="s", ack=False)
    assert sorted(bodies(slow, 5)) == [1, 2, 3, 4, 5]
    wait_until(lambda: queue.stats().stored == 0)


def test_parked_message_moves_to_a_newly_matching_subscriber(queue, ws):
    slow, other = subscribe(ws(), filter="s", window=1), subscribe(ws(), filter="o")
    for n in range(3):
        queue.put(n, headers={"tag": "s"})
    queue.put("last", headers={"tag": "o"})
    assert bodies(other, 1) == ["last"]
    other.send_command(cmd="sub", mq="q", channel="c", filter="o;s", ack=False)
    assert sorted([*bodies(slow, 1), *bodies(other, 2)]) == [0, 1, 2]


def test_parked_messages_are_bounded(queue, ws):
    slow, other = subscribe(ws(), filter="s", window=0), subscribe(ws(), filter="o")
    queue.put_many([b"%d" % n for n in range(600)], headers={"tag": "s"})
    queue.put("for the other", headers={"tag": "o"})
    wait_until(lambda: queue.group("c").stats().leased >= 256)
    assert_no_more(slow)
    assert_no_more(other)
    assert queue.group("c").stats().leased < 600
    slow.send_command(cmd="sub", mq="q", channel="c", filter="s", ack=False)
    assert len({slow.next()["body"] for _ in range(600)}) == 600
    assert bodies(other, 1) == ["for the other"]


def test_parked_message_is_dropped_when_its_subscriber_leaves(queue, ws):
    slow, other = subscribe(ws(), filter="s", window=1), subscribe(ws(), filter="o")
    for n in range(3):
        queue.put(n, headers={"tag": "s"})
    queue.put("last", headers={"tag": "o"})
    assert bodies(other, 1) == ["last"]
    slow.close()
    wait_until(lambda: queue.stats().stored == 0)


def test_channel_filter_applies_to_all_subscribers(queue, ws):
    admin = ws()
    admin.invoke(cmd="create", mq="q", channel="c", filter="a.#")
    client = subscribe(ws())
    queue.put(1, headers={"tag": "b"})
    queue.put(2, headers={"Tag": "a.x.y"})
    assert bodies(client, 1) == [2]
    wait_until(lambda: queue.stats().stored == 0)


def test_oversized_filter_is_rejected(queue, ws):
    client = ws()
    for command in ("sub", "create"):
        assert client.invoke(cmd=command, mq="q", channel="c", filter="a" * 128)["status"] == 400


@pytest.mark.parametrize("mask", [{"mqMask": 2}, {"channelMask": 2}])
def test_an_exclusive_channel_has_one_subscriber(queue, ws, mask):
    admin, second = ws(), ws()
    admin.invoke(cmd="create", mq="q", channel="c", **mask)
    first = subscribe(ws())
    assert second.invoke(cmd="sub", mq="q", channel="c")["status"] == 409
    subscribe(first, window=7)  # The existing subscriber may renew its window.
    first.close()
    wait_until(lambda: second.invoke(cmd="sub", mq="q", channel="c")["status"] == 200)


def test_a_queue_is_deleted_with_its_last_subscriber(broker, ws):
    admin, first, second = ws(), ws(), ws()
    admin.invoke(cmd="create", mq="q", channel="c", mqMask=1)
    subscribe(first)
    subscribe(second)
    admin.send_command("x", cmd="pub", mq="q", ack=False)
    first.close()
    assert_no_more(admin)
    assert admin.invoke(cmd="query", mq="q")["status"] == 200
    second.close()
    wait_until(lambda: admin.invoke(cmd="query", mq="q")["status"] == 404)
    wait_until(lambda: broker.queue("q").groups == ())


def test_a_channel_is_deleted_with_its_last_subscriber(queue, ws):
    admin, client = ws(), ws()
    admin.invoke(cmd="create", mq="q", channel="d", channelMask=1)
    subscribe(client, channel="d")
    client.close()
    wait_until(lambda: admin.invoke(cmd="query", mq="q", channel="d")["status"] == 404)
    assert admin.invoke(cmd="query", mq="q", channel="c")["status"] == 200


@pytest.mark.parametrize(
    ("what", "text"), [({}, "MQ(q) Not Found"), ({"channel": "c"}, "Channel(c) Not Found")]
)
@pytest.mark.parametrize("window", [None, 0])
def test_subscribers_are_notified_of_removal_and_can_resubscribe(queue, ws, what, text, window):
    admin, client = ws(), subscribe(ws(), window=window)
    assert admin.invoke(cmd="remove", mq="q", **what)["status"] == 200
    reported = client.next()
    assert (reported["status"], reported["body"]) == (404, text)
    assert (reported["headers"]["mq"], reported["headers"]["channel"]) == ("q", "c")
    admin.invoke(cmd="create", mq="q", channel="c")
    subscribe(client)
    admin.invoke("again", cmd="pub", mq="q")
    assert bodies(client, 1) == ["again"]
    assert_no_more(client)


def test_a_push_over_http_is_a_response(queue, http):
    client = http()
    assert client.query(cmd="sub", mq="q", channel="c", window="2").status == 200
    queue.put(b"\x00\xff", headers={"x": "1"})
    queue.put({"a": 1})
    first, second = client.response(), client.response()
    assert (first.status, first.body, first.headers["x"]) == (200, b"\x00\xff", "1")
    assert first.headers["content-type"] == "application/octet-stream"
    assert (second.headers["window"], second.body) == ("0", b'{"a":1}')
    assert second.headers["content-type"] == "application/json; charset=utf8"


def test_unsent_messages_survive_a_disconnect(broker, open_clients):
    listener = broker.listen(URL, transport=ZBUS, limits=NetLimits(unsent_pause_bytes=1000))
    slow = Ws(listener)
    open_clients.append(slow)
    slow.invoke(cmd="create", mq="q", channel="c")
    subscribe(slow)
    queue = broker.queue("q")
    for n in range(40):
        queue.put(f"{n:06}" * 20_000)
    got = {slow.next()["body"][:6]}
    slow.close()
    wait_until(lambda: listener.stats.connections == 0)
    with queue.get(timeout=TIMEOUT_S, group="c") as delivery:
        got.add(delivery.body[:6])
    assert len(got) == 2


def test_subscription_limit_is_reported(broker, open_clients):
    client = Ws(broker.listen(URL, transport=ZBUS, limits=NetLimits(subscriptions=1)))
    open_clients.append(client)
    for name in "cd":
        client.invoke(cmd="create", mq="q", channel=name)
    subscribe(client)
    assert client.invoke(cmd="sub", mq="q", channel="d")["status"] == 200
    reported = client.next()
    assert reported["status"] == 403
    assert reported["headers"]["channel"] == "d"


def test_disconnect_during_removal_does_not_stop_other_notifications(queue, ws, monkeypatch):
    def notify_after_disconnect(subscribers):
        subscribers[0].session.connection.stream.connection_lost(None)
        notify_removed(subscribers)

    monkeypatch.setattr(commands, "notify_removed", notify_after_disconnect)
    subscribe(ws(), window=0)
    other = subscribe(ws(), window=0)
    assert ws().invoke(cmd="remove", mq="q", channel="c")["status"] == 200
    assert other.next()["body"] == "Channel(c) Not Found"
