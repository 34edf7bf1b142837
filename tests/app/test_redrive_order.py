"""The order in which each group receives redriven messages."""

from unittest.mock import Mock

import pytest

from embedq import Broker
from embedq.broker import dead_letters
from embedq.broker.batching import run_batches
from tests.app.deployments import drain


@pytest.fixture
def orders(location, monkeypatch):
    """A queue with two groups, whose redrives have batches of three dead letters."""
    monkeypatch.setattr(dead_letters, "DEAD_LETTER_BATCH", 3)
    with Broker(location, durability="normal") as broker:
        queue = broker.queue("orders", int)
        for group in ("mail", "search"):
            queue.group(group, start="beginning")
        yield queue


def reject(queue, group, bodies):
    """Reject some of a group's ready messages in the given order, and acknowledge the others."""
    deliveries = {each.body: each for each in queue.get_many(100, group=group)}
    for body in bodies:
        deliveries.pop(body).reject("outage")
    for delivery in deliveries.values():
        delivery.ack()


def test_failure_in_another_group_does_not_reorder_a_key(orders):
    orders.put_many(range(3), ordering_key="order")
    for bodies in ([], [], [2]):
        reject(orders, "mail", bodies)
    for body in range(3):
        reject(orders, "search", [body])
    orders.dead.redrive(all=True)
    assert [drain(orders, "search") for _ in range(3)] == [[0], [1], [2]]
    assert drain(orders, "mail") == [2]


def test_put_order_holds_across_batches_and_in_a_second_redrive(orders):
    orders.put_many(range(6))
    for _ in range(2):
        reject(orders, "mail", [5, 2])
        reject(orders, "search", [4, 3, 5, 1, 2, 0])
        receipts = orders.dead.redrive(all=True)
        assert (len(receipts), len({each.id for each in receipts})) == (8, 6)
    assert drain(orders, "mail") == [2, 5]
    assert drain(orders, "search") == [0, 1, 2, 3, 4, 5]


def test_limit_and_filter_select_the_listed_dead_letters(orders):
    orders.put_many(range(5))
    reject(orders, "mail", [3, 0])
    reject(orders, "search", [4, 3, 1, 2, 0])
    orders.dead.redrive(group="search", limit=4)
    assert (drain(orders, "mail"), drain(orders, "search")) == ([], [1, 2, 3, 4])


def test_explicit_ids_keep_their_order(orders):
    receipts = orders.put_many(range(4))
    reject(orders, "search", range(4))
    orders.dead.redrive(*(receipts[index].id for index in (2, 3, 1, 0)))
    assert drain(orders, "search") == [2, 3, 1, 0]


def test_redrive_omits_what_fails_or_is_purged_during_the_call(orders, monkeypatch):
    receipts = orders.put_many(range(7))
    reject(orders, "search", reversed(range(7)))

    def run_with_changes(engine, batches):
        monkeypatch.setattr(dead_letters, "run_batches", run_batches)
        run_batches(engine, batches, limit=1)
        reject(orders, "search", [0, 1, 2])
        reject(orders, "mail", [6])
        orders.dead.purge(*(each.id for each in receipts[3:6]))
        run_batches(engine, batches)

    monkeypatch.setattr(dead_letters, "run_batches", run_with_changes)
    assert len(orders.dead.redrive(all=True)) == 4
    assert (drain(orders, "search"), len(orders.dead)) == ([6], 4)


def test_size_of_the_bodies_limits_a_batch(orders, monkeypatch):
    monkeypatch.setattr(dead_letters, "_BATCH_BYTES", 4)
    orders.put_many([1000, 10, 20, 30])
    reject(orders, "search", [30, 20, 10, 1000])
    task = Mock(wraps=dead_letters.RedriveTask)
    monkeypatch.setattr(dead_letters, "RedriveTask", task)
    orders.dead.redrive(all=True)
    batches = [[int(row.body) for row in call.args[-1]] for call in task.call_args_list]
    assert batches == [[1000], [10, 20], [30]]
