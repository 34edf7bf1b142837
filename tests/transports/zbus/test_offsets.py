"""Channel start positions, `create` with an offset, and the offset that `query` reports."""

from contextlib import closing, contextmanager

import pytest

from embedq import Broker
from tests.transports.zbus.clients import Ws
from tests.transports.zbus.conftest import URL
from tests.transports.zbus.websocket_frames import message


class Client(Ws):
    """Sends commands for the queue q and, by default, the channel c."""

    def create(self, channel="c", **headers):
        return self.invoke(cmd="create", mq="q", channel=channel, **headers)

    def seek(self, offset, channel="c"):
        assert (
            self.create(channel, offset=offset)["body"] == f"OK, CREATE (mq=q,channel={channel})"
        )

    def publish(self, *bodies):
        for body in bodies:
            assert self.invoke(body, cmd="pub", mq="q")["status"] == 200

    def take(self, channel="c", window=99):
        """Return {body: offset} in delivery order."""
        messages = self.invoke(cmd="take", mq="q", channel=channel, window=window)["body"]
        offsets = {each["body"]: int(each["headers"]["offset"]) for each in messages}
        assert len(offsets) == len(messages)
        return offsets

    def offset(self, channel="c"):
        return self.invoke(cmd="query", mq="q", channel=channel)["body"]["offset"]


@contextmanager
def running(path, **settings):
    with (
        Broker(path, durability="normal") as broker,
        closing(Client(broker.listen(URL))) as client,
    ):
        if settings:
            broker.queue("q", **settings).stats()
        yield client


@pytest.fixture
def client(listener):
    with closing(Client(listener)) as client:
        yield client


@pytest.fixture
def retaining(path):
    """A client whose queue retains messages and holds a, b and c."""
    with running(path, retain="1d") as client:
        client.create()
        client.publish(*"abc")
        yield client


def assert_gone(response):
    assert response["status"] == 400
    assert "retain" in response["body"]


@pytest.mark.parametrize("mq_type", ["disk", "db"])
@pytest.mark.parametrize("headers", [{}, {"mqType": "memory"}])
def test_channels_of_a_disk_queue_start_at_the_beginning(client, mq_type, headers):
    client.create(None, mqType=mq_type)
    client.publish(*"abc")
    client.create("one", **headers)
    client.create("two", **headers)
    assert list(client.take("one")) == list(client.take("two")) == list("abc")


def test_later_channels_of_a_memory_queue_start_at_the_end(client):
    client.create(None)
    client.publish(*"ab")
    client.create("one")
    client.create("two")
    client.publish("c")
    assert (list(client.take("one")), list(client.take("two"))) == (list("abc"), ["c"])


def test_disk_type_applies_after_a_restart(path):
    with running(path) as client:
        client.create(mqType="disk")
        client.publish("a")
    with running(path) as client:
        client.create("two")
        assert list(client.take("two")) == ["a"]


def test_memory_queue_recreated_as_disk_is_unbounded(broker, client):
    client.create()
    client.invoke(cmd="remove", mq="q")
    client.create(mqType="disk")
    assert broker.queue("q").stats().max_length is None


def test_offset_minus_1_moves_only_that_channel_to_the_end(client):
    client.create()
    client.create("other")
    client.publish(*"abc")
    client.seek(-1)
    client.publish("d")
    assert (list(client.take()), list(client.take("other"))) == (["d"], list("abcd"))


def test_earlier_offset_replays_retained_messages(retaining):
    offsets = retaining.take()
    for offset, expected in ((offsets["b"], "bc"), (0, "abc"), (offsets["c"], "c")):
        retaining.seek(offset)
        assert retaining.offset() == offsets[expected[0]]
        assert list(retaining.take()) == list(expected)


def test_replayed_messages_precede_unconsumed_ones(retaining):
    retaining.take(window=1)
    retaining.seek(0)
    assert list(retaining.take()) == list("abc")


def test_rewind_pipelined_after_a_take(retaining):
    headers = {"mq": "q", "channel": "c", "window": 3, "offset": 0}
    retaining.send(
        b"".join(message(headers={"cmd": cmd, **headers}) for cmd in ("take", "create") * 20)
    )
    for _ in range(20):
        assert [each["body"] for each in retaining.next()["body"]] == list("abc")
        assert retaining.next()["status"] == 200


def test_subscriber_receives_the_replay(retaining):
    retaining.invoke(cmd="sub", mq="q", channel="c")
    assert [retaining.next()["body"] for _ in range(3)] == list("abc")
    retaining.send_command(cmd="create", mq="q", channel="c", offset=0)
    received = [retaining.next() for _ in range(4)]
    assert [each["body"] for each in received if each["status"] is None] == list("abc")


def test_channel_that_started_at_the_end_reports_its_position_and_can_rewind(client):
    client.create()
    client.publish(*"abc")
    client.seek(-1, "late")
    position = client.offset("late")
    client.publish("d")
    client.seek(0, "late")
    offsets = client.take("late")
    assert list(offsets) == list("abcd")
    assert offsets["c"] < position <= offsets["d"] < client.offset("late")


def test_rewind_to_deleted_messages_names_retain(client):
    client.create()
    client.publish(*"ab")
    offsets = client.take()
    client.publish("c")
    for channel, offset in (("c", offsets["a"]), ("c", 0), ("new", offsets["b"])):
        assert_gone(client.create(channel, offset=offset))
    assert list(client.take()) == ["c"]


def test_gap_between_offsets_is_not_an_error(broker, client):
    client.create()
    client.seek(0)
    client.publish("a")
    last = client.take()["a"]
    broker.queue("unrelated").put_many([1, 2])
    client.publish("b")
    client.seek(last + 1)
    assert list(client.take()) == ["b"]


def test_head_take_does_not_move_the_offset(client, http):
    client.create()
    client.publish("a")
    before, other = client.offset(), http()
    other.send(b"HEAD /?cmd=take&mq=q&channel=c HTTP/1.1\r\n\r\n")
    other.response(head_only=True)
    assert client.offset() == before


def test_position_and_rewind_survive_restarts(path):
    with running(path, retain="1d") as client:
        client.create()
        client.publish(*"abc")
        offsets = client.take()
    with running(path) as client:
        assert client.offset() > offsets["c"]
        client.seek(offsets["c"] + 1)
        client.seek(offsets["b"])
    with running(path) as client:
        assert client.offset() == offsets["b"]
        assert list(client.take()) == list("bc")


def test_deleted_messages_are_reported_after_a_restart(path):
    with running(path) as client:
        client.create()
        client.publish("a")
        offset = client.take()["a"]
    with running(path) as client:
        assert_gone(client.create(offset=offset))
