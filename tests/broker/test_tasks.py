"""Infrequent writer tasks keep memory and the store consistent."""

from __future__ import annotations

import pytest

from embedq.broker.claims.claim import ClaimTask, ReleaseAbandonedTask
from embedq.broker.dispositions import RELEASED
from embedq.broker.engine import Engine
from embedq.broker.maintenance.expiry import ExpireMessagesTask
from embedq.broker.maintenance.maintenance import SaveCounts
from embedq.broker.queues.registry import DeclareGroupTask
from embedq.broker.state import GroupState, QueueState
from embedq.clock import VirtualClock
from embedq.errors import StoreBusy
from embedq.message import draft
from embedq.storage.ops import Op, SaveState


def saved(engine: Engine, *, exact: bool = False) -> SaveState:
    """Save, and return what was saved."""
    task = SaveCounts(engine, exact=exact)
    engine.writer.run(task)
    return task._op


def test_two_concurrent_groups_both_start_at_the_beginning(
    engine: Engine, queue: QueueState
) -> None:
    engine.put(queue, b"body")
    tasks = [DeclareGroupTask(engine, queue, name, "auto") for name in ("a", "b")]
    for task in tasks:
        engine.writer.run(task)
    first, second = queue.groups
    assert (first.floor, second.floor) == (0, 0)
    assert (len(engine.claim(first)), len(engine.claim(second))) == (1, 1)


def test_floor_stays_below_waiting_leased_and_unloaded_messages(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    engine.put_many(queue, [b"body"] * 5)
    assert saved(engine).groups == [(group.id, 0, 0)]  # nothing is loaded yet
    leases = engine.claim(group, 3)
    engine.ack(leases[0])
    assert saved(engine).groups == [(group.id, 1, 0)]
    engine.fail(leases[1], delay_s=60)
    engine.ack(leases[2])
    assert saved(engine).groups == [(group.id, 1, 0)]
    clock.advance(60)
    engine.ack(*engine.claim(group, 9))
    assert saved(engine).groups == [(group.id, 5, 0)]
    assert group.floor == 5


def test_a_delayed_message_keeps_the_floor_down(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    engine.claim(group)
    soon = engine.now_ms() + 60_000
    engine.put_drafts(queue, [draft(b"late", available_at_ms=soon), draft(b"now")])
    engine.ack(*engine.claim(group))
    assert saved(engine).groups == [(group.id, 0, 0)]


def test_counts_of_every_queue_and_group_are_saved(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    audit = engine.group(queue, "audit", "beginning")
    mail = engine.queue("mail")
    engine.put_many(queue, [b"body"] * 3)
    engine.put(mail, b"body")
    engine.ack(*engine.claim(group, 2))
    engine.reject(engine.claim(audit)[0])
    op = saved(engine, exact=True)
    assert op.queues == [(queue.id, 2, 1, 3), (mail.id, 1, 0, 4)]
    assert [settled for _, _, settled in op.groups] == [1, 0]
    assert op.exact
    queues, groups = engine.store.catalogue()
    assert [(row.stored, row.dead, row.last) for row in queues] == [(2, 1, 3), (1, 0, 4)]
    assert [row.settled for row in groups] == [1, 0]


def test_floor_is_unchanged_if_the_save_fails(
    engine: Engine, queue: QueueState, group: GroupState, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine.put(queue, b"body")
    engine.ack(*engine.claim(group))
    engine.claim(group)

    def busy(_batch: list[Op]) -> None:
        raise StoreBusy("database is locked")

    with monkeypatch.context() as patched:
        patched.setattr(engine.store, "commit", busy)
        with pytest.raises(StoreBusy):
            saved(engine)
    assert group.floor == 0


def test_abandoned_claim_is_released(engine: Engine, queue: QueueState, group: GroupState) -> None:
    engine.put_many(queue, [b"body"] * 3)
    engine.claim(group)
    claim = ClaimTask(engine, group, 2, 30.0, None)
    while not claim.leases:
        engine.writer.run(claim)
        if claim.needs_refill is not None:
            raise AssertionError("everything is in memory")
    assert sorted(group.leases) == [1, 2, 3]
    engine.writer.run(ReleaseAbandonedTask(engine, group, claim))
    assert sorted(group.leases) == [1]
    assert [(lease.seq, lease.attempt) for lease in engine.claim(group, 9)] == [(2, 1), (3, 1)]


def test_abandoning_an_empty_claim_does_nothing(engine: Engine, group: GroupState) -> None:
    claim = ClaimTask(engine, group, 2, 30.0, None)
    assert ReleaseAbandonedTask(engine, group, claim).prepare() == ()


def test_expiry_skips_deleted_and_settled_messages(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    soon = engine.now_ms() + 1000
    engine.put_drafts(queue, [draft(b"", expires_at_ms=soon)] * 3)
    over = [(queue, 1), (queue, 2), (queue, 3), (queue, 99)]
    engine.ack(*engine.claim(group))
    engine.cancel(queue, 2)
    clock.advance(1)
    for _ in range(2):
        engine.writer.run(ExpireMessagesTask(engine, over))
    assert [letter.seq for letter in engine.store.dead(queue.id, 0, 9)] == [3]
    assert (queue.stored, queue.dead, group.waiting) == (0, 1, 0)
    assert engine.claim(group, 9) == []


def test_message_leased_in_one_group_expires_in_the_others(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    audit = engine.group(queue, "audit", "beginning")
    engine.put_drafts(queue, [draft(b"", expires_at_ms=engine.now_ms() + 1000)])
    (lease,) = engine.claim(audit)
    clock.advance(1)
    engine.writer.run(ExpireMessagesTask(engine, [(queue, 1)]))
    assert [letter.group for letter in engine.store.dead(queue.id, 0, 9)] == [group.id]
    assert (queue.stored, group.settled, audit.settled) == (1, 1, 0)
    engine.ack(lease)
    assert (queue.stored, group.settled, audit.settled) == (0, 0, 0)


@pytest.mark.parametrize("leased", [True, False])
def test_a_message_gets_a_new_time_to_live(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock, *, leased: bool
) -> None:
    now = engine.now_ms()
    drafts = [draft(b"a", expires_at_ms=now + 1_000), draft(b"b")]
    seqs = [engine.ids.decode(receipt.id) for receipt in engine.put_drafts(queue, drafts)]
    leases = engine.claim(group, 2) if leased else []
    assert engine.admin.set_expiry("orders", seqs[0], None)
    assert engine.admin.set_expiry("orders", seqs[1], now + 2_000)
    engine.settle([(lease, RELEASED) for lease in leases])
    clock.advance(3)
    assert [lease.message.body for lease in engine.claim(group, 2)] == [b"a"]


def test_a_message_of_another_queue_keeps_its_time_to_live(
    engine: Engine, queue: QueueState
) -> None:
    engine.queue("bills")
    seq = engine.put(queue, b"a")
    assert not engine.admin.set_expiry("bills", seq, 1)
    assert not engine.admin.set_expiry("orders", seq + 1, 1)
    assert engine.admin.peek("orders", 1, 0)[0].expires is None
