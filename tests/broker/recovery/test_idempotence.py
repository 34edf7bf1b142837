"""Idempotent puts store their results in the same commit as their messages."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator

import pytest

from embedq import QueuePolicy
from embedq.broker.aio import LoopWaiter, aput_idempotent
from embedq.broker.core import ExclusiveOpsTask
from embedq.broker.engine import Engine
from embedq.broker.puts.encoding import plain_row
from embedq.broker.recovery.idempotence import IdempotentPuts, RequestLog
from embedq.errors import LimitExceeded, QueueFull, StoreFull
from embedq.limits import Limits
from embedq.storage.memory import MemoryStore
from embedq.storage.ops import OpenSession, PutResult, decode_put_results

TOKEN = bytes(range(16))


@pytest.fixture
def engine() -> Iterator[Engine]:
    with Engine(MemoryStore(), limits=Limits(batch_messages=5)) as opened:
        yield opened


def opened_session(engine: Engine, token: bytes = TOKEN) -> OpenSession:
    op = OpenSession("client", 1, token)
    engine.writer.run(ExclusiveOpsTask([op]))
    return op


def stored_results(engine: Engine, token: bytes = TOKEN) -> dict[int, PutResult]:
    return decode_put_results(opened_session(engine, token).requests)


def test_puts_of_many_sessions_share_a_commit_and_know_their_seqs(engine: Engine) -> None:
    queue, other = engine.queue("q"), engine.queue("other")
    one = RequestLog(opened_session(engine).id)
    two = RequestLog(opened_session(engine, bytes(16)).id)
    commits = engine.writer.commits
    puts = IdempotentPuts(engine)
    puts.add(one, 1, queue, 0, [b"a"])
    puts.add(two, 1, queue, 0, [b"b", b"c"])
    puts.add(one, 2, other, 0, [b"d"])
    puts.add(one, 3, queue, 7, [b"e"])
    puts.add(two, 2, queue, 0, [])
    engine.writer.run(puts)
    assert engine.writer.commits == commits + 1
    first = puts.first_seqs()
    bodies = {m.seq: (m.body, m.kind) for m in engine.peek(queue) + engine.peek(other)}
    assert [bodies[seq] for seq in first[:4]] == [(b"a", 0), (b"b", 0), (b"d", 0), (b"e", 7)]
    assert bodies[first[1] + 1] == (b"c", 0)
    assert one.results == {1: (first[0], 1), 2: (first[2], 1), 3: (first[3], 1)}
    assert stored_results(engine) == one.results
    assert stored_results(engine, bytes(16)) == two.results == {1: (first[1], 2), 2: (0, 0)}
    assert (queue.stored, other.stored) == (4, 1)


def test_two_tasks_of_one_session_in_one_commit_are_both_remembered(engine: Engine) -> None:
    queue = engine.queue("q")
    numbers = RequestLog(opened_session(engine).id)
    tasks = []
    commits = engine.writer.commits
    for n in (1, 2):
        puts = IdempotentPuts(engine)
        puts.add(numbers, n, queue, 0, [b"%d" % n])
        tasks.append(puts)
    committed = threading.Event()
    with engine.writer.lock:  # forces both into one commit
        for task in tasks:
            engine.writer.send(task, committed.set)
    assert committed.wait(60)
    assert engine.writer.commits == commits + 1
    assert set(numbers.results) == {1, 2}
    assert stored_results(engine) == numbers.results


def test_confirmed_results_are_discarded(engine: Engine) -> None:
    queue = engine.queue("q")
    numbers = RequestLog(opened_session(engine).id)
    for n in range(1, 6):
        numbers.confirm(n - 2)
        puts = IdempotentPuts(engine)
        puts.add(numbers, n, queue, 0, [b"x"])
        engine.writer.run(puts)
        assert set(stored_results(engine)) == set(numbers.results) == {n - 1, n} - {0}
    numbers.confirm(2)  # an older confirmation has no effect
    assert set(numbers.results) == {4, 5}


def test_a_put_that_failed_is_not_remembered(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = engine.queue("q")
    numbers = RequestLog(opened_session(engine).id)
    commit = engine.store.commit

    def full(_: object) -> None:
        raise StoreFull("no room")

    puts = IdempotentPuts(engine)
    puts.add(numbers, 1, queue, 0, [b"x"])
    monkeypatch.setattr(engine.store, "commit", full)
    with pytest.raises(StoreFull):
        engine.writer.run(puts)
    monkeypatch.setattr(engine.store, "commit", commit)
    assert numbers.results == {}
    again = IdempotentPuts(engine)
    again.add(numbers, 2, queue, 0, [b"y"])
    engine.writer.run(again)
    assert set(stored_results(engine)) == {2}


def test_a_batch_that_is_too_large_is_refused_before_the_others_are_touched(
    engine: Engine,
) -> None:
    queue = engine.queue("q")
    numbers = RequestLog(opened_session(engine).id)
    puts = IdempotentPuts(engine)
    puts.add(numbers, 1, queue, 0, [b"x"])
    with pytest.raises(LimitExceeded):
        puts.add(numbers, 2, queue, 0, [b"x"] * 6)
    engine.writer.run(puts)
    assert set(numbers.results) == {1}


async def put_rows(
    engine: Engine, numbers: RequestLog, n: int, *bodies: bytes, timeout: float
) -> object:
    rows = [plain_row(0, body) for body in bodies]
    return await aput_idempotent(
        engine,
        engine.queues["q"],
        rows,
        numbers=numbers,
        n=n,
        timeout=timeout,
        waiter=LoopWaiter(),
    )


def test_blocked_put_records_its_result_once_stored(engine: Engine) -> None:
    queue = engine.queue("q", QueuePolicy(max_length=2))
    group = engine.group(queue)
    numbers = RequestLog(opened_session(engine).id)

    async def run() -> None:
        await put_rows(engine, numbers, 1, b"a", b"b", timeout=0)
        with pytest.raises(QueueFull):
            await put_rows(engine, numbers, 2, b"c", timeout=0)
        with pytest.raises(QueueFull):
            await put_rows(engine, numbers, 2, b"c", timeout=0.05)
        with pytest.raises(QueueFull, match="exceeds max_length"):
            await put_rows(engine, numbers, 2, b"c", b"d", b"e", timeout=1)
        assert set(stored_results(engine)) == {1}
        waits = asyncio.create_task(put_rows(engine, numbers, 3, b"c", timeout=60))
        while not queue.blocked_puts:  # noqa: ASYNC110
            await asyncio.sleep(0)
        engine.ack(*engine.claim(group))
        assert await waits == ([3], [])

    asyncio.run(run())
    assert stored_results(engine) == {1: ([1, 2], []), 3: ([3], [])}


def test_put_drops_the_oldest_messages(engine: Engine) -> None:
    queue = engine.queue("q", QueuePolicy(max_length=2, when_full="drop_oldest"))
    numbers = RequestLog(opened_session(engine).id)
    for n in range(1, 4):
        asyncio.run(put_rows(engine, numbers, n, b"%d" % n, timeout=0))
    assert [m.body for m in engine.peek(queue)] == [b"2", b"3"]
    assert set(stored_results(engine)) == {1, 2, 3}


def test_cancelled_put_passes_its_turn_to_the_next(engine: Engine) -> None:
    queue = engine.queue("q", QueuePolicy(max_length=1))
    numbers = RequestLog(opened_session(engine).id)
    first = engine.put(queue, b"first")

    async def main() -> None:
        waiters = [LoopWaiter() for _ in range(4)]
        puts = []
        for n, each in enumerate(waiters, 1):
            rows = [plain_row(0, b"%d" % n)]
            put = aput_idempotent(
                engine, queue, rows, numbers=numbers, n=n, timeout=None, waiter=each
            )
            puts.append(asyncio.create_task(put))
            while len(queue.blocked_puts) < n:  # noqa: ASYNC110
                await asyncio.sleep(0.001)
        engine.cancel_wait(waiters[0])  # while it waits
        with pytest.raises(QueueFull):
            await asyncio.wait_for(puts[0], 20)
        with engine.writer.lock:
            assert len(queue.blocked_puts) == 3
        with engine.writer.lock:  # cancel it after the wakeup, before it resumes
            queue.blocked_puts.wake()
            waiters[1].cancelled = True
        with pytest.raises(QueueFull):
            await asyncio.wait_for(puts[1], 20)
        engine.cancel(queue, first)
        assert (await asyncio.wait_for(puts[2], 20))[0] == [first + 1]
        engine.cancel_wait(waiters[3])
        with pytest.raises(QueueFull):
            await asyncio.wait_for(puts[3], 20)

    asyncio.run(main())
    assert [message.body for message in engine.peek(queue)] == [b"3"]
    assert len(queue.blocked_puts) == 0
    assert sorted(numbers.results) == [3]
