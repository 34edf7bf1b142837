"""Retries after lease expiry and crashes, and the isolation of suspects (P5, P6, P8)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from embedq import ErrorInfo, QueuePolicy, StaleLease
from embedq.broker.aio import settle_crashed
from embedq.broker.dispositions import ACK, RELEASED, Disposition, Nack
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.settlement.retries import CrashTask
from embedq.broker.state import GroupState, Lease, Waiter
from embedq.broker.waiting.idle import IdleWait
from embedq.clock import VirtualClock
from embedq.envelope.lifecycle import Outcome, Reason
from embedq.message import Draft
from tests.broker.support import die, wait

CAUSE = ErrorInfo("SIGSEGV", "the worker (process 7) crashed; details")
GroupFactory = Callable[..., GroupState]


def group_of(engine: Engine, count: int, **policy: object) -> GroupState:
    settings = {"max_attempts": 9, "max_crashes": 3} | policy
    queue = engine.queue("q", QueuePolicy(**settings))
    group = engine.group(queue)
    engine.put_many(queue, [b"%d" % n for n in range(count)])
    return group


def crash(engine: Engine, *leases: object) -> None:
    asyncio.run(settle_crashed(engine, leases, CAUSE))


def test_a_crash_is_an_attempt_and_the_message_a_suspect(engine: Engine) -> None:
    group = group_of(engine, 1)
    (lease,) = engine.claim(group)
    crash(engine, lease)
    assert not lease.is_held
    first, *_ = engine.store.deliveries(lease.seq)
    assert (first.outcome, first.crashes) == (Outcome.CRASHED, 1)
    assert ErrorInfo.decode(first.error or b"") == CAUSE
    (again,) = engine.claim(group)
    assert (again.attempt, again.is_suspect) == (2, True)
    assert again.entry is not None
    assert again.entry.crashes == 1


def test_suspects_run_one_at_a_time(engine: Engine) -> None:
    group = group_of(engine, 5)
    crash(engine, *engine.claim(group, 3))
    out = engine.claim(group, 5)
    assert [lease.seq for lease in out if lease.is_suspect] == [1]
    assert len(out) == 3  # one suspect and two other messages
    engine.ack(*out)
    assert [lease.is_suspect for lease in engine.claim(group, 5)] == [True]


def test_message_is_dead_lettered_at_max_crashes(engine: Engine) -> None:
    group = group_of(engine, 1, max_crashes=2)
    for _ in range(2):
        crash(engine, *engine.claim(group))
    assert engine.claim(group) == []
    letter = engine.store.dead_letter(1, group.id)
    assert letter is not None
    assert (letter.reason, letter.moved_by) == (Reason.CRASHED, "host")
    assert letter.detail == (
        "2 attempts started, 2 crashes; last crash: SIGSEGV: the worker (process 7) crashed"
    )
    assert (group.queue.dead, group.queue.stored, len(group.leases)) == (1, 0, 0)


def test_the_last_attempt_may_end_in_a_crash(engine: Engine) -> None:
    group = group_of(engine, 1, max_attempts=1)
    crash(engine, *engine.claim(group))
    assert group.queue.dead == 1


def test_crash_ignores_a_stale_lease(engine: Engine) -> None:
    group = group_of(engine, 2)
    first, second = engine.claim(group, 2)
    engine.ack(first)
    crash(engine, first, second)
    assert group.acked == 1
    assert [row.outcome for row in engine.store.deliveries(2)] == [Outcome.CRASHED]


def test_the_next_message_of_a_key_waits_for_the_one_that_crashed(engine: Engine) -> None:
    queue = engine.queue("q", QueuePolicy(max_crashes=2))
    group = engine.group(queue)
    engine.put_drafts(queue, [Draft(b"%d" % n, ordering_key="k") for n in range(2)])
    (first,) = engine.claim(group, 5)
    crash(engine, first)
    (again,) = engine.claim(group, 5)
    assert again.seq == first.seq
    crash(engine, again)
    (second,) = engine.claim(group, 5)
    assert second.seq == first.seq + 1


def test_crash_wakes_a_waiter(engine: Engine) -> None:
    group = group_of(engine, 1)
    leases = engine.claim(group)

    async def run() -> list[object]:
        waits = asyncio.create_task(engine.await_claim(group, 1, 10))
        while not group.waiters:  # noqa: ASYNC110
            await asyncio.sleep(0)
        await settle_crashed(engine, leases, CAUSE)
        return list(await waits)

    assert len(asyncio.run(run())) == 1


def test_crash_ends_the_join_of_a_paused_queue(engine: Engine) -> None:
    group = group_of(engine, 1)
    (lease,) = engine.claim(group)
    engine.pause(group.queue)
    waiter = Waiter()
    join = IdleWait(engine, None, 0, waiter, retries=True)
    assert join.check().busy is not None
    assert not waiter.wait(0)
    crash(engine, lease)
    assert waiter.wait(0)
    assert join.check().busy is None


def test_delayed_retry_wakes_a_waiter_when_it_is_due(engine: Engine, clock: VirtualClock) -> None:
    group = group_of(engine, 1)
    (lease,) = engine.claim(group)
    waiter = wait(engine, group)
    engine.settle([(lease, Nack(CAUSE, delay_s=0.5))])
    # This step runs between full passes. A full pass visits every group and hides a lost wakeup.
    engine.maintenance._wake_groups()
    assert not waiter.woken
    clock.advance(0.5)
    engine.maintenance._wake_groups()
    assert waiter.woken
    assert seqs(engine, group) == [lease.seq]


def test_a_crash_that_was_not_committed_changes_nothing(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    group = group_of(engine, 1)
    (lease,) = engine.claim(group)
    task = CrashTask(engine, group, [lease], CAUSE)
    task.prepare()
    assert group.leases == {}
    task.undo()
    assert group.leases == {lease.seq: lease}
    engine.ack(lease)


def test_crash_emits_both_events(engine: Engine) -> None:
    group = group_of(engine, 1)
    reported: list[str] = []
    for name in ("crashed_delivery", "suspect"):
        engine.events.on(name, lambda notice: reported.append(notice.text))
    crash(engine, *engine.claim(group))
    assert engine.events.flush()
    assert "SIGSEGV" in reported[0]
    assert "1 crash" in reported[1]


LATE: dict[str, Callable[[Engine, Lease], None]] = {
    "ack": lambda engine, lease: engine.ack(lease),
    "fail": lambda engine, lease: engine.fail(lease, ErrorInfo("ValueError")),
    "reject": lambda engine, lease: engine.reject(lease, "why"),
    "release": lambda engine, lease: engine.release([lease]),
    "extend": lambda engine, lease: engine.extend(lease, 60),
}


def test_expired_lease_is_redelivered_after_the_next_maintenance_pass() -> None:
    clock = VirtualClock()
    with open_engine(":memory:", clock=clock, maintenance=False) as engine:
        queue = engine.queue("q")
        group = engine.group(queue)
        engine.put(queue, b"1")
        (first,) = engine.claim(group, lease_s=30)
        clock.jump(86_400)  # leases ignore the wall clock
        engine.maintenance.run_once()
        clock.jump(-2 * 86_400)
        clock.advance(29.9)
        engine.maintenance.run_once()
        assert first.is_held
        assert engine.claim(group) == []
        clock.advance(0.1)
        engine.maintenance.run_once()
        (second,) = engine.claim(group)
        assert (second.seq, second.attempt) == (first.seq, 2)
        assert second.counter > first.counter


@pytest.mark.parametrize("late", LATE)
def test_expired_lease_changes_nothing(late: str) -> None:
    clock = VirtualClock()
    with open_engine(":memory:", clock=clock, maintenance=False) as engine:
        queue = engine.queue("q")
        group = engine.group(queue)
        engine.put(queue, b"1")
        (first,) = engine.claim(group, lease_s=30)
        clock.advance(30)
        engine.maintenance.run_once()
        (second,) = engine.claim(group, lease_s=30)
        before = engine.store.deliveries(first.seq)
        with pytest.raises(StaleLease):
            LATE[late](engine, first)
        assert engine.store.deliveries(first.seq) == before
        assert second.is_held
        engine.ack(second)
        assert (queue.stored, queue.dead, group.waiting) == (0, 0, 0)


def test_messages_leased_at_a_crash_are_redelivered_one_at_a_time(tmp_path: Path) -> None:
    engine = open_engine(tmp_path / "q.db", maintenance=False)
    queue = engine.queue("q")
    engine.put_many(queue, [b"1", b"2", b"3"])
    engine.claim(engine.group(queue), 2)
    die(engine)
    with open_engine(tmp_path / "q.db", maintenance=False) as engine:
        group = engine.group(engine.queue("q"))
        found = [(lease.seq, lease.attempt) for lease in engine.claim(group, 10)]
        assert found == [(1, 2), (3, 1)]  # the second suspect waits for the first
        assert engine.claim(group, 10) == []
        engine.ack(group.leases[1])
        assert [(lease.seq, lease.attempt) for lease in engine.claim(group)] == [(2, 2)]


def test_repeated_host_crashes_dead_letter_the_message(
    tmp_path: Path,
) -> None:
    for attempt in (1, 2, 3):
        engine = open_engine(tmp_path / "q.db", maintenance=False)
        queue = engine.queue("q", QueuePolicy(max_attempts=0, max_crashes=3))
        group = engine.group(queue)
        if attempt == 1:
            engine.put(queue, b"deadly")
        (lease,) = engine.claim(group)
        assert lease.attempt == attempt
        die(engine)
    with open_engine(tmp_path / "q.db", maintenance=False) as engine:
        queue = engine.queue("q")
        assert engine.claim(engine.group(queue)) == []
        (letter,) = engine.store.dead(queue.id, 0, 10)
        assert (letter.body, letter.reason) == (b"deadly", Reason.CRASHED)


Opened = Callable[[], tuple[Engine, GroupState]]


@pytest.fixture
def opened(tmp_path: Path) -> Opened:
    def reopen() -> tuple[Engine, GroupState]:
        engine = open_engine(tmp_path / "q.db", maintenance=False)
        queue = engine.queue("q", QueuePolicy(max_attempts=9, max_crashes=3))
        engine.maintenance.recount()
        return engine, engine.group(queue)

    return reopen


def crash_twice(opened: Opened, count: int) -> tuple[Engine, GroupState]:
    """Put messages and crash the host twice while the first is leased."""
    engine, group = opened()
    engine.put_many(group.queue, [b"%d" % n for n in range(count)])
    for _ in range(2):
        assert seqs(engine, group, 1) == [1]
        die(engine)
        engine, group = opened()
    return engine, group


def seqs(engine: Engine, group: GroupState, limit: int = 10) -> list[int]:
    return [lease.seq for lease in engine.claim(group, limit)]


def test_final_attempt_of_a_suspect_runs_alone(opened: Opened) -> None:
    engine, group = crash_twice(opened, 4)
    (suspect,) = engine.claim(group, 10)
    assert (suspect.seq, suspect.attempt) == (1, 3)
    assert seqs(engine, group) == []
    engine.ack(suspect)
    assert seqs(engine, group) == [2, 3, 4]
    engine.close()


@pytest.mark.parametrize("disposition", [ACK, RELEASED, Nack(delay_s=0.0)])
def test_final_attempt_of_a_suspect_waits_for_other_leases(
    opened: Opened, disposition: Disposition
) -> None:
    engine, group = crash_twice(opened, 3)
    (suspect,) = engine.claim(group, 10)
    # It stays a suspect when released, and a claim in the same commit goes first.
    got = engine.settle_and_claim(group, [(suspect, RELEASED)], 1).leases
    assert [lease.seq for lease in got] == [2]
    assert seqs(engine, group) == []
    settled = engine.settle_and_claim(group, [(got[0], disposition)], 10).leases
    assert [lease.seq for lease in settled] == [1]
    assert seqs(engine, group) == []
    engine.ack(settled[0])
    assert seqs(engine, group) == ([3] if disposition is ACK else [2, 3])
    engine.close()


def test_claim_continues_when_a_suspect_is_settled_in_its_commit(opened: Opened) -> None:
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


def test_claim_does_not_spin_on_a_suspect_in_a_paused_queue(opened: Opened) -> None:
    engine, group = crash_twice(opened, 1)
    engine.pause(group.queue)
    assert len(engine.settle_and_claim(group, (), 1, timeout=0.05, waiter=Waiter()).leases) == 0
    engine.pause(group.queue, paused=False)
    assert seqs(engine, group) == [1]
    engine.close()


#: Spaced so that each claim of three takes a new poison message along with the first suspect.
POISON = {2, 4, 6}


def dead_after_poison(opened: Opened) -> set[int]:
    """Crash the host on every poison message until all are settled; return the dead letters."""
    engine, group = opened()
    engine.put_many(group.queue, [b"%d" % n for n in range(1, 9)])
    deaths = 0
    while group.waiting or group.leases:
        leases = engine.claim(group, 3)
        if not POISON.isdisjoint(lease.seq for lease in leases):
            die(engine)
            deaths += 1
            assert deaths <= 3 * len(POISON)
            engine, group = opened()
        else:
            engine.ack(*leases)
    dead = engine.store.dead(group.queue.id, 0, 100)
    engine.close()
    return {row.seq for row in dead}


@pytest.mark.slow
def test_healthy_message_survives_many_poison_messages(opened: Opened) -> None:
    assert dead_after_poison(opened) == POISON


@pytest.mark.slow
def test_scenario_detects_missing_isolation(
    opened: Opened, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("embedq.broker.claims.claim.limit_claim", lambda *arguments: arguments[-1])
    assert dead_after_poison(opened) > POISON
