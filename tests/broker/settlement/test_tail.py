"""A message requeued at the tail follows all waiting messages, also after a restart."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest

from embedq.broker.dispositions import ACK, RELEASED_TO_TAIL, Disposition, Nack
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.state import GroupState, Lease, QueueState
from embedq.clock import VirtualClock
from embedq.envelope.lifecycle import Outcome, Reason
from embedq.message import draft
from embedq.policy import QueuePolicy
from embedq.storage.inspect import check
from tests.broker.support import seqs, wait

FAILED_TO_TAIL = Nack(tail=True)
BOTH = pytest.mark.parametrize(
    "disposition", [RELEASED_TO_TAIL, FAILED_TO_TAIL], ids=["free", "counts"]
)


def opened(path: Path | str) -> Engine:
    return open_engine(path, durability="normal", clock=VirtualClock(), maintenance=False)


def end(engine: Engine, leases: Sequence[Lease], disposition: Disposition) -> None:
    assert engine.settle([(lease, disposition) for lease in leases]) == []


@BOTH
def test_a_message_goes_behind_those_that_wait(
    engine: Engine, queue: QueueState, group: GroupState, disposition: Disposition
) -> None:
    first, second, third = engine.put_many(queue, [b"a", b"b", b"c"])
    end(engine, engine.claim(group, 1), disposition)
    later = engine.put(queue, b"d")
    leases = engine.claim(group, 9)
    assert seqs(leases) == [second, third, first, later]
    assert leases[2].attempt == 1 + (disposition is FAILED_TO_TAIL)
    assert leases[2].message.body == b"a"


@BOTH
def test_messages_of_one_call_keep_their_order(
    engine: Engine, queue: QueueState, group: GroupState, disposition: Disposition
) -> None:
    a, b, c = engine.put_many(queue, [b"a", b"b", b"c"])
    leases = engine.claim(group, 2)
    end(engine, leases[::-1], disposition)
    assert seqs(engine.claim(group, 9)) == [c, b, a]


@BOTH
def test_a_message_with_an_ordering_key_is_not_overtaken_by_its_key(
    engine: Engine, queue: QueueState, group: GroupState, disposition: Disposition
) -> None:
    drafts = [draft(b"1", ordering_key="k"), draft(b"2", ordering_key="k"), draft(b"3")]
    one, two, three = [receipt.seq for receipt in engine.put_drafts(queue, drafts)]
    (lease,) = engine.claim(group, 1)
    end(engine, [lease], disposition)
    leases = engine.claim(group, 9)
    assert seqs(leases) == [one, three]
    end(engine, leases, ACK)
    assert seqs(engine.claim(group, 9)) == [two]


@BOTH
def test_tail_is_per_priority(
    engine: Engine, queue: QueueState, group: GroupState, disposition: Disposition
) -> None:
    wanted = [draft(b"", priority=priority) for priority in (9, 0, 9)]
    high, low, high_too = [receipt.seq for receipt in engine.put_drafts(queue, wanted)]
    end(engine, engine.claim(group, 1), disposition)
    assert seqs(engine.claim(group, 9)) == [high_too, high, low]


def test_nacks_to_the_tail_use_up_attempts(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    (receipt,) = engine.put_drafts(queue, [draft(b"", max_attempts=2)])
    for _ in range(2):
        end(engine, engine.claim(group, 1), FAILED_TO_TAIL)
    assert engine.claim(group, 1) == []
    (letter,) = engine.store.dead(queue.id, 0, 9)
    assert (letter.seq, letter.reason) == (receipt.seq, Reason.MAX_ATTEMPTS)


def test_releases_to_the_tail_use_no_attempts(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    (receipt,) = engine.put_drafts(queue, [draft(b"", max_attempts=1)])
    for _ in range(5):
        (lease,) = engine.claim(group, 1)
        assert lease.attempt == 1
        end(engine, [lease], RELEASED_TO_TAIL)
    assert (queue.dead, group.waiting) == (0, 1)
    assert [row.attempt for row in engine.store.deliveries(receipt.seq)] == [0]


@BOTH
def test_waiter_is_woken(
    engine: Engine, queue: QueueState, group: GroupState, disposition: Disposition
) -> None:
    seq = engine.put(queue, b"a")
    (lease,) = engine.claim(group, 1)
    waiter = wait(engine, group)
    end(engine, [lease], disposition)
    assert waiter.woken
    assert seqs(engine.claim(group, 1)) == [seq]


@BOTH
def test_later_put_does_not_overtake_the_tail(
    engine: Engine, queue: QueueState, group: GroupState, disposition: Disposition
) -> None:
    first = engine.put(queue, b"a")
    end(engine, engine.claim(group, 1), disposition)
    second = engine.put(queue, b"b")
    assert seqs(engine.claim(group, 9)) == [first, second]


def test_a_stale_lease_moves_nothing(engine: Engine, queue: QueueState, group: GroupState) -> None:
    first, second = engine.put_many(queue, [b"a", b"b"])
    (lease,) = engine.claim(group, 1)
    engine.release([lease])
    assert engine.settle([(lease, RELEASED_TO_TAIL)]) == [lease]
    assert seqs(engine.claim(group, 9)) == [first, second]


@BOTH
def test_other_groups_see_the_old_order(
    engine: Engine, queue: QueueState, group: GroupState, disposition: Disposition
) -> None:
    other = engine.group(queue, "audit")
    first, second = engine.put_many(queue, [b"a", b"b"])
    end(engine, engine.claim(group, 1), disposition)
    assert seqs(engine.claim(other, 9)) == [first, second]
    assert seqs(engine.claim(group, 9)) == [second, first]


def test_tail_message_can_expire_or_be_settled_by_id(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    drafts = [draft(b"", expires_at_ms=engine.now_ms() + 1_000), draft(b"")]
    short, long = [receipt.seq for receipt in engine.put_drafts(queue, drafts)]
    end(engine, engine.claim(group, 2), RELEASED_TO_TAIL)
    engine.settle_by_id(group, long)
    engine.clock.advance(2)
    engine.maintenance.run_once()
    assert engine.claim(group, 9) == []
    (letter,) = engine.store.dead(queue.id, 0, 9)
    assert (letter.seq, letter.reason) == (short, Reason.EXPIRED)
    assert queue.stored == 0


def test_history_has_the_attempts_and_nothing_else(engine: Engine) -> None:
    queue = engine.queue("kept", QueuePolicy(retain_ms=60_000))
    group = engine.group(queue)
    seq = engine.put(queue, b"a")
    for disposition in (RELEASED_TO_TAIL, FAILED_TO_TAIL, RELEASED_TO_TAIL, ACK):
        end(engine, engine.claim(group, 1), disposition)
    rows = [row for row in engine.store.deliveries(seq) if row.attempt]
    assert [row.outcome for row in rows] == [Outcome.FAILED, Outcome.ACKED]
    assert all(row.due is None for row in engine.store.deliveries(seq))


@BOTH
@pytest.mark.parametrize("clean", [True, False], ids=["closed", "killed"])
def test_the_next_host_keeps_the_places(
    tmp_path: Path, disposition: Disposition, *, clean: bool
) -> None:
    path = tmp_path / "q.db"
    engine = opened(path)
    queue = engine.queue("orders")
    group = engine.group(queue)
    a, _b, c, d = engine.put_many(queue, [b"a", b"b", b"c", b"d"])
    leases = engine.claim(group, 3)
    end(engine, [leases[2], leases[0]], disposition)
    end(engine, [leases[1]], ACK)
    if clean:
        engine.close()
    else:
        engine.writer.close()
        engine.store.close(clean=False)
    with opened(path) as again:
        queue = again.existing_queue("orders")
        e = again.put(queue, b"e")
        group = again.group(queue)
        assert seqs(again.claim(group, 9)) == [d, c, a, e]


@BOTH
def test_file_with_tail_messages_passes_the_check(
    tmp_path: Path, disposition: Disposition
) -> None:
    path = tmp_path / "q.db"
    with opened(path) as engine:
        queue = engine.queue("orders")
        group = engine.group(queue)
        engine.put_many(queue, [b"a", b"b", b"c"])
        end(engine, engine.claim(group, 2), disposition)
    assert check(path).findings == []


def test_released_suspect_stays_a_suspect(tmp_path: Path) -> None:
    path = tmp_path / "q.db"
    engine = opened(path)
    queue = engine.queue("orders")
    group = engine.group(queue)
    first, second = engine.put_many(queue, [b"a", b"b"])
    engine.claim(group, 1)
    engine.writer.close()
    engine.store.close(clean=False)
    with opened(path) as again:
        queue = again.existing_queue("orders")
        group = again.group(queue)
        (lease,) = again.claim(group, 1)
        assert (lease.seq, lease.is_suspect) == (first, True)
        end(again, [lease], RELEASED_TO_TAIL)
        (lease,) = again.claim(group, 1)
        assert (lease.seq, lease.is_suspect, lease.attempt) == (first, True, 2)
        end(again, [lease], FAILED_TO_TAIL)
        assert seqs(again.claim(group, 9)) == [second, first]
