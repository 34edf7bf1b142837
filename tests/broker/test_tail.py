"""What goes back to the tail is delivered after all that waited, once, also by the next host."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from embedq.broker.dispositions import ACK, RELEASED_TO_TAIL, Disposition, Nack
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.state import GroupState, Lease, QueueState
from embedq.clock import VirtualClock
from embedq.lifecycle import Outcome, Reason
from embedq.message import draft
from embedq.policy import QueuePolicy
from embedq.storage.inspect import check
from tests.broker.handing import seqs, wait

FAILED_TO_TAIL = Nack(tail=True)
BOTH = pytest.mark.parametrize(
    "ending", [RELEASED_TO_TAIL, FAILED_TO_TAIL], ids=["free", "counts"]
)


def opened(path: Path | str) -> Engine:
    return open_engine(path, durability="normal", clock=VirtualClock(), upkeep=False)


@pytest.fixture(params=["memory", "file"])
def engine(request, tmp_path: Path) -> Iterator[Engine]:
    with opened(":memory:" if request.param == "memory" else tmp_path / "q.db") as found:
        yield found


@pytest.fixture
def queue(engine: Engine) -> QueueState:
    return engine.queue("orders")


@pytest.fixture
def group(engine: Engine, queue: QueueState) -> GroupState:
    return engine.group(queue)


def end(engine: Engine, leases: Sequence[Lease], ending: Disposition) -> None:
    assert engine.settle([(lease, ending) for lease in leases]) == []


@BOTH
def test_a_message_goes_behind_those_that_wait(
    engine: Engine, queue: QueueState, group: GroupState, ending: Disposition
) -> None:
    first, second, third = engine.put_many(queue, [b"a", b"b", b"c"])
    end(engine, engine.claim(group, 1), ending)
    later = engine.put(queue, b"d")
    leases = engine.claim(group, 9)
    assert seqs(leases) == [second, third, first, later]
    assert leases[2].attempt == 1 + (ending is FAILED_TO_TAIL)
    assert leases[2].message.body == b"a"


@BOTH
def test_several_of_one_call_keep_their_order(
    engine: Engine, queue: QueueState, group: GroupState, ending: Disposition
) -> None:
    a, b, c = engine.put_many(queue, [b"a", b"b", b"c"])
    leases = engine.claim(group, 2)
    end(engine, leases[::-1], ending)
    assert seqs(engine.claim(group, 9)) == [c, b, a]


@BOTH
def test_a_message_with_an_ordering_key_is_not_overtaken_by_its_key(
    engine: Engine, queue: QueueState, group: GroupState, ending: Disposition
) -> None:
    drafts = [draft(b"1", ordering_key="k"), draft(b"2", ordering_key="k"), draft(b"3")]
    one, two, three = [receipt.seq for receipt in engine.put_drafts(queue, drafts)]
    (lease,) = engine.claim(group, 1)
    end(engine, [lease], ending)
    leases = engine.claim(group, 9)
    assert seqs(leases) == [one, three]
    end(engine, leases, ACK)
    assert seqs(engine.claim(group, 9)) == [two]


@BOTH
def test_it_stays_within_its_priority(
    engine: Engine, queue: QueueState, group: GroupState, ending: Disposition
) -> None:
    wanted = [draft(b"", priority=priority) for priority in (9, 0, 9)]
    high, low, high_too = [receipt.seq for receipt in engine.put_drafts(queue, wanted)]
    end(engine, engine.claim(group, 1), ending)
    assert seqs(engine.claim(group, 9)) == [high_too, high, low]


def test_the_attempts_of_failures_end_in_the_dead_letters(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    (receipt,) = engine.put_drafts(queue, [draft(b"", max_attempts=2)])
    for _ in range(2):
        end(engine, engine.claim(group, 1), FAILED_TO_TAIL)
    assert engine.claim(group, 1) == []
    (letter,) = engine.store.dead(queue.id, 0, 9)
    assert (letter.seq, letter.reason) == (receipt.seq, Reason.MAX_ATTEMPTS)


def test_what_is_given_back_for_nothing_goes_round_for_ever(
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
def test_who_waits_gets_it_at_once(
    engine: Engine, queue: QueueState, group: GroupState, ending: Disposition
) -> None:
    seq = engine.put(queue, b"a")
    (lease,) = engine.claim(group, 1)
    waiter = wait(engine, group)
    end(engine, [lease], ending)
    assert waiter.woken
    assert seqs(engine.claim(group, 1)) == [seq]


@BOTH
def test_a_put_does_not_overtake_it(
    engine: Engine, queue: QueueState, group: GroupState, ending: Disposition
) -> None:
    first = engine.put(queue, b"a")
    end(engine, engine.claim(group, 1), ending)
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
    engine: Engine, queue: QueueState, group: GroupState, ending: Disposition
) -> None:
    other = engine.group(queue, "audit")
    first, second = engine.put_many(queue, [b"a", b"b"])
    end(engine, engine.claim(group, 1), ending)
    assert seqs(engine.claim(other, 9)) == [first, second]
    assert seqs(engine.claim(group, 9)) == [second, first]


def test_it_can_expire_and_be_settled_by_id(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    made = [draft(b"", expires_at_ms=engine.now_ms() + 1_000), draft(b"")]
    short, long = [receipt.seq for receipt in engine.put_drafts(queue, made)]
    end(engine, engine.claim(group, 2), RELEASED_TO_TAIL)
    engine.settle_by_id(group, long)
    engine.clock.advance(2)  # type: ignore[attr-defined]
    engine.maintenance.run_once()
    assert engine.claim(group, 9) == []
    (letter,) = engine.store.dead(queue.id, 0, 9)
    assert (letter.seq, letter.reason) == (short, Reason.EXPIRED)
    assert queue.stored == 0


def test_history_has_the_attempts_and_nothing_else(engine: Engine) -> None:
    queue = engine.queue("kept", QueuePolicy(retain_ms=60_000))
    group = engine.group(queue)
    seq = engine.put(queue, b"a")
    for ending in (RELEASED_TO_TAIL, FAILED_TO_TAIL, RELEASED_TO_TAIL, ACK):
        end(engine, engine.claim(group, 1), ending)
    rows = [row for row in engine.store.deliveries(seq) if row.attempt]
    assert [row.outcome for row in rows] == [Outcome.FAILED, Outcome.ACKED]
    assert all(row.due is None for row in engine.store.deliveries(seq))


@BOTH
@pytest.mark.parametrize("clean", [True, False], ids=["closed", "killed"])
def test_the_next_host_keeps_the_places(
    tmp_path: Path, ending: Disposition, *, clean: bool
) -> None:
    path = tmp_path / "q.db"
    engine = opened(path)
    queue = engine.queue("orders")
    group = engine.group(queue)
    a, _b, c, d = engine.put_many(queue, [b"a", b"b", b"c", b"d"])
    leases = engine.claim(group, 3)
    end(engine, [leases[2], leases[0]], ending)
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
def test_a_file_with_messages_at_the_tail_is_sound(tmp_path: Path, ending: Disposition) -> None:
    path = tmp_path / "q.db"
    with opened(path) as engine:
        queue = engine.queue("orders")
        group = engine.group(queue)
        engine.put_many(queue, [b"a", b"b", b"c"])
        end(engine, engine.claim(group, 2), ending)
    assert check(path).findings == []


def test_a_suspect_that_is_given_back_is_still_one(tmp_path: Path) -> None:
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
