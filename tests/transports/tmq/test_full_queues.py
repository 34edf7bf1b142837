"""A push that blocks on a full queue does not delay the frames that would free space."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from embedq import Broker
from embedq_transports.tmq.frames import Content
from tests.interop.tmq_client import SERVER, Frame
from tests.polling import wait_until
from tests.transports.tmq.commands import OK

pytestmark = pytest.mark.queue("mine/1", max_length=1)


@pytest.fixture
def broker() -> Iterator[Broker]:
    """A broker on the system clock, because detecting a blocked put uses a timer."""
    with Broker(":memory:") as broker:
        yield broker


def command(client, content: int, body: bytes = b"") -> bytes:
    """Send a command; return its id."""
    id = client.new_id()
    client.send(Frame(SERVER, content, id, client.source, b"mine", body, wants_response=True))
    return id


@pytest.mark.parametrize(
    ("content", "body"),
    [(Content.JOIN, b""), (Content.CREATE_QUEUE, b"\x02\x00")],
    ids=["join", "create"],
)
def test_ack_after_a_command_unblocks_a_push(queue, connect, content, body):
    client = connect("c", create=True, acknowledge=True)
    assert client.join("mine") == OK
    client.push("mine", 1, b"a")
    got = client.message()
    client.push("mine", 1, b"b")
    id = command(client, content, body)
    client.ack(got)
    assert client.message().body == b"b"
    assert client.answer(id).content == OK
    assert queue.stats().put == 2


def test_join_overtakes_a_blocked_push(queue, connect):
    client = connect("c", create=True)
    queue.put(b"a")
    client.push("mine", 1, b"b")
    id = command(client, Content.JOIN)
    assert [client.message().body for _ in range(2)] == [b"a", b"b"]
    assert client.answer(id).content == OK


def test_pull_unblocks_an_earlier_push(queue, connect):
    client = connect("c", status="pull")
    queue.put(b"a")
    assert client.join("mine") == OK
    client.push("mine", 1, b"b")
    assert client.pull("mine", 1).body == b"a"
    wait_until(lambda: client.pull("mine", 1).body == b"b")  # The push completes asynchronously.


def test_pull_waits_for_a_push_that_is_not_blocked(broker, connect):
    broker.queue("mine/2", bytes, max_length=100)
    client = connect("c", status="pull")
    assert client.join("mine") == OK
    for number in range(20):
        client.push("mine", 2, b"%d" % number)
        assert client.pull("mine", 2).body == b"%d" % number
