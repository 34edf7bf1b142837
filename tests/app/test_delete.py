"""Deleting queues, and the warning for groups that `get` creates."""

import asyncio
from contextlib import suppress

import pytest

from embedq import Broker, GroupNotFound, QueueNotFound

PUTS = [
    lambda queue: queue.put(b"x"),
    lambda queue: queue.put(b"x", priority=1),
    lambda queue: queue.put_many([b"x"]),
    lambda queue: queue.put_many(iter([b"x"])),
    lambda queue: asyncio.run(queue.aput(b"x")),
    lambda queue: asyncio.run(queue.aput_many(iter([b"x"]))),
]


@pytest.fixture(params=["host", "client"])
def brokers(request, path):
    with Broker(path, durability="normal") as host, Broker(path) as client:
        yield (host, client) if request.param == "host" else (client, host)


def test_deleted_queue_is_gone_until_the_next_put(brokers):
    orders = brokers[0].queue("orders", max_attempts=2)
    orders.put_many(range(3))
    orders.get().reject()
    assert orders.delete() == 2
    for call in (orders.stats, orders.peek, orders.delete):
        with pytest.raises(QueueNotFound):
            call()
    assert brokers[1].queues == ()
    orders.put(4)
    assert (orders.get(0).body, len(orders.dead), orders.policy.max_attempts) == (4, 0, 2)


def test_queue_that_another_broker_deleted_is_created_again(brokers):
    orders = brokers[0].queue("orders", max_attempts=2)
    for put in PUTS:
        brokers[1].queue("orders").delete()
        put(orders)
        assert [delivery.body for delivery in orders.get_many(5)] == [b"x"]
        assert orders.policy.max_attempts == 2
    brokers[1].queue("orders").delete()
    with suppress(GroupNotFound):
        orders.get_many(1)
    assert orders.get_many(1) == []


def test_get_warns_once_when_it_adds_a_group(brokers, caplog):
    first, second = (broker.queue("orders") for broker in brokers)
    first.get_many(1)
    for queue in (second, first, second):
        queue.get_many(1, group="typo")
    assert ["'typo'" in message for message in caplog.messages] == [True]
