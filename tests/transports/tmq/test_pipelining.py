"""Thousands of TMQ frames of every kind in a single write."""

import os
import socket
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from embedq.net import NetLimits
from tests.interop import tmq_client as tmq
from tests.interop.tmq_client import CHANNEL, CLIENT, DELIVERY, PING, PONG, RESPONSE, SERVER, Frame
from tests.polling import wait_until

pytestmark = pytest.mark.slow

COUNT = 2_000
#: For commands that use a worker thread. 300 nested calls would still exceed the recursion limit.
BLOCKING_COUNT = COUNT if os.environ.get("EMBEDQ_TEST_LONG") else 300


def command(code, channel=b"orders", body=b""):
    return Frame(SERVER, code, target=channel, body=body, wants_response=True)


#: A cycle of frames, each with the content type of its response.
CYCLES = {
    "join": [(command(tmq.JOIN), 200)],
    "join and leave": [(command(tmq.JOIN), 200), (command(tmq.LEAVE), 200)],
    "leave without join": [(command(tmq.LEAVE), 404)],
    "missing channel": [(command(tmq.JOIN, b"x"), 404), (Frame(CHANNEL, 1, target=b"x"), 404)],
    "duplicate channel": [(command(tmq.CREATE_CHANNEL), 481)],
    "duplicate queue": [(command(tmq.CREATE_QUEUE, body=b"\1\0"), 481)],
    "invalid option": [(command(tmq.UPDATE_QUEUE, body=b"Queue-Status: x"), 400)],
    "unknown command": [(command(999), 404)],
    "push": [(Frame(CHANNEL, 1, target=b"orders", body=b"x", wants_delivery=True), 1)],
    "relayed": [(Frame(kind, 7, target=b"c"), 7) for kind in (CLIENT, DELIVERY, RESPONSE)],
    "management": [
        (command(tmq.CREATE_CHANNEL, b"new"), 200),
        (command(tmq.CREATE_QUEUE, b"new"), 200),
        (command(tmq.UPDATE_QUEUE, b"new", b"Queue-Status: pull"), 200),
        (command(tmq.REMOVE_QUEUE, b"new"), 200),
        (command(tmq.REMOVE_CHANNEL, b"new"), 200),
    ],
}


def pipeline(client, frames):
    """Send the frames in one write, with their index as id, and read one response for each."""
    data = b"".join(replace(frame, id=b"%d" % n).bytes() for n, frame in enumerate(frames))
    with ThreadPoolExecutor(1) as pool:
        pool.submit(client.socket.sendall, data)
        return [client._frame() for _ in frames]


@pytest.mark.parametrize("name", CYCLES)
def test_every_frame_gets_its_response_in_order(orders, connect, name):
    cycle = CYCLES[name]
    steps = cycle * (
        (BLOCKING_COUNT if name in ("management", "missing channel") else COUNT) // len(cycle)
    )
    responses = pipeline(connect("c"), [frame for frame, _ in steps])
    assert [(int(each.id), each.content) for each in responses] == [
        (n, content) for n, (_, content) in enumerate(steps)
    ]


def test_pings(connect):
    assert {each.kind for each in pipeline(connect("c"), [Frame(PING)] * COUNT)} == {PONG}


@pytest.mark.parametrize("form", ["response", "channel"])
def test_pulls(orders, connect, form):
    bodies = [b"%d" % n for n in range(COUNT)]
    orders.put_many(bodies)
    client = connect("c", status="pull", pull=form)
    client.join("orders")
    pull = Frame(CHANNEL, 1, target=b"orders", wants_response=True)
    assert [each.body for each in pipeline(client, [pull] * COUNT)] == bodies


def test_pulls_stop_at_the_unacked_limit(orders, connect):
    orders.put_many([b"x"] * 100)
    client = connect("c", status="pull", acknowledge=True, limits=NetLimits(unacked=32))
    client.join("orders")
    pull = Frame(CHANNEL, 1, target=b"orders", wants_response=True)
    assert 32 <= sum(bool(each.body) for each in pipeline(client, [pull] * COUNT)) < 32 + 16


def test_nacks_then_acks(orders, connect):
    orders.put_many([b"x"] * 1_000)
    client = connect("c", acknowledge=True)
    client.join("orders")
    for payload in (b"FAILED", b""):
        ids = [client.message().id for _ in range(1_000)]
        frames = [Frame(DELIVERY, 1, id, b"c", b"orders", payload) for id in ids]
        client.socket.sendall(b"".join(frame.bytes() for frame in frames))
    wait_until(lambda: orders.stats().stored == 0)
    assert orders.stats().dead == 0


def test_commands_before_a_half_close(orders, connect):
    client = connect("c")
    client.socket.sendall(replace(command(tmq.JOIN), id=b"j").bytes() * COUNT)
    client.socket.shutdown(socket.SHUT_WR)
    assert [client.receive().content for _ in range(COUNT)] == [200] * COUNT
    assert client.is_closed()
