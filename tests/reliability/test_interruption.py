"""An asynchronous exception at any point of any operation leaves no message stuck."""

from __future__ import annotations

import dataclasses
import itertools
import logging
import os
import shutil
import signal
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any
from unittest.mock import Mock

import pytest

from embedq.broker.claims.refill import rebuild_index
from embedq.broker.dispositions import ACK
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.clock import VirtualClock
from embedq.errors import EmbedqError, StaleLease, StoreBusy, StoreFailed
from embedq.limits import LIMITS
from embedq.message import draft
from embedq.storage.writer import Writer
from tests.platforms import needs
from tests.reliability.interrupt_injection import Interruption, interruptions

pytestmark = [
    pytest.mark.reliability,
    pytest.mark.slow,
    # The interpreter only prints an exception that is raised while a generator is finalized.
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

TIGHT = dataclasses.replace(
    LIMITS, load_chunk=2, head_max=3, disk_watermark_bytes=0, ballast_bytes=0
)
LEASE_S = 10.0

#: Testing every interruption point takes about 15 minutes; the default is a sample.
EVERY_POINT = bool(os.environ.get("EMBEDQ_TEST_EVERY_POINT") or os.environ.get("EMBEDQ_TEST_LONG"))


class Harness:
    """A queue that is repeatedly filled and drained."""

    engine: Engine

    def __init__(self, folder: Any) -> None:
        self.folder = folder
        self.clock = VirtualClock()
        self.number = 0
        self.path = folder / "q0.db"
        self.open()

    def open(self) -> None:
        self.engine = open_engine(
            self.path, durability="normal", clock=self.clock, limits=TIGHT, maintenance=False
        )
        self.queue = self.engine.queue("orders")
        self.group = self.engine.group(self.queue)

    def reopen_clean(self) -> None:
        self.engine.close()
        self.open()

    def abandon(self) -> None:
        self.engine.writer.close()
        self.engine.store.close(clean=False)

    def reopen_crashed(self) -> None:
        old, self.number = self.path, self.number + 1
        self.path = self.folder / f"q{self.number}.db"
        for suffix in ("", "-wal"):
            shutil.copyfile(f"{old}{suffix}", f"{self.path}{suffix}")
        self.abandon()
        self.open()

    def fill(self) -> None:
        """Put messages of every kind, in every state."""
        engine, queue = self.engine, self.queue
        soon = engine.now_ms() + 1000
        engine.put_many(queue, [b"plain"] * 4)
        self.held = engine.claim(self.group, 2, LEASE_S)
        engine.fail(engine.claim(self.group, 1, LEASE_S)[0], None, 1.0)
        engine.put_drafts(
            queue,
            [
                draft(b"key", ordering_key="k"),
                draft(b"key again", ordering_key="k"),
                draft(b"urgent", priority=5),
                draft(b"later", available_at_ms=soon),
            ],
        )
        self.held += engine.claim(self.group, 2, LEASE_S)  # the urgent one is among them
        engine.put_many(queue, [b"more"] * 3)

    def fill_plain(self) -> None:
        """Leave only plain messages: one leased and the next in the ready index."""
        engine = self.engine
        engine.ack(*self.held)
        engine.cancel(self.queue, *self.stored)
        with engine.writer.lock:
            rebuild_index(engine, self.group)  # drop the cancelled messages from the index
        engine.put_many(self.queue, [b"plain"] * 3)
        self.held = engine.claim(self.group, 1, LEASE_S)

    def settle_and_claim(self) -> None:
        self.engine.settle_and_claim(self.group, [(self.held[0], ACK)], lease_s=LEASE_S)

    def later(self) -> Engine:
        self.clock.advance(LEASE_S)
        return self.engine

    @property
    def stored(self) -> list[int]:
        return [message.seq for message in self.engine.peek(self.queue, 1000)]

    def ack_last(self) -> None:
        with suppress(StaleLease):  # the interrupted call may have acked it
            self.engine.ack(*[lease for lease in self.held if lease.is_held][-1:])

    def check_locks(self) -> None:
        for lock in (self.engine.writer.lock, self.group.loading):
            assert lock.acquire(timeout=60), "a lock is still held"
            lock.release()
        for guard in (self.engine.writer._reentry_guard, self.group.loading_guard):
            assert not guard._is_owned(), "this thread still owns a lock"

    def check_counts(self, stored: int, settled: int, leased: int) -> None:
        if not self.engine.counts_exact:
            self.engine.maintenance.recount()
        assert self.engine.counts_exact
        assert self.queue.stored == stored
        assert self.group.settled == settled
        assert self.group.waiting == stored - settled - leased

    def drain(self) -> None:
        """Assert that every stored message is delivered once, with its stored attempt number."""
        engine, group = self.engine, self.group
        waiting = self.stored
        delivered = []
        for _ in range(len(waiting) + 5):
            leases = engine.claim(group, 4, LEASE_S)
            if not leases:
                break
            for lease in leases:
                delivered.append(lease.seq)
                assert engine.store.deliveries(lease.seq)[-1].attempt == lease.attempt
            engine.ack(*leases)
        assert sorted(delivered) == waiting, f"delivered {sorted(delivered)}, expected {waiting}"
        assert self.stored == []
        self.check_counts(0, 0, 0)

    def check(self) -> None:
        self.check_locks()
        late = self.engine.put(self.queue, b"late")
        assert late in self.stored
        self.clock.advance(LEASE_S + 5)
        self.engine.expire_leases()
        self.check_counts(len(self.stored), 0, 0)
        self.drain()


#: Prepares the state and returns the call to interrupt.
Operation = Callable[[Harness], Callable[[], object]]


def _settle_and_claim_plain(harness: Harness) -> Callable[[], object]:
    harness.fill_plain()
    index = harness.group.index
    assert index.streams[0].head, "the next one is not in memory"
    assert not index.top, "the fast path would not be used"
    assert not index.entries, "the fast path would not be used"
    return harness.settle_and_claim


OPERATIONS: dict[str, Operation] = {
    "put": lambda h: lambda: h.engine.put(h.queue, b"one"),
    "put_many(3)": lambda h: lambda: h.engine.put_many(h.queue, [b"many"] * 3),
    "put_many(5)": lambda h: lambda: h.engine.put_many(h.queue, [b"many"] * 5),
    "put_drafts": lambda h: (
        lambda: h.engine.put_drafts(
            h.queue,
            [draft(b"a", ordering_key="k"), draft(b"b", priority=9, dedup_key=f"{h.number}")],
        )
    ),
    "claim(1)": lambda h: lambda: h.engine.claim(h.group, 1, LEASE_S),
    "claim(9)": lambda h: lambda: h.engine.claim(h.group, 9, LEASE_S),
    "ack(1)": lambda h: lambda: h.engine.ack(h.held[0]),
    "ack(4)": lambda h: lambda: h.engine.ack(*h.held),
    "settle_and_claim": lambda h: h.settle_and_claim,
    "settle_and_claim, plain": _settle_and_claim_plain,
    "fail": lambda h: lambda: h.engine.fail(h.held[0], None, 2.0),
    "reject": lambda h: lambda: h.engine.reject(h.held[0], "no"),
    "release": lambda h: lambda: h.engine.release(h.held),
    "extend": lambda h: lambda: h.engine.extend(h.held[0], 5),
    "cancel": lambda h: lambda: h.engine.cancel(h.queue, *h.stored),
    "expire_leases": lambda h: h.later().expire_leases,
    "maintenance": lambda h: h.later().maintenance.run_once,
    "recount": lambda h: h.engine.maintenance.recount,
}

#: The next call after the interruption, which has to perform the recovery.
NEXT: tuple[Callable[[Harness], object], ...] = (
    lambda h: h.engine.put(h.queue, b"next"),
    lambda h: h.engine.claim(h.group, 3, LEASE_S),
    lambda h: h.engine.put_many(h.queue, [b"next"] * 5),
    lambda h: h.ack_last(),
    lambda h: h.engine.maintenance.run_once(),
    lambda h: h.engine.maintenance.recount(),
    lambda h: h.reopen_clean(),
    lambda h: h.reopen_crashed(),
)


def interrupt_everywhere(
    harness: Harness,
    operation: Operation,
    *,
    contended: bool = False,
    first: int = 1,
    step: int = 1,
    kind: type[BaseException] = KeyboardInterrupt,
) -> int:
    """Interrupt an operation at each point in turn and return the number of points."""
    followers = itertools.cycle(NEXT)
    for interruption in interruptions(first, step, kind):
        harness.fill()
        call = operation(harness)
        # Simulate contention, so that the writer thread commits the operation.
        harness.engine.writer._contended = contended
        try:
            if not interruption.during(call):
                harness.check()
                return interruption.points
            harness.check_locks()
            next(followers)(harness)
            harness.check()
        except BaseException as error:
            error.add_note(f"interrupted at point {interruption.number}: {interruption.where}")
            raise
    raise AssertionError("never reached")


@pytest.fixture(autouse=True)
def silence():
    """Keep pytest from capturing thousands of lease expiry warnings."""
    logging.disable()
    yield
    logging.disable(logging.NOTSET)


@pytest.fixture
def harness(tmp_path):
    one = Harness(tmp_path)
    yield one
    one.engine.close()


#: The distance between sampled points. Operations not listed are tested at every point.
STEPS = {
    "ack(4)": 5,
    "cancel": 9,
    "claim(9)": 13,
    "recount": 9,
    "expire_leases": 25,
    "settle_and_claim": 13,
    "settle_and_claim, plain": 3,
    "extend": 5,
    "fail": 5,
    "put_drafts": 5,
    "put_many(5)": 5,
    "reject": 5,
    "release": 5,
    "maintenance": 33,
}


@pytest.mark.parametrize("contended", [False, True], ids=["inline", "writer thread"])
@pytest.mark.parametrize("name", OPERATIONS)
def test_an_interrupt_anywhere_leaves_nothing_stuck(harness, name, contended):
    step = 1 if EVERY_POINT else STEPS.get(name, 1)
    points = interrupt_everywhere(
        harness, OPERATIONS[name], contended=contended, first=1 + contended % step, step=step
    )
    assert points > 10


ERROR_TYPES = [TimeoutError, StoreBusy, ValueError]


@pytest.mark.parametrize("kind", ERROR_TYPES)
@pytest.mark.parametrize(
    "name", ["put", "put_many(5)", "put_drafts", "claim(1)", "ack(1)", "settle_and_claim"]
)
def test_any_exception_type_from_a_signal_handler_leaves_nothing_stuck(harness, name, kind):
    # SQLite and embedq raise the same types for commits that did not happen. Each type covers a
    # different third of the points.
    step = 1 if EVERY_POINT else STEPS.get(name, 1) * len(ERROR_TYPES)
    first = 1 + ERROR_TYPES.index(kind) % step
    assert interrupt_everywhere(harness, OPERATIONS[name], first=first, step=step, kind=kind) > 10


@pytest.mark.parametrize("name", ["put", "put_many(5)", "claim(1)", "ack(4)"])
def test_harness_detects_a_writer_without_an_in_flight_marker(tmp_path, monkeypatch, name):
    ignored = property(lambda writer: None, lambda writer, value: None)
    monkeypatch.setattr(Writer, "_inflight", ignored, raising=False)
    harness = Harness(tmp_path)
    with pytest.raises((AssertionError, EmbedqError)):
        interrupt_everywhere(harness, OPERATIONS[name])
    harness.abandon()


@pytest.mark.parametrize("name", ["put", "put_many(5)", "put_drafts", "claim(9)", "ack(4)"])
def test_interrupt_during_concurrent_commits_leaves_nothing_stuck(harness, name):
    other = harness.engine.queue("others")
    stop = threading.Event()

    def commit_all_the_time() -> None:
        while not stop.is_set():
            harness.engine.put(other, b"noise")

    noise = threading.Thread(target=commit_all_the_time)
    noise.start()
    try:
        for number in range(1, 90, 6):
            harness.fill()
            Interruption(number).during(OPERATIONS[name](harness))
            harness.check()
    finally:
        stop.set()
        noise.join()


@pytest.fixture
def ctrl_c():
    """Return an event that the first SIGINT sets. Later signals are ignored."""
    noticed = threading.Event()

    def handle(number: int, frame: object) -> None:
        if not noticed.is_set():
            noticed.set()
            raise KeyboardInterrupt

    before = signal.signal(signal.SIGINT, handle)
    yield noticed
    signal.signal(signal.SIGINT, before)


@pytest.mark.parametrize("name", ["put", "put_many(5)", "put_drafts", "claim(9)", "ack(4)"])
@needs("interruptible lock waits")
def test_interrupt_while_waiting_for_the_writer_leaves_nothing_stuck(
    harness, monkeypatch, ctrl_c, name
):
    harness.fill()
    call = OPERATIONS[name](harness)
    store, here = harness.engine.store, threading.get_ident()
    commit = store.commit

    def commit_after_ctrl_c(batch: Any) -> None:
        # Repeat the signal: one that arrives just before the wait does not interrupt it.
        while threading.get_ident() != here and not ctrl_c.wait(0.05):
            signal.pthread_kill(here, signal.SIGINT)
        commit(batch)

    monkeypatch.setattr(store, "commit", commit_after_ctrl_c)
    always = property(lambda writer: True, lambda writer, value: None)
    monkeypatch.setattr(Writer, "_contended", always, raising=False)
    with pytest.raises(KeyboardInterrupt):
        call()
    harness.check()


def test_all_calls_fail_after_the_writer_thread_dies(harness, monkeypatch):
    engine, queue = harness.engine, harness.queue
    engine.put(queue, b"before")
    monkeypatch.setattr(engine.store, "commit", Mock(side_effect=SystemExit("killed")))
    engine.writer._contended = True
    with pytest.raises(StoreFailed, match="killed"):
        engine.put_many(queue, [b"x"] * 5)
    with pytest.raises(StoreFailed, match="killed"):
        engine.put(queue, b"after")
    harness.abandon()
    harness.open()
    assert harness.stored == [1]
    harness.check()
