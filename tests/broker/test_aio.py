"""Async puts are batched, and each receives its own result."""

from __future__ import annotations

import asyncio
import dataclasses
import gc
from weakref import ref

import pytest

from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.errors import LimitExceeded, QueueFull, StoreClosed
from embedq.limits import LIMITS
from embedq.message import Draft
from embedq.policy import QueuePolicy


@pytest.fixture
def engine(tmp_path):
    limits = dataclasses.replace(LIMITS, batch_messages=40, body_bytes=100)
    with open_engine(tmp_path / "q.db", limits=limits, maintenance=False) as opened:
        yield opened


def test_each_coroutine_gets_the_seq_of_its_own_message(engine: Engine) -> None:
    queues = [engine.queue("a"), engine.queue("b")]

    async def put(number: int) -> tuple[int, int]:
        return number, await engine.aput(queues[number % 2], b"%d" % number, number % 3)

    async def main() -> list[tuple[int, int]]:
        return await asyncio.gather(*[put(number) for number in range(200)])

    commits = engine.writer.commits
    answers = asyncio.run(main())
    assert engine.writer.commits - commits <= 12
    found = {m.seq: m for queue in queues for m in engine.peek(queue, 999)}
    for number, seq in answers:
        message = found[seq]
        assert (message.body, message.kind) == (b"%d" % number, number % 3)
        assert message.queue == queues[number % 2].id
    assert [queue.stored for queue in queues] == [100, 100]


def test_put_order_is_preserved(engine: Engine) -> None:
    queue = engine.queue("a")

    async def main() -> None:
        await asyncio.gather(*[engine.aput(queue, b"%d" % number) for number in range(100)])

    asyncio.run(main())
    assert [m.body for m in engine.peek(queue, 999)] == [b"%d" % n for n in range(100)]


def test_error_reaches_only_the_failing_put(engine: Engine) -> None:
    queue = engine.queue("a")
    small = engine.queue("small", QueuePolicy(max_length=1, when_full="reject"))

    async def main() -> list[object]:
        calls = [(queue, b"x" * 101), (queue, b"x"), (small, b"x"), (small, b"y")]
        return list(
            await asyncio.gather(
                *[engine.aput(where, body) for where, body in calls], return_exceptions=True
            )
        )

    large, good, first, second = asyncio.run(main())
    assert isinstance(large, LimitExceeded)
    assert isinstance(good, int)
    assert isinstance(first, int)
    assert isinstance(second, QueueFull)


def test_closed_store_fails_all_puts(engine: Engine) -> None:
    queue = engine.queue("a")

    async def main() -> list[object]:
        await engine.aput(queue, b"x")
        engine.close()
        puts = [engine.aput(queue, b"x") for _ in range(3)]
        return list(await asyncio.gather(*puts, return_exceptions=True))

    assert [type(error) for error in asyncio.run(main())] == [StoreClosed] * 3


def test_a_cancelled_put_disturbs_no_other(engine: Engine) -> None:
    queue = engine.queue("a")

    async def main() -> None:
        tasks = [asyncio.ensure_future(engine.aput(queue, b"x")) for _ in range(10)]
        await asyncio.wait(tasks, timeout=0)
        tasks[3].cancel()
        done = await asyncio.gather(*tasks, return_exceptions=True)
        assert isinstance(done[3], asyncio.CancelledError)
        assert len({seq for seq in done if isinstance(seq, int)}) == 9

    asyncio.run(main())
    assert queue.stored >= 9


def test_one_engine_serves_one_loop_after_the_other(engine: Engine) -> None:
    queue = engine.queue("a")

    async def main() -> int:
        return await engine.aput(queue, b"x")

    assert [asyncio.run(main()) for _ in range(3)] == [1, 2, 3]


def test_closed_loops_are_garbage_collected(engine: Engine) -> None:
    queue = engine.queue("a")
    group = engine.group(queue)

    async def main() -> ref[asyncio.AbstractEventLoop]:
        await engine.aput(queue, b"x")
        await engine.aput_drafts(queue, [Draft(b"y", priority=3)])
        assert await engine.await_claim(group, timeout=60)
        return ref(asyncio.get_running_loop())

    loops = [asyncio.run(main()) for _ in range(4)]
    gc.collect()
    # The writer thread may still reference its last task.
    assert [each() for each in loops[:-1]] == [None] * 3
