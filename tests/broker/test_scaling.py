"""The work per operation does not grow with the size of a queue or its messages."""

import tracemalloc

import pytest

from embedq.broker.claims.ready import Entry, ReadyIndex


def sqlite_steps_per_ack(engine, size, order):
    queue = engine.queue(f"queue-{size}")
    groups = [engine.group(queue, f"group-{number:03}") for number in range(size)]
    engine.put_many(queue, [b"x"] * 5)
    claims = [engine.claim(group, 5) for group in groups[::order]]
    steps = []
    engine.store.connection.set_progress_handler(lambda: steps.append(None), 10)
    for leases in claims:
        assert queue.stored == 5
        engine.ack(*leases)
    engine.store.connection.set_progress_handler(None, 0)
    assert engine.peek(queue, 5) == []
    return len(steps) / size


@pytest.mark.slow
@pytest.mark.parametrize("order", [1, -1])
def test_ack_does_not_visit_every_group(engine, order):
    small, large = (sqlite_steps_per_ack(engine, size, order) for size in (40, 200))
    assert large < 1.5 * small


def test_discard_does_not_visit_every_scheduled_message():
    comparisons = []

    class Seq(int):
        __hash__ = int.__hash__

        def __eq__(self, other):
            comparisons.append(other)
            return int(self) == other

        def __ne__(self, other):
            return not self == other

    index = ReadyIndex(0, head_max=1000, find_key=lambda *_: None)
    index.retries.complete = True
    for seq in range(1, 501):
        index.retry_at(seq, seq, Entry())
    for seq in range(2, 500):
        index.discard(Seq(seq))
    assert len(comparisons) < 5000
    assert len(index.retries.heap) <= 4
    assert sorted(index.pending(retries=True)) == [1, 500]
    assert [index.retries.pop_due(500) for _ in range(3)] == [1, 500, None]


@pytest.mark.parametrize("has_group", [False, True])
def test_stats_do_not_load_message_bodies(engine, clock, has_group):
    queue = engine.queue("large")
    if has_group:
        engine.group(queue)
    engine.put(queue, bytes(8 << 20))
    clock.advance(5)
    tracemalloc.start()
    try:
        assert engine.admin.queue_stats("large").oldest_s == 5
        assert tracemalloc.get_traced_memory()[1] < 4 << 20
    finally:
        tracemalloc.stop()


def test_refill_does_not_fetch_a_row_per_message(engine):
    """Each row releases the GIL, which is slow beside a CPU-bound thread."""
    queue = engine.queue("backlog")
    seqs = engine.put_many(queue, [b"x"] * 1000)
    group = engine.group(queue)
    rows = []
    engine.store.connection.row_factory = lambda _, row: rows.append(row) or row
    assert [lease.seq for lease in engine.claim(group)] == [seqs[0]]
    assert 0 < len(rows) < 20  # one for each priority, and the message
