"""The per-connection `unacked` and `subscriptions` limits do not affect other members."""

from __future__ import annotations

import pytest

from embedq.net import NetLimits
from tests.interop.tmq_client import CHANNEL, TmqClient
from tests.polling import wait_until

OK, NOT_FOUND, LIMIT = 200, 404, 482
TWO = {"acknowledge": True, "create": True, "limits": NetLimits(unacked=2)}


def sync(client: TmqClient) -> TmqClient:
    assert client.command(602, "no such channel") == NOT_FOUND
    return client


def assert_no_more(client: TmqClient) -> None:
    """Use a round trip to check that no message is on its way."""
    assert CHANNEL not in [frame.kind for frame in sync(client).inbox]


def bodies(client: TmqClient, count: int) -> list[bytes]:
    return [client.message().body for _ in range(count)]


@pytest.fixture
def member_at_limit(connect) -> TmqClient:
    """Return a member that has reached its limit of unacknowledged messages."""
    client = connect("greedy", **TWO)
    client.join("mine")
    for body in (b"a", b"b"):
        client.push("mine", 1, body)
    client.held = [client.message() for _ in range(2)]
    return client


def test_member_at_the_limit_gets_no_copy_until_it_acks(connect, member_at_limit):
    other = connect("other", **TWO)
    assert other.join("mine") == OK
    for body in (b"c", b"d"):
        other.push("mine", 1, body)
        other.ack(other.message())
    assert_no_more(member_at_limit)
    member_at_limit.ack(member_at_limit.held[0])
    sync(member_at_limit)
    other.push("mine", 1, b"e")
    assert bodies(member_at_limit, 1) == bodies(other, 1) == [b"e"]


def test_round_robin_skips_members_at_the_limit(connect, member_at_limit):
    assert member_at_limit.create("turns", 1, queue_status="roundrobin") == OK
    assert member_at_limit.join("turns") == OK
    other = connect("other", **TWO)
    assert other.join("turns") == OK
    for number in range(4):
        other.push("turns", 1, b"%d" % number)
        got = other.message()
        assert got.body == b"%d" % number
        other.ack(got)
    assert_no_more(member_at_limit)


def test_queue_pauses_while_all_members_are_at_the_limit(broker, connect, member_at_limit):
    for number in range(5):
        member_at_limit.push("mine", 2, b"%d" % number)
    queue = broker.queue("mine/2")
    wait_until(lambda: queue.stats().put == 5)
    assert_no_more(member_at_limit)
    wait_until(lambda: queue.group("default").stats().leased == 0)
    seen: list[bytes] = []
    while len(seen) < 5:
        member_at_limit.ack(member_at_limit.held.pop(0))
        got = member_at_limit.message()
        member_at_limit.held.append(got)
        seen.append(got.body)
    assert seen == [b"%d" % number for number in range(5)]
    assert_no_more(member_at_limit)


def test_new_member_resumes_a_paused_queue(connect, member_at_limit):
    member_at_limit.push("mine", 2, b"x")
    sync(member_at_limit)
    other = connect("other", **TWO)
    assert other.join("mine") == OK
    assert bodies(other, 1) == [b"x"]
    assert_no_more(member_at_limit)


def test_held_messages_move_to_other_members_on_disconnect(connect, member_at_limit):
    other = connect("other", **TWO)
    assert other.join("mine") == OK
    member_at_limit.close()
    assert sorted(bodies(other, 2)) == [b"a", b"b"]


def test_join_beyond_the_subscription_limit_is_rejected(broker, connect):
    for name in ("two/1", "two/2", "four/1", "four/2", "four/3", "four/4"):
        broker.queue(name)
    client = connect("c", create=True, limits=NetLimits(subscriptions=3))
    assert client.join("four") == LIMIT
    assert client.join("two") == OK
    assert client.join("empty") == OK
    assert client.join("another") == LIMIT
    assert client.join("two") == OK
    assert client.leave("empty") == OK
    assert client.join("another") == OK
    other = connect("d", create=True, limits=NetLimits(subscriptions=3))
    assert other.join("two") == OK
