"""Limits on the WAL pages and checkpoints of the calls that wait for their own commit."""

from dataclasses import replace

import pytest

from benchmarks.commits import wal_pages
from embedq import Broker
from embedq.broker.host import open_engine
from embedq.limits import LIMITS
from tests.broker.support import open_test_engine

CALLS = 120


@pytest.mark.parametrize(
    ("body_bytes", "ack_pages"), [(20, 2.2), (200, 2.6), (1024, 4.3), (10_000, 6.2)]
)
def test_pages_of_get_and_ack(path, clock, body_bytes, ack_pages):
    with open_test_engine(path, clock) as engine:
        queue = engine.queue("orders")
        group = engine.group(queue)
        engine.put_many(queue, [bytes(body_bytes)] * 3 * CALLS)
        leases = []
        get = wal_pages(path, lambda: leases.extend(engine.wait_claim(group, 1, 0)), 20)
        engine.ack(*leases)
        both = wal_pages(path, lambda: engine.ack(*engine.wait_claim(group, 1, 0)), CALLS)
    assert get == 1
    assert 2 <= both - get <= ack_pages


def test_pages_of_enqueue(path, clock):
    broker = Broker(path, durability="normal", clock=clock)
    try:
        job = broker.job(lambda a, b: a + b, name="add")
        job.enqueue(1, 2)
        assert 1 <= wal_pages(path, lambda: job.enqueue(1, 2), CALLS) <= 1.2
    finally:
        broker.stop()


def test_checkpoints_of_get_and_ack(path, clock):
    """Each checkpoint adds three syncs to the two of a message."""
    limits = replace(LIMITS, disk_watermark_bytes=0, ballast_bytes=0, checkpoint_pages=100)
    with open_engine(path, clock=clock, limits=limits, maintenance=False) as engine:
        store, queue = engine.store, engine.queue("orders")
        store.connection.execute("PRAGMA synchronous=OFF")  # keeps the schedule of FULL
        store.check_health()  # finds that there is space for a longer WAL
        group, count = engine.group(queue), limits.checkpoint_pages
        engine.put_many(queue, [b"body"] * count)
        while store.wal.checkpoints < 8:
            store.checkpoint()
        for _ in range(count):
            clock.advance(0.002)
            engine.ack(*engine.wait_claim(group, 1, 0))
        assert store.wal.checkpoints - 8 == 2
