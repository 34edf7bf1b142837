"""A queue with `max_length` blocks, refuses or drops when it is full."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from msgspec.structs import replace

from embedq.broker.aio import LoopWaiter, aput_drafts, aput_idempotent
from embedq.broker.claims.claim import ClaimTask
from embedq.broker.core import ExclusiveOpsTask
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.puts.encoding import plain_row
from embedq.broker.puts.put import BoundedPut, PutRequest, put_bounded, queue_length
from embedq.broker.recovery.idempotence import RequestLog
from embedq.broker.state import QueueState, Waiter
from embedq.errors import QueueFull
from embedq.message import draft
from embedq.policy import QueuePolicy
from embedq.storage.ops import OpenSession, PutRows
from tests.attribute_race import with_attribute_race
from tests.broker.support import TIMEOUT_S, commit_together, plain
from tests.polling import wait_until


def bounded(engine: Engine, when_full: str, limit: int = 3, **more: object) -> QueueState:
    policy = QueuePolicy(max_length=limit).changed(when_full=when_full, **more)
    return engine.queue("orders", policy)


def test_a_full_queue_refuses(engine: Engine) -> None:
    queue = bounded(engine, "reject")
    for _ in range(3):
        engine.put(queue, b"x")
    with pytest.raises(QueueFull, match="max_length=3"):
        engine.put(queue, b"x")
    with pytest.raises(QueueFull):
        engine.put_drafts(queue, [draft(b"x", priority=1)])
    with pytest.raises(QueueFull):
        engine.put_many(queue, [b"x"])
    assert queue.stored == 3
    engine.ack(*engine.claim(engine.group(queue)))
    assert engine.put(queue, b"x") == 4


def test_a_batch_that_never_fits_is_refused_at_once(engine: Engine) -> None:
    queue = bounded(engine, "block")
    with pytest.raises(QueueFull, match="exceeds max_length"):
        engine.put_many(queue, [b"x"] * 4)


def test_full_queue_drops_its_oldest_unleased_messages(engine: Engine) -> None:
    queue = bounded(engine, "drop_oldest")
    group = engine.group(queue)
    engine.put_many(queue, [b"1", b"2", b"3"])
    (lease,) = engine.claim(group)
    engine.put_many(queue, [b"4", b"5"])
    assert queue.stored == 3
    assert [message.body for message in engine.peek(queue)] == [b"1", b"4", b"5"]
    engine.ack(lease)
    assert [each.message.body for each in engine.claim(group, 9)] == [b"4", b"5"]
    assert engine.events.count("dropped", "orders") == 2


def test_retained_messages_do_not_count_toward_the_length(engine: Engine) -> None:
    queue = bounded(engine, "reject", retain_ms=1000_000)
    group = engine.group(queue)
    for _ in range(5):
        engine.put_many(queue, [b"x"] * 3)
        engine.ack(*engine.claim(group, 3))
    assert (queue.stored, queue_length(queue)) == (15, 0)
    engine.put_many(queue, [b"x"] * 3)
    engine.queue("orders", queue.policy.changed(when_full="drop_oldest"))
    engine.put(queue, b"last")
    assert (queue.stored, queue_length(queue)) == (18, 3)
    assert [each.message.body for each in engine.claim(group, 9)] == [b"x", b"x", b"last"]


def test_blocked_puts_proceed_in_order(engine: Engine) -> None:
    queue = bounded(engine, "block", 1)
    group = engine.group(queue)
    engine.put(queue, b"0")
    threads = []
    for number in range(3):
        thread = threading.Thread(
            target=engine.put, args=(queue, b"%d" % (number + 1)), daemon=True
        )
        thread.start()
        threads.append(thread)
        pause = threading.Event()
        while len(queue.blocked_puts) < number + 1:
            pause.wait(0.002)
    seen = []
    for number in range(4):
        (lease,) = engine.claim(group)
        seen.append(lease.message.body)
        engine.ack(lease)
        for thread in threads[number : number + 1]:
            thread.join(TIMEOUT_S)
            assert not thread.is_alive()
    assert seen == [b"0", b"1", b"2", b"3"]


def test_blocked_put_times_out(engine: Engine) -> None:
    queue = bounded(engine, "block", 1)
    engine.put(queue, b"x")
    for timeout in (0, 0.01):
        with pytest.raises(QueueFull):
            put_bounded(engine, queue, [draft(b"x")], timeout)
        with pytest.raises(QueueFull):
            asyncio.run(aput_drafts(engine, queue, [draft(b"x")], timeout))
    assert not queue.blocked_puts


@pytest.mark.parametrize("how", ["cancel", "more room"])
def test_other_ways_of_freeing_capacity_unblock_a_put(engine: Engine, how: str) -> None:
    queue = bounded(engine, "block", 1)
    first = engine.put(queue, b"x")

    async def main() -> int:
        put = asyncio.create_task(aput_drafts(engine, queue, [draft(b"y")]))
        while not queue.blocked_puts:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        if how == "more room":
            engine.queue("orders", queue.policy.changed(max_length=2))
        else:
            engine.cancel(queue, first)
        (receipt,) = await asyncio.wait_for(put, TIMEOUT_S)
        return receipt.seq

    assert asyncio.run(main()) == 2


def test_cancelled_put_leaves_the_capacity_to_the_next(engine: Engine) -> None:
    queue = bounded(engine, "block", 1)
    group = engine.group(queue)

    async def main() -> None:
        engine.put(queue, b"x")
        for _ in range(10):
            first = asyncio.create_task(aput_drafts(engine, queue, [draft(b"1")]))
            second = asyncio.create_task(aput_drafts(engine, queue, [draft(b"2")]))
            while len(queue.blocked_puts) < 2:  # noqa: ASYNC110
                await asyncio.sleep(0.001)
            engine.ack(*engine.claim(group))
            first.cancel()
            await asyncio.wait([first])
            await asyncio.wait_for(second, TIMEOUT_S)

    asyncio.run(main())
    assert queue.stored == 1


@pytest.mark.parametrize("numbered", [False, True])
def test_put_cancelled_during_its_commit_is_not_enqueued(
    engine: Engine,
    numbered: bool,  # noqa: FBT001
) -> None:
    queue = bounded(engine, "block", 1)
    group = engine.group(queue)
    session = OpenSession("client", 1, bytes(16))
    engine.writer.run(ExclusiveOpsTask([session]))
    numbers, rows = RequestLog(session.id), [plain_row(0, b"late")]

    async def put(n: int) -> None:
        if numbered:
            waiter = LoopWaiter()
            await aput_idempotent(
                engine, queue, rows, numbers=numbers, n=n, timeout=None, waiter=waiter
            )
        else:
            await aput_drafts(engine, queue, [draft(b"late")])

    async def main() -> None:
        engine.put(queue, b"x")
        for n in range(1, 200):
            late = asyncio.create_task(put(n))
            for _ in range(n % 4):
                await asyncio.sleep(0)
            late.cancel()
            await asyncio.wait([late])
        last = asyncio.create_task(aput_drafts(engine, queue, [draft(b"last")]))
        while not queue.blocked_puts:  # noqa: ASYNC110
            await asyncio.sleep(0.001)
        engine.ack(*engine.claim(group))
        await asyncio.wait_for(last, TIMEOUT_S)

    asyncio.run(main())
    assert len(queue.blocked_puts) == 0


@pytest.mark.parametrize("reads", range(3))
def test_abandoning_a_put_while_it_is_applied_causes_no_error(engine: Engine, reads: int) -> None:
    queue, other = bounded(engine, "block", 1), engine.queue("other")
    engine.put(queue, b"x")
    kind = with_attribute_race(BoundedPut, "waiter", reads)
    waiter = Waiter()
    late = kind(engine, queue, [plain_row(0, b"late")], engine.now_ms(), waiter)
    beside = plain(engine, other, b"beside")
    commit_together(engine, late, beside)
    assert (late.error, beside.error) == (None, None)
    assert other.stored == 1
    assert late.enqueued == (reads > 0)
    engine.cancel(queue, 1)
    assert waiter.woken == late.enqueued


def test_max_length_holds_under_concurrent_puts(tmp_path) -> None:
    with open_engine(tmp_path / "q.db") as engine:
        queue = bounded(engine, "reject", 50)
        refused = []

        def put() -> None:
            for _ in range(25):
                try:
                    engine.put(queue, b"x")
                except QueueFull:
                    refused.append(1)

        threads = [threading.Thread(target=put) for _ in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(60)
        assert queue.stored == 50
        assert len(refused) == 150
        assert queue.reserved == 0


def crashed(path: Path, when_full: str) -> Engine:
    """Return an engine after a crash, with one message but a saved count of three."""
    with open_engine(path, maintenance=False) as engine:
        queue = bounded(engine, when_full)
        engine.group(queue)
        engine.put_many(queue, [b"1", b"2", b"3"])
    engine = open_engine(path, maintenance=False)
    queue = engine.existing_queue("orders")
    engine.ack(*engine.claim(engine.group(queue), 3))
    engine.put(queue, b"4")
    engine.store.close(clean=False)
    return open_engine(path, maintenance=False)


@pytest.mark.parametrize("when_full", ["reject", "drop_oldest"])
def test_outdated_counts_do_not_affect_a_put(tmp_path: Path, when_full: str) -> None:
    with crashed(tmp_path / "q.db", when_full) as engine:
        queue = engine.existing_queue("orders")
        engine.put(queue, b"5")
        assert [message.body for message in engine.peek(queue)] == [b"4", b"5"]


@pytest.mark.parametrize("when_full", ["reject", "drop_oldest"])
def test_outdated_counts_do_not_affect_an_async_put(tmp_path: Path, when_full: str) -> None:
    with crashed(tmp_path / "q.db", when_full) as engine:
        queue = engine.existing_queue("orders")
        asyncio.run(aput_drafts(engine, queue, [draft(b"5")]))
        assert [message.body for message in engine.peek(queue)] == [b"4", b"5"]


@pytest.mark.parametrize("when_full", ["reject", "drop_oldest"])
def test_outdated_counts_do_not_affect_an_idempotent_put(tmp_path: Path, when_full: str) -> None:
    with crashed(tmp_path / "q.db", when_full) as engine:
        queue = engine.existing_queue("orders")
        session = OpenSession("client", 1, bytes(16))
        engine.writer.run(ExclusiveOpsTask([session]))
        rows = [plain_row(0, b"5")]
        put = aput_idempotent(engine, queue, rows, numbers=RequestLog(session.id), n=1, timeout=0)
        asyncio.run(put)
        assert [message.body for message in engine.peek(queue)] == [b"4", b"5"]


@pytest.mark.parametrize("when_full", ["block", "reject", "drop_oldest"])
def test_a_duplicate_needs_no_capacity(engine: Engine, when_full: str) -> None:
    queue, other = bounded(engine, when_full, 2), engine.queue("other")
    keyed = draft(b"x", dedup_key="k")
    first, _ = engine.put_drafts(queue, [keyed, draft(b"y")])
    [repeat] = engine.put_drafts(queue, [keyed], 0)
    batched, _ = engine.put_batches([(queue, [keyed]), (other, [draft(b"z")])], 0)
    assert [(x.seq, x.duplicate) for x in (repeat, batched)] == [(first.seq, True)] * 2
    assert (queue_length(queue), queue_length(other), queue.reserved) == (2, 1, 0)


def test_a_duplicate_makes_no_capacity_for_other_messages(engine: Engine) -> None:
    queue = bounded(engine, "reject", 2)
    keyed, expired = draft(b"x", dedup_key="k"), draft(b"x", dedup_key="e", dedup_window_ms=0)
    engine.put_drafts(queue, [keyed, expired])
    for drafts in ([keyed, draft(b"y")], [draft(b"y", dedup_key="new")], [expired]):
        with pytest.raises(QueueFull):
            engine.put_drafts(queue, drafts)
    assert queue_length(queue) == 2


@pytest.mark.parametrize("is_held_first", [True, False])
def test_a_put_to_several_queues_is_atomic_while_a_key_changes_hands(
    engine: Engine, monkeypatch: pytest.MonkeyPatch, *, is_held_first: bool
) -> None:
    """A prefetched job releases its unique key without the writer lock."""
    queue, other = bounded(engine, "reject", 1), engine.queue("other")
    engine.put(queue, b"x")
    held = iter([is_held_first, not is_held_first])
    monkeypatch.setattr(PutRows, "count_held", lambda *_: next(held))
    batches = [(queue, [draft(b"y", dedup_key="k")]), (other, [draft(b"z")])]
    if is_held_first:
        assert len(engine.put_batches(batches, 0)) == 2
    else:
        with pytest.raises(QueueFull):
            engine.put_batches(batches, 0)
    assert (queue.stored, other.stored) == ((2, 1) if is_held_first else (1, 0))
    assert queue.reserved == 0


def test_a_blocked_duplicate_passes_the_free_space_on(engine: Engine) -> None:
    queue = bounded(engine, "block", 1)
    group = engine.group(queue)
    engine.put(queue, b"x")
    with ThreadPoolExecutor(3) as pool:
        puts = []
        for key in "aab":
            drafts = [draft(key.encode(), dedup_key=key)]
            puts.append(pool.submit(engine.put_drafts, queue, drafts, 2 * TIMEOUT_S))
            wait_until(lambda: len(queue.blocked_puts) == len(puts))
        for put in puts[:2]:
            engine.ack(*engine.claim(group))
            put.result(TIMEOUT_S)
        puts[2].result(TIMEOUT_S)
    assert [message.body for message in engine.peek(queue)] == [b"b"]


def unique_put(engine: Engine, queue: QueueState, **fields: object) -> BoundedPut:
    call = replace(draft(b"x"), unique_key="a", **fields)
    return PutRequest.from_drafts(engine, queue, [call], 0).next_task(None)


@pytest.mark.parametrize("order", [1, -1], ids=["claim first", "put first"])
@pytest.mark.parametrize("max_delay_ms", [None, 1000])
def test_max_length_holds_while_the_holder_of_a_key_starts(engine: Engine, order, max_delay_ms):
    queue = bounded(engine, "reject", 1)
    group = engine.group(queue)
    assert not engine.claim(group)  # loads the ready index
    claim = ClaimTask(engine, group, 1, 30.0, engine.session)
    fields = {"unique_until_start": True, "max_delay_ms": max_delay_ms}
    engine.writer.run(unique_put(engine, queue, **fields))
    put = unique_put(engine, queue, **fields)
    commit_together(engine, *[claim, put][::order])
    assert (len(claim.leases), queue_length(queue), put.full) == (1, 1, order == 1)


def test_concurrent_puts_share_a_commit(engine: Engine) -> None:
    queue = bounded(engine, "reject")
    requests = [PutRequest.from_drafts(engine, queue, [draft(b"x")], 0) for _ in range(3)]
    before = engine.writer.commits
    commit_together(engine, *[request.next_task(None) for request in requests])
    assert (queue_length(queue), engine.writer.commits - before) == (3, 1)


def test_max_length_holds_while_a_prefetched_holder_finishes(engine: Engine, monkeypatch):
    queue = bounded(engine, "reject", 1)
    engine.writer.run(unique_put(engine, queue))
    (lease,) = engine.claim(engine.group(queue))
    states = iter([{lease.seq: False}, {lease.seq: True}])
    monkeypatch.setattr(type(engine.prefetched), "has_finished", lambda *_: next(states))
    engine.writer.run(put := unique_put(engine, queue))
    assert (queue_length(queue), put.op.seqs) == (1, [lease.seq])
