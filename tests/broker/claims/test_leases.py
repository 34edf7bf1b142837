"""Lease deadlines, extension, renewal and expiry."""

from __future__ import annotations

import gc
from collections.abc import Callable, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import cast
from unittest.mock import Mock

import pytest

from embedq.broker.claims.claim import ClaimTask, abandon_claim, abandon_wait
from embedq.broker.claims.leases import Deadlines
from embedq.broker.claims.ready import Entry
from embedq.broker.core import ExclusiveOpsTask
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.state import GroupState, Lease, QueueState
from embedq.clock import VirtualClock
from embedq.errors import EmbedqError, StoreBusy, StoreCorrupt, StoreFull
from embedq.storage.ops import Op
from tests.attribute_race import with_attribute_race
from tests.broker.support import LEASE_S, TIMEOUT_S, commit_together, wait


def test_repeatedly_extended_lease_expires_once(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    engine.put(queue, b"body")
    (lease,) = engine.claim(group, 1, lease_s=10)
    for _ in range(3):
        engine.extend(lease, 10)  # ends at the same instant each time
    clock.advance(5)
    engine.extend(lease, 10)
    clock.advance(9.9)
    assert engine.expire_leases() == 0
    clock.advance(0.1)
    assert engine.expire_leases() == 1
    again = engine.claim(group, 10)
    assert [other.attempt for other in again] == [2]


def test_an_extension_may_also_end_a_lease_sooner(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    engine.put(queue, b"body")
    (lease,) = engine.claim(group, 1, lease_s=100)
    engine.extend(lease, 1)
    clock.advance(1)
    assert engine.expire_leases() == 1
    clock.advance(100)
    assert engine.expire_leases() == 0


def test_earlier_deadline_does_not_expire_a_redelivery(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    engine.put(queue, b"body")
    engine.release(engine.claim(group, 1, lease_s=10))
    clock.advance(5)
    (lease,) = engine.claim(group, 1, lease_s=10)
    clock.advance(6)
    assert engine.expire_leases() == 0
    assert lease.is_held
    clock.advance(4)
    assert engine.expire_leases() == 1


@pytest.mark.slow
def test_settled_message_is_freed_before_its_deadline(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    engine.put(queue, b"large")
    engine.ack(*engine.claim(group, 1, lease_s=3600))
    gc.collect()
    kept = [lease for lease in gc.get_objects() if type(lease) is Lease]
    assert [lease for lease in kept if lease.group is group] == []


@pytest.mark.slow
def test_deadline_heap_does_not_grow_with_settled_leases(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    engine.put(queue, b"held")
    (held,) = engine.claim(group, 1, lease_s=3600)
    for _ in range(300):
        engine.put_many(queue, [b"body"] * 100)
        engine.ack(*engine.claim(group, 100, lease_s=3600))
    assert engine.deadlines.watched < 20_000
    assert held.is_held
    clock.advance(3600)
    assert engine.expire_leases() == 1


class FakeGroup:
    """The part of a group that `Deadlines` uses."""

    def __init__(self, lease_ms: int = 30_000) -> None:
        self.leases: dict[int, Lease] = {}
        self.queue = SimpleNamespace(policy=SimpleNamespace(lease_ms=lease_ms))

    def lease(self, seq: int, counter: int, deadline: float) -> Lease:
        lease = Lease(cast("GroupState", self), seq, 1, counter, deadline)
        self.leases[seq] = lease
        return lease


def test_expired_leases_are_reported_again_while_held() -> None:
    table, deadlines = FakeGroup(), Deadlines()
    leases = [table.lease(seq, seq, 10.0) for seq in (1, 2, 3)]
    deadlines.add(10.0, leases)
    assert (deadlines.next(), deadlines.watched) == (10.0, 3)
    del table.leases[2]
    assert deadlines.expired(9.9) == []
    assert deadlines.expired(10.0) == [leases[0], leases[2]]
    again = deadlines.next()
    assert again is not None
    assert again > 10.0
    assert deadlines.expired(again) == [leases[0], leases[2]]
    table.leases.clear()
    assert deadlines.expired(99.0) == []
    assert (deadlines.next(), deadlines.watched) == (None, 0)


def test_extended_lease_expires_at_its_new_deadline() -> None:
    table, deadlines = FakeGroup(), Deadlines()
    lease = table.lease(1, 1, 10.0)
    deadlines.add(10.0, [lease])
    lease.deadline = 20.0
    deadlines.add(20.0, [lease])
    assert deadlines.expired(15.0) == []
    assert deadlines.expired(20.0) == [lease]


def test_the_entry_of_an_earlier_delivery_does_not_end_a_later_one() -> None:
    table, deadlines = FakeGroup(), Deadlines()
    deadlines.add(10.0, [table.lease(1, 5, 10.0)])
    later = table.lease(1, 6, 10.0)
    assert deadlines.expired(10.0) == []
    assert later.is_held


def test_renewal_uses_the_queue_lease_duration() -> None:
    table, deadlines = FakeGroup(lease_ms=7_000), Deadlines()
    lease = table.lease(1, 1, 10.0)
    lease.liveness_check = iter([True, False]).__next__
    deadlines.add(10.0, [lease])
    assert deadlines.expired(12.0) == []
    assert (lease.deadline, deadlines.next()) == (19.0, 19.0)
    assert deadlines.expired(19.0) == [lease]


def test_sweep_keeps_the_earliest_deadline_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("embedq.broker.claims.leases._SWEEP_THRESHOLD", 2)
    table, deadlines = FakeGroup(), Deadlines()
    deadlines.add(10.0, [table.lease(1, 1, 10.0)])
    deadlines.add(3600.0, [table.lease(2, 2, 3600.0)])
    del table.leases[1]
    earliest = table.lease(3, 3, 20.0)
    deadlines.add(20.0, [earliest])
    assert deadlines.watched == 2  # the sweep has dropped the settled lease
    assert deadlines.expired(21.0) == [earliest]


def test_cost_of_tracking_held_leases_is_linear(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("embedq.broker.claims.leases._SWEEP_THRESHOLD", 2)
    table, deadlines = FakeGroup(), Deadlines()
    leases = [table.lease(seq, seq, 10.0) for seq in range(100)]
    table.leases = Mock(wraps=table.leases)
    for lease in leases:
        deadlines.add(10.0, [lease])
    assert 0 < table.leases.get.call_count <= 2 * len(leases)


def test_reset_tracks_only_the_given_leases() -> None:
    table, deadlines = FakeGroup(), Deadlines()
    deadlines.add(10.0, [table.lease(1, 1, 10.0)])
    held = table.lease(2, 2, 12.0)
    deadlines.reset([held])
    assert (deadlines.next(), deadlines.watched) == (12.0, 1)


def test_requeue_entry_keeps_the_message_options() -> None:
    table = FakeGroup()
    lease = table.lease(1, 1, 10.0)
    plain = lease.requeue_entry(3)
    assert (plain.priority, plain.attempt, plain.key, plain.suspect) == (0, 3, None, False)
    lease.entry = Entry(4, 2, 1, "k", 9)
    lease.entry.suspect = True
    back = lease.requeue_entry(2)
    assert (back.priority, back.attempt, back.crashes, back.key) == (4, 2, 1, "k")
    assert (back.max_attempts, back.suspect) == (9, False)
    assert (lease.key, lease.is_suspect) == ("k", True)
    assert repr(lease) == "<Lease of message 1, attempt 1, token 1>"


@pytest.mark.parametrize("reads", range(2))
def test_liveness_check_may_be_cleared_during_expiry(
    engine: Engine, group: GroupState, reads: int
) -> None:
    lease = with_attribute_race(Lease, "liveness_check", reads)(group, 1, 1, 1, 0.0)
    lease.liveness_check = lambda: True
    group.add_lease(lease)
    engine.deadlines.add(0.0, [lease])
    assert engine.deadlines.expired(0.0) == ([] if reads else [lease])


@pytest.fixture
def refuse(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> list[EmbedqError]:
    """Errors with which the store refuses the next commits."""
    errors: list[EmbedqError] = []
    commit = engine.store.commit

    def refusing(batch: Sequence[Op]) -> None:
        if errors:
            engine.store.refused += 1
            raise errors.pop(0)
        commit(batch)

    monkeypatch.setattr(engine.store, "commit", refusing)
    return errors


def claimed(engine: Engine, group: GroupState) -> Callable[[], None]:
    """Claim a message and return a function that abandons the claim."""
    assert engine.claim(group) == []
    engine.put(group.queue, b"body")
    claim = ClaimTask(engine, group, 1, LEASE_S, engine.session)
    engine.writer.run(claim)
    return lambda: abandon_claim(engine, group, claim)


def handed(engine: Engine, group: GroupState) -> Callable[[], None]:
    """Hand off a message and return a function that abandons the wait."""
    waiter = wait(engine, group)
    engine.put(group.queue, b"body")
    return lambda: abandon_wait(engine, group.waiters, waiter)


@pytest.mark.parametrize("get", [claimed, handed])
@pytest.mark.parametrize("error", [StoreBusy, StoreFull])
def test_failed_release_is_retried(
    engine: Engine, group: GroupState, refuse, clock: VirtualClock, get, error
) -> None:
    leaves = get(engine, group)
    assert len(group.leases) == 1
    refuse[:] = [error("not now"), error("nor later")]
    leaves()
    commit_together(engine, ExclusiveOpsTask([]))  # waits for the release
    engine.maintenance.run_once()
    assert isinstance(engine.maintenance.last_error, error)
    assert len(group.leases) == 1
    clock.advance(LEASE_S + 1)  # this must not count as an expired attempt
    engine.maintenance.run_once()
    assert (engine.maintenance.last_error, group.leases) == (None, {})
    assert [lease.attempt for lease in engine.claim(group, 9)] == [1]


def test_release_is_not_retried_after_a_permanent_error(
    engine: Engine, group: GroupState, refuse
) -> None:
    leaves = claimed(engine, group)
    refuse[:] = [StoreCorrupt("the file is damaged")]
    leaves()
    commit_together(engine, ExclusiveOpsTask([]))
    engine.maintenance.run_once()
    assert (engine.maintenance.last_error, len(group.leases)) == (None, 1)


@pytest.mark.usefixtures("path")
def test_pending_release_costs_no_attempt_after_close(
    tmp_path: Path, engine: Engine, group: GroupState, refuse
) -> None:
    leaves = claimed(engine, group)
    refuse[:] = [StoreBusy("not now")]
    leaves()
    commit_together(engine, ExclusiveOpsTask([]))
    engine.close()
    with open_engine(tmp_path / "q.db", maintenance=False) as after:
        assert [each.attempt for each in after.claim(after.group(after.queue("orders")))] == [1]


def test_maintenance_thread_retries_before_the_lease_expires(
    engine: Engine, group: GroupState, refuse
) -> None:
    leaves = handed(engine, group)
    refuse[:] = [StoreBusy("not now")]
    leaves()
    commit_together(engine, ExclusiveOpsTask([]))
    engine.maintenance.start()
    assert [each.attempt for each in engine.wait_claim(group, 1, TIMEOUT_S)] == [1]


@pytest.mark.parametrize("count", [1, 3])
def test_release_recalls_prefetched_messages(
    engine: Engine, queue: QueueState, group: GroupState, count: int
) -> None:
    engine.put_many(queue, [b"body"] * count)
    leases = engine.claim(group, count)
    before = engine.recalls.row(queue.id)[0]
    engine.release(leases)
    assert engine.recalls.row(queue.id)[0] == before + 1
