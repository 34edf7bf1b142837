"""Deliveries of an earlier host: kept for sessions that may live on, whenever they are met."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from embedq import QueuePolicy
from embedq.broker.core import ExclusiveOpsTask
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.lease_recovery import PresentedLease, ReissueTask
from embedq.broker.leases import RecoveredLease, RecoveredLeases
from embedq.broker.state import GroupState
from embedq.storage.ops import OpenSession

TOKEN = bytes(range(16))
Reopen = Callable[..., tuple[Engine, GroupState]]


@pytest.fixture
def reopen(tmp_path: Path) -> Iterator[Reopen]:
    last: list[Engine] = []

    def opened(*survivors: bytes) -> tuple[Engine, GroupState]:
        for engine in last:  # it dies without a word
            engine.writer.close()
            engine.store.close(clean=False)
        last.clear()
        engine = open_engine(tmp_path / "q.db", upkeep=False, survivors=survivors)
        last.append(engine)
        return engine, engine.group(engine.queue("q", QueuePolicy(max_attempts=9)))

    yield opened
    last[0].close()


def session_of(engine: Engine, token: bytes = TOKEN) -> int:
    op = OpenSession("client", engine.now_ms(), token)
    engine.writer.run(ExclusiveOpsTask([op]))
    return op.id


def held_by_a_client(reopen: Reopen, count: int = 1) -> tuple[int, list[PresentedLease]]:
    """Let a client of the first host hold messages; return its session, and what it can show."""
    engine, group = reopen()
    session = session_of(engine)
    engine.put_many(group.queue, [b"%d" % n for n in range(count + 1)])
    leases = engine.claim(group, count, session=session)
    return session, [PresentedLease(group.id, lease.seq, lease.counter) for lease in leases]


def give_anew(
    engine: Engine, session: int, shown: list[PresentedLease], epoch: int = 1
) -> ReissueTask:
    heirs = engine.recovered_leases or RecoveredLeases({})
    task = ReissueTask(engine, heirs, session, epoch, shown)
    engine.writer.run(task)
    return task


def test_what_a_survivor_holds_is_met_once_and_told(reopen: Reopen) -> None:
    session, shown = held_by_a_client(reopen, 2)
    engine, group = reopen(TOKEN)
    heard: list[RecoveredLease] = []
    assert engine.recovered_leases is not None
    assert engine.recovered_leases.sessions == {session: TOKEN}
    assert engine.recovered_leases.listen(heard.append) == []
    (rest,) = engine.claim(group, 9)
    assert rest.seq == shown[-1].seq + 1
    assert [(each.session, each.epoch, each.counter) for each in heard] == [
        (session, 1, each.counter) for each in shown
    ]
    assert [each.lease.attempt for each in heard] == [1, 1]
    assert all(each.lease.is_held for each in heard)
    engine.ack(heard[0].lease)
    engine.release([heard[1].lease])
    (again,) = engine.claim(group, 9)
    assert (again.seq, again.attempt, again.is_suspect) == (shown[1].seq, 1, False)


def test_who_listens_late_hears_of_what_was_met_before(reopen: Reopen) -> None:
    _, shown = held_by_a_client(reopen)
    engine, group = reopen(TOKEN)
    engine.claim(group, 9)
    assert engine.recovered_leases is not None
    (met,) = engine.recovered_leases.listen(lambda _: None)
    assert met.counter == shown[0].counter


def test_a_session_that_nobody_named_is_not_waited_for(reopen: Reopen) -> None:
    _, shown = held_by_a_client(reopen)
    engine, group = reopen(bytes(16))
    leases = engine.claim(group, 9)
    assert [(each.seq, each.attempt, each.is_suspect) for each in leases] == [
        (shown[0].seq, 2, True),
        (shown[0].seq + 1, 1, False),
    ]


@pytest.mark.parametrize("met", [False, True])
def test_what_is_shown_counts_under_the_present_epoch(reopen: Reopen, *, met: bool) -> None:
    session, shown = held_by_a_client(reopen)
    engine, group = reopen(TOKEN)
    if met:
        engine.claim(group, 9)
    lease = give_anew(engine, session, shown).leases[0]
    row = engine.store.latest(group.id, lease.seq)
    assert row is not None
    assert (row.epoch, row.counter, row.attempt) == (2, lease.counter, 1)
    if not met:
        assert [each.seq for each in engine.claim(group, 9)] == [lease.seq + 1]
    engine.interrupted()  # who looks everything up again finds it, too
    assert lease.is_held
    engine.ack(lease)


def test_what_is_not_open_as_it_is_shown_gives_nothing(reopen: Reopen) -> None:
    session, (held,) = held_by_a_client(reopen)
    engine, _ = reopen(TOKEN)
    other = session_of(engine, bytes(16))
    for wrong in (
        (session, [held._replace(counter=held.counter + 1)], 1),
        (session, [held._replace(seq=held.seq + 1)], 1),
        (session, [held._replace(seq=4711)], 1),
        (session, [held._replace(group=4711)], 1),
        (session, [held], 2),
        (other, [held], 1),
    ):
        assert give_anew(engine, *wrong).leases == {}
    assert list(give_anew(engine, session, [held]).leases) == [0]
    assert give_anew(engine, session, [held]).leases == {}  # it has another counter now


def test_one_that_is_found_as_a_suspect_before_its_client_came_stays_one(reopen: Reopen) -> None:
    session, shown = held_by_a_client(reopen)
    engine, group = reopen()
    (suspect, *_) = engine.claim(group, 9)
    engine.release([suspect])
    assert give_anew(engine, session, shown).leases == {}
    (again,) = engine.claim(group, 9)
    assert (again.attempt, again.is_suspect) == (2, True)


def test_a_close_in_order_gives_back_what_nobody_took_up(reopen: Reopen, tmp_path: Path) -> None:
    _, shown = held_by_a_client(reopen)
    engine, group = reopen(TOKEN)
    engine.claim(group, 9)
    engine.close()
    with open_engine(tmp_path / "q.db", upkeep=False) as later:
        leases = later.claim(later.group(later.queue("q")), 9)
        assert [(each.seq, each.attempt) for each in leases] == [
            (shown[0].seq, 1),
            (shown[0].seq + 1, 1),
        ]
