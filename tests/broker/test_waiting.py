"""Whoever waits for messages is woken by what makes one ready, in turn, and loses nothing."""

import asyncio
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from zlib import crc32

import pytest

from embedq.broker.claim import ClaimRequest, ClaimTask
from embedq.broker.core import CompositeTask
from embedq.broker.dispositions import ACK, Nack
from embedq.broker.encoding import row_from_draft
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.purge import remove_group
from embedq.broker.put import PlainPut, RowsPut
from embedq.broker.state import GroupState, Lease, QueueState, Waiter, Waiters
from embedq.clock import VirtualClock
from embedq.errors import GroupNotFound, StoreClosed
from embedq.message import draft
from embedq.storage.ops import PutPlain
from embedq.storage.writer import Task

SOON = 20.0  # far longer than anything here takes: a hang fails, it does not pass


@pytest.fixture
def clock() -> VirtualClock:
    return VirtualClock()


@pytest.fixture
def engine(clock: VirtualClock):
    with open_engine(":memory:", clock=clock, upkeep=False) as opened:
        yield opened


@pytest.fixture
def queue(engine: Engine) -> QueueState:
    return engine.queue("orders")


@pytest.fixture
def group(engine: Engine, queue: QueueState) -> GroupState:
    return engine.group(queue)


class Waiting:
    """A thread that waits for messages."""

    def __init__(self, engine: Engine, group: GroupState, most: int = 1) -> None:
        self.waiter = Waiter()
        self.error: BaseException | None = None
        self.leases: Sequence[Lease] = ()
        before = len(group.waiters)
        self._thread = threading.Thread(target=self._run, args=(engine, group, most), daemon=True)
        self._thread.start()
        poll(lambda: len(group.waiters) > before or not self._thread.is_alive())

    def _run(self, engine: Engine, group: GroupState, most: int) -> None:
        try:
            self.leases = engine.wait_claim(group, most, SOON, 100, waiter=self.waiter)
        except StoreClosed as error:
            self.error = error

    @property
    def is_waiting(self) -> bool:
        return self._thread.is_alive()

    def result(self) -> list[int]:
        self._thread.join(SOON)
        assert not self._thread.is_alive()
        return [lease.seq for lease in self.leases]


def poll(condition: Callable[[], object]) -> None:
    pause = threading.Event()
    for _ in range(2_000):
        if condition():
            return
        pause.wait(0.005)
    raise AssertionError("it did not happen")


