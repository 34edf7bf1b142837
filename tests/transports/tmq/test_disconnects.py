"""What happens to held and pending messages when a TMQ connection closes."""

from __future__ import annotations

import socket

import pytest

from embedq.broker.engine import Engine
from embedq.platform.sockets import reset_at_close
from tests.interop.tmq_client import ClientError, Frame, TmqClient
from tests.jitter import held
from tests.polling import wait_until

NOT_FOUND = 404


def reset(client: TmqClient) -> None:
    reset_at_close(client.socket, on=True)
    socket.close(client.socket.detach())


DISCONNECTS = {
    "terminate": lambda client: client.send(Frame(0x08)),
    "close": lambda client: client.socket.close(),
    "reset": reset,
    "end of file": lambda client: client.socket.shutdown(socket.SHUT_WR),
    "foreign source": lambda client: client.send(Frame(0x11, 1, b"", b"x", b"orders")),
}


@pytest.mark.parametrize("end", DISCONNECTS.values(), ids=DISCONNECTS)
def test_unacked_messages_are_redelivered_after_any_disconnect(orders, connect, end):
    first = connect("c1", acknowledge=True)
    first.join("orders")
    orders.put(b"x")
    assert first.message().wants_delivery
    end(first)
    second = connect("c2", acknowledge=True)
    second.join("orders")
    again = second.message()
    assert (again.body, again.first) == (b"x", False)  # A redelivery has no FA.
    second.ack(again)
    wait_until(lambda: orders.stats().stored == 0)


def test_pushes_before_terminate_are_stored(orders, connect):
    client = connect("p")
    frames = [client.push_frame("orders", 1, b"%d" % number) for number in range(200)]
    client.socket.sendall(b"".join(frame.bytes() for frame in frames) + Frame(0x08).bytes())
    assert client.is_closed()
    wait_until(lambda: orders.stats().length == 200)
    assert [each.body for each in orders.get_many(200)] == [b"%d" % n for n in range(200)]


def is_offline(observer: TmqClient, name: str) -> bool:
    id = observer.send_direct(name, 1, b"?")
    observer.leave("nowhere")
    return any((frame.id, frame.content) == (id, NOT_FOUND) for frame in observer.inbox)


@pytest.mark.parametrize("end", ["terminate", "end of file"])
def test_closing_client_receives_no_more_messages(broker, orders, connect, end):
    full = broker.queue("full/1", bytes, max_length=1)
    full.put(b"a")
    closing_client, next_one = connect("c1"), connect("c2")
    closing_client.join("orders")
    closing_client.push("full", 1, b"b")
    DISCONNECTS[end](closing_client)
    wait_until(lambda: is_offline(next_one, "c1"))
    orders.put(b"x")
    next_one.join("orders")
    assert next_one.message().body == b"x"
    with full.get(timeout=60):
        pass
    wait_until(
        lambda: not closing_client.socket.recv(65_536)
    )  # EOF follows once the push is stored.
    assert full.get(timeout=60).body == b"b"


@pytest.mark.parametrize("end", ["terminate", "end of file"])
def test_pull_just_before_a_disconnect_consumes_nothing(broker, connect, end):
    client = connect("c1")
    client.create("jobs", 1, queue_status="pull")
    client.join("jobs")
    client.put("jobs", 1, b"x")
    frames = client.push_frame("jobs", 1, b"", wants_response=True).bytes()
    if end == "terminate":
        frames += Frame(0x08).bytes()
    observer = connect("c2")
    # If the claim ended before the disconnect arrived, the message would be delivered.
    with held(Engine, "asettle_and_claim") as is_claiming:
        client.socket.sendall(frames)
        wait_until(is_claiming.is_set)
        if end == "end of file":
            client.socket.shutdown(socket.SHUT_WR)
        wait_until(lambda: is_offline(observer, "c1"))
    assert client.is_closed()
    assert broker.queue("jobs/1", bytes).get(timeout=60).attempt == 1


def test_listener_shutdown_sends_terminate(orders, connect, listen):
    client = connect("c", acknowledge=True)
    client.join("orders")
    orders.put(b"x")
    client.message()
    listen(acknowledge=True).close()
    with pytest.raises(ClientError, match="terminated"):
        client.receive()
    assert orders.stats().length == 1
    assert orders.get(timeout=60).attempt == 1
