"""SSPQ, MMQP and PHPMQ serve thousands of commands of every kind sent in one write."""

import os
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from embedq import Broker
from embedq.net import stream
from tests.conformance.transport_suite import dial
from tests.interop.mmqp_client import messages, string
from tests.interop.phpmq_client import PhpmqClient
from tests.interop.sspq_client import CONFIRM, DEAD_RECEIVE, NO_RECEIVE, RECEIVE, SEND, packet
from tests.polling import wait_until

pytestmark = pytest.mark.slow

COUNT = 2_000
#: For commands that each need their own commit.
SERIAL_COUNT = COUNT if os.environ.get("EMBEDQ_TEST_LONG") else 400
BODIES = [b"%d" % number for number in range(COUNT)]
SSPQ, MMQP, PHPMQ = "sspq://127.0.0.1:0?queue=q", "mmqp://127.0.0.1:0", "phpmq://127.0.0.1:0"
RECORDS = b"MMQP|0.1|M|"


@pytest.fixture
def broker(path, monkeypatch):
    # The worst case: a single read returns all commands, as it does after a large message.
    monkeypatch.setattr(stream, "_INITIAL_READ_BYTES", stream.MAX_READ_BYTES)
    with Broker(path, durability="normal") as broker:
        yield broker


def exchange(listener, data):
    """Send data and EOF, and return everything that the server sends."""
    with dial(listener) as sock, ThreadPoolExecutor(1) as pool:
        reading = pool.submit(b"".join, iter(lambda: sock.recv(65_536), b""))
        sock.sendall(data)
        sock.shutdown(socket.SHUT_WR)
        response = reading.result()
    assert listener.stats.faults == {}
    return response


def stored(queue):
    return [each.body for each in queue.peek(COUNT + 1)]


def mmqp(command, rest):
    return b"MMQP|\0.\1|%s|\0:\0|\1\1q|%s" % (command, rest)


def phpmq(kind, *packages):
    parts = [b"P%02d%029d%s" % (n, len(data), data) for n, data in [(1, b"q"), *packages]]
    return b"H01%03d%02d" % (kind, len(parts)) + b"".join(parts)


@pytest.mark.parametrize(
    ("url", "encode"),
    [
        (SSPQ, lambda body: packet(SEND, 3, body)),
        (MMQP, lambda body: mmqp(b"M", string(body))),
        (MMQP, lambda body: mmqp(b"M", b"\1\3mg1|" + string(body) + b"\0")),
        (PHPMQ, lambda body: phpmq(1, (2, body))),
        (PHPMQ, lambda body: phpmq(1, (2, body), (5, b"0"))),
    ],
    ids=["sspq", "mmqp", "mmqp-group", "phpmq", "phpmq-ttl"],
)
def test_puts_are_stored_in_order(broker, queue, url, encode):
    assert exchange(broker.listen(url), b"".join(map(encode, BODIES))) == b""
    assert stored(queue) == BODIES


@pytest.mark.parametrize(
    ("kind", "counter", "count"),
    [
        (RECEIVE, "ignored receive", COUNT - 1),
        (DEAD_RECEIVE, "ignored dead_receive", COUNT - 1),
        (CONFIRM, "ignored confirm", COUNT),
        (0x90, "unknown 90", COUNT),
    ],
)
def test_sspq_surplus_packets_are_counted(broker, kind, counter, count):
    listener = broker.listen(SSPQ)
    assert exchange(listener, packet(kind) * COUNT) == b""
    assert listener.stats.counts == {counter: count}


def test_sspq_refusals_are_all_sent(broker):
    listener = broker.listen(SSPQ, dead=False)
    assert exchange(listener, packet(DEAD_RECEIVE) * COUNT) == packet(NO_RECEIVE) * COUNT


@pytest.mark.parametrize("rest", [b"\0", b"\xff", b"\1\1g|0|"], ids=["zero", "count", "group"])
def test_mmqp_empty_polls_are_all_answered(broker, queue, rest):
    listener = broker.listen(MMQP, auth=lambda _: "anna")
    assert exchange(listener, mmqp(b"P", rest) * COUNT) == (RECORDS + b"\0") * COUNT


@pytest.mark.parametrize("key", [None, "g"])
def test_mmqp_polls_get_one_message_each(broker, queue, key):
    queue.put_many(BODIES, ordering_key=key)
    responses = exchange(broker.listen(MMQP), mmqp(b"P", b"\1") * SERIAL_COUNT).split(RECORDS)[1:]
    received = [[each.body.encode() for each in messages(RECORDS + part)] for part in responses]
    assert received == [[body] for body in BODIES[:SERIAL_COUNT]]


def test_mmqp_ping_ends_the_connection(broker):
    assert exchange(broker.listen(MMQP), b"GET / HTTP/1.1\r\n\r\n" * COUNT).count(b"pong") == 1


@pytest.mark.parametrize(
    "command",
    [
        phpmq(2, (4, b"0")),
        phpmq(2, (4, b"5")),
        phpmq(4, (3, b"unknown")),
        phpmq(5, (3, b"unknown"), (5, b"0")),
        phpmq(6, (3, b"unknown")),
        phpmq(4, (3, b"unknown")) + phpmq(2, (4, b"1")),
    ],
    ids=["stop", "consume", "ack", "requeue", "dead-letter", "ack-consume"],
)
def test_phpmq_commands_then_half_close_lose_nothing(broker, queue, command):
    queue.put(b"first")
    exchange(broker.listen(PHPMQ), command * COUNT + phpmq(1, (2, b"last")))
    deliveries = [queue.get(timeout=60) for _ in range(2)]
    assert {(each.body, each.attempt) for each in deliveries} == {(b"first", 1), (b"last", 1)}


@pytest.mark.parametrize(
    ("kind", "extra", "remaining", "dead"),
    [(4, [], 0, 0), (5, [(5, b"0")], COUNT, 0), (6, [], 0, COUNT)],
    ids=["ack", "requeue", "dead-letter"],
)
def test_phpmq_settlements_all_apply(*, broker, queue, kind, extra, remaining, dead):
    queue.put_many(BODIES)
    with closing(PhpmqClient(broker.listen(PHPMQ, ttl="never").address)) as client:
        client.consume(b"q", COUNT)
        ids = [client.receive(allow_split=True).id for _ in BODIES]
        with ThreadPoolExecutor(1) as pool:
            pool.submit(client.socket.sendall, b"".join(phpmq(kind, (3, i), *extra) for i in ids))
            requeued = [client.receive(allow_split=True).id for _ in range(remaining)]
            assert requeued == ids[:remaining]
        wait_until(lambda: (queue.stats().stored, queue.stats().dead) == (remaining, dead))
