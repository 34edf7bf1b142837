"""SSPQ sessions over real sockets: deliveries, retries and disconnects."""

from __future__ import annotations

import os
import socket

import pytest

from embedq import InvalidName
from tests.interop.sspq_client import (
    DEAD_RECEIVE,
    RECEIVE,
    SEND,
    ServerState,
    packet,
)
from tests.polling import wait_until
from tests.transports.sspq.disconnects import each_disconnect, gets_nothing
from tests.transports.sspq.vectors import BY_NAME


def test_default_retry_byte_selects_the_attempts_of_the_queue(connect):
    sender, receiver = connect(), connect()
    sender.send(b"hello", 3)
    assert receiver.receive() == b"hello"
    assert receiver.retries == 4


@pytest.mark.parametrize(("retries", "first"), [(0, 0), (1, 1), (254, 254), (255, 255)])
def test_first_delivery_has_the_senders_retry_byte(connect, retries, first):
    client = connect()
    client.send(b"", retries)
    assert (client.receive(), client.retries) == (b"", first)


def test_max_attempts_maps_to_the_retry_byte(orders, connect):
    orders.put(b"five", max_attempts=5)
    client = connect()
    assert (client.receive(), client.retries) == (b"five", 4)


def test_unlimited_attempts_map_to_255(orders, connect):
    orders.put(b"ever", max_attempts=None)
    client = connect()
    assert (client.receive(), client.retries) == (b"ever", 255)


def test_pipelined_packets_apply_in_order(connect):
    client = connect()
    client.socket.sendall(BY_NAME["S18"].data)
    assert client.answer() == b"a"
    assert client.confirm_and_receive() == b"b"


def test_pipelined_confirm_and_receive(orders, connect):
    client = connect()
    for body in (b"1", b"2", b"3"):
        client.send(body)
    assert client.receive() == b"1"
    assert [client.confirm_and_receive() for _ in range(2)] == [b"2", b"3"]
    client.confirm()
    wait_until(lambda: orders.stats().stored == 0)


@pytest.mark.slow
def test_requests_are_served_in_arrival_order(connect):
    first, second, sender = connect(), connect(), connect()
    second.ask()
    assert gets_nothing(second)
    first.ask()
    assert gets_nothing(first)
    sender.send(b"a")
    assert second.answer() == b"a"
    sender.send(b"b")
    assert first.answer() == b"b"
    second.confirm()
    second.ask()
    assert gets_nothing(second)
    first.confirm()
    first.ask()
    assert gets_nothing(first)
    sender.send(b"c")
    assert second.answer() == b"c"


def test_a_message_is_written_in_one_piece(connect):
    """The original client cannot reassemble a split packet."""
    client = connect()
    body = os.urandom(60_000)
    client.send(body)
    client.ask()
    wait_until(lambda: len(client.socket.recv(100_000, socket.MSG_PEEK)) > 0)
    assert len(client.socket.recv(100_000, socket.MSG_PEEK)) == 8 + len(body)


@pytest.mark.parametrize("second", [RECEIVE, DEAD_RECEIVE])
def test_a_second_request_is_ignored_while_one_waits(connect, orders, listener, second):
    client = connect()
    client.ask()
    client.socket.sendall(packet(second))
    wait_until(lambda: sum(v for k, v in listener.stats.counts.items() if k.startswith("ignored")))
    orders.put(b"one")
    orders.put(b"two")
    assert client.answer() == b"one"
    assert gets_nothing(client)


def test_a_request_is_ignored_while_a_message_is_held(connect, orders):
    orders.put(b"one")
    orders.put(b"two")
    client = connect()
    assert client.receive() == b"one"
    client.socket.sendall(packet(RECEIVE) * 3)
    assert gets_nothing(client)
    client.confirm()
    assert client.receive() == b"two"


def test_a_confirm_without_a_message_does_nothing(connect, orders):
    client = connect()
    client.confirm()
    client.send(b"x")
    assert client.receive() == b"x"
    client.socket.sendall(BY_NAME["S32"].data)
    wait_until(lambda: orders.stats().stored == 0)


def test_client_may_confirm_and_ask_again_after_a_timeout(connect, orders):
    client = connect()
    client.ask()
    assert gets_nothing(client)
    with pytest.raises(ServerState):
        client.ask()
    client.confirm()
    client.ask()
    orders.put(b"late")
    assert client.answer() == b"late"


@pytest.mark.parametrize("name", ["S15", "S16", "S25", "S26"])
def test_unused_payloads_and_unknown_types_are_skipped(connect, name):
    client = connect()
    client.send(b"x")
    client.socket.sendall(BY_NAME[name].data)
    if name != "S15":
        client.ask()
    assert client.answer() == b"x"


@each_disconnect
def test_unconfirmed_message_goes_to_the_tail_with_one_retry_less(connect, orders, end):
    sender, receiver, next_one = connect(), connect(), connect()
    for body in (b"a", b"b", b"c"):
        sender.send(body, 2)
    wait_until(lambda: orders.stats().stored == 3)
    assert receiver.receive() == b"a"
    end(receiver)
    got = []
    for _ in range(3):
        got.append((next_one.receive(), next_one.retries))
        next_one.confirm()
    assert got == [(b"b", 2), (b"c", 2), (b"a", 1)]


