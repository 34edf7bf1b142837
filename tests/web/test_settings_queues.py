"""The queues in which zbus and TMQ store their settings are not a backlog."""

from __future__ import annotations

import pytest

from embedq import Broker
from embedq.storage.read.counts import collect_stats


@pytest.fixture(params=["@zbus", "@tmq"])
def name(request):
    return request.param


def test_settings_are_stored_but_not_waiting(name, path, clock):
    with Broker(path, clock=clock, durability="normal") as broker:
        for queue in (name, "@other"):
            broker.queue(queue, bytes).put(b"{}")
        clock.advance(5)
        stats = broker.stats()
        found = stats.queue(name)
        assert (found.stored, found.length, found.oldest_s, found.overdue_s) == (1, 0, None, None)
        assert stats.queue("@other").overdue_s == 5
        counted = collect_stats(broker.backend.local_engine.reader, alive=True).queues[0]
        assert (counted.stored, counted.length) == (1, 0)
        assert (counted.oldest_at, counted.due_at) == (None, None)
        assert broker.backend.admin.queue_history(None, "hour")[-1].backlog == 1


def test_settings_cannot_be_purged_or_cancelled(name, broker, client):
    queue = broker.queue(name, bytes)
    receipt = queue.put(b"{}")
    for path, fields in (
        ("/queue/purge", {"upto": receipt.seq}),
        ("/message/cancel", {"id": receipt.id}),
    ):
        assert "settings of a listener" in client.post(path, queue=name, **fields).text
    assert len(queue.peek()) == 1
