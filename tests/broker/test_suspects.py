"""After a crash: who may have caused it runs one at a time, and at its last chance alone (P5)."""

from collections.abc import Callable
from pathlib import Path

import pytest

from embedq import QueuePolicy
from embedq.broker.dispositions import ACK, RELEASED, Disposition, Nack
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.state import GroupState, Waiter

Opened = Callable[[], tuple[Engine, GroupState]]


def die(engine: Engine) -> None:
    """Let go of the file as a process does that is killed: without a word."""
    engine.writer.close()
    engine.store.close(clean=False)


@pytest.fixture
def opened(tmp_path: Path) -> Opened:
    def reopen() -> tuple[Engine, GroupState]:
        engine = open_engine(tmp_path / "q.db", upkeep=False)
        queue = engine.queue("q", QueuePolicy(max_attempts=9, max_crashes=3))
        engine.maintenance.recount()
        return engine, engine.group(queue)

    return reopen


def crash_twice(opened: Opened, count: int) -> tuple[Engine, GroupState]:
    """Put messages; the first of them is being delivered when its host dies, twice."""
    engine, group = opened()
    engine.put_many(group.queue, [b"%d" % n for n in range(count)])
    for _ in range(2):
        assert seqs(engine, group, 1) == [1]
        die(engine)
        engine, group = opened()
    return engine, group


def seqs(engine: Engine, group: GroupState, most: int = 10) -> list[int]:
    return [lease.seq for lease in engine.claim(group, most)]


def test_a_suspect_at_its_last_chance_comes_alone_and_holds_up_the_rest(opened: Opened) -> None:
    engine, group = crash_twice(opened, 4)
    (suspect,) = engine.claim(group, 10)
    assert (suspect.seq, suspect.attempt) == (1, 3)
    assert seqs(engine, group) == []
    engine.ack(suspect)
    assert seqs(engine, group) == [2, 3, 4]
    engine.close()


@pytest.mark.parametrize("ending", [ACK, RELEASED, Nack(delay_s=0.0)])
def test_a_suspect_at_its_last_chance_waits_for_those_that_run(
    opened: Opened, ending: Disposition
) -> None:
    engine, group = crash_twice(opened, 3)
    (suspect,) = engine.claim(group, 10)
    # Given back, it stays a suspect; what is claimed in the same commit runs first.
    got = engine.settle_and_claim(group, [(suspect, RELEASED)], 1).leases
    assert [lease.seq for lease in got] == [2]
    assert seqs(engine, group) == []
    settled = engine.settle_and_claim(group, [(got[0], ending)], 10).leases
    assert [lease.seq for lease in settled] == [1]
    assert seqs(engine, group) == []
    engine.ack(settled[0])
    assert seqs(engine, group) == ([3] if ending is ACK else [2, 3])
    engine.close()


def test_a_suspect_that_ends_in_the_commit_of_the_next_claim_leaves_no_gap(opened: Opened) -> None:
    engine, group = opened()
    engine.put_many(group.queue, [b"0", b"1"])
    engine.claim(group, 2)
    die(engine)
    engine, group = opened()
    (first,) = engine.claim(group, 10)
    got = engine.settle_and_claim(group, [(first, ACK)], 1, timeout=0.0)
    assert [lease.seq for lease in got.leases] == [2]
    got = engine.settle_and_claim(group, [(got.leases[0], ACK)], 1, timeout=0.0)
    assert len(got.leases) == 0
    engine.close()


def test_nobody_asks_in_a_loop_for_the_suspect_of_a_paused_queue(opened: Opened) -> None:
    engine, group = crash_twice(opened, 1)
    engine.pause(group.queue)
    assert len(engine.settle_and_claim(group, (), 1, timeout=0.05, waiter=Waiter()).leases) == 0
    engine.pause(group.queue, paused=False)
    assert seqs(engine, group) == [1]
    engine.close()


#: Claims of three meet a new one beside the first suspect each time.
KILLERS = {2, 4, 6}


def dead_after_killers(opened: Opened) -> set[int]:
    """Let hosts die under every killer until all is settled; return who is dead."""
    engine, group = opened()
    engine.put_many(group.queue, [b"%d" % n for n in range(1, 9)])
    deaths = 0
    while group.waiting or group.leases:
        leases = engine.claim(group, 3)
        if not KILLERS.isdisjoint(lease.seq for lease in leases):
            die(engine)
            deaths += 1
            assert deaths <= 3 * len(KILLERS)
            engine, group = opened()
        else:
            engine.ack(*leases)
    dead = engine.store.dead(group.queue.id, 0, 100)
    engine.close()
    return {row.seq for row in dead}


def test_an_innocent_neighbour_survives_more_killers_than_max_crashes(opened: Opened) -> None:
    assert dead_after_killers(opened) == KILLERS


def test_the_scenario_would_notice_an_innocent_that_dies(
    opened: Opened, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(GroupState, "limit_for_suspects", lambda _, most: most)
    assert dead_after_killers(opened) > KILLERS
