"""Members of one channel on two listeners of one process."""

from __future__ import annotations

import asyncio
import threading

import pytest

from embedq.net import NetLimits
from embedq.net.shutdown import Shutdown
from tests.polling import wait_until
from tests.processes import TIMEOUT_S
from tests.transports.tmq.commands import OK, sync

BODIES = [b"%d" % number for number in range(10)]


@pytest.fixture
def join(orders, connect):
    """Return a factory for two members, each on its own listener."""

    def join(**options):
        members = connect("a", **options), connect("b", pull="channel", **options)
        for member in members:
            assert member.join("orders") == OK
        return members

    return join


@pytest.mark.parametrize("status", ["push", "route"])
def test_each_member_receives_every_message_in_order(orders, join, status):
    members = join(status=status)
    for body in BODIES:
        orders.put(body)
    for member in members:
        assert [member.message().body for _ in BODIES] == BODIES
    wait_until(lambda: orders.stats().stored == 0)


@pytest.mark.parametrize("acknowledging", [0, 1])
@pytest.mark.parametrize("producing", [0, 1])
def test_ack_of_either_member_reaches_the_producer(orders, join, producing, acknowledging):
    members = join(acknowledge=True)
    id = members[producing].push("orders", 1, b"x", wants_delivery=True)
    copies = [member.message() for member in members]
    members[acknowledging].ack(copies[acknowledging])
    assert members[producing].delivery(id).source == members[acknowledging].source
    assert orders.stats().stored == 0


def test_acks_on_the_second_listener_resume_the_deliveries(orders, join):
    _, second = join(acknowledge=True, limits=NetLimits(unacked=1))
    for body in BODIES:
        orders.put(body)
    for body in BODIES:
        message = second.message()
        assert message.body == body
        second.ack(message)


@pytest.mark.parametrize("ending", ["leave", "disconnect", "stop"])
def test_second_listener_continues_without_the_first(orders, join, listen, ending):
    first, second = join(acknowledge=True)
    orders.put(b"before")
    held = second.message()
    if ending == "leave":
        assert first.leave("orders") == OK
    else:
        first.close()
    if ending == "stop":
        listen(acknowledge=True).close()
    second.ack(held)
    orders.put(b"after")
    # A stop releases the messages that its listener has leased.
    expected = [b"after", b"before"] if ending == "stop" else [b"after"]
    messages = [second.message() for _ in expected]
    assert sorted(message.body for message in messages) == expected
    for message in messages:
        second.ack(message)
    wait_until(lambda: orders.stats().stored == 0)


def test_deliveries_continue_while_the_first_listener_stops(orders, join, listen, monkeypatch):
    _, second = join()
    has_begun, may_continue, run = threading.Event(), threading.Event(), Shutdown.run

    async def run_later(shutdown):
        has_begun.set()
        await asyncio.to_thread(may_continue.wait, TIMEOUT_S)
        return await run(shutdown)

    monkeypatch.setattr(Shutdown, "run", run_later)
    listen().inner.begin_drain()
    try:
        assert has_begun.wait(TIMEOUT_S)
        orders.put(b"x")
        assert second.message().body == b"x"
    finally:
        may_continue.set()


def test_round_robin_queue_delivers_each_message_once(orders, join):
    members = join(status="roundrobin")
    for body in BODIES:
        orders.put(body)
    wait_until(lambda: orders.stats().stored == 0)
    assert sorted(frame.body for each in members for frame in sync(each).inbox) == BODIES