def test_last_attempt_dead_letters_and_records_the_peers(connect, orders):
    sender = connect()
    sender.send(b"rt", 2)
    peers = []
    for left in (2, 1, 0):
        receiver = connect()
        assert (receiver.receive(), receiver.retries) == (b"rt", left)
        host, port = receiver.socket.getsockname()
        peers.append(f"{host}:{port}")
        receiver.close()
    wait_until(lambda: len(orders.dead.list()) == 1)
    (letter,) = orders.dead.list()
    assert letter.reason == "max_attempts"
    assert [each.error.type for each in letter.attempts] == ["sspq"] * 3
    assert [each.error.message.split(": ")[0] for each in letter.attempts] == peers
    assert "without a CONFIRM" in letter.attempts[-1].error.message
    client = connect()
    assert (client.receive(dead=True), client.retries) == (b"rt", 0)
    client.confirm()
    wait_until(lambda: not orders.dead.list())


def test_unlimited_message_is_never_dead_lettered(connect, orders):
    connect().send(b"inf", 255)
    for _ in range(6):
        receiver = connect()
        assert (receiver.receive(), receiver.retries) == (b"inf", 255)
        receiver.close()
    assert orders.dead.list() == []


def test_a_confirm_that_was_sent_before_the_close_counts(connect, orders):
    connect().send(b"x")
    receiver = connect()
    assert receiver.receive() == b"x"
    receiver.confirm()
    receiver.close()
    wait_until(lambda: orders.stats().stored == 0)


@each_disconnect
def test_request_of_a_disconnected_client_consumes_nothing(listener, connect, orders, end):
    waiting = connect()
    waiting.ask()
    assert gets_nothing(waiting)
    end(waiting)
    wait_until(lambda: listener.stats.connections == 0)
    orders.put(b"x", max_attempts=3)
    client = connect()
    assert (client.receive(), client.retries) == (b"x", 2)


def test_complete_packets_before_eof_are_applied(connect, orders):
    client = connect()
    client.socket.sendall(packet(SEND, 3, b"whole") + packet(SEND, 3, b"part")[:-1])
    client.close()
    wait_until(lambda: orders.stats().stored == 1)
    assert [each.body for each in orders.peek(9)] == [b"whole"]


def test_shutdown_releases_messages_without_an_attempt(broker, orders, connect, listener):
    orders.put(b"x", max_attempts=2)
    holding, waiting = connect(), connect()
    assert holding.receive() == b"x"
    waiting.ask()
    assert gets_nothing(waiting)
    listener.close()
    with pytest.raises(ServerState, match="0e"):
        waiting.answer()
    with orders.get(timeout=60) as delivery:
        assert (delivery.body, delivery.attempt) == (b"x", 1)


def half_close(client, data):
    """Send data and EOF, and return everything that the server sends."""
    client.socket.sendall(data)
    client.socket.shutdown(socket.SHUT_WR)
    return b"".join(iter(lambda: client.socket.recv(65_536), b""))


def test_receive_then_half_close_gets_the_waiting_message(connect, orders):
    orders.put(b"x", max_attempts=30)
    for retries in range(29, 0, -1):  # never confirmed, so it is requeued each time
        response = half_close(connect(), bytes.fromhex("5599 ec 00 00000000"))
        assert response == bytes.fromhex(f"5599 5e {retries:02x} 00000001 78")
    assert orders.stats().stored == 1


def test_receive_then_half_close_gets_only_the_first_own_message(connect, orders):
    data = packet(SEND, 2, b"a") + packet(SEND, 2, b"b") + packet(RECEIVE)
    assert half_close(connect(), data) == packet(SEND, 2, b"a")
    assert half_close(connect(), packet(RECEIVE)) == packet(SEND, 2, b"b")


def test_dead_receive_then_half_close_gets_the_waiting_letter(connect, orders):
    orders.put(b"x")
    orders.get(timeout=60).reject("test")
    for _ in range(3):
        assert half_close(connect(), packet(DEAD_RECEIVE)) == packet(SEND, 0, b"x")


@pytest.mark.parametrize("kind", [RECEIVE, DEAD_RECEIVE])
def test_half_close_with_nothing_waiting_gets_no_response(connect, kind):
    assert half_close(connect(), packet(kind)) == b""


def test_half_closed_client_does_not_block_its_own_put(broker, connect):
    orders = broker.queue("orders", bytes, max_length=1)
    orders.put(b"a")
    client = connect()
    client.socket.sendall(packet(SEND, 3, b"b") + packet(RECEIVE))
    client.socket.shutdown(socket.SHUT_WR)
    assert client.answer() == b"a"
    for body in (b"a", b"b"):
        with orders.get(timeout=60) as delivery:
            assert delivery.body == body


def test_queue_exists_when_listen_returns(broker):
    broker.listen("sspq://127.0.0.1:0?queue=new")
    assert broker.backend.admin.queues() == ["new"]
    with pytest.raises(InvalidName):
        broker.listen("sspq://127.0.0.1:0", queue="n" * 256)
