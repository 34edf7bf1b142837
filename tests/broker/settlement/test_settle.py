"""Settling by lease and by id, and automatic lease renewal."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import pytest

from embedq.broker.dispositions import ACK, RELEASED, Disposition, Nack, Rejected
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.settlement.acks import DropLeasesTask
from embedq.broker.settlement.retries import LeaseExpiryTask
from embedq.broker.state import GroupState, Lease, QueueState
from embedq.clock import VirtualClock
from embedq.envelope.lifecycle import Outcome, Reason
from embedq.errors import StaleLease, UnknownMessage
from embedq.message import ErrorInfo, draft
from embedq.policy import QueuePolicy
from embedq.storage.ops import Cancel


def test_all_dispositions_share_one_commit(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    engine.put_many(queue, [b"a", b"b", b"c", b"d"])
    a, b, c, d = engine.claim(group, 4)
    commits = engine.writer.commits
    error = ErrorInfo("ValueError", "no")
    settlements: list[tuple[Lease, Disposition]] = [
        (a, ACK),
        (b, Nack(error, 5, Outcome.TIMED_OUT)),
        (c, Rejected(Reason.AGE, "too old", error)),
        (d, RELEASED),
    ]
    assert engine.settle(settlements) == []
    assert engine.writer.commits == commits + 1
    assert [(lease.seq, lease.attempt) for lease in engine.claim(group, 9)] == [(d.seq, 1)]
    clock.advance(5)
    assert [(lease.seq, lease.attempt) for lease in engine.claim(group, 9)] == [(b.seq, 2)]
    (dead,) = engine.store.dead(queue.id, 0, 10)
    assert (dead.seq, dead.reason, dead.detail) == (c.seq, "age", "too old")


def test_stale_leases_are_returned_and_change_nothing(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    engine.put_many(queue, [b"a", b"b"])
    a, b = engine.claim(group, 2, lease_s=1)
    engine.extend(b, 100)
    clock.advance(2)
    engine.expire_leases()
    assert engine.settle([(a, ACK), (b, ACK), (b, RELEASED)]) == [a]
    (again,) = engine.claim(group, 9)
    assert (again.seq, again.attempt) == (a.seq, 2)


def test_settle_and_claim_is_one_commit(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    engine.put_many(queue, [b"a", b"b", b"c"])
    (lease,) = engine.settle_and_claim(group).leases
    commits = engine.writer.commits
    (following,), stale = engine.settle_and_claim(group, [(lease, ACK)])
    assert engine.writer.commits == commits + 1
    assert (following.seq, following.message.body, list(stale)) == (2, b"b", [])
    leases, stale = engine.settle_and_claim(group, [(lease, ACK), (following, ACK)])
    assert [each.seq for each in leases] == [3]
    assert stale == [lease]


def test_settle_and_claim_returns_the_next_message_of_a_key(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    engine.put_drafts(queue, [draft(bytes([n]), ordering_key="k") for n in range(5)])
    seen = []
    leases, _ = engine.settle_and_claim(group)
    while leases:
        seen += [lease.message.body[0] for lease in leases]
        leases, _ = engine.settle_and_claim(group, [(lease, ACK) for lease in leases])
        leases = leases or engine.claim(group)
    assert seen == [0, 1, 2, 3, 4]


def test_groups_are_settled_together(engine: Engine, queue: QueueState, group: GroupState) -> None:
    audit = engine.group(queue, "audit", "beginning")
    engine.put(queue, b"a")
    leases = engine.claim(group) + engine.claim(audit)
    assert engine.settle([(lease, ACK) for lease in leases]) == []
    assert (queue.stored, group.settled, audit.settled) == (0, 0, 0)
    assert engine.settle([]) == []


def test_a_leased_message_is_settled_by_its_id(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    engine.put_many(queue, [b"a", b"b"])
    a, b = engine.claim(group, 2)
    engine.settle_by_id(group, a.seq)
    engine.settle_by_id(group, b.seq, Nack())
    with pytest.raises(StaleLease):
        engine.ack(a)
    with pytest.raises(UnknownMessage):
        engine.settle_by_id(group, a.seq)
    assert [(each.seq, each.attempt) for each in engine.claim(group, 9)] == [(b.seq, 2)]


@pytest.mark.parametrize("others", [False, True])
def test_a_waiting_message_is_settled_by_its_id_for_its_group_only(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock, *, others: bool
) -> None:
    audit = engine.group(queue, "audit", "beginning") if others else None
    soon = engine.now_ms() + 1000
    drafts = [
        draft(b"plain"),
        draft(b"urgent", priority=5),
        draft(b"late", available_at_ms=soon),
        draft(b"keyed", ordering_key="k"),
        draft(b"keyed, too", ordering_key="k"),
        draft(b"rest"),
    ]
    seqs = [receipt.seq for receipt in engine.put_drafts(queue, drafts)]
    engine.settle([(engine.claim(group)[0], Nack(delay_s=1))])  # fail the urgent message
    for seq in seqs[:4]:
        engine.settle_by_id(group, seq)
    clock.advance(2)
    assert [lease.seq for lease in engine.claim(group, 9)] == seqs[4:]
    if audit is not None:
        assert len(engine.claim(audit, 9)) == 5  # every message, one for each key
    assert queue.stored == (6 if others else 2)
    assert group.waiting == 0


def test_a_waiting_message_is_rejected_by_its_id(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    engine.put_many(queue, [b"a", b"b"])
    engine.settle_by_id(group, 1, Rejected(detail="not today", by="ann"))
    engine.settle_by_id(group, 2, RELEASED)
    assert [lease.seq for lease in engine.claim(group, 9)] == [2]
    (dead,) = engine.store.dead(queue.id, 0, 9)
    assert (dead.seq, dead.detail, dead.moved_by) == (1, "not today", "ann")


def test_lease_is_renewed_until_its_liveness_check_fails(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    engine.put(queue, b"a")
    (lease,) = engine.claim(group)
    alive = True
    engine.auto_renew(lease, lambda: alive)
    for _ in range(5):
        clock.advance(31)
        assert engine.expire_leases() == 0
    assert lease.is_held
    alive = False
    clock.advance(31)
    assert engine.expire_leases() == 1


def test_lease_expires_after_stop_auto_renew(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    engine.put(queue, b"a")
    (lease,) = engine.claim(group)
    engine.auto_renew(lease, lambda: True)
    engine.stop_auto_renew(lease)
    clock.advance(31)
    assert engine.expire_leases() == 1


def test_dead_event_includes_the_last_error(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    reported: list[str] = []
    engine.events.on(
        "dead", lambda notice: reported.append("{reason} ({detail})".format_map(notice.fields))
    )
    engine.put_drafts(queue, [draft(body, max_attempts=1) for body in (b"a", b"b", b"c")])
    a, b, c = engine.claim(group, 3)
    error = ErrorInfo("ValueError", "no such item\n(in 5 shops)" + "x" * 9_000)
    engine.settle([(a, Nack(error)), (b, Nack()), (c, Rejected(detail="why", error=error))])
    engine.events.flush()
    assert reported == [
        "max_attempts (attempt 1 of 1 failed: ValueError: no such item)",
        "max_attempts (attempt 1 of 1 failed)",
        "rejected (why)",
    ]


def test_settlements_emit_events(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    reported: list[str] = []
    engine.events.on("*", lambda notice: reported.append(notice.name))
    engine.put_many(queue, [b"a", b"b", b"c"])
    a, b, c = engine.claim(group, 3, lease_s=10)
    engine.settle([(a, Nack(ErrorInfo("ValueError"), 1)), (b, Rejected()), (c, RELEASED)])
    engine.claim(group, lease_s=1)
    clock.advance(2)
    engine.maintenance.run_once()
    engine.put_drafts(queue, [draft(b"x", expires_at_ms=engine.now_ms() + 10)])
    clock.advance(1)
    engine.maintenance.run_once()
    engine.pause(queue)
    engine.pause(queue, paused=False)
    engine.queue("orders", queue.policy.changed(max_attempts=9))
    assert engine.events.flush()
    assert reported == [
        *("retried", "dead", "released"),
        *("lease_expired", "retried"),
        *("expired", "dead"),
        *("paused", "resumed", "settings_changed"),
    ]
    counts = engine.events.counts()
    assert (counts["put", "orders"], counts["delivered", "orders"]) == (4, 4)
    assert counts["dead", "orders"] == 2


Settle = Callable[[Engine, Sequence[Lease]], object]


def ack(engine: Engine, leases: Sequence[Lease]) -> None:
    engine.ack(*leases)


def release(engine: Engine, leases: Sequence[Lease]) -> None:
    engine.release(leases)


@pytest.mark.parametrize(("settle", "again"), [(ack, 0), (release, 1)])
def test_duplicate_lease_is_settled_once(settle: Settle, again: int) -> None:
    with open_engine(":memory:", maintenance=False) as engine:
        queue = engine.queue("orders")
        group, other = engine.group(queue), engine.group(queue, "audit", "beginning")
        engine.put_many(queue, [b"one", b"two"])
        (lease,) = engine.claim(group, 1)
        settle(engine, [lease, lease])
        assert group.settled == 1 - again
        assert (group.waiting, other.waiting) == (1 + again, 2)
        assert len(engine.claim(group, 10)) == 1 + again


def test_lease_extended_just_before_its_expiry_commit_survives(
    engine: Engine, clock: VirtualClock
) -> None:
    queue = engine.queue("orders")
    group = engine.group(queue)
    engine.put_many(queue, [b"body"] * 2)
    over, extended = engine.claim(group, 2, lease_s=10)
    clock.advance(10)
    engine.extend(extended, 5)
    engine.writer.run(LeaseExpiryTask(engine, group, [over, extended]))
    assert (over.is_held, extended.is_held) == (False, True)
    assert [lease.attempt for lease in engine.claim(group, 9)] == [2]


def test_lease_of_a_deleted_message_is_dropped(engine: Engine) -> None:
    queue = engine.queue("orders")
    group = engine.group(queue)
    engine.put_drafts(queue, [draft(b"", ordering_key="k")] * 2)
    (lease,) = engine.claim(group)
    engine.store.commit([Cancel(queue.id, [lease.seq])])
    queue.count_removed(1)
    engine.writer.run(DropLeasesTask(engine, group, [lease]))
    assert not lease.is_held
    assert [again.seq for again in engine.claim(group, 9)] == [2]  # the next message of its key


@pytest.mark.parametrize("cause", ["reject", "last failure"])
def test_dead_letter_unblocks_its_ordering_key(engine: Engine, cause: str) -> None:
    queue = engine.queue("orders", QueuePolicy(max_attempts=1))
    group = engine.group(queue)
    engine.put_drafts(queue, [draft(b"", ordering_key="k")] * 2)
    (lease,) = engine.claim(group, 9)
    if cause == "reject":
        engine.reject(lease)
    else:
        engine.fail(lease)
    assert [again.seq for again in engine.claim(group, 9)] == [2]
    assert (queue.dead, queue.stored) == (1, 1)


def test_a_key_stays_blocked_while_its_message_waits_for_a_retry(
    engine: Engine, clock: VirtualClock
) -> None:
    queue = engine.queue("orders")
    group = engine.group(queue)
    engine.put_drafts(queue, [draft(b"", ordering_key="k")] * 2)
    engine.fail(engine.claim(group)[0], delay_s=5)
    assert engine.claim(group, 9) == []
    clock.advance(5)
    (lease,) = engine.claim(group, 9)
    assert (lease.seq, lease.attempt) == (1, 2)
    engine.release([lease])
    (lease,) = engine.claim(group, 9)
    assert (lease.seq, lease.attempt) == (1, 2)
    engine.ack(lease)
    assert [again.seq for again in engine.claim(group, 9)] == [2]
