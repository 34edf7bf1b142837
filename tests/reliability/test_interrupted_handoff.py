"""Interrupting a direct handoff at any point leaves no consumer waiting indefinitely."""

from __future__ import annotations

import itertools
import logging
import os
import threading
from collections.abc import Callable
from functools import partial

import pytest

from embedq.broker.claims.claim import ClaimTask, abandon_wait
from embedq.broker.host import open_engine
from embedq.broker.puts.put import Handoff
from embedq.broker.state import Waiter, Waiters
from embedq.clock import VirtualClock
from embedq.errors import EmbedqError
from embedq.message import draft
from tests.reliability.interrupt_injection import interruptions

pytestmark = [
    pytest.mark.reliability,
    pytest.mark.slow,
    # The interpreter only prints an exception that is raised while a generator is finalized.
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

LEASE_S = 10.0
_POLLS = 400

#: By default, only a sample of the interruption points is tested.
EVERY_POINT = bool(os.environ.get("EMBEDQ_TEST_EVERY_POINT") or os.environ.get("EMBEDQ_TEST_LONG"))


class Harness:
    """An empty queue with waiting consumers."""

    def __init__(self, path) -> None:
        self.clock = VirtualClock()
        self.engine = open_engine(path, durability="normal", clock=self.clock, maintenance=False)
        self.queue = self.engine.queue("orders")
        self.other = self.engine.queue("others")
        self.group = self.engine.group(self.queue)
        self.waiters: list[Waiter] = []

    def wait(self, *limits: int) -> None:
        """Enqueue one waiter per limit. `resume` simulates their threads."""
        engine = self.engine
        assert engine.claim(self.group) == []
        self.waiters = [Waiter() for _ in limits]
        for waiter, limit in zip(self.waiters, limits, strict=True):
            task = ClaimTask(engine, self.group, limit, LEASE_S, engine.session, waiter=waiter)
            engine.writer.run(task)
            assert task.enqueued

    def check_locks(self) -> None:
        lock = self.engine.writer.lock
        assert lock.acquire(timeout=60), "a lock is still held"
        lock.release()

    def resume(self) -> list[int]:
        """Let the woken consumers ack their messages, and return the seqs."""
        engine, group, delivered = self.engine, self.group, []
        for waiter in self.waiters:
            woken, leases = waiter.wait(0), waiter.handed_leases()
            if not woken:
                assert not leases, "the waiter received a handoff but was not woken"
                assert waiter in group.waiters._queue, "the waiter is neither woken nor enqueued"
                continue
            while leases or (leases := engine.claim(group, 9, LEASE_S)):
                assert [lease.attempt for lease in leases] == [1] * len(leases)
                delivered += [lease.seq for lease in leases]
                engine.ack(*leases)
                leases = []
        return delivered

    def check(self) -> None:
        """Assert that every stored message is delivered immediately."""
        stored = [message.seq for message in self.engine.peek(self.queue, 99)]
        delivered = self.resume()
        assert sorted(delivered) == stored, f"delivered {delivered}, expected {stored}"
        self.check_empty()

    def check_empty(self) -> None:
        engine, queue, group = self.engine, self.queue, self.group
        if not engine.counts_exact:
            engine.maintenance.recount()
        assert (queue.stored, group.settled, group.leases) == (0, 0, {})
        rows = engine.store.connection.execute("SELECT * FROM delivery")
        assert rows.fetchall() == []
        for waiter in self.waiters:
            abandon_wait(engine, group.waiters, waiter)
        assert not group.waiters

    def wait_idle(self) -> None:
        """Wait until the writer thread is idle."""
        pause = threading.Event()
        for _ in range(_POLLS):
            if not self.engine.writer._tasks:
                break
            pause.wait(0.005)
        self.check_locks()


PUTS: dict[str, Callable[[Harness], object]] = {
    "put": lambda h: h.engine.put(h.queue, b"one"),
    "put_many(5)": lambda h: h.engine.put_many(h.queue, [b"many"] * 5),
    "put_drafts": lambda h: h.engine.put_drafts(
        h.queue, [draft(b"a", priority=3), draft(b"b", ordering_key="k")]
    ),
    "put that only wakes": lambda h: h.engine.put(h.queue, b"one"),
}

#: The next call after the interruption, which has to perform the recovery.
NEXT: tuple[Callable[[Harness], object], ...] = (
    lambda h: h.engine.put(h.other, b"next"),
    lambda h: h.engine.maintenance.wake_due(),
    lambda h: h.engine.put_many(h.other, [b"next"] * 5),
    lambda h: h.engine.maintenance.run_once(),
)


def interrupt_everywhere(harness: Harness, name: str, *, contended: bool, step: int) -> int:
    """Interrupt a put at each point in turn and return the number of points."""
    followers = itertools.cycle(NEXT)
    for interruption in interruptions(1 + contended % step, step):
        harness.wait(1, 9)
        if "wakes" in name:
            for waiter in harness.waiters:
                waiter.claim_options = None
        harness.engine.writer._contended = contended
        try:
            interrupted = interruption.during(lambda: PUTS[name](harness))
            harness.wait_idle()
            next(followers)(harness)
            harness.check()
        except BaseException as error:
            error.add_note(f"interrupted at point {interruption.number}: {interruption.where}")
            raise
        if not interrupted:
            return interruption.points
    raise AssertionError("never reached")


@pytest.fixture(autouse=True)
def silence():
    logging.disable()
    yield
    logging.disable(logging.NOTSET)


@pytest.fixture
def harness(tmp_path):
    one = Harness(tmp_path / "q.db")
    yield one
    one.engine.close()


@pytest.mark.parametrize("contended", [False, True], ids=["inline", "writer thread"])
@pytest.mark.parametrize("name", PUTS)
def test_interrupted_put_leaves_no_consumer_waiting(harness, name, contended):
    step = 1 if EVERY_POINT else 3 if name == "put" else 7
    assert interrupt_everywhere(harness, name, contended=contended, step=step) > 10


class PuttingWaiter(Waiter):
    """A waiter that puts a message as soon as it starts to wait."""

    def __init__(self, harness: Harness) -> None:
        super().__init__()
        self._harness = harness

    def wait(self, timeout: float | None = None) -> bool:
        PUTS["put"](self._harness)
        return super().wait(0)


def test_an_interrupted_consumer_loses_nothing(harness):
    engine, group = harness.engine, harness.group
    for interruption in interruptions(1, 1 if EVERY_POINT else 3):
        waiter = PuttingWaiter(harness)
        interrupted = interruption.during(
            partial(engine.settle_and_claim, group, timeout=5.0, waiter=waiter)
        )
        harness.wait_idle()
        engine.put(harness.other, b"next")
        # A lease that was lost while it was being returned must expire.
        harness.clock.advance(LEASE_S + engine.queue("orders").policy.lease_ms)
        engine.expire_leases()
        stored = [message.seq for message in engine.peek(harness.queue, 99)]
        leases = engine.claim(group, 9)
        assert [lease.seq for lease in leases] == stored, interruption.where
        engine.ack(*leases)
        harness.check_empty()
        if not interrupted:
            return


def _register_first(handoff, message_at):
    handed = [waiter for waiter, _ in handoff._assignments]
    DELIVER(handoff, message_at)
    for waiter in handed:
        leases, waiter.handoff = waiter.handoff, ()
        len(leases)  # an interruption point
        waiter.handoff = leases


def _pop_first(waiters, count=1):
    for _ in range(min(count, len(waiters._queue))):
        waiter = waiters._queue.popleft()
        waiter.woken = True
        waiter.signal()


DELIVER = Handoff.deliver
FAULTS = {
    "removed waiter is not restored": (Handoff, "undo", lambda handoff: None, "put"),
    "lease is registered before the waiter has it": (Handoff, "deliver", _register_first, "put"),
    "waiter is removed before it is woken": (Waiters, "wake", _pop_first, "put that only wakes"),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_harness_detects_planted_fault(tmp_path, monkeypatch, fault):
    where, name, wrong, put = FAULTS[fault]
    monkeypatch.setattr(where, name, wrong)
    harness = Harness(tmp_path / "q.db")
    with pytest.raises((AssertionError, EmbedqError)):
        interrupt_everywhere(harness, put, contended=False, step=1)
    harness.engine.writer.close()
    harness.engine.store.close(clean=False)
