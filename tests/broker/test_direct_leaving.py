"""What a put has handed over is lost with nobody: who leaves, who is late, what fails."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from embedq.broker.acks import ReleaseTask
from embedq.broker.claim import ClaimTask, abandon_wait
from embedq.broker.encoding import checksum
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.state import GroupState, QueueState, Waiter
from embedq.clock import VirtualClock
from embedq.errors import StoreFull
from embedq.storage.ops import Op
from tests.broker.handing import LEASE_S, SOON, plain, seqs, together, wait
from tests.vanishing import vanishing


@pytest.fixture
def clock() -> VirtualClock:
    return VirtualClock()


@pytest.fixture
def engine(clock: VirtualClock, tmp_path):
    with open_engine(tmp_path / "q.db", clock=clock, upkeep=False) as opened:
        yield opened


@pytest.fixture
def queue(engine: Engine) -> QueueState:
    return engine.queue("orders")


@pytest.fixture
def group(engine: Engine, queue: QueueState) -> GroupState:
    return engine.group(queue)


def test_who_leaves_gives_back_what_it_was_handed_without_an_attempt(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    leaving, staying = wait(engine, group), wait(engine, group)
    seq = engine.put(queue, b"body")
    assert seqs(leaving.handed_leases()) == [seq]
    abandon_wait(engine, group.waiters, leaving)
    assert staying.wait(SOON)  # the release wakes the next one
    (lease,) = engine.claim(group)
    assert (lease.seq, lease.attempt) == (seq, 1)
    assert leaving.handoff == ()


def test_what_comes_with_the_last_moment_of_a_wait_is_taken(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    class Late(Waiter):
        def wait(self, timeout: float | None = None) -> bool:
            engine.put(queue, b"body")
            super().reset()
            return False  # the time is over

    (lease,) = engine.wait_claim(group, 1, SOON, waiter=Late())
    assert (lease.seq, lease.attempt) == (1, 1)
    assert not group.waiters


def test_a_cancelled_waiter_returns_what_it_was_handed(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    class Cancelled(Waiter):
        def wait(self, timeout: float | None = None) -> bool:
            engine.put(queue, b"body")
            engine.cancel_wait(self)
            return super().wait(timeout)

    waiter = Cancelled()
    assert seqs(engine.wait_claim(group, 1, SOON, waiter=waiter)) == [1]
    assert engine.wait_claim(group, 1, SOON, waiter=waiter) == []


def test_a_commit_that_fails_gives_neither_message_nor_lease(
    engine: Engine, queue: QueueState, group: GroupState, monkeypatch
) -> None:
    waiters = [wait(engine, group) for _ in range(3)]

    def fail(batch: Sequence[Op]) -> None:
        engine.store.refused += 1
        raise StoreFull("no room")

    with monkeypatch.context() as patch:
        patch.setattr(engine.store, "commit", fail)
        with pytest.raises(StoreFull):
            engine.put_many(queue, [b"a", b"b"])
    assert [waiter.handed_leases() for waiter in waiters] == [[], [], []]
    assert (queue.stored, group.leases, len(group.waiters)) == (0, {}, 3)
    engine.put_many(queue, [b"a", b"b", b"c"])
    assert [seqs(waiter.handed_leases()) for waiter in waiters] == [[1], [2], [3]]


def test_of_a_group_that_fails_each_put_is_tried_with_its_waiter(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    waiters = [wait(engine, group) for _ in range(2)]
    wrong = plain(engine, queue, b"wrong")
    wrong._op.items[1] = object()  # type: ignore[call-overload]  # what SQLite cannot store
    together(engine, plain(engine, queue, b"a"), wrong, plain(engine, queue, b"b"))
    assert wrong.error is not None
    bodies = [lease.message.body for waiter in waiters for lease in waiter.handed_leases()]
    assert bodies == [b"a", b"b"]


def test_a_release_in_the_same_commit_still_wakes_somebody(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    engine.put(queue, b"first")
    held = engine.claim(group)
    first, second = wait(engine, group), wait(engine, group)
    together(engine, ReleaseTask(engine, group, held), plain(engine, queue, b"second"))
    assert seqs(first.handed_leases()) == [2]
    assert second.wait(0)
    assert seqs(engine.claim(group)) == [1]


def test_a_body_that_may_change_is_copied(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    waiter = wait(engine, group)
    body = bytearray(b"body")
    engine.put(queue, body)  # type: ignore[arg-type]
    body[:] = b"else"
    (lease,) = waiter.handed_leases()
    assert lease.message.body == b"body"
    assert checksum(None, lease.message.body) == lease.message.crc


@pytest.mark.parametrize("looks", range(4))
def test_who_leaves_while_its_claim_is_applied_costs_nobody_an_error(
    engine: Engine, group: GroupState, looks: int
) -> None:
    engine.claim(group)
    waiter = Waiter()
    leaving = vanishing(ClaimTask, "waiter", looks)(
        engine, group, 1, LEASE_S, engine.session, waiter=waiter
    )
    beside = plain(engine, engine.queue("other"), b"beside")
    together(engine, leaving, beside)
    assert (leaving.error, beside.error) == (None, None)
    assert leaving.enqueued == (group.waiters.first() is waiter)
