"""An exception in one transport callback does not affect the others."""

from __future__ import annotations

import logging
from collections.abc import Callable

import pytest

from embedq.message import Draft
from embedq.net import Connection, Delivery, Session, Site
from tests.net.client import Client
from tests.net.lines import LinesSession, LinesTransport
from tests.polling import wait_until


def test_failing_settle_callback_does_not_affect_its_batch(
    broker, listen, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    queue = broker.queue("q")
    queue.put_many(["one", "two", "three", "four"])
    client = Client(listen())
    for _ in range(2):
        client.ask()
    held = [client.line().split()[1] for _ in range(2)]
    original, planted = LinesSession.settled, [AttributeError("planted")]

    def defective(session, error):
        if planted:
            raise planted.pop()
        original(session, error)

    monkeypatch.setattr(LinesSession, "settled", defective)
    # These share one commit. The second ack and both claims must still be answered.
    lines = f"ACK {held[0]}\nACK {held[1]}\nGET q\nGET q\n"
    client.socket.sendall(lines.encode())
    answers = [client.line().split()[0] for _ in range(3)]
    client.close()
    assert answers == ["OK", "MESSAGE", "MESSAGE"]
    assert queue.stats().stored == 2
    (record,) = (each for each in caplog.records if each.levelno == logging.ERROR)
    assert isinstance(record.exc_info[1], AttributeError)


class HookTransport(LinesTransport):
    """Calls a function with the site when the listener opens."""

    def __init__(self, on_open: Callable[[Site], object]) -> None:
        self._on_open = on_open

    def open(self, site: Site) -> Callable[[Connection], Session]:
        self._on_open(site)
        return super().open(site)


def logged_errors(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.message for each in caplog.records if each.levelno == logging.ERROR]


def test_message_is_redelivered_if_the_deliver_callback_raises(broker, caplog):
    queue = broker.queue("q", bytes)
    got: list[bytes] = []
    planted = [AttributeError("planted")]

    def deliver(delivery: Delivery) -> None:
        if planted:
            raise planted.pop()
        got.append(delivery.body)
        delivery.ack()

    transport = HookTransport(lambda site: site.broker.subscribe("q", deliver))
    listener = broker.listen("lines://127.0.0.1:0", transport=transport)
    queue.put_many([b"%d" % n for n in range(6)])  # The listener has its URL only after the bind.
    wait_until(lambda: queue.stats().stored == 0)
    assert sorted(got) == [b"%d" % n for n in range(6)]
    (message,) = logged_errors(caplog)
    assert listener.url in message
    assert listener.stats.faults == {"defect": 1}


def test_messages_are_released_if_the_take_callback_raises(broker, caplog):
    queue = broker.queue("q", bytes)
    queue.put_many([b"a", b"b", b"c"])

    def taken(_got: object) -> None:
        raise AttributeError("planted")

    transport = HookTransport(lambda site: site.broker.take("q", 3, taken))
    listener = broker.listen("lines://127.0.0.1:0", transport=transport)
    wait_until(lambda: listener.stats.faults == {"defect": 1})
    with queue.get(60) as first, queue.get(60) as second, queue.get(60) as third:
        assert [first.body, second.body, third.body] == [b"a", b"b", b"c"]
    assert len(logged_errors(caplog)) == 1


def test_failing_put_callback_does_not_affect_its_batch(broker, caplog):
    results: list[object] = []

    def stored(result: object) -> None:
        results.append(result)
        if len(results) == 1:
            raise AttributeError("planted")

    def on_open(site: Site) -> None:
        for _ in range(3):
            site.broker.put("q", Draft(b"x"), stored)

    listener = broker.listen("lines://127.0.0.1:0", transport=HookTransport(on_open))
    wait_until(lambda: len(results) == 3)
    assert listener.stats.faults == {"defect": 1}
    assert len(logged_errors(caplog)) == 1
