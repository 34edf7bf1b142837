"""The work per operation does not grow with the number of groups or delayed messages."""

import pytest

from embedq.broker.ready import Entry, ReadyIndex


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
