"""Purging queues and groups, and collecting settled messages."""

from __future__ import annotations

from pathlib import Path

import pytest

from embedq.broker.dispositions import ACK
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.maintenance.purge import PURGE_BATCH, purge_group, purge_queue
from embedq.broker.monitoring.stats import broker_stats, queue_stats
from embedq.broker.state import GroupState, QueueState
from embedq.clock import VirtualClock
from embedq.errors import StaleLease
from embedq.message import draft
from embedq.policy import QueuePolicy


def fill(engine: Engine, queue: QueueState) -> int:
    engine.put_many(queue, [b"x"] * (2 * PURGE_BATCH))
    later = engine.now_ms() + 60_000
    drafts = [draft(b"x", priority=1), draft(b"x", available_at_ms=later)]
    drafts += [draft(b"x", ordering_key="k")] * 3
    engine.put_drafts(queue, drafts)
    return 2 * PURGE_BATCH + 5


def test_purged_queue_is_empty_and_usable(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    audit = engine.group(queue, "audit", "beginning")
    count = fill(engine, queue)
    leases = engine.claim(group, 3)
    engine.ack(*engine.claim(audit, 2))
    seen: list[tuple[int, int]] = []
    assert purge_queue(engine, queue, lambda done, total: seen.append((done, total))) == count
    assert seen[-1] == (count, count)
    with pytest.raises(StaleLease):
        engine.ack(*leases)
    clock.advance(100)
    assert engine.claim(group, 999) == engine.claim(audit, 999) == []
    assert (queue.stored, group.waiting, audit.waiting) == (0, 0, 0)
    engine.put_drafts(queue, [draft(b"new", ordering_key="k")])
    assert [len(engine.claim(each, 9)) for each in (group, audit)] == [1, 1]


def test_messages_put_during_a_purge_are_kept(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    count = fill(engine, queue)
    put: list[int] = []

    def more(done: int, total: int) -> None:
        if not put:
            put.append(engine.put(queue, b"new"))

    assert purge_queue(engine, queue, more) == count
    assert [lease.seq for lease in engine.claim(group, 9)] == put


def test_a_purged_group_has_nothing_and_the_others_keep_everything(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    audit = engine.group(queue, "audit", "beginning")
    count = fill(engine, queue)
    (lease,) = engine.claim(group)
    assert purge_group(engine, group) == count
    assert engine.settle([(lease, ACK)]) == [lease]
    clock.advance(100)
    assert engine.claim(group, 999) == []
    assert (group.waiting, audit.waiting) == (0, count)
    assert len(engine.claim(audit, 999)) == count - 2  # one for each key
    assert purge_group(engine, group) == 0


def test_stats_count(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    earlier = broker_stats(engine)
    count = fill(engine, queue)
    clock.advance(10)
    (first, second) = engine.claim(group, 2)
    engine.ack(first)
    engine.reject(second)
    reported = queue_stats(engine, queue)
    mine = reported.group("default")
    assert mine is not None
    assert (reported.stored, reported.length, reported.dead, reported.put) == (
        count - 2,
        count - 2,
        1,
        count,
    )
    assert (mine.waiting, mine.delayed, mine.leased) == (count - 2, 1, 0)
    assert (mine.delivered, mine.acked, mine.oldest_s) == (2, 1, 10.0)
    assert reported.events["dead"] == 1
    assert reported.group("missing") is None
    now = broker_stats(engine)
    assert now.queue("orders") == reported
    assert now.queue("none") is None
    assert (now.exact, now.trouble, now.uptime_s) == (True, None, 10.0)
    assert now.rates(earlier)["put"] == count / 10
    assert earlier.rates(now) == {}


def test_an_empty_queue_has_no_age(engine: Engine, queue: QueueState, group: GroupState) -> None:
    assert queue_stats(engine, queue).oldest_s is None
    other = engine.queue("other")
    assert queue_stats(engine, other).oldest_s is None
    engine.put(other, b"x")
    assert queue_stats(engine, other).oldest_s == 0


RETAINING = QueuePolicy(retain_ms=1_000_000)


def settle_all(engine: Engine, name: str = "orders") -> None:
    group = engine.group(engine.queue(name))
    engine.ack(*engine.claim(group, 100))


def test_retained_messages_are_deleted_when_retention_is_turned_off(tmp_path: Path) -> None:
    with open_engine(tmp_path / "q.db", clock=VirtualClock(), maintenance=False) as engine:
        queue = engine.queue("orders", RETAINING)
        engine.put_many(queue, [b"a", b"b", b"c"])
        settle_all(engine)
        waiting = engine.put(queue, b"d")
        assert queue.stored == 4
        engine.queue("orders", QueuePolicy())
        engine.maintenance.run_once()
        assert [message.seq for message in engine.peek(queue)] == [waiting]
        assert (queue.stored, queue.groups[0].settled) == (1, 0)


def test_next_host_finishes_an_interrupted_collection(tmp_path: Path) -> None:
    path = tmp_path / "q.db"
    first = open_engine(path, clock=VirtualClock(), maintenance=False)
    queue = first.queue("orders", RETAINING)
    first.put_many(queue, [b"a", b"b"])
    settle_all(first)
    first.queue("orders", QueuePolicy())  # the host dies before it can collect
    first.writer.close()
    first.store.close(clean=False)
    with open_engine(path, clock=VirtualClock(), maintenance=False) as engine:
        engine.maintenance.recount()
        engine.maintenance.run_once()
        queue = engine.queue("orders")
        assert engine.peek(queue) == []
        assert (queue.stored, queue.groups[0].settled) == (0, 0)


def test_crash_alone_does_not_trigger_collection(tmp_path: Path) -> None:
    path = tmp_path / "q.db"
    first = open_engine(path, maintenance=False)
    first.group(first.queue("orders"))
    first.put_many(first.queue("orders"), [b"a", b"b"])
    first.writer.close()
    first.store.close(clean=False)
    with open_engine(path, maintenance=False) as engine:
        engine.maintenance.recount()
        assert not engine.queue("orders").needs_collect
        assert engine.queue("orders").stored == 2


def test_a_clean_start_collects_nothing(tmp_path: Path) -> None:
    path = tmp_path / "q.db"
    with open_engine(path, maintenance=False) as engine:
        engine.put(engine.queue("orders"), b"a")
    with open_engine(path, maintenance=False) as engine:
        assert not engine.queue("orders").needs_collect
