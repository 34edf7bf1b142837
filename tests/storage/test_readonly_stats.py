"""Offline statistics match the counts of the engine."""

import random
from dataclasses import replace

import pytest

from embedq.broker.host import open_engine
from embedq.clock import VirtualClock
from embedq.limits import LIMITS
from embedq.message import draft
from embedq.policy import QueuePolicy
from embedq.storage.read import counts as counting
from embedq.storage.read.readonly import ReadOnlyStore


def differences(engine, path, clock):
    """List the differences between the offline statistics and the engine."""
    counted = ReadOnlyStore(path, clock).counts(alive=True)
    found = []
    for queue in counted.queues:
        state = engine.queues[queue.name]
        pairs = {
            "stored": (queue.stored, state.stored),
            "dead": (queue.dead, state.dead),
        }
        for group, known in zip(queue.groups, state.groups, strict=True):
            pairs[f"waiting {group.name}"] = (group.waiting, known.waiting)
            pairs[f"leased {group.name}"] = (group.leased, len(known.leases))
        found += [f"{queue.name} {what}: {a} {b}" for what, (a, b) in pairs.items() if a != b]
    return found, counted


def work(engine, rng, clock):
    """Perform a random operation."""
    queue = engine.queue(rng.choice(["a", "b"]))
    if rng.random() < 0.4 or not queue.groups:
        due = engine.now_ms() + 5000 if rng.random() < 0.3 else None
        engine.put_drafts(queue, [draft(b"x", available_at_ms=due)] * rng.randint(1, 5))
    elif rng.random() < 0.1:
        clock.advance(6)
    else:
        group = rng.choice(queue.groups)
        for lease in engine.claim(group, rng.randint(1, 3)):
            end(engine, lease, rng.randrange(5))


def end(engine, lease, how):
    if how == 0:
        engine.ack(lease)
    elif how == 1:
        engine.reject(lease)
    elif how == 2:
        engine.fail(lease, delay_s=3)
    elif how == 3:
        engine.release([lease])


@pytest.mark.parametrize("span", [7, counting.SPAN])
@pytest.mark.parametrize("seed", range(3))
def test_offline_stats_match_the_engine(tmp_path, monkeypatch, seed, span):
    monkeypatch.setattr(counting, "SPAN", span)
    rng, clock, path = random.Random(seed), VirtualClock(), tmp_path / "q.db"
    limits = replace(LIMITS, ballast_bytes=0)
    with open_engine(path, maintenance=False, clock=clock, limits=limits) as engine:
        engine.group(engine.queue("a"))
        retained = engine.queue("b", QueuePolicy(retain_ms=10**9, max_attempts=3))
        for name in ("x", "y"):
            engine.group(retained, name, start="beginning")
        for _ in range(60):
            work(engine, rng, clock)
        found, counted = differences(engine, path, clock)
        assert found == []
        assert counted.exact  # nothing was written meanwhile
        stored = {queue.name: queue.stored for queue in counted.queues}
    closed = ReadOnlyStore(path, clock).counts(alive=False)
    assert closed.saved
    assert {queue.name: queue.stored for queue in closed.queues} == stored
    assert all(group.leased == 0 for queue in closed.queues for group in queue.groups)


def test_comparison_detects_a_wrong_count(tmp_path):
    clock, path = VirtualClock(), tmp_path / "q.db"
    with open_engine(path, maintenance=False, clock=clock) as engine:
        queue = engine.queue("a")
        engine.group(queue)
        engine.put(queue, b"x")
        queue.stored += 1
        assert differences(engine, path, clock)[0] == ["a stored: 1 2", "a waiting default: 1 2"]
        queue.stored -= 1


def test_stats_are_inexact_if_the_host_writes_between_steps(tmp_path, monkeypatch):
    monkeypatch.setattr(counting, "SPAN", 3)
    path = tmp_path / "q.db"
    with open_engine(path, maintenance=False) as engine:
        queue = engine.queue("a")
        engine.put_many(queue, [b"x"] * 10)
        view = ReadOnlyStore(path)
        read = view.read

        def busy(query, *args, **kwargs):
            engine.put(queue, b"meanwhile")
            return read(query, *args, **kwargs)

        monkeypatch.setattr(view, "read", busy)
        counted = view.counts(alive=True)
    assert not counted.exact
    assert counted.queues[0].stored >= 10


def test_age_is_that_of_the_oldest_unsettled_message(tmp_path, monkeypatch):
    monkeypatch.setattr(counting, "SPAN", 3)
    clock, path = VirtualClock(), tmp_path / "q.db"
    with open_engine(path, maintenance=False, clock=clock) as engine:
        queue, other = engine.queue("a"), engine.queue("b")
        groups = [engine.group(queue, name, start="beginning") for name in ("x", "y")]
        first = engine.now_ms()
        engine.put(queue, b"1")
        engine.put_many(other, [b"between"] * 20)
        clock.advance(10)
        engine.put(queue, b"2")
        engine.ack(*engine.claim(groups[0], 1))
        (a, b) = ReadOnlyStore(path, clock).counts(alive=True).queues
    assert [group.oldest_at for group in a.groups] == [first + 10_000, first]
    assert a.oldest_at == first
    assert b.oldest_at == first


def test_delayed_and_retried_messages_are_counted_until_they_are_due(tmp_path):
    clock, path = VirtualClock(), tmp_path / "q.db"
    with open_engine(path, maintenance=False, clock=clock) as engine:
        queue = engine.queue("a")
        group = engine.group(queue)
        engine.put(queue, b"retried")
        engine.fail(engine.claim(group)[0], delay_s=5)
        engine.put_drafts(queue, [draft(b"delayed", available_at_ms=engine.now_ms() + 9000)])

        def delayed():
            return ReadOnlyStore(path, clock).counts(alive=True).queues[0].groups[0].delayed

        counts = [delayed()]
        for _ in range(2):
            clock.advance(6)
            counts.append(delayed())
    assert counts == [2, 1, 0]


@pytest.mark.slow
@pytest.mark.parametrize("retain", [None, 10**9])
def test_only_messages_skipped_by_all_groups_are_stranded(tmp_path, retain):
    path = tmp_path / "q.db"

    def stranded(alive):
        return [queue.stranded for queue in ReadOnlyStore(path).counts(alive=alive).queues]

    with open_engine(path, maintenance=False) as engine:
        queue, other = engine.queue("q", QueuePolicy(retain_ms=retain)), engine.queue("other")
        engine.put_many(queue, [b"lost"] * 5)
        engine.group(other)
        assert stranded(alive=True) == [0, 0]
        group = engine.group(queue, "late", start="end")
        engine.put_many(queue, [b"x"] * 3)
        engine.put_many(other, [b"x"] * 3)
        engine.ack(*engine.claim(group, 2))
        assert stranded(alive=True) == [5, 0]
    assert stranded(alive=False) == [5, 0]
    with open_engine(path, maintenance=False) as engine:
        queue = engine.queue("q")
        everything = engine.group(queue, "everything", start="beginning")
        assert stranded(alive=True) == [0, 0]
        engine.ack(*engine.claim(everything, 5))
    assert stranded(alive=False) == [0, 0]


def test_stranded_messages_are_counted_up_to_a_bound(tmp_path, monkeypatch):
    monkeypatch.setattr(counting, "STRANDED_MAX", 3)
    with open_engine(tmp_path / "q.db", maintenance=False) as engine:
        queue = engine.queue("q")
        engine.put_many(queue, [b"lost"] * 5)
        engine.group(queue, "late", start="end")
        assert ReadOnlyStore(tmp_path / "q.db").counts(alive=True).queues[0].stranded == 3
