"""A publish blocked on a full queue does not delay the requests that would free capacity."""

from __future__ import annotations

from contextlib import ExitStack

import pytest

from embedq_transports.phpmq import PHPMQ
from tests.interop.phpmq_client import PhpmqClient
from tests.polling import wait_until

URL = "phpmq://127.0.0.1:0"


@pytest.fixture
def queue(broker):
    """A queue with a capacity of two."""
    queue = broker.queue("Q", bytes, max_length=2)
    queue.put_many([b"1", b"2"])
    return queue


@pytest.fixture
def connect(broker):
    listener = broker.listen(URL, transport=PHPMQ)
    with ExitStack() as stack:

        def connect() -> PhpmqClient:
            connection = PhpmqClient(listener.address)
            stack.callback(connection.close)
            return connection

        yield connect


def receive_bodies(client: PhpmqClient, count: int) -> list[bytes]:
    return [client.receive().content for _ in range(count)]


def requeue(client: PhpmqClient, id: bytes) -> bytes:
    return client.message(5, (1, b"Q"), (3, id), (5, b"0"))


@pytest.mark.parametrize("kind", [4, 6])
def test_settlement_after_a_requeue_unblocks_the_publish(queue, connect, kind):
    client = connect()
    client.consume(b"Q", 5)
    first, second = client.receive(), client.receive()
    client.socket.sendall(
        client.publishing(b"Q", b"3")
        + requeue(client, first.id)
        + client.message(kind, (1, b"Q"), (3, second.id))
    )
    client.speaks_ttl = True
    assert receive_bodies(client, 2) == [b"1", b"3"]
    assert queue.stats().length == 2


def test_settlement_after_a_new_window_unblocks_the_publish(queue, connect):
    client = connect()
    client.consume(b"Q", 5)
    first, second = client.receive(), client.receive()
    client.socket.sendall(
        client.publishing(b"Q", b"3")
        + requeue(client, first.id)
        + client.message(2, (1, b"Q"), (4, b"5"))
        + client.message(4, (1, b"Q"), (3, second.id))
    )
    client.speaks_ttl = True
    wait_until(lambda: queue.stats().put == 3)
    assert queue.stats().length == 2


def test_other_consumer_gets_a_requeued_message_and_unblocks_the_publish(queue, connect):
    client, other = connect(), connect()
    client.consume(b"Q", 2)
    first, _ = client.receive(), client.receive()
    other.consume(b"Q", 3)
    client.socket.sendall(
        client.publishing(b"Q", b"3")
        + requeue(client, first.id)
        + client.message(2, (1, b"Q"), (4, b"0"))
    )
    received = []
    for _ in range(3):
        message = other.receive()
        received.append(message.content)
        other.ack(b"Q", message.id)
    assert sorted(received) == [b"1", b"2", b"3"]


def test_publish_blocked_on_another_queue_does_not_delay_a_requeue(broker, queue, connect):
    full = broker.queue("R", bytes, max_length=1)
    full.put(b"it is full")
    client = connect()
    client.consume(b"Q", 5)
    first, _ = client.receive(), client.receive()
    client.socket.sendall(client.publishing(b"R", b"x") * 3 + requeue(client, first.id))
    client.speaks_ttl = True
    assert receive_bodies(client, 1) == [b"1"]
    broker.stop(0)  # the publishes are still blocked


def test_requeue_waits_for_an_unblocked_publish(broker, connect):
    queue = broker.queue("Q", bytes, max_length=100)
    queue.put_many([b"1", b"2"])
    client = connect()
    client.consume(b"Q", 100)
    first, second = client.receive(), client.receive()
    client.speaks_ttl = True
    for number in range(20):
        client.socket.sendall(
            client.publishing(b"Q", b"a%d" % number)
            + requeue(client, first.id)
            + client.publishing(b"Q", b"b%d" % number)
            + requeue(client, second.id)
        )
        received = [client.receive() for _ in range(4)]
        assert [each.content[:1] for each in received] == [b"a", b"1", b"b", b"2"]
        first, second = received[1], received[3]
        for each in (received[0], received[2]):
            client.ack(b"Q", each.id)
