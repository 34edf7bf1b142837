"""`overdue_s`: how long the oldest waiting message has been due."""

import random

import pytest
from hypothesis import given, strategies as st

from embedq.access.view import StoreView
from embedq.broker.dispositions import ACK, RELEASED, Nack
from embedq.message import Draft
from embedq.policy import QueuePolicy
from embedq.storage.read import ranges
from embedq.storage.read.counts import collect_stats

DAY = 86_400


def overdue(engine):
    """Return the host's figure, after checking that a count of the rows agrees."""
    seconds = engine.admin.queue_stats("q").overdue_s
    due_at = collect_stats(engine.reader, alive=True).queues[0].due_at
    assert seconds == (None if due_at is None else (engine.now_ms() - due_at) / 1000)
    return seconds


def put(engine, delay_s=0, **options):
    draft = Draft(b"", available_at_ms=engine.now_ms() + 1000 * delay_s, **options)
    return engine.put_drafts(engine.queue("q"), [draft])[0].seq


@pytest.mark.parametrize("has_group", [False, True])
def test_delayed_message_counts_from_its_due_time(engine, clock, has_group):
    if has_group:
        engine.group(engine.queue("q"))
    put(engine, 10 * DAY)
    clock.advance(9 * DAY)
    assert (overdue(engine), engine.admin.queue_stats("q").oldest_s) == (None, 9 * DAY)
    clock.advance(DAY + 7)
    put(engine)
    assert overdue(engine) == StoreView(engine.reader).queue_stats("q").overdue_s == 7


def test_retry_counts_from_its_next_attempt(engine, clock):
    group = engine.group(engine.queue("q"))
    put(engine)
    put(engine, 10 * DAY)
    (lease,) = engine.claim(group)
    clock.advance(5)
    assert overdue(engine) is None
    engine.fail(lease, delay_s=100)
    clock.advance(99)
    assert overdue(engine) is None
    clock.advance(4)
    assert overdue(engine) == 3


def test_released_retry_and_seek_are_overdue_again(engine, clock):
    group = engine.group(engine.queue("q", QueuePolicy(retain_ms=1000 * DAY)))
    first = put(engine)
    put(engine, DAY)
    engine.fail(*engine.claim(group), delay_s=1)
    assert overdue(engine) is None
    clock.advance(2)
    engine.release(engine.claim(group))
    assert overdue(engine) == 2
    engine.ack(*engine.claim(group))
    assert overdue(engine) is None
    engine.admin.seek("q", "default", first)
    assert overdue(engine) == 2


@pytest.mark.parametrize("seed", range(6))
def test_random_operations_match_a_model(engine, clock, seed):
    rng = random.Random(seed)
    policy = QueuePolicy(retain_ms=1000 * DAY if seed % 2 else None, max_attempts=0)
    group = engine.group(engine.queue("q", policy))
    due, leases = {}, []
    for _ in range(150):
        clock.advance(rng.randrange(4))
        now, delay = engine.now_ms(), rng.choice([0, 0, 3, 40])
        action = rng.choice(["put", "claim", "settle"])
        if action == "put":
            due[put(engine, delay, priority=rng.choice([0, 0, 5]))] = now + 1000 * delay
        elif action == "claim":
            leases += engine.claim(group, 1, 3600)
        elif leases:
            lease = leases.pop(rng.randrange(len(leases)))
            if rng.random() < 0.4:
                engine.ack(lease)
                del due[lease.seq]
            elif lease.attempt == 1 and rng.random() < 0.5:
                engine.settle([(lease, RELEASED)])
            else:
                engine.settle([(lease, Nack(None, delay))])
                due[lease.seq] = now + 1000 * delay
        waiting = [due[seq] for seq in due.keys() - {lease.seq for lease in leases}]
        assert overdue(engine) == max(
            ((now - at) / 1000 for at in waiting if at <= now), default=None
        )


class AllRunning:
    """The progress of a consumer that has started all its prefetched messages."""

    def finished(self, leases):
        return [None] * len(leases)

    def outcomes(self, leases):
        return []


@pytest.mark.parametrize("seed", range(5))
def test_long_runs_of_prefetched_messages_are_skipped(engine, clock, seed):
    rng, queue = random.Random(seed), engine.queue("q")
    group, held = engine.group(queue), []
    for _ in range(30):
        clock.advance(1)
        engine.put_many(rng.choice([queue, queue, engine.queue("z")]), [b""] * 70)
        held += engine.settle_and_claim(group, limit=60, prefetch=AllRunning()).leases
        overdue(engine)
        start = rng.randrange(len(held) + 1)
        ended = slice(start, start + rng.choice([1, 5, 80]))
        how = rng.choice([ACK, RELEASED])
        engine.settle([(lease, how) for lease in held[ended]])
        del held[ended]
        overdue(engine)


@given(st.lists(st.tuples(st.integers(1, 300), st.integers(1, 20))), st.integers(1, 5))
def test_long_runs_are_found_and_contain_nothing_else(parts, step):
    seqs = {seq for first, length in parts for seq in range(first, first + length)}
    runs = ranges.long_runs(seqs, step)
    maximal = ranges.merged((seq - 1, seq) for seq in seqs)
    assert runs == [run for run in maximal if run in runs]
    assert all(high - low > step for low, high in runs)
    assert all(run in runs for run in maximal if run[1] - run[0] >= 2 * step)


@pytest.mark.parametrize("delay_s", [0, 1])
def test_interrupted_delivery_does_not_hide_the_messages_behind_it(engine, clock, delay_s):
    group = engine.group(engine.queue("q"))
    for _ in range(3):
        put(engine, delay_s)
    due_at = engine.now_ms() + 1000 * delay_s
    clock.advance(20)
    assert len(engine.claim(group, 2)) == 2
    clock.advance(5)
    assert collect_stats(engine.reader, alive=False).queues[0].due_at == due_at
