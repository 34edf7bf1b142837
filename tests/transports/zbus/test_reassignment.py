"""A message that a filter reassigns belongs to its recipient, not to the claimer."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from embedq.net import NetLimits
from embedq_transports.zbus import ZBUS
from tests.conformance.transport_suite import reset
from tests.polling import wait_until
from tests.transports.zbus.clients import Ws
from tests.transports.zbus.conftest import URL

COUNT = 4


@pytest.fixture(params=["in order", "by a reset"])
def leave(request) -> Callable[[Any], None]:
    return reset if request.param == "by a reset" else Ws.close


def sub(client: Ws, tag: str, **headers: object) -> Ws:
    reported = client.invoke(
        cmd="sub", mq="q", channel="c", filter=tag, acknowledge=True, **headers
    )
    assert reported["status"] == 200
    return client


def fill(queue, count: int = COUNT) -> None:
    for n in range(count):
        queue.put(n, headers={"tag": "b"})


def pushed(client: Ws, count: int = COUNT) -> list[dict]:
    pushes = [client.next() for _ in range(count)]
    assert {each["headers"]["attempt"] for each in pushes} == {"1"}
    return pushes


def numbers(pushes: list[dict]) -> list[int]:
    return sorted(each["body"] for each in pushes)


def settle(client: Ws, push: dict, command: str = "ack", **headers: object) -> dict:
    headers["offset"] = push["headers"]["offset"]
    return client.invoke(cmd=command, mq="q", channel="c", **headers)


def assert_no_more(client: Ws) -> None:
    """Use a round trip to check that no push is on its way."""
    assert client.invoke(cmd="ping", id="nothing")["headers"]["id"] == "nothing"


def both(queue, ws, *, parked: bool) -> tuple[Ws, Ws, list[dict]]:
    """Return the claimer, the recipient, and the messages that the recipient received."""
    claims, gets = sub(ws(), "a"), sub(ws(), "b", window=0 if parked else COUNT)
    fill(queue)
    if parked:
        wait_until(lambda: queue.group("c").stats().leased == COUNT)
        gets.send_command(cmd="sub", mq="q", channel="c", window=COUNT, ack=False)
    pushes = pushed(gets)
    assert numbers(pushes) == list(range(COUNT))
    return claims, gets, pushes


@pytest.mark.parametrize("parked", [False, True])
def test_recipient_disconnect_releases_the_messages(queue, ws, leave, parked):
    _claims, gets, _ = both(queue, ws, parked=parked)
    again = sub(ws(), "b", window=0)  # Without a matching subscriber they would be dropped.
    leave(gets)
    again.send_command(cmd="sub", mq="q", channel="c", ack=False)
    pushes = pushed(again)
    assert numbers(pushes) == list(range(COUNT))
    assert {settle(again, each)["status"] for each in pushes} == {200}
    assert queue.stats().stored == 0


@pytest.mark.parametrize("parked", [False, True])
def test_claimer_disconnect_does_not_release_the_messages(listener, queue, ws, leave, parked):
    claims, gets, pushes = both(queue, ws, parked=parked)
    gone = listener.stats.closed.copy()
    leave(claims)
    wait_until(lambda: listener.stats.closed != gone)
    gets.send_command(cmd="sub", mq="q", channel="c", ack=False)  # Remove the window limit.
    assert {settle(gets, each)["status"] for each in pushes} == {200}
    assert_no_more(gets)
    assert queue.stats().stored == 0


def test_parked_message_survives_a_claimer_disconnect(queue, ws, leave):
    claims, gets = sub(ws(), "a;b", window=0), sub(ws(), "b", window=0)
    claims.send_command(cmd="sub", mq="q", channel="c", filter="a", ack=False)
    fill(queue)
    wait_until(lambda: queue.group("c").stats().leased == COUNT)
    leave(claims)
    wait_until(lambda: queue.group("c").stats().leased == 0)
    gets.send_command(cmd="sub", mq="q", channel="c", ack=False)
    assert numbers(pushed(gets)) == list(range(COUNT))
    assert_no_more(gets)


def test_dead_letter_names_the_recipient(queue, ws):
    _, gets, pushes = both(queue, ws, parked=True)
    port = gets.socket.getsockname()[1]
    assert settle(gets, pushes[0], "reject", reason="no use")["status"] == 200
    (letter,) = queue.dead.list()
    assert f":{port}: " in letter.detail


def test_reassignment_respects_the_unacked_limit(broker, open_clients):
    listener = broker.listen(URL, transport=ZBUS, limits=NetLimits(unacked=2))
    claims, gets, other = (Ws(listener) for _ in range(3))
    open_clients += [claims, gets, other]
    other.invoke(cmd="create", mq="q", channel="c")
    queue = broker.queue("q")
    sub(claims, "a")
    sub(gets, "b")
    fill(queue, 8)
    held = pushed(gets, 2)
    wait_until(lambda: queue.group("c").stats().leased == 4)
    assert_no_more(gets)
    seen = numbers(held)
    for _ in range(6):
        offset = held.pop(0)["headers"]["offset"]
        gets.send_command(cmd="ack", mq="q", channel="c", offset=offset)
        reported, push = sorted(
            [gets.next(), gets.next()], key=lambda each: each["status"] is None
        )
        assert reported["status"] == 200
        held.append(push)
        seen.append(push["body"])
    assert sorted(seen) == list(range(8))
