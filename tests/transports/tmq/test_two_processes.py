"""Listeners in two processes share their settings and know of each other's members."""

from __future__ import annotations

from contextlib import closing

import pytest

from tests.interop.tmq_client import TmqClient
from tests.transports.listening_processes import listening_processes
from tests.transports.tmq.commands import NOT_FOUND, OK, sync

pytestmark = pytest.mark.slow
REMOVE_QUEUE = 611


@pytest.fixture(params=["host first", "client first"])
def clients(request, path):
    """Two logged-in clients of different processes."""
    with listening_processes(path, "tmq") as start:
        first, second = start(), start()
        with (
            closing(TmqClient(first.address, "a")) as one,
            closing(TmqClient(second.address, "b")) as other,
        ):
            one.accepted()
            other.accepted()
            yield (one, other) if request.param == "host first" else (other, one)


def test_route_queue_drops_only_if_no_process_has_a_member(clients):
    producer, consumer = clients
    assert producer.create("ch", 1, queue_status="route") == OK
    producer.push("ch", 1, b"dropped")
    sync(producer)
    assert consumer.join("ch") == OK
    producer.push("ch", 1, b"delivered")
    assert consumer.message().body == b"delivered"


def test_route_queue_keeps_messages_for_another_listener_of_the_process(broker):
    first, second = (broker.listen("tmq://127.0.0.1:0").address for _ in range(2))
    with closing(TmqClient(first, "a")) as producer, closing(TmqClient(second, "b")) as consumer:
        producer.accepted()
        consumer.accepted()
        test_route_queue_drops_only_if_no_process_has_a_member((producer, consumer))


def test_outdated_route_status_drops_nothing(clients):
    producer, other = clients
    assert producer.create("ch", 1, queue_status="route") == OK
    assert other.update("ch", 1, queue_status="push") == OK
    producer.push("ch", 1, b"kept")
    sync(producer)
    assert other.join("ch") == OK
    assert other.message().body == b"kept"


def test_update_does_not_purge_a_queue_that_the_other_process_restarted(clients):
    one, other = clients
    assert one.create("ch", 1, queue_status="stop") == OK
    assert other.update("ch", 1, queue_status="push") == OK
    other.push("ch", 1, b"kept")
    sync(other)
    assert one.update("ch", 1, message_size_limit=100) == OK
    assert other.join("ch") == OK
    assert other.message().body == b"kept"


def test_recreated_queue_is_served_by_both(clients):
    one, other = clients
    assert one.create("ch", 1) == OK
    assert one.command(REMOVE_QUEUE, "ch", b"\x01\x00") == OK
    assert other.update("ch", 1, message_size_limit=100) == NOT_FOUND
    assert other.create("ch", 1) == OK
    assert other.join("ch") == OK
    one.push("ch", 1, b"again")
    assert other.message().body == b"again"
