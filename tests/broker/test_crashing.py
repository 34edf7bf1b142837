"""Deliveries whose worker died: the same rules as after the end of a host (P5)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator

import pytest

from embedq import QueuePolicy
from embedq.broker.aio import settle_crashed
from embedq.broker.engine import Engine
from embedq.broker.retries import CrashTask
from embedq.broker.state import GroupState
from embedq.clock import VirtualClock
from embedq.lifecycle import Outcome, Reason
from embedq.message import Draft, ErrorInfo
from embedq.storage.memory import MemoryStore

CAUSE = ErrorInfo("SIGSEGV", "the worker (process 7) crashed; nobody can tell whose fault it was")
Made = Callable[..., GroupState]


@pytest.fixture
def engine() -> Iterator[Engine]:
    clock = VirtualClock()
    with Engine(MemoryStore(clock), clock=clock) as opened:
        yield opened


def group_of(engine: Engine, count: int, **policy: object) -> GroupState:
    settings = {"max_attempts": 9, "max_crashes": 3} | policy
    queue = engine.queue("q", QueuePolicy(**settings))  # type: ignore[arg-type]
    group = engine.group(queue)
    engine.put_many(queue, [b"%d" % n for n in range(count)])
    return group


def crash(engine: Engine, *leases: object) -> None:
    asyncio.run(settle_crashed(engine, leases, CAUSE))  # type: ignore[arg-type]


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
    assert len(out) == 3  # it, and the two that nobody suspects
    engine.ack(*out)
    assert [lease.is_suspect for lease in engine.claim(group, 5)] == [True]


def test_too_many_crashes_are_the_end(engine: Engine) -> None:
    group = group_of(engine, 1, max_crashes=2)
    for _ in range(2):
        crash(engine, *engine.claim(group))
    assert engine.claim(group) == []
    letter = engine.store.dead_letter(1, group.id)
    assert letter is not None
    assert (letter.reason, letter.moved_by) == (Reason.CRASHED, "host")
    assert letter.detail == (
        "2 attempts started, 2 crashes; the last: SIGSEGV: the worker (process 7) crashed"
    )
    assert (group.queue.dead, group.queue.stored, len(group.leases)) == (1, 0, 0)


def test_the_last_attempt_may_end_in_a_crash(engine: Engine) -> None:
    group = group_of(engine, 1, max_attempts=1)
    crash(engine, *engine.claim(group))
    assert group.queue.dead == 1


def test_a_lease_that_no_longer_counts_has_not_crashed(engine: Engine) -> None:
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


def test_whoever_waits_is_woken(engine: Engine) -> None:
    group = group_of(engine, 1)
    leases = engine.claim(group)

    async def run() -> list[object]:
        waits = asyncio.create_task(engine.await_claim(group, 1, 10))
        while not group.waiters:  # noqa: ASYNC110  # it has nothing to wait for
            await asyncio.sleep(0)
        await settle_crashed(engine, leases, CAUSE)
        return list(await waits)

    assert len(asyncio.run(run())) == 1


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


def test_both_events_are_told(engine: Engine) -> None:
    group = group_of(engine, 1)
    told: list[str] = []
    for name in ("crashed_delivery", "suspect"):
        engine.events.on(name, lambda notice: told.append(notice.text))
    crash(engine, *engine.claim(group))
    assert engine.events.flush()
    assert "when its process ended: SIGSEGV" in told[0]
    assert "runs alone" in told[1]
