"""Settling in one commit, by id, and leases that are kept."""

import pytest

from embedq.broker.dispositions import ACK, RELEASED, Disposition, Nack, Rejected
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.state import GroupState, Lease, QueueState
from embedq.clock import VirtualClock
from embedq.errors import StaleLease, UnknownMessage
from embedq.lifecycle import Outcome, Reason
from embedq.message import ErrorInfo, draft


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


def test_endings_of_all_kinds_share_one_commit(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    engine.put_many(queue, [b"a", b"b", b"c", b"d"])
    a, b, c, d = engine.claim(group, 4)
    commits = engine.writer.groups
    error = ErrorInfo("ValueError", "no")
    endings: list[tuple[Lease, Disposition]] = [
        (a, ACK),
        (b, Nack(error, 5, Outcome.TIMED_OUT)),
        (c, Rejected(Reason.AGE, "too old", error)),
        (d, RELEASED),
    ]
    assert engine.settle(endings) == []
    assert engine.writer.groups == commits + 1
    assert [(lease.seq, lease.attempt) for lease in engine.claim(group, 9)] == [(d.seq, 1)]
    clock.advance(5)
    assert [(lease.seq, lease.attempt) for lease in engine.claim(group, 9)] == [(b.seq, 2)]
    (dead,) = engine.store.dead(queue.id, 0, 10)
    assert (dead.seq, dead.reason, dead.detail) == (c.seq, "age", "too old")


def test_stale_leases_are_told_and_change_nothing(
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


def test_an_exchange_settles_and_claims_in_one_commit(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    engine.put_many(queue, [b"a", b"b", b"c"])
    (lease,) = engine.settle_and_claim(group).leases
    commits = engine.writer.groups
    (following,), stale = engine.settle_and_claim(group, [(lease, ACK)])
    assert engine.writer.groups == commits + 1
    assert (following.seq, following.message.body, list(stale)) == (2, b"b", [])
    leases, stale = engine.settle_and_claim(group, [(lease, ACK), (following, ACK)])
    assert [each.seq for each in leases] == [3]
    assert stale == [lease]


def test_an_exchange_of_keyed_messages_gets_the_next_of_the_key(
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


# ---------------------------------------------------------------------------------- by id


def test_a_leased_message_is_settled_by_its_id(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    engine.put_many(queue, [b"a", b"b"])
    a, b = engine.claim(group, 2)
    engine.settle_by_id(group, a.seq)
    engine.settle_by_id(group, b.seq, Nack())
    with pytest.raises(StaleLease):
        engine.ack(a)
    with pytest.raises(UnknownMessage, match="no message"):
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
    engine.settle([(engine.claim(group)[0], Nack(delay_s=1))])  # the urgent one has been tried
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


# ------------------------------------------------------------------------------- keeping


def test_a_kept_lease_is_renewed_until_its_keeper_is_gone(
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


def test_a_lease_that_is_kept_no_more_ends(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    engine.put(queue, b"a")
    (lease,) = engine.claim(group)
    engine.auto_renew(lease, lambda: True)
    engine.stop_auto_renew(lease)
    clock.advance(31)
    assert engine.expire_leases() == 1


# -------------------------------------------------------------------------------- events


def test_a_message_whose_attempts_are_used_up_is_told_with_what_the_last_one_met(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    told: list[str] = []
    engine.events.on("dead", lambda notice: told.append(notice.text.partition(" is dead: ")[2]))
    engine.put_drafts(queue, [draft(body, max_attempts=1) for body in (b"a", b"b", b"c")])
    a, b, c = engine.claim(group, 3)
    error = ErrorInfo("ValueError", "no such item\n(in 5 shops)" + "x" * 9_000)
    engine.settle([(a, Nack(error)), (b, Nack()), (c, Rejected(detail="why", error=error))])
    engine.events.flush()
    assert told == [
        "max_attempts (attempt 1 of 1 failed: ValueError: no such item)",
        "max_attempts (attempt 1 of 1 failed)",
        "rejected (why)",
    ]


def test_what_happens_is_told(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    told: list[str] = []
    engine.events.on("*", lambda notice: told.append(notice.name))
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
    assert told == [
        *("retried", "dead", "released"),
        *("lease_expired", "retried"),
        *("expired", "dead"),
        *("paused", "resumed", "settings_changed"),
    ]
    counts = engine.events.counts()
    assert (counts["put", "orders"], counts["delivered", "orders"]) == (4, 4)
    assert counts["dead", "orders"] == 2
