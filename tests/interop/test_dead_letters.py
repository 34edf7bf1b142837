"""Dead letters caused by network clients record the protocol, peer and cause."""

from __future__ import annotations

import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest

from embedq import Broker, DeadLetter, Empty, Queue
from embedq.app.listeners import BrokerListener
from embedq.net import NetLimits
from embedq.platform.sockets import reset_at_close
from tests.interop.adapters import ADAPTERS, CHANNEL, QUEUE, TIMEOUT_S
from tests.interop.mmqp_client import Poller
from tests.interop.phpmq_client import PhpmqClient
from tests.interop.sspq_client import SEND, Whole, packet
from tests.interop.tmq_client import TmqClient
from tests.platforms import needs_reset
from tests.polling import wait_until

NAME = QUEUE.encode()

pytestmark = [pytest.mark.broker(virtual_time=True), pytest.mark.queue(QUEUE, bytes)]


@pytest.fixture
def listen(broker: Broker) -> Callable[..., BrokerListener]:
    def listen(name: str, options: str = "", **limits: float) -> BrokerListener:
        net_limits = NetLimits(**limits) if limits else None  # type: ignore[arg-type]
        return broker.listen(f"{ADAPTERS[name].url}{options}", limits=net_limits)

    return listen


def wait_for_dead_letter(queue: Queue[bytes]) -> DeadLetter:
    """Wait for the only dead letter. Polling also triggers expiry."""

    def is_dead() -> bool:
        with suppress(Empty):
            queue.get(timeout=0).release()
        return queue.stats().dead == 1

    wait_until(is_dead)
    return queue.dead.show(queue.dead.list()[0].id)


def address_of(sock: socket.socket) -> str:
    host, port = sock.getsockname()
    return f"{host}:{port}"


# ----------------------------------------------------------------- attempts used up, by SSPQ


def reset(client: Whole) -> None:
    reset_at_close(client.socket, on=True)
    socket.close(client.socket.detach())


#: Ways to disconnect while holding a message, and the cause recorded for each.
DISCONNECTS: dict[str, tuple[Callable[[Whole], object], str]] = {
    "close": (Whole.close, "end"),
    "end of file": (lambda client: client.socket.shutdown(socket.SHUT_WR), "end"),
    "reset": (reset, "reset"),
    "bytes of another protocol": (
        lambda client: client.socket.sendall(b"GET / HTTP/1.1\r\n"),
        "protocol",
    ),
    "an unterminated frame": (
        lambda client: client.socket.sendall(packet(SEND, 0, b"cut off")[:-1]),
        "frame_timeout",
    ),
    "held too long": (lambda _: None, "held_too_long"),
}


@pytest.mark.parametrize(
    "end",
    [pytest.param(each, marks=needs_reset if each == "reset" else ()) for each in DISCONNECTS],
)
def test_dead_letter_records_each_disconnect_and_its_cause(queue, listen, clock, end):
    disconnect, cause = DISCONNECTS[end]
    listener = listen("SSPQ", "&hold=5s" if cause == "held_too_long" else "", frame_s=7)

    def is_gone() -> bool:
        clock.advance(1)
        listener.check_timeouts()
        return not listener.stats.connections

    queue.put(b"x", max_attempts=2)
    peers = []
    for _ in range(2):
        client = Whole(listener.address, TIMEOUT_S)
        assert client.receive() == b"x"
        peers.append(address_of(client.socket))
        disconnect(client)
        wait_until(is_gone)
        client.close()
    letter = wait_for_dead_letter(queue)
    assert (letter.reason, letter.detail) == ("max_attempts", "attempt 2 of 2 failed")
    reported = [each.error for each in letter.attempts if each.error is not None]
    assert [each.type for each in reported] == ["sspq", "sspq"]
    assert [each.message for each in reported] == [
        f"{peer}: the connection ended without a CONFIRM ({cause})" for peer in peers
    ]


# ----------------------------------------------------- disconnects that do not use an attempt


def test_phpmq_disconnect_costs_no_attempt(queue, listen):
    listener = listen("PHPMQ")
    queue.put(b"x", max_attempts=1)
    for _ in range(4):
        client = PhpmqClient(listener.address)
        client.consume(NAME, 1)
        assert client.receive().content == b"x"
        client.close()
    wait_until(lambda: not listener.stats.connections)
    with queue.get(timeout=TIMEOUT_S) as delivery:
        assert delivery.attempt == 1
    assert queue.dead.list() == []


def test_tmq_disconnect_before_the_ack_timeout_costs_no_attempt(queue, listen):
    listener = listen("TMQ")
    queue.put(b"x", max_attempts=1)
    for _ in range(4):
        client = TmqClient(listener.address)
        assert client.join(CHANNEL) == 200
        assert client.message().body == b"x"
        client.close()
    wait_until(lambda: not listener.stats.connections)
    with queue.get(timeout=TIMEOUT_S) as delivery:
        assert delivery.attempt == 1
    assert queue.dead.list() == []


