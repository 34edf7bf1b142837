"""A PHPMQ client's messages take effect in the order in which they were sent."""

from __future__ import annotations

import threading
from contextlib import ExitStack

import pytest

from embedq.broker.admin import Admin
from embedq.errors import StoreCorrupt
from embedq.net import NetLimits
from embedq.platform.sockets import reset_at_close
from embedq_transports.phpmq import PHPMQ
from tests.interop.phpmq_client import PhpmqClient
from tests.polling import wait_until

URL = "phpmq://127.0.0.1:0"

pytestmark = pytest.mark.queue("Q")


@pytest.fixture
def connect(broker):
    with ExitStack() as stack:

        def connect(**options: object) -> PhpmqClient:
            listener = broker.listen(URL, transport=PHPMQ, **options)
            connection = PhpmqClient(listener.address)
            stack.callback(connection.close)
            return connection

        yield connect


def receive_bodies(client: PhpmqClient, count: int) -> list[bytes]:
    return [client.receive().content for _ in range(count)]


@pytest.fixture
def slow_settlements(monkeypatch):
    """Block the settlement of unheld messages until the returned event is set."""
    may, settle = threading.Event(), Admin.settle_by_id

    def settle_slowly(*arguments) -> None:
        assert may.wait(60)
        settle(*arguments)

    monkeypatch.setattr(Admin, "settle_by_id", settle_slowly)
    yield may
    may.set()


@pytest.mark.parametrize("how", ["ack", "move_to_dead"])
def test_new_window_does_not_redeliver_settled_messages(queue, connect, slow_settlements, how):
    first = queue.put(b"a")
    queue.put(b"b")
    client = connect(ttl="never")
    getattr(client, how)(b"Q", first.id.encode())
    client.consume(b"Q", 2)
    client.publish(b"Q", b"c")
    assert client.receives_nothing()
    slow_settlements.set()
    assert receive_bodies(client, 2) == [b"b", b"c"]


@pytest.mark.parametrize("ttl", [0, 100])
def test_new_window_sees_an_earlier_requeue(queue, connect, ttl):
    queue.put_many([b"a", b"b", b"c"])
    client = connect()
    client.consume(b"Q", 1)
    first = client.receive()
    client.socket.sendall(
        client.message(5, (1, b"Q"), (3, first.id), (5, b"%d" % ttl))
        + client.message(2, (1, b"Q"), (4, b"3"))
    )
    client.speaks_ttl = True
    assert receive_bodies(client, 3) == [b"b", b"c", b"a"]


@pytest.mark.parametrize("ttls", [(0, 0), (100, 0), (0, 100), (100, 200)])
def test_publish_is_ordered_after_an_earlier_requeue(queue, connect, ttls):
    queue.put_many([b"a", b"b", b"c"])
    client = connect(ttl="never")
    client.consume(b"Q", 3)
    first, second, third = (client.receive() for _ in range(3))
    client.socket.sendall(
        client.message(5, (1, b"Q"), (3, first.id), (5, b"%d" % ttls[0]))
        + client.publishing(b"Q", b"d")
        + client.message(5, (1, b"Q"), (3, second.id), (5, b"%d" % ttls[1]))
        + client.publishing(b"Q", b"e")
        + client.message(4, (1, b"Q"), (3, third.id))
    )
    assert receive_bodies(client, 3) == [b"a", b"d", b"b"]


@pytest.mark.parametrize("how", ["close", "reset"])
def test_publish_after_a_requeue_survives_a_disconnect(broker, queue, connect, how):
    queue.put(b"a")
    listener = broker.listen(URL, transport=PHPMQ)
    client = PhpmqClient(listener.address)
    client.consume(b"Q", 1)
    first = client.receive()
    client.socket.sendall(
        client.message(5, (1, b"Q"), (3, first.id), (5, b"100"))
        + client.publishing(b"Q", b"b") * 100
    )
    if how == "reset":
        reset_at_close(client.socket, on=True)
        client.socket.close()
    client.close()
    wait_until(lambda: queue.stats().put == 101)
    # Until the listener sees the disconnect, it can deliver "a" to the first client again.
    wait_until(lambda: listener.stats.connections == 0)
    other = connect()
    other.consume(b"Q", 2)
    assert receive_bodies(other, 2) == [b"a", b"b"]


