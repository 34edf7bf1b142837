"""Emptying a queue, or a group's part of it; and what stats say before and after."""

import pytest

from embedq.broker.dispositions import ACK
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.purge import PURGE_BATCH, purge_group, purge_queue
from embedq.broker.state import GroupState, QueueState
from embedq.broker.stats import broker_stats, queue_stats
from embedq.clock import VirtualClock
from embedq.errors import StaleLease
from embedq.message import draft


@pytest.fixture
def clock() -> VirtualClock:
    return VirtualClock()


@pytest.fixture(params=["memory", "file"])
def engine(request, clock: VirtualClock, tmp_path):
    path = ":memory:" if request.param == "memory" else tmp_path / "q.db"
    with open_engine(path, clock=clock, upkeep=False) as opened:
        yield opened


@pytest.fixture
def queue(engine: Engine) -> QueueState:
    return engine.queue("orders")


@pytest.fixture
def group(engine: Engine, queue: QueueState) -> GroupState:
    return engine.group(queue)


def fill(engine: Engine, queue: QueueState) -> int:
    engine.put_many(queue, [b"x"] * (2 * PURGE_BATCH))
    later = engine.now_ms() + 60_000
    drafts = [draft(b"x", priority=1), draft(b"x", available_at_ms=later)]
    drafts += [draft(b"x", ordering_key="k")] * 3
    engine.put_drafts(queue, drafts)
    return 2 * PURGE_BATCH + 5


def test_a_purged_queue_is_empty_for_everybody_and_goes_on(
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


def test_what_is_put_meanwhile_stays(engine: Engine, queue: QueueState, group: GroupState) -> None:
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
    told = queue_stats(engine, queue)
    mine = told.group("default")
    assert mine is not None
    assert (told.stored, told.length, told.dead, told.put) == (count - 2, count - 2, 1, count)
    assert (mine.waiting, mine.delayed, mine.leased) == (count - 2, 1, 0)
    assert (mine.delivered, mine.acked, mine.oldest_s) == (2, 1, 10.0)
    assert told.events["dead"] == 1
    assert told.group("nobody") is None
    now = broker_stats(engine)
    assert now.queue("orders") == told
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
