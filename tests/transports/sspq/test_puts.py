"""A SEND that cannot be stored is retried in order."""

from __future__ import annotations

import pytest

from embedq.errors import QueueFull
from embedq.net import server
from embedq.net.auth import Identity
from embedq.net.puts import PutBatcher
from tests.interop.sspq_client import (
    DEAD_RECEIVE,
    NO_RECEIVE,
    RECEIVE,
    SEND,
    ServerState,
    packet,
)
from tests.polling import wait_until
from tests.transports.sspq.disconnects import URL, reset


def sends(count: int) -> bytes:
    return b"".join(packet(SEND, 3, b"%d" % number) for number in range(count))


def test_rejected_message_is_not_overtaken(broker, connect, monkeypatch):
    orders = broker.queue("orders", bytes, max_length=100, when_full="reject")
    real, failures = PutBatcher._commit, iter(range(3))

    async def refuse(puts, queue, part, timeout):
        # Simulate a consumer that frees capacity right after the rejection.
        if part[0][0].body != b"1" or next(failures, None) is None:
            return await real(puts, queue, part, timeout)
        return QueueFull("full")

    monkeypatch.setattr(PutBatcher, "_commit", refuse)
    client = connect(broker.listen(URL))
    client.socket.sendall(sends(9))
    client.close()
    wait_until(lambda: orders.stats().stored == 9)
    assert [each.body for each in orders.peek(9)] == [b"%d" % number for number in range(9)]


def test_rejecting_queue_applies_backpressure(broker, connect):
    orders = broker.queue("orders", bytes, max_length=1, when_full="reject")
    client = connect(broker.listen(URL))
    client.socket.sendall(sends(9))
    got = []
    for _ in range(9):
        with orders.get(timeout=60) as delivery:
            got.append(delivery.body)
    assert got == [b"%d" % number for number in range(9)]


def test_rejected_messages_are_retried_after_a_reset(broker, connect):
    orders = broker.queue("orders", bytes, max_length=1, when_full="reject")
    client = connect(broker.listen(URL))
    client.socket.sendall(sends(9))
    wait_until(lambda: orders.stats().stored == 1)
    reset(client)
    got = []
    for _ in range(9):
        with orders.get(timeout=60) as delivery:
            got.append(delivery.body)
    assert got == [b"%d" % number for number in range(9)]


def test_rights_are_enforced(broker, connect, monkeypatch):
    orders = broker.queue("orders", bytes)
    orders.put(b"x")
    listener = broker.listen(URL)
    monkeypatch.setattr(server, "ANYBODY", Identity("", rights=frozenset({"put"})))
    client = connect(listener)
    client.socket.sendall(packet(RECEIVE) + packet(DEAD_RECEIVE))
    for _ in range(2):
        with pytest.raises(ServerState, match=f"{NO_RECEIVE:02x}"):
            client.answer()
    client.send(b"y")
    wait_until(lambda: orders.stats().stored == 2)
    monkeypatch.setattr(server, "ANYBODY", Identity("", rights=frozenset({"consume"})))
    client = connect(listener)
    client.send(b"z")
    assert client.socket.recv(1) == b""
    assert [each.body for each in orders.peek(9)] == [b"x", b"y"]
    assert listener.stats.counts["put_failed not_allowed"] == 1
