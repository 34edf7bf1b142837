"""Waiting claims are woken in order by every event that makes a message ready."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Sequence
from pathlib import Path
from zlib import crc32

import pytest

from embedq.broker.claims.claim import ClaimRequest, ClaimTask
from embedq.broker.core import CompositeTask
from embedq.broker.dispositions import ACK, Nack
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.puts.encoding import row_from_draft
from embedq.broker.puts.put import PlainPut, RowsPut
from embedq.broker.queues.group_removal import remove_group
from embedq.broker.state import GroupState, Lease, QueueState, Waiter, Waiters
from embedq.clock import VirtualClock
from embedq.errors import GroupNotFound, StoreClosed
from embedq.message import draft
from embedq.storage.ops import PutPlain
from embedq.storage.writer import Task
from tests.broker.support import TIMEOUT_S
from tests.polling import wait_until


class Waiting:
    """A thread that waits for messages."""

    def __init__(self, engine: Engine, group: GroupState, limit: int = 1) -> None:
        self.waiter = Waiter()
        self.error: BaseException | None = None
        self.leases: Sequence[Lease] = ()
        before = len(group.waiters)
        self._thread = threading.Thread(target=self._run, args=(engine, group, limit), daemon=True)
        self._thread.start()
        wait_until(lambda: len(group.waiters) > before or not self._thread.is_alive())

    def _run(self, engine: Engine, group: GroupState, limit: int) -> None:
        try:
            self.leases = engine.wait_claim(group, limit, TIMEOUT_S, 100, waiter=self.waiter)
        except StoreClosed as error:
            self.error = error

    @property
    def is_waiting(self) -> bool:
        return self._thread.is_alive()

    def result(self) -> list[int]:
        self._thread.join(TIMEOUT_S)
        assert not self._thread.is_alive()
        return [lease.seq for lease in self.leases]


def test_put_wakes_a_waiter(engine: Engine, queue: QueueState, group: GroupState) -> None:
    waiting = Waiting(engine, group)
    seq = engine.put(queue, b"body")
    assert waiting.result() == [seq]
    assert not group.waiters


def test_waiters_are_served_in_order(engine: Engine, queue: QueueState, group: GroupState) -> None:
    waiting = [Waiting(engine, group) for _ in range(4)]
    for number, each in enumerate(waiting):
        seq = engine.put(queue, b"body")
        assert each.result() == [seq]
        assert [other.is_waiting for other in waiting[number + 1 :]] == [True] * (3 - number)


def test_batch_wakes_all_waiters(engine: Engine, queue: QueueState, group: GroupState) -> None:
    waiting = [Waiting(engine, group) for _ in range(3)]
    seqs = engine.put_many(queue, [b"body"] * 3)
    assert sorted(seq for each in waiting for seq in each.result()) == list(seqs)


def test_a_message_with_a_priority_or_a_key_wakes_too(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    waiting = Waiting(engine, group)
    (receipt,) = engine.put_drafts(queue, [draft(b"body", priority=3, ordering_key="k")])
    assert waiting.result() == [receipt.seq]


@pytest.mark.parametrize("kind", ["plain", "with a priority"])
def test_put_in_the_same_commit_as_a_waiting_claim_is_found(
    engine: Engine, queue: QueueState, group: GroupState, kind: str
) -> None:
    assert engine.claim(group) == []  # loads the index
    put: Task
    if kind == "plain":
        put = PlainPut(engine, queue, PutPlain(queue.id, 0, 0, [crc32(b"body"), b"body"], 1), 4)
    else:
        row = row_from_draft(draft(b"body", priority=3), engine.now_ms())
        put = RowsPut(engine, queue, [row], engine.now_ms())
    claim = ClaimTask(engine, group, 1, 30.0, None, waiter=Waiter())
    engine.writer.run(CompositeTask([put, claim]))
    assert claim.should_retry
    assert not claim.enqueued
    assert not group.waiters


def test_a_release_wakes(engine: Engine, queue: QueueState, group: GroupState) -> None:
    engine.put(queue, b"body")
    (lease,) = engine.claim(group)
    waiting = Waiting(engine, group)
    engine.release([lease])
    assert waiting.result() == [lease.seq]


def test_the_next_message_of_a_key_wakes_when_the_first_is_settled(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    first, second = engine.put_drafts(queue, [draft(b"body", ordering_key="k")] * 2)
    (lease,) = engine.claim(group)
    waiting = Waiting(engine, group)
    assert waiting.is_waiting
    engine.ack(lease)
    assert waiting.result() == [second.seq]
    assert lease.seq == first.seq


def test_nack_wakes_a_waiter_when_the_retry_is_due(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    engine.put(queue, b"body")
    (lease,) = engine.claim(group)
    waiting = Waiting(engine, group)
    engine.fail(lease)
    assert waiting.result() == [lease.seq]
    waiting_again = Waiting(engine, group)
    engine.fail(waiting.leases[0], delay_s=5)
    engine.maintenance.run_once()
    assert waiting_again.is_waiting
    clock.advance(5)
    engine.maintenance.run_once()
    assert waiting_again.result() == [lease.seq]
    assert waiting_again.leases[0].attempt == 3


def test_lease_expiry_wakes_a_waiter(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    engine.put(queue, b"body")
    engine.claim(group, 1, lease_s=1)
    waiting = Waiting(engine, group)
    clock.advance(1)
    engine.maintenance.run_once()
    assert waiting.result() == [1]


def test_resume_wakes_a_waiter(engine: Engine, queue: QueueState, group: GroupState) -> None:
    engine.pause(queue)
    waiting = Waiting(engine, group)
    seq = engine.put(queue, b"body")
    wait_until(lambda: len(group.waiters) == 1)
    assert waiting.is_waiting
    engine.pause(queue, paused=False)
    assert waiting.result() == [seq]


def test_a_cancelled_waiter_returns_with_nothing_and_never_waits_again(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    waiting = Waiting(engine, group)
    engine.cancel_wait(waiting.waiter)
    assert waiting.result() == []
    assert not group.waiters
    engine.put(queue, b"body")
    assert engine.wait_claim(group, waiter=waiting.waiter) == []
    assert group.waiting == 1


def test_a_cancelled_waiter_still_settles(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    engine.put_many(queue, [b"one", b"two"])
    (lease,) = engine.claim(group)
    waiter = Waiter()
    engine.cancel_wait(waiter)
    assert engine.settle_and_claim(group, [(lease, ACK)], waiter=waiter, timeout=None) == ([], [])
    assert (group.waiting, len(group.leases)) == (1, 0)


def test_wait_times_out(engine: Engine, group: GroupState) -> None:
    assert engine.wait_claim(group, timeout=0) == []
    assert engine.wait_claim(group, timeout=0.01) == []
    assert not group.waiters


def test_a_waiter_can_be_used_again(engine: Engine, queue: QueueState, group: GroupState) -> None:
    waiter = Waiter()
    for _ in range(3):
        assert engine.wait_claim(group, timeout=0.01, waiter=waiter) == []
        engine.put(queue, b"body")
        assert len(engine.wait_claim(group, timeout=TIMEOUT_S, waiter=waiter)) == 1


def test_interrupted_waiter_passes_its_wakeup_on(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    class Interrupted(Waiter):
        def wait(self, timeout: float | None = None) -> bool:
            super().wait(timeout)
            raise KeyboardInterrupt

    caught: list[BaseException] = []

    def run() -> None:
        try:
            engine.wait_claim(group, waiter=Interrupted())
        except KeyboardInterrupt as error:
            caught.append(error)

    thread = threading.Thread(target=run)
    thread.start()
    wait_until(lambda: len(group.waiters) == 1)
    waiting = Waiting(engine, group)
    seq = engine.put(queue, b"body")
    thread.join(TIMEOUT_S)
    assert waiting.result() == [seq]
    assert len(caught) == 1


def test_close_fails_waiting_claims(group: GroupState, engine: Engine) -> None:
    waiting = Waiting(engine, group)
    engine.close()
    assert waiting.result() == []
    assert isinstance(waiting.error, StoreClosed)


@pytest.mark.slow
def test_threads_that_wait_and_threads_that_put_lose_no_message() -> None:
    with open_engine(":memory:") as engine:
        queue = engine.queue("orders")
        group = engine.group(queue)
        seen: list[int] = []
        waiters = [Waiter() for _ in range(4)]

        def consume(waiter: Waiter) -> None:
            leases: Sequence[Lease] = ()
            while True:
                pairs = [(lease, ACK) for lease in leases]
                leases = engine.settle_and_claim(
                    group, pairs, 2, timeout=None, waiter=waiter
                ).leases
                if not leases:
                    return
                seen.extend(lease.seq for lease in leases)

        threads = [threading.Thread(target=consume, args=(waiter,)) for waiter in waiters]
        puts = [
            threading.Thread(target=lambda: [engine.put(queue, b"x") for _ in range(250)])
            for _ in range(4)
        ]
        for thread in threads + puts:
            thread.start()
        for thread in puts:
            thread.join(TIMEOUT_S)
        wait_until(lambda: len(seen) >= 1000)
        engine.cancel_wait(*waiters)
        for thread in threads:
            thread.join(TIMEOUT_S)
            assert not thread.is_alive()
        assert sorted(seen) == list(range(1, 1001))


class Lossy(Waiters):
    """Loses every third wakeup."""

    __slots__ = ("_count",)

    def wake(self, count: int = 1) -> None:
        self._count = getattr(self, "_count", 0) + 1
        if self._count % 3:
            super().wake(count)

    def first(self) -> Waiter | None:
        return None  # disables direct handoff


def served(engine: Engine, count: int, timeout: float) -> int:
    """Put messages one by one for a waiting thread; return how many it received in time."""
    queue = engine.queue("orders")
    group = engine.group(queue)
    group.waiters = Lossy()
    waiter = Waiter()
    delivered = threading.Semaphore(0)

    def consume() -> None:
        leases: Sequence[Lease] = ()
        while not waiter.cancelled:
            pairs = [(lease, ACK) for lease in leases]
            leases = engine.settle_and_claim(group, pairs, timeout=None, waiter=waiter).leases
            for _ in leases:
                delivered.release()

    thread = threading.Thread(target=consume)
    thread.start()
    found = 0
    for _ in range(count):
        wait_until(lambda: group.waiters)
        engine.put(queue, b"x")
        if not delivered.acquire(timeout=timeout):
            break
        found += 1
    engine.cancel_wait(waiter)
    thread.join(TIMEOUT_S)
    return found


def test_maintenance_recovers_a_lost_wakeup(monkeypatch) -> None:
    monkeypatch.setattr("embedq.broker.maintenance.maintenance.INTERVAL_S", 0.02)
    with open_engine(":memory:") as engine:
        assert served(engine, 6, timeout=TIMEOUT_S) == 6


@pytest.mark.slow
def test_lost_wakeup_is_detected_without_maintenance() -> None:
    with open_engine(":memory:", maintenance=False) as engine:
        assert served(engine, 6, timeout=0.3) < 6


@pytest.mark.slow
def test_due_message_wakes_maintenance_early(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("embedq.broker.maintenance.maintenance.INTERVAL_S", 3_600.0)
    with open_engine(":memory:") as engine:
        queue = engine.queue("orders")
        group = engine.group(queue)
        waiting = Waiting(engine, group)
        engine.put_drafts(queue, [draft(b"body", available_at_ms=engine.now_ms() + 150)])
        assert waiting.result() == [1]
        again = Waiting(engine, group)
        engine.settle([(waiting.leases[0], Nack(delay_s=0.15))])
        assert again.result() == [1]


async def enqueued(group: GroupState, count: int) -> None:
    for _ in range(10_000):
        if len(group.waiters) >= count:
            return
        await asyncio.sleep(0.001)
    raise AssertionError("no waiter was enqueued")


def test_a_coroutine_waits_without_blocking_its_loop(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    async def main() -> list[int]:
        waiting = [asyncio.create_task(engine.await_claim(group)) for _ in range(3)]
        await enqueued(group, 3)
        engine.put_many(queue, [b"body"] * 3)
        got = [await asyncio.wait_for(each, TIMEOUT_S) for each in waiting]
        return sorted(lease.seq for leases in got for lease in leases)

    assert asyncio.run(main()) == [1, 2, 3]


def test_a_cancelled_coroutine_leaves_nothing_behind(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    async def main() -> None:
        for _ in range(20):
            first = asyncio.create_task(engine.await_claim(group))
            second = asyncio.create_task(engine.await_claim(group))
            await enqueued(group, 2)
            engine.put(queue, b"body")  # wakes the first
            first.cancel()
            await asyncio.wait([first])
            (lease,) = await asyncio.wait_for(second, TIMEOUT_S)
            assert await engine.asettle([(lease, ACK)]) == []

    asyncio.run(main())
    assert not group.waiters
    assert group.waiting == 0


@pytest.mark.slow
def test_a_coroutine_that_is_cancelled_in_its_commit_does_not_wait(tmp_path: Path) -> None:
    with open_engine(tmp_path / "q.db") as engine:  # synced commits widen the race
        queue = engine.queue("q")
        group = engine.group(queue)

        async def main() -> None:
            for n in range(400):
                claiming = asyncio.create_task(engine.await_claim(group))
                await asyncio.sleep(0.0002 * (n % 7))
                claiming.cancel()
                await asyncio.wait([claiming])
            engine.put(queue, b"body")  # must not be handed to a cancelled claim
            (lease,) = await asyncio.wait_for(engine.await_claim(group), TIMEOUT_S)
            assert lease.message.body == b"body"
            engine.ack(lease)

        asyncio.run(main())
        assert not group.waiters


def test_async_wait_times_out(engine: Engine, group: GroupState) -> None:
    assert asyncio.run(engine.await_claim(group, timeout=0)) == []
    assert asyncio.run(engine.await_claim(group, timeout=0.01)) == []
    assert not group.waiters


def test_async_settle_and_claim(engine: Engine, queue: QueueState, group: GroupState) -> None:
    engine.put_many(queue, [b"one", b"two"])

    async def main() -> int:
        done = await engine.asettle_and_claim(group)
        count = 0
        while done.leases:
            count += len(done.leases)
            done = await engine.asettle_and_claim(group, [(lease, ACK) for lease in done.leases])
        return count

    assert asyncio.run(main()) == 2
    assert queue.stored == 0


def test_async_claim_skips_an_expired_message(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    engine.put_drafts(queue, [draft(b"late", expires_at_ms=engine.now_ms() + 10)])
    clock.advance(1)
    seq = engine.put(queue, b"good")
    (lease,) = asyncio.run(engine.await_claim(group))
    assert lease.seq == seq
    assert queue.dead == 1


def test_async_claim_reads_large_bodies(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    engine.put_many(queue, [b"x" * 200_000] * 2)
    assert len(engine.claim(group)) == 1  # sets `has_large_bodies`
    (lease,) = asyncio.run(engine.await_claim(group))
    assert len(lease.message.body) == 200_000


@pytest.mark.parametrize("kind", ["thread", "coroutine"])
def test_claim_does_not_wait_in_a_concurrently_removed_group(
    engine: Engine, group: GroupState, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    next_task = ClaimRequest.next_task

    def then_removed(step):
        task = next_task(step)
        remove_group(engine, group)
        return task

    def wait(kind: str) -> None:
        if kind == "thread":
            engine.wait_claim(group, 1, TIMEOUT_S)
        else:
            asyncio.run(asyncio.wait_for(engine.await_claim(group, 1, None), TIMEOUT_S))

    enqueued: list[Waiter] = []

    def enqueue(_: Waiters, waiter: Waiter) -> bool:
        enqueued.append(waiter)
        return True

    monkeypatch.setattr(ClaimRequest, "next_task", then_removed)
    monkeypatch.setattr(Waiters, "enqueue", enqueue)
    with pytest.raises(GroupNotFound):
        wait(kind)
    assert not enqueued