def test_requests_after_a_waiting_window_survive_a_disconnect(queue, connect, slow_settlements):
    first = queue.put(b"a")
    client = connect()
    client.socket.sendall(
        client.message(4, (1, b"Q"), (3, first.id.encode()))
        + client.message(2, (1, b"Q"), (4, b"3"))
        + client.publishing(b"Q", b"b")
    )
    client.close()
    slow_settlements.set()
    wait_until(lambda: queue.stats().put == 2)
    assert queue.get(timeout=60).body == b"b"


def test_old_window_is_not_refilled_while_a_new_one_waits(queue, connect):
    queue.put_many([b"a", b"b", b"c", b"d"])
    client = connect()
    client.consume(b"Q", 2)
    first, _ = client.receive(), client.receive()
    client.socket.sendall(
        client.message(4, (1, b"Q"), (3, first.id)) + client.message(2, (1, b"Q"), (4, b"3"))
    )
    assert receive_bodies(client, 3) == [b"b", b"c", b"d"]
    assert client.receives_nothing()


def test_unknown_acks_before_a_new_window_are_ignored(queue, connect):
    queue.put(b"a")
    client = connect()
    client.socket.sendall(client.message(4, (1, b"Q"), (3, b"nope")) * 5_000)
    client.consume(b"Q", 1)
    assert receive_bodies(client, 1) == [b"a"]


@pytest.mark.parametrize("bound", [{}, {"max_length": 1_000}])
def test_publishes_before_a_fault_are_stored(broker, connect, bound):
    queue = broker.queue("bound", bytes, **bound)
    client = connect()
    data = b"".join(client.publishing(b"bound", b"%d" % number) for number in range(300))
    client.socket.sendall(data + b"GET / HTTP/1.1\r\n\r\n")
    assert client.is_closed()
    wait_until(lambda: queue.stats().length == 300)
    assert [each.body for each in queue.get_many(300)] == [b"%d" % n for n in range(300)]


def test_requeue_before_a_fault_takes_effect(queue, connect):
    queue.put_many([b"a", b"b"])
    client = connect()
    client.consume(b"Q", 1)
    first = client.receive()
    requeue = client.message(5, (1, b"Q"), (3, first.id), (5, b"100"))
    client.socket.sendall(requeue + b"garbage")
    assert client.is_closed()
    other = connect()
    other.consume(b"Q", 2)
    assert receive_bodies(other, 2) == [b"b", b"a"]


def test_fault_is_reported_once_with_the_offending_bytes(broker, connect):
    faults = []
    broker.on("connection_faulty", lambda notice: faults.append(notice.fields))
    client = connect()
    client.socket.sendall(client.publishing(b"Q", b"x") + b"H0100102GET / HTTP/1.1")
    assert client.is_closed()
    wait_until(lambda: faults)
    (fields,) = faults
    assert fields["reason"] == "package"
    assert b"GET / HTTP/1.1".hex(" ") in fields["detail"]


def test_many_failed_publishes_report_one_fault(broker, connect):
    faults = []
    broker.on("connection_faulty", lambda notice: faults.append(notice.fields["reason"]))
    client = connect(create=False)
    client.socket.sendall(client.publishing(b"missing", b"x") * 20)
    assert client.is_closed()
    wait_until(lambda: faults)
    assert faults == ["queue_not_found"]


@pytest.mark.parametrize("how", ["ack", "move_to_dead"])
def test_a_settlement_that_cannot_be_retried_ends_the_connection(queue, connect, monkeypatch, how):
    def fail(*_arguments) -> None:
        raise StoreCorrupt("planted")

    first = queue.put(b"a")
    monkeypatch.setattr(Admin, "settle_by_id", fail)
    client = connect()
    getattr(client, how)(b"Q", first.id.encode())
    assert client.is_closed()


def test_size_limit_does_not_apply_to_deliveries(queue, connect):
    queue.put(b"x" * 2_000)
    client = connect(limits=NetLimits(message_bytes=1_000))
    client.consume(b"Q", 1)
    assert receive_bodies(client, 1) == [b"x" * 2_000]
