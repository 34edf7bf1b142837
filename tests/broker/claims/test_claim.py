"""Claims and cancellations, including failed commits."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from embedq.broker.claims.claim import ClaimTask
from embedq.broker.core import ExclusiveOpsTask
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.state import GroupState, QueueState
from embedq.clock import VirtualClock
from embedq.envelope.lifecycle import Reason
from embedq.errors import StoreBusy
from embedq.message import draft
from embedq.policy import QueuePolicy
from embedq.storage.ops import Pause

pytestmark = pytest.mark.usefixtures("path")  # run `engine` on a file


def seqs(leases) -> list[int]:
    return [lease.seq for lease in leases]


def fail_once(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    commit = engine.store.commit

    def failing(_batch: object) -> None:
        monkeypatch.setattr(engine.store, "commit", commit)
        engine.store.refused += 1
        raise StoreBusy("database is locked")

    monkeypatch.setattr(engine.store, "commit", failing)


def test_tokens_rise_from_claim_to_claim_and_across_groups(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    audit = engine.group(queue, "audit", "beginning")
    engine.put_many(queue, [b"body"] * 3)
    counters = [lease.counter for lease in (*engine.claim(group, 2), *engine.claim(audit, 3))]
    counters += [lease.counter for lease in engine.claim(group)]
    assert counters == sorted(set(counters))


def test_a_claim_leases_for_the_time_of_the_queue_or_its_own(
    engine: Engine, clock: VirtualClock
) -> None:
    queue = engine.queue("orders", QueuePolicy(lease_ms=5_000))
    group = engine.group(queue)
    engine.put_many(queue, [b"body"] * 2)
    (first,), (second,) = engine.claim(group), engine.claim(group, lease_s=0.5)
    assert first.deadline == clock.monotonic() + 5
    assert second.deadline == clock.monotonic() + 0.5


def test_attempt_and_session_are_stored_before_the_claim_returns(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    engine.put_many(queue, [b"body"] * 2)
    engine.claim(group)
    engine.claim(group, session=77)
    rows = [row for seq in (1, 2) for row in engine.store.deliveries(seq)]
    assert [(row.attempt, row.session, row.started) for row in rows] == [
        (1, engine.session, engine.now_ms()),
        (1, 77, engine.now_ms()),
    ]
    name = engine.store.session_names([engine.session])[engine.session]
    assert name.startswith("host-")


def test_leases_are_in_delivery_order(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    engine.put_many(queue, [b"body"] * 3)
    first, second, third = engine.claim(group, 3)
    engine.fail(second)
    engine.release([third])
    engine.fail(first, delay_s=5)
    clock.advance(5)
    again = engine.claim(group, 9)
    assert [(lease.seq, lease.attempt) for lease in again] == [(1, 2), (2, 2), (3, 1)]


def test_failed_claim_restores_its_messages(
    engine: Engine, queue: QueueState, group: GroupState, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine.put_many(queue, [b"body"] * 2)
    engine.put_drafts(queue, [draft(b"", priority=3), draft(b"", ordering_key="k")])
    held = engine.claim(group)
    fail_once(engine, monkeypatch)
    with pytest.raises(StoreBusy):
        engine.claim(group, 9)
    assert group.leases == {lease.seq: lease for lease in held}
    assert (group.delivered, group.waiting) == (1, 3)
    assert seqs(engine.claim(group, 9)) == [1, 2, 4]
    engine.ack(*held)


def test_exhausted_message_is_dead_lettered_instead_of_delivered(
    engine: Engine, clock: VirtualClock
) -> None:
    queue = engine.queue("orders", QueuePolicy(max_attempts=2))
    group = engine.group(queue)
    engine.put_many(queue, [b"body"] * 2)
    for _ in range(2):
        leases = engine.claim(group, 2)
        for lease in leases:
            engine.fail(lease) if lease.attempt < 2 else engine.release([lease])
    engine.queue("orders", QueuePolicy(max_attempts=1))  # fewer than were started
    assert engine.claim(group, 9) == []
    letters = engine.store.dead(queue.id, 0, 9)
    assert [(letter.seq, letter.reason) for letter in letters] == [
        (1, Reason.MAX_ATTEMPTS),
        (2, Reason.MAX_ATTEMPTS),
    ]
    assert (queue.stored, queue.dead, group.waiting) == (0, 2, 0)


@pytest.mark.parametrize("own", [0, 1, 4])
@pytest.mark.parametrize("more", [{}, {"priority": 3}, {"ordering_key": "k"}], ids=str)
def test_message_max_attempts_overrides_the_queue(engine: Engine, own: int, more: dict) -> None:
    queue = engine.queue("orders", QueuePolicy(max_attempts=2))
    group = engine.group(queue)
    engine.put_drafts(queue, [draft(b"body", max_attempts=own, **more)])
    attempts = 0
    while attempts < 6 and (leases := engine.claim(group)):
        attempts += 1
        engine.fail(leases[0])
    assert attempts == (own or 6)
    assert queue.dead == (1 if own else 0)


def test_paused_queue_is_not_refilled(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    engine.put(queue, b"body")
    engine.pause(queue)
    claim = ClaimTask(engine, group, 1, 1.0, None)
    assert claim.prepare() == ()
    assert (claim.should_retry, claim.needs_refill) == (False, None)


def test_leased_message_is_not_cancelled(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    engine.put_many(queue, [b"body"] * 3)
    engine.claim(group)
    assert engine.cancel(queue, 1, 2, 2, 99) == [2]
    assert engine.cancel(queue) == []
    assert (queue.stored, group.waiting) == (2, 1)
    assert seqs(engine.claim(group, 9)) == [3]


def test_message_leased_in_one_group_is_kept_for_all(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    audit = engine.group(queue, "audit", "beginning")
    engine.put(queue, b"body")
    engine.claim(audit)
    assert engine.cancel(queue, 1) == []
    assert seqs(engine.claim(group)) == [1]


def test_cancel_updates_the_settled_counts(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    audit = engine.group(queue, "audit", "beginning")
    engine.put_many(queue, [b"body"] * 3)
    engine.ack(*engine.claim(group, 2))
    engine.ack(*engine.claim(audit))
    assert engine.cancel(queue, 1, 2, 3) == [2, 3]  # the first is already deleted
    assert (queue.stored, group.settled, audit.settled) == (0, 0, 0)
    assert (group.waiting, audit.waiting) == (0, 0)


def test_history_cannot_be_cancelled(engine: Engine) -> None:
    queue = engine.queue("kept", QueuePolicy(retain_ms=60_000))
    group = engine.group(queue)
    engine.put_many(queue, [b"body"] * 2)
    engine.ack(*engine.claim(group))
    assert engine.cancel(queue, 1, 2) == [2]
    assert [found.seq for found in engine.peek(queue)] == [1]
    assert (queue.stored, group.settled, group.waiting) == (1, 1, 0)


def test_cancel_unblocks_the_ordering_key(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    engine.claim(group)
    engine.put_drafts(queue, [draft(b"", ordering_key="k")] * 3)
    assert engine.cancel(queue, 1) == [1]
    assert seqs(engine.claim(group, 9)) == [2]
    assert engine.cancel(queue, 3) == [3]
    engine.ack(group.leases[2])
    assert engine.claim(group, 9) == []
    assert queue.stored == 0


def test_in_a_queue_without_groups_a_cancel_just_removes(
    engine: Engine, queue: QueueState
) -> None:
    engine.put_many(queue, [b"body"] * 2)
    assert engine.cancel(queue, 2) == [2]
    assert queue.stored == 1


def test_duplicates_are_neither_counted_nor_indexed(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    engine.claim(group)
    one = draft(b"body", dedup_key="k")
    receipts = engine.put_drafts(queue, [one, one, draft(b"other")])
    assert [(receipt.seq, receipt.duplicate) for receipt in receipts] == [
        (1, False),
        (1, True),
        (2, False),
    ]
    assert (queue.stored, queue.puts, queue.last) == (2, 2, 2)
    assert seqs(engine.claim(group, 9)) == [1, 2]


def test_failed_put_is_not_indexed(
    engine: Engine, queue: QueueState, group: GroupState, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine.claim(group)
    fail_once(engine, monkeypatch)
    with pytest.raises(StoreBusy):
        engine.put_drafts(queue, [draft(b"lost", priority=3)])
    assert (queue.stored, engine.claim(group)) == (0, [])


def test_on_commit_runs_only_after_a_successful_commit(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    reported: list[str] = []
    engine.writer.run(ExclusiveOpsTask([], lambda: reported.append("nothing to store")))
    queue = engine.queue("orders")

    def change() -> ExclusiveOpsTask:
        return ExclusiveOpsTask([Pause(queue.id, paused=True)], lambda: reported.append("paused"))

    fail_once(engine, monkeypatch)
    with pytest.raises(StoreBusy):
        engine.writer.run(change())
    assert reported == ["nothing to store"]
    engine.writer.run(change())
    assert reported == ["nothing to store", "paused"]


def flip_bit(path: Path, column: str) -> None:
    """Flip one bit in message 2, which SQLite does not notice."""
    with closing(sqlite3.connect(path)) as database, database:
        (value,) = database.execute(f"SELECT {column} FROM msg WHERE seq=2").fetchone()
        flipped = value[:-1] + bytes([value[-1] ^ 1])
        database.execute(f"UPDATE msg SET {column}=? WHERE seq=2", (flipped,))
        assert database.execute("PRAGMA integrity_check").fetchone() == ("ok",)


@pytest.mark.parametrize("column", ["body", "headers"])
def test_corrupt_message_is_dead_lettered_and_the_next_is_delivered(
    tmp_path: Path, column: str
) -> None:
    path = tmp_path / "q.db"
    with open_engine(path, maintenance=False) as engine:
        queue = engine.queue("q")
        group = engine.group(queue)
        engine.put_drafts(queue, [draft(b"%d" % n, headers={"n": str(n)}) for n in (1, 2, 3)])
    flip_bit(path, column)
    with open_engine(path, maintenance=False) as engine:
        queue = engine.queue("q")
        group = engine.group(queue)
        assert [lease.message.body for lease in engine.claim(group, 10)] == [b"1", b"3"]
        (letter,) = engine.store.dead(queue.id, 0, 10)
        assert (letter.seq, letter.reason) == (2, Reason.CORRUPT)
        assert (queue.stored, queue.dead) == (2, 1)
