"""What was settled is kept for as long as it should be; what is there is counted right."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from pathlib import Path

import pytest

from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.purge import remove_group
from embedq.clock import VirtualClock
from embedq.limits import LIMITS
from embedq.policy import QueuePolicy

SMALL = dataclasses.replace(LIMITS, disk_watermark_bytes=0, ballast_bytes=0)
RETAIN_MS = 60_000


@pytest.fixture
def clock() -> VirtualClock:
    return VirtualClock()


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "q.db"


def open_test_engine(path: Path | str, clock: VirtualClock) -> Engine:
    return open_engine(path, durability="normal", clock=clock, limits=SMALL, upkeep=False)


@pytest.fixture(params=["memory", "file"])
def engine(request, clock: VirtualClock, path: Path) -> Iterator[Engine]:
    with open_test_engine(":memory:" if request.param == "memory" else path, clock) as opened:
        yield opened


def die(engine: Engine) -> None:
    """Let go of the file as a process does that is killed."""
    engine.writer.close()
    engine.store.close(clean=False)


# ---------------------------------------------------------------------------- retention


def test_what_is_retained_goes_a_moment_after_its_time_and_not_before(
    engine: Engine, clock: VirtualClock
) -> None:
    queue = engine.queue("kept", QueuePolicy(retain_ms=RETAIN_MS))
    group, audit = engine.group(queue), engine.group(queue, "audit")
    engine.put_many(queue, [b"body"] * 2)
    engine.ack(*engine.claim(group, 2))
    clock.advance(10)
    engine.ack(*engine.claim(audit))
    engine.reject(engine.claim(audit)[0])  # a dead letter settles, too
    clock.advance(RETAIN_MS / 1000)
    engine.maintenance.run_once()  # 10 s after the retention of the first group's settlement
    assert (queue.stored, group.settled, audit.settled) == (2, 2, 2)
    clock.advance(0.001)
    engine.maintenance.run_once()
    assert (queue.stored, group.settled, audit.settled, queue.dead) == (0, 0, 0, 1)
    assert engine.store.deliveries(1) == []


def test_what_a_group_still_waits_for_is_kept_for_as_long_as_that_takes(
    engine: Engine, clock: VirtualClock
) -> None:
    queue = engine.queue("kept", QueuePolicy(retain_ms=RETAIN_MS))
    group, audit = engine.group(queue), engine.group(queue, "audit")
    engine.put(queue, b"body")
    engine.ack(*engine.claim(group))
    clock.advance(10 * RETAIN_MS / 1000)
    engine.maintenance.run_once()
    engine.ack(*engine.claim(audit))
    engine.maintenance.run_once()
    assert queue.stored == 1
    clock.advance(RETAIN_MS / 1000 + 0.001)
    engine.maintenance.run_once()
    assert queue.stored == 0


def test_what_was_kept_for_a_group_goes_when_the_group_goes(
    engine: Engine, clock: VirtualClock
) -> None:
    queue = engine.queue("kept", QueuePolicy(retain_ms=RETAIN_MS))
    group, audit = engine.group(queue), engine.group(queue, "audit")
    engine.put(queue, b"body")
    engine.ack(*engine.claim(group))
    clock.advance(2 * RETAIN_MS / 1000)
    engine.maintenance.run_once()
    assert queue.stored == 1
    remove_group(engine, audit)
    engine.maintenance.run_once()
    assert queue.stored == 0


def test_retention_goes_on_after_a_restart_from_the_beginning(
    path: Path, clock: VirtualClock
) -> None:
    engine = open_test_engine(path, clock)
    queue = engine.queue("kept", QueuePolicy(retain_ms=RETAIN_MS))
    group = engine.group(queue)
    engine.put_many(queue, [b"body"] * 3)
    engine.ack(*engine.claim(group, 2))
    engine.close()
    clock.advance(2 * RETAIN_MS / 1000)
    with open_test_engine(path, clock) as engine:
        engine.maintenance.run_once()
        assert [found.seq for found in engine.peek(engine.queue("kept"))] == [3]


def test_a_large_history_goes_in_parts(
    engine: Engine, clock: VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("embedq.broker.maintenance._BATCH_SIZE", 2)
    monkeypatch.setattr("embedq.broker.maintenance._BATCHES_PER_PASS", 3)
    queue = engine.queue("kept", QueuePolicy(retain_ms=RETAIN_MS))
    group = engine.group(queue)
    engine.put_many(queue, [b"body"] * 9)
    for _ in range(9):
        engine.ack(*engine.claim(group))
    clock.advance(2 * RETAIN_MS / 1000)
    stored = []
    for _ in range(3):
        engine.maintenance.run_once()
        stored.append(queue.stored)
    assert stored == [3, 0, 0]


# ----------------------------------------------------------------------------- counting


def test_counts_are_exact_again_after_a_crash(path: Path, clock: VirtualClock) -> None:
    engine = open_test_engine(path, clock)
    queue = engine.queue("orders")
    group, audit = engine.group(queue), engine.group(queue, "audit")
    engine.put_many(queue, [b"body"] * 5)
    engine.ack(*engine.claim(group, 2))
    engine.reject(engine.claim(group)[0])
    engine.ack(*engine.claim(audit))
    before = (queue.stored, queue.dead, group.settled, audit.settled)
    die(engine)
    with open_test_engine(path, clock) as engine:
        queue = engine.queue("orders")
        group, audit = engine.group(queue), engine.group(queue, "audit")
        assert (engine.counts_exact, queue.stored) == (False, 0)
        engine.put(queue, b"meanwhile")
        engine.maintenance.recount()
        assert engine.counts_exact
        expected = (before[0] + 1, *before[1:])
        assert (queue.stored, queue.dead, group.settled, audit.settled) == expected


def test_what_happens_while_it_is_being_counted_is_counted_once(
    path: Path, clock: VirtualClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = open_test_engine(path, clock)
    queue = engine.queue("orders")
    group = engine.group(queue)
    engine.put_many(queue, [b"body"] * 5)
    die(engine)
    with open_test_engine(path, clock) as engine:
        queue = engine.queue("orders")
        group = engine.group(queue)
        begin = engine.store.begin_tally

        def slow():
            ask = begin()

            def count():
                engine.put_many(queue, [b"more"] * 2)
                engine.ack(*engine.claim(group))
                engine.reject(engine.claim(group)[0])
                engine.queue("new")
                return ask()

            return count

        monkeypatch.setattr(engine.store, "begin_tally", slow)
        engine.maintenance.recount()
        assert (queue.stored, queue.dead, group.waiting) == (5, 1, 5)
        assert engine.counts_exact