def test_a_put_wakes_the_one_who_waits(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    waiting = Waiting(engine, group)
    seq = engine.put(queue, b"body")
    assert waiting.result() == [seq]
    assert not group.waiters


def test_those_who_wait_are_served_in_turn(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    waiting = [Waiting(engine, group) for _ in range(4)]
    for number, each in enumerate(waiting):
        seq = engine.put(queue, b"body")
        assert each.result() == [seq]
        assert [other.is_waiting for other in waiting[number + 1 :]] == [True] * (3 - number)


def test_many_puts_wake_as_many_as_wait(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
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
def test_what_is_put_in_the_commit_of_a_claim_that_waits_is_found_at_once(
    engine: Engine, queue: QueueState, group: GroupState, kind: str
) -> None:
    assert engine.claim(group) == []  # now memory knows that there is nothing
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


def test_a_failure_without_delay_wakes_and_one_with_delay_does_so_in_time(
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


def test_a_lease_that_ends_wakes(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    engine.put(queue, b"body")
    engine.claim(group, 1, lease_s=1)
    waiting = Waiting(engine, group)
    clock.advance(1)
    engine.maintenance.run_once()
    assert waiting.result() == [1]


def test_the_end_of_a_pause_wakes(engine: Engine, queue: QueueState, group: GroupState) -> None:
    engine.pause(queue)
    waiting = Waiting(engine, group)
    seq = engine.put(queue, b"body")
    poll(lambda: len(group.waiters) == 1)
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


def test_the_time_is_over(engine: Engine, group: GroupState) -> None:
    assert engine.wait_claim(group, timeout=0) == []
    assert engine.wait_claim(group, timeout=0.01) == []
    assert not group.waiters


def test_a_waiter_can_be_used_again(engine: Engine, queue: QueueState, group: GroupState) -> None:
    waiter = Waiter()
    for _ in range(3):
        assert engine.wait_claim(group, timeout=0.01, waiter=waiter) == []
        engine.put(queue, b"body")
        assert len(engine.wait_claim(group, timeout=SOON, waiter=waiter)) == 1


def test_what_an_interrupted_waiter_was_woken_for_goes_to_the_next(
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
    poll(lambda: len(group.waiters) == 1)
    waiting = Waiting(engine, group)
    seq = engine.put(queue, b"body")
    thread.join(SOON)
    assert waiting.result() == [seq]
    assert len(caught) == 1


def test_closing_tells_those_who_wait(group: GroupState, engine: Engine) -> None:
    waiting = Waiting(engine, group)
    engine.close()
    assert waiting.result() == []
    assert isinstance(waiting.error, StoreClosed)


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
            thread.join(SOON)
        poll(lambda: len(seen) >= 1000)
        engine.cancel_wait(*waiters)
        for thread in threads:
            thread.join(SOON)
            assert not thread.is_alive()
        assert sorted(seen) == list(range(1, 1001))


class Lossy(Waiters):
    """Loses every third wake."""

    __slots__ = ("_count",)

    def wake(self, count: int = 1) -> None:
        self._count = getattr(self, "_count", 0) + 1
        if self._count % 3:
            super().wake(count)

    def first(self) -> Waiter | None:
        return None  # nothing is handed over: every message comes with a wake


def served(engine: Engine, count: int, patience: float) -> int:
    """Put messages one by one to one waiting thread; return how many came in time."""
    queue = engine.queue("orders")
    group = engine.group(queue)
    group.waiters = Lossy()
    waiter = Waiter()
    came = threading.Semaphore(0)

    def consume() -> None:
        leases: Sequence[Lease] = ()
        while not waiter.cancelled:
            pairs = [(lease, ACK) for lease in leases]
            leases = engine.settle_and_claim(group, pairs, timeout=None, waiter=waiter).leases
            for _ in leases:
                came.release()

    thread = threading.Thread(target=consume)
    thread.start()
    found = 0
    for _ in range(count):
        poll(lambda: group.waiters)
        engine.put(queue, b"x")
        if not came.acquire(timeout=patience):
            break
        found += 1
    engine.cancel_wait(waiter)
    thread.join(SOON)
    return found


def test_a_wake_that_is_lost_is_latency_and_not_a_loss() -> None:
    with open_engine(":memory:") as engine:
        assert served(engine, 6, patience=SOON) == 6


def test_without_the_host_s_rounds_a_lost_wake_would_be_noticed() -> None:
    with open_engine(":memory:", upkeep=False) as engine:
        assert served(engine, 6, patience=0.3) < 6


def test_a_due_time_wakes_the_host_before_its_next_round(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("embedq.broker.maintenance.INTERVAL_S", 3_600.0)
    with open_engine(":memory:") as engine:
        queue = engine.queue("orders")
        group = engine.group(queue)
        waiting = Waiting(engine, group)
        start = engine.monotonic()
        engine.put_drafts(queue, [draft(b"body", available_at_ms=engine.now_ms() + 150)])
        assert waiting.result() == [1]
        assert engine.monotonic() - start > 0.1
        again = Waiting(engine, group)
        engine.settle([(waiting.leases[0], Nack(delay_s=0.15))])
        assert again.result() == [1]


# ----------------------------------------------------------------------------- coroutines


async def enqueued(group: GroupState, count: int) -> None:
    for _ in range(10_000):
        if len(group.waiters) >= count:
            return
        await asyncio.sleep(0.001)
    raise AssertionError("nobody waits")


def test_a_coroutine_waits_without_blocking_its_loop(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    async def main() -> list[int]:
        waiting = [asyncio.create_task(engine.await_claim(group)) for _ in range(3)]
        await enqueued(group, 3)
        engine.put_many(queue, [b"body"] * 3)
        got = [await asyncio.wait_for(each, SOON) for each in waiting]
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
            (lease,) = await asyncio.wait_for(second, SOON)
            assert await engine.asettle([(lease, ACK)]) == []

    asyncio.run(main())
    assert not group.waiters
    assert group.waiting == 0


def test_a_coroutine_that_is_cancelled_in_its_commit_does_not_wait(tmp_path: Path) -> None:
    with open_engine(tmp_path / "q.db") as engine:  # whose commits take a while
        queue = engine.queue("q")
        group = engine.group(queue)

        async def main() -> None:
            for n in range(400):
                claiming = asyncio.create_task(engine.await_claim(group))
                await asyncio.sleep(0.0002 * (n % 7))
                claiming.cancel()
                await asyncio.wait([claiming])
            engine.put(queue, b"body")  # is for somebody who asks later, not for those who left
            (lease,) = await asyncio.wait_for(engine.await_claim(group), SOON)
            assert lease.message.body == b"body"
            engine.ack(lease)

        asyncio.run(main())
        assert not group.waiters


def test_a_coroutine_s_time_is_over(engine: Engine, group: GroupState) -> None:
    assert asyncio.run(engine.await_claim(group, timeout=0)) == []
    assert asyncio.run(engine.await_claim(group, timeout=0.01)) == []
    assert not group.waiters


def test_coroutines_exchange(engine: Engine, queue: QueueState, group: GroupState) -> None:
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


def test_a_message_that_expired_is_turned_away_from_a_coroutine(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    engine.put_drafts(queue, [draft(b"late", expires_at_ms=engine.now_ms() + 10)])
    clock.advance(1)
    seq = engine.put(queue, b"good")
    (lease,) = asyncio.run(engine.await_claim(group))
    assert lease.seq == seq
    assert queue.dead == 1


def test_large_bodies_are_read_beside_the_loop(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    engine.put_many(queue, [b"x" * 200_000] * 2)
    assert len(engine.claim(group)) == 1  # now it is known that they are large
    (lease,) = asyncio.run(engine.await_claim(group))
    assert len(lease.message.body) == 200_000


@pytest.mark.parametrize("kind", ["thread", "coroutine"])
def test_a_claim_does_not_wait_in_a_group_that_is_removed_under_its_hands(
    engine: Engine, group: GroupState, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    next_task = ClaimRequest.next_task

    def then_removed(step):
        task = next_task(step)
        remove_group(engine, group)
        return task

    def wait(kind: str) -> None:
        if kind == "thread":
            engine.wait_claim(group, 1, SOON)
        else:
            asyncio.run(asyncio.wait_for(engine.await_claim(group, 1, None), SOON))

    enqueued: list[Waiter] = []

    def enqueue(_: Waiters, waiter: Waiter) -> bool:
        enqueued.append(waiter)
        return True

    monkeypatch.setattr(ClaimRequest, "next_task", then_removed)
    monkeypatch.setattr(Waiters, "enqueue", enqueue)
    with pytest.raises(GroupNotFound):
        wait(kind)
    assert not enqueued