@pytest.mark.slow
def test_unsent_mmqp_poll_response_costs_no_attempt(queue, listen):
    body = b"b" * 15_000_000  # Larger than any socket buffer.
    listener = listen("MMQP", unsent_most_bytes=1 << 25)
    queue.put(body, max_attempts=1)
    for _ in range(2):
        poller = Poller(listener.address)
        with socket.create_connection(listener.address, TIMEOUT_S) as sock:
            sock.sendall(poller.head(b"P", QUEUE) + bytes([9]))
            assert sock.recv(1) == b"M"  # The response has started.
        wait_until(lambda: not listener.stats.connections)
    with queue.get(timeout=TIMEOUT_S) as delivery:
        assert delivery.attempt == 1
        assert len(delivery.body) == len(body)
    assert queue.dead.list() == []


# --------------------------------------------------------------------------------- rejected


@pytest.mark.parametrize("held", [True, False])
def test_phpmq_rejection_records_the_peer(queue, listen, held):
    listener = listen("PHPMQ")
    id = queue.put(b"x").id.encode()
    client = PhpmqClient(listener.address)
    if held:
        client.consume(NAME, 1)
        assert client.receive().id == id
    client.move_to_dead(NAME, id)
    letter = wait_for_dead_letter(queue) if held else dead_letter(queue)
    assert letter.reason == "rejected"
    assert letter.detail == f"phpmq {address_of(client.socket)}: dead letter (006)"
    client.close()


def test_tmq_ack_timeout_records_all_holders(queue, listen, clock):
    listener = listen("TMQ", "&redeliveries=0")
    clients = [TmqClient(listener.address, name) for name in ("c1", "c2")]
    for client in clients:
        assert client.join(CHANNEL) == 200
    queue.put(b"x")
    for client in clients:
        assert client.message().body == b"x"
    clock.advance(16)
    listener.check_timeouts()
    letter = dead_letter(queue)
    peers = [address_of(client.socket) for client in clients]
    assert letter.reason == "rejected"
    assert letter.detail == (
        f"tmq {peers[0]} (c1), {peers[1]} (c2): no Delivery within 15 seconds"
    )
    for client in clients:
        client.close()


def dead_letter(queue: Queue[bytes]) -> DeadLetter:
    wait_until(lambda: queue.stats().dead == 1)
    return queue.dead.list()[0]


# ---------------------------------------------------------------------------------- expired


def take(name: str, address: Any) -> str:
    """Return the next text body, without a poll that would wait on the virtual clock."""
    if name == "MMQP":
        (found,) = Poller(address).poll(QUEUE, 9)
        return found.body
    adapter = ADAPTERS[name](None, address)  # type: ignore[arg-type]
    body = adapter.take().body
    adapter.close()
    return body.decode()


@pytest.mark.parametrize("name", ["SSPQ", "PHPMQ", "MMQP", "TMQ"])
def test_expired_message_is_dead_lettered_instead_of_delivered(queue, listen, clock, name):
    queue.group(start="beginning")  # Otherwise maintenance could delete the expired message.
    queue.put(b"late", ttl="10s")
    queue.put(b"in time")
    clock.advance(20)
    assert take(name, listen(name).address) == "in time"
    letter = dead_letter(queue)
    assert (letter.body, letter.reason) == (b"late", "expired")


def test_phpmq_ttl_expires_the_message(queue, listen, clock):
    queue.group(start="beginning")
    client = PhpmqClient(listen("PHPMQ").address, speaks_ttl=True)
    client.publish(NAME, b"late", 10)
    wait_until(lambda: queue.stats().stored == 1)
    clock.advance(20)
    assert wait_for_dead_letter(queue).reason == "expired"
    client.close()


@pytest.mark.parametrize("name", ["SSPQ", "PHPMQ", "TMQ"])
def test_held_message_expires_only_after_the_client_disconnects(queue, listen, clock, name):
    listener = listen(name)
    queue.put(b"x", ttl="10s")
    adapter = ADAPTERS[name](None, listener.address)  # type: ignore[arg-type]
    assert adapter.take().body == b"x"
    clock.advance(12)  # less than the ack timeout of TMQ
    assert queue.dead.list() == []
    peer = address_of(adapter.client.socket)  # type: ignore[attr-defined]
    adapter.close()
    letter = wait_for_dead_letter(queue)
    assert letter.reason == "expired"
    reported = [each.error for each in letter.attempts if each.error is not None]
    expected = [f"{peer}: the connection ended without a CONFIRM (end)"]
    assert [each.message for each in reported] == (expected if name == "SSPQ" else [])


@pytest.mark.parametrize("name", ["SSPQ", "PHPMQ", "TMQ"])
def test_held_message_can_be_acked_after_it_expires(queue, listen, clock, name):
    queue.put(b"x", ttl="10s")
    adapter = ADAPTERS[name](None, listen(name).address)  # type: ignore[arg-type]
    assert adapter.take().body == b"x"
    clock.advance(12)  # less than the ack timeout of TMQ
    adapter.done()
    wait_until(lambda: queue.stats().stored == 0)
    assert queue.dead.list() == []
    adapter.close()
