"""Direct handoff: a put leases its message to a waiting consumer in the same commit."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Sequence

import pytest

from embedq.broker.claims.claim import ClaimTask, abandon_wait
from embedq.broker.dispositions import ACK, Nack
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.puts.encoding import checksum
from embedq.broker.recovery.idempotence import IdempotentPuts, RequestLog
from embedq.broker.settlement.acks import ReleaseTask
from embedq.broker.state import GroupState, Lease, QueueState, Waiter
from embedq.clock import VirtualClock
from embedq.errors import StoreFull
from embedq.message import draft
from embedq.policy import QueuePolicy
from embedq.storage.ops import Op
from tests.attribute_race import with_attribute_race
from tests.broker.support import LEASE_S, TIMEOUT_S, commit_together, plain, rows, seqs, wait
from tests.polling import wait_until

pytestmark = pytest.mark.usefixtures("path")  # run `engine` on a file


async def enqueued(group: GroupState, count: int) -> None:
    for _ in range(10_000):
        if len(group.waiters) >= count:
            return
        await asyncio.sleep(0.001)
    raise AssertionError("no waiter was enqueued")


class Trace:
    """The statements of the writing connection."""

    def __init__(self, engine: Engine) -> None:
        self._connection = engine.store.connection
        self.seen: list[str] = []

    def __enter__(self) -> list[str]:
        self._connection.set_trace_callback(self.seen.append)
        return self.seen

    def __exit__(self, *_: object) -> None:
        self._connection.set_trace_callback(None)


def statement_kinds(statements: list[str]) -> list[str]:
    return [" ".join(statement.split("(")[0].split()[:3]) for statement in statements]


BOTH = ["BEGIN IMMEDIATE", "INSERT INTO delivery", "INSERT INTO msg", "COMMIT"]


def test_a_put_with_a_waiting_thread_is_one_commit_and_no_read(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    got: list[Lease] = []
    thread = threading.Thread(target=lambda: got.extend(engine.wait_claim(group, 1, TIMEOUT_S)))
    thread.start()
    wait_until(lambda: group.waiters)
    with Trace(engine) as seen:
        seq = engine.put(queue, b"body")
        thread.join(TIMEOUT_S)
    assert statement_kinds(seen) == BOTH
    (lease,) = got
    assert (lease.seq, lease.attempt, lease.message.body) == (seq, 1, b"body")
    assert lease.message == engine.store.messages([seq])[0]
    (row,) = engine.store.deliveries(seq)
    assert (row.counter, row.session, row.attempt) == (lease.counter, engine.session, 1)
    engine.ack(lease)
    assert (queue.stored, group.settled, group.delivered) == (0, 0, 1)


def test_put_without_a_waiter_is_one_statement(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    abandon_wait(engine, group.waiters, wait(engine, group))  # a previous waiter
    engine.put(queue, b"clears has_waiters")
    with Trace(engine) as seen:
        engine.put(queue, b"body")
    assert statement_kinds(seen) == ["INSERT INTO msg"]


def test_coroutines_are_handed_messages_too(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    async def main() -> list[int]:
        waiting = [asyncio.create_task(engine.await_claim(group)) for _ in range(2)]
        await enqueued(group, 2)
        with Trace(engine) as seen:
            await asyncio.gather(*[engine.aput(queue, b"%d" % number) for number in range(2)])
            got = [await asyncio.wait_for(each, TIMEOUT_S) for each in waiting]
        assert seen.count("COMMIT") == 1
        return sorted(lease.seq for leases in got for lease in leases)

    assert asyncio.run(main()) == [1, 2]


def test_concurrent_puts_share_a_commit_with_their_deliveries(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    waiters = [wait(engine, group) for _ in range(3)]
    with Trace(engine) as seen:
        commit_together(engine, *[plain(engine, queue, b"%d" % number) for number in range(5)])
    assert seen.count("COMMIT") == 1
    assert [seqs(waiter.handed_leases()) for waiter in waiters] == [[1], [2], [3]]
    assert seqs(engine.claim(group, 9)) == [4, 5]


def test_idempotent_puts_are_handed_off(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    waiters = [wait(engine, group), wait(engine, group, 2)]
    task = IdempotentPuts(engine)
    numbers = RequestLog(1)
    for n, bodies in enumerate(([b"a", b"b"], [b"c", b"d"]), 1):
        task.add(numbers, n, queue, 0, bodies)
    engine.writer.run(task)
    assert task.first_seqs() == [1, 3]
    assert numbers.results == {1: (1, 2), 2: (3, 2)}
    assert [seqs(waiter.handed_leases()) for waiter in waiters] == [[1], [2, 3]]
    assert seqs(engine.claim(group, 9)) == [4]


def test_batch_is_assigned_to_waiters_in_order(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    waiters = [wait(engine, group, limit) for limit in (2, 1, 4, 1)]
    engine.put_many(queue, [b"body"] * 5)
    assert [seqs(waiter.handed_leases()) for waiter in waiters] == [[1, 2], [3], [4, 5], []]
    assert len(group.waiters) == 1
    engine.put_many(queue, [b"body"] * 3)
    assert seqs(waiters[3].handed_leases()) == [6]
    assert seqs(engine.claim(group, 9)) == [7, 8]


def test_large_body_is_recorded_for_later_claims(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    waiter = wait(engine, group)
    engine.put(queue, b"x" * 100_000)
    assert len(waiter.handed_leases()) == 1
    assert queue.has_large_bodies


def test_session_of_each_waiter_is_recorded(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    waiters = [wait(engine, group, 1, session) for session in (7, 7, 8)]
    engine.put_many(queue, [b"body"] * 3)
    rows = [engine.store.deliveries(seq)[0] for seq in (1, 2, 3)]
    assert [row.session for row in rows] == [7, 7, 8]
    assert [row.counter for row in rows] == [waiter.handoff[0].counter for waiter in waiters]


def test_other_groups_still_get_every_message(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    idle, busy = engine.group(queue, "idle", "end"), engine.group(queue, "busy", "end")
    waiters = [wait(engine, group), wait(engine, busy, 3)]
    engine.put_many(queue, [b"a", b"b"])
    assert [seqs(waiter.handed_leases()) for waiter in waiters] == [[1], [1, 2]]
    assert seqs(engine.claim(group, 9)) == [2]
    assert seqs(engine.claim(idle, 9)) == [1, 2]
    assert engine.claim(busy, 9) == []
    for member in (group, idle, busy):
        engine.ack(*list(member.leases.values()))
    assert queue.stored == 0


def test_handoff_does_not_overtake_a_ready_message(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    engine.put(queue, b"first")
    (lease,) = engine.claim(group)
    first, second = wait(engine, group), wait(engine, group)
    engine.release([lease])  # wakes the first waiter, which has not claimed yet
    engine.put(queue, b"second")
    assert [waiter.handed_leases() for waiter in (first, second)] == [[], []]
    assert [waiter.wait(0) for waiter in (first, second)] == [True, True]
    assert seqs(engine.claim(group, 9)) == [1, 2]


def test_paused_queue_has_no_handoff(engine: Engine, queue: QueueState, group: GroupState) -> None:
    engine.pause(queue)
    waiter = wait(engine, group)
    engine.put(queue, b"body")
    assert waiter.handed_leases() == []
    engine.pause(queue, paused=False)
    assert seqs(engine.claim(group)) == [1]


def test_the_most_urgent_of_a_batch_is_handed_over(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    waiter = wait(engine, group, 2)
    drafts = [draft(b"a"), draft(b"b", priority=3, max_attempts=2), draft(b"c", priority=9)]
    engine.put_drafts(queue, drafts)
    urgent, second = waiter.handed_leases()
    assert seqs([urgent, second]) == [3, 2]
    assert [lease.max_attempts for lease in (urgent, second)] == [group.max_attempts, 2]
    assert urgent.message == engine.store.messages([3])[0]
    engine.settle([(urgent, Nack()), (second, Nack())])
    assert [(lease.seq, lease.attempt) for lease in engine.claim(group, 9)] == [
        (3, 2),
        (2, 2),
        (1, 1),
    ]


def test_a_delayed_message_is_not_handed_over(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    waiter = wait(engine, group)
    engine.put_drafts(
        queue, [draft(b"later", available_at_ms=engine.now_ms() + 1000), draft(b"now")]
    )
    assert seqs(waiter.handed_leases()) == [2]
    clock.advance(1)
    assert seqs(engine.claim(group, 9)) == [1]


def test_one_message_per_ordering_key_is_handed_off(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    waiter = wait(engine, group, 9)
    engine.put_drafts(queue, [draft(b"a", ordering_key="k"), draft(b"b", ordering_key="k")])
    (first,) = waiter.handed_leases()
    other = wait(engine, group)
    engine.put_drafts(queue, [draft(b"c", ordering_key="k"), draft(b"d", ordering_key="m")])
    assert seqs(other.handed_leases()) == [4]
    assert engine.claim(group, 9) == []
    engine.ack(first)
    assert seqs(engine.claim(group, 9)) == [2]


def test_concurrent_puts_with_one_key_are_not_both_handed_off(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    waiters = [wait(engine, group), wait(engine, group)]
    puts = [rows(engine, queue, draft(body, ordering_key="k")) for body in (b"a", b"b")]
    commit_together(engine, *puts)
    assert [seqs(waiter.handed_leases()) for waiter in waiters] == [[1], []]
    assert engine.claim(group, 9) == []
    engine.ack(*waiters[0].handed_leases())
    assert seqs(engine.claim(group, 9)) == [2]


def test_handoff_does_not_overtake_an_earlier_put_in_the_commit(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    waiter = wait(engine, group)
    late = draft(b"late", expires_at_ms=engine.now_ms())
    commit_together(engine, rows(engine, queue, late), plain(engine, queue, b"after it"))
    assert waiter.handed_leases() == []
    assert waiter.wait(0)
    assert seqs(engine.claim(group, 9)) == [2]
    assert queue.dead == 1


def test_a_duplicate_leaves_the_waiter_waiting(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    waiter = wait(engine, group)
    engine.put_drafts(queue, [draft(b"a", dedup_key="d")])
    assert seqs(waiter.handed_leases()) == [1]
    other = wait(engine, group)
    (receipt,) = engine.put_drafts(queue, [draft(b"a", dedup_key="d")])
    assert receipt.duplicate
    assert not other.wait(0)
    assert len(group.waiters) == 1
    engine.put(queue, b"b")
    assert seqs(other.handed_leases()) == [2]


def test_handoff_does_not_overtake_a_suspect(tmp_path) -> None:
    path = tmp_path / "crashed.db"
    engine = open_engine(path, maintenance=False)
    queue = engine.queue("orders")
    engine.put(queue, b"killer")
    engine.claim(engine.group(queue))
    engine.store.close(clean=False)
    with open_engine(path, maintenance=False) as engine:
        queue = engine.queue("orders", QueuePolicy(max_crashes=2))
        group = engine.group(queue)
        (suspect,) = engine.claim(group, 9)  # its final attempt runs alone
        waiter = wait(engine, group)
        seq = engine.put(queue, b"body")
        assert waiter.handed_leases() == []
        engine.ack(suspect)
        assert seqs(engine.claim(group, 9)) == [seq]


def test_bounded_queue_hands_off(engine: Engine) -> None:
    queue = engine.queue("small", QueuePolicy(max_length=2, when_full="reject"))
    group = engine.group(queue)
    waiter = wait(engine, group)
    engine.put(queue, b"a")
    assert seqs(waiter.handed_leases()) == [1]
    assert queue.reserved == 0


def test_handoff_reaches_every_queue_and_consumer(engine: Engine) -> None:
    states = [engine.queue(f"q{number}") for number in range(3)]
    groups = [engine.group(queue) for queue in states]
    served: dict[tuple[int, int], int] = {}
    waiters = {
        (one, number): wait(engine, group)
        for one, group in enumerate(groups)
        for number in range(2)
    }
    for lap in range(12):
        for one, queue in enumerate(states):
            engine.put(queue, b"%d" % lap)
            for number in range(2):
                leases = waiters[one, number].handed_leases()
                if leases:
                    served[one, number] = served.get((one, number), 0) + 1
                    engine.settle([(lease, ACK) for lease in leases])
                    waiters[one, number] = wait(engine, groups[one])
    assert served == dict.fromkeys(waiters, 6)


def test_abandoned_handoff_is_released_without_an_attempt(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    leaving, staying = wait(engine, group), wait(engine, group)
    seq = engine.put(queue, b"body")
    assert seqs(leaving.handed_leases()) == [seq]
    abandon_wait(engine, group.waiters, leaving)
    assert staying.wait(TIMEOUT_S)  # the release wakes the next one
    (lease,) = engine.claim(group)
    assert (lease.seq, lease.attempt) == (seq, 1)
    assert leaving.handoff == ()


def test_handoff_that_races_with_the_timeout_is_returned(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    class Late(Waiter):
        def wait(self, timeout: float | None = None) -> bool:
            engine.put(queue, b"body")
            super().reset()
            return False  # timed out

    (lease,) = engine.wait_claim(group, 1, TIMEOUT_S, waiter=Late())
    assert (lease.seq, lease.attempt) == (1, 1)
    assert not group.waiters


def test_cancelled_waiter_returns_its_handoff(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    class Cancelled(Waiter):
        def wait(self, timeout: float | None = None) -> bool:
            engine.put(queue, b"body")
            engine.cancel_wait(self)
            return super().wait(timeout)

    waiter = Cancelled()
    assert seqs(engine.wait_claim(group, 1, TIMEOUT_S, waiter=waiter)) == [1]
    assert engine.wait_claim(group, 1, TIMEOUT_S, waiter=waiter) == []


def test_failed_commit_creates_neither_message_nor_lease(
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


def test_failed_group_commit_retries_each_put_with_its_waiter(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    waiters = [wait(engine, group) for _ in range(2)]
    wrong = plain(engine, queue, b"wrong")
    wrong._op.items[1] = object()
    commit_together(engine, plain(engine, queue, b"a"), wrong, plain(engine, queue, b"b"))
    assert wrong.error is not None
    bodies = [lease.message.body for waiter in waiters for lease in waiter.handed_leases()]
    assert bodies == [b"a", b"b"]


def test_release_in_the_same_commit_still_wakes_a_waiter(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    engine.put(queue, b"first")
    held = engine.claim(group)
    first, second = wait(engine, group), wait(engine, group)
    commit_together(engine, ReleaseTask(engine, group, held), plain(engine, queue, b"second"))
    assert seqs(first.handed_leases()) == [2]
    assert second.wait(0)
    assert seqs(engine.claim(group)) == [1]


def test_mutable_body_is_copied(engine: Engine, queue: QueueState, group: GroupState) -> None:
    waiter = wait(engine, group)
    body = bytearray(b"body")
    engine.put(queue, body)
    body[:] = b"else"
    (lease,) = waiter.handed_leases()
    assert lease.message.body == b"body"
    assert checksum(None, lease.message.body) == lease.message.crc


@pytest.mark.parametrize("reads", range(4))
def test_abandoning_a_claim_while_it_is_applied_causes_no_error(
    engine: Engine, group: GroupState, reads: int
) -> None:
    engine.claim(group)
    waiter = Waiter()
    leaving = with_attribute_race(ClaimTask, "waiter", reads)(
        engine, group, 1, LEASE_S, engine.session, waiter=waiter
    )
    beside = plain(engine, engine.queue("other"), b"beside")
    commit_together(engine, leaving, beside)
    assert (leaving.error, beside.error) == (None, None)
    assert leaving.enqueued == (group.waiters.first() is waiter)
