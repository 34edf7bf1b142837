"""A broker keeps the settings of a deleted queue only while they are likely to be used again."""

import pytest

from embedq import Broker

KEPT = 3


@pytest.fixture
def broker(monkeypatch):
    monkeypatch.setattr("embedq.node.backend._DELETED_QUEUES_KEPT", KEPT)
    with Broker(":memory:") as running:
        yield running


def delete_others(broker):
    for number in range(KEPT):
        broker.queue(f"other-{number}").delete()


def test_queue_object_recreates_its_queue_with_the_declared_settings(broker):
    queue = broker.queue("replies", max_length=5)
    broker.queue("replies").delete()
    delete_others(broker)
    assert broker.queues == ()
    queue.put(b"")
    assert queue.policy.max_length == 5
    assert broker.holder.declarations == {"replies": {"max_length": 5}}


def test_settings_outlive_the_queue_object_until_many_other_queues_are_deleted(broker):
    broker.queue("replies", max_length=5).delete()
    broker.queue("replies")
    assert broker.holder.declarations == {"replies": {"max_length": 5}}
    broker.queue("replies").delete()
    delete_others(broker)
    broker.queue("replies")
    assert broker.holder.declarations == {"replies": {}}
