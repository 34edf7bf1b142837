"""Refills load each waiting message exactly once, despite concurrent changes."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from embedq.broker.claims.refill import rebuild_index
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.state import GroupState, QueueState
from embedq.clock import VirtualClock
from embedq.errors import StoreBusy
from embedq.limits import LIMITS
from embedq.message import draft
from embedq.storage.memory import MemoryStore
from embedq.storage.ops import Op

SMALL = dataclasses.replace(
    LIMITS, load_chunk=3, head_max=4, disk_watermark_bytes=0, ballast_bytes=0
)


@pytest.fixture
def engine(clock: VirtualClock):
    with Engine(MemoryStore(), clock=clock, limits=SMALL) as opened:
        yield opened


def drain(engine: Engine, group: GroupState, limit: int = 10) -> list[int]:
    """Claim and ack until nothing is ready."""
    seqs: list[int] = []
    while leases := engine.claim(group, limit):
        seqs += [lease.seq for lease in leases]
        engine.ack(*leases)
    return seqs


def while_reading(
    engine: Engine,
    monkeypatch: pytest.MonkeyPatch,
    method: str,
    act: Callable[[], object],
    when: Callable[[Any], bool] = bool,
) -> None:
    """Call `act` once, between reading a chunk and merging it."""
    read = getattr(engine.store, method)

    def slow(request):
        chunk = read(request)
        if when(request):
            monkeypatch.setattr(engine.store, method, read)
            act()
        return chunk

    monkeypatch.setattr(engine.store, method, slow)


def fail_once(engine: Engine, monkeypatch: pytest.MonkeyPatch, error: Exception) -> None:
    """Let the next commit fail."""
    commit = engine.store.commit

    def failing(batch: list[Op]) -> None:
        monkeypatch.setattr(engine.store, "commit", commit)
        raise error

    monkeypatch.setattr(engine.store, "commit", failing)


def test_backlog_is_loaded_in_chunks(engine: Engine, queue: QueueState, group: GroupState) -> None:
    engine.claim(group)
    engine.put_many(queue, [b"body"] * 20)
    seen = []
    while leases := engine.claim(group, 2):
        seen += [lease.seq for lease in leases]
        assert len(group.index.streams[0].head) <= 4
        engine.ack(*leases)
    assert seen == list(range(1, 21))


def test_message_put_during_a_read_follows_the_chunk(
    engine: Engine, queue: QueueState, group: GroupState, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine.put_many(queue, [b"body"] * 2)
    while_reading(engine, monkeypatch, "load", lambda: engine.put_many(queue, [b"body"] * 2))
    assert drain(engine, group) == [1, 2, 3, 4]


def test_delayed_message_put_during_a_timeline_read_is_not_lost(
    engine: Engine,
    queue: QueueState,
    group: GroupState,
    clock: VirtualClock,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def late(seconds: int) -> list[int]:
        due = engine.now_ms() + 1000 * seconds
        return [
            receipt.seq for receipt in engine.put_drafts(queue, [draft(b"", available_at_ms=due)])
        ]

    late(4)
    while_reading(engine, monkeypatch, "load_due", lambda: (late(2), late(6)))
    assert engine.claim(group) == []
    delivered = []
    for _ in range(7):
        clock.advance(1)
        delivered.append(drain(engine, group))
    assert delivered == [[], [2], [], [1], [], [3], []]


def test_retry_scheduled_during_a_timeline_read_is_not_lost(
    engine: Engine,
    queue: QueueState,
    group: GroupState,
    clock: VirtualClock,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    engine.put_many(queue, [b"body"] * 2)
    first, second = engine.claim(group, 2)
    engine.fail(first, delay_s=5)
    with engine.writer.lock:
        rebuild_index(engine, group)

    while_reading(
        engine,
        monkeypatch,
        "load_due",
        lambda: engine.fail(second, delay_s=3),
        when=lambda request: request.retries,
    )
    assert engine.claim(group) == []
    clock.advance(3)
    assert drain(engine, group) == [2]
    clock.advance(2)
    assert drain(engine, group) == [1]


def test_chunk_read_before_a_rebuild_is_discarded(
    engine: Engine, queue: QueueState, group: GroupState, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine.put_many(queue, [b"body"] * 3)

    def forget() -> None:
        with engine.writer.lock:
            rebuild_index(engine, group)

    while_reading(engine, monkeypatch, "load", forget)
    while_reading(engine, monkeypatch, "load_due", forget)
    assert drain(engine, group) == [1, 2, 3]


def test_message_settled_by_id_during_a_read_is_not_delivered(
    engine: Engine, queue: QueueState, group: GroupState, monkeypatch: pytest.MonkeyPatch
) -> None:
    audit = engine.group(queue, "audit")  # keeps the message stored
    engine.put_many(queue, [b"body"] * 2)
    engine.put_drafts(queue, [draft(b"", priority=3, ordering_key="k")])
    while_reading(
        engine,
        monkeypatch,
        "load",
        lambda: engine.settle_by_id(group, 1),
        when=lambda request: request.priority == 0,
    )
    assert drain(engine, group) == [3, 2]
    assert drain(engine, audit) == [3, 1, 2]


def test_release_after_a_failed_claim_is_delivered_once(
    engine: Engine, queue: QueueState, group: GroupState, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine.put_many(queue, [b"body"] * 4)
    engine.put_drafts(queue, [draft(b"", priority=2)] * 2)
    leases = engine.claim(group, 3)
    fail_once(engine, monkeypatch, StoreBusy("database is locked"))
    with pytest.raises(StoreBusy):
        engine.claim(group)
    engine.release(leases)
    assert [lease.seq for lease in engine.claim(group, 10)] == [5, 6, 1, 2, 3, 4]
    assert engine.claim(group, 10) == []


def test_acked_message_is_not_redelivered_after_a_failed_claim(
    engine: Engine, queue: QueueState, group: GroupState, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine.group(queue, "audit")
    engine.put_many(queue, [b"body"] * 3)
    (first, second) = engine.claim(group, 2)
    fail_once(engine, monkeypatch, StoreBusy("database is locked"))
    with pytest.raises(StoreBusy):
        engine.claim(group)
    while_reading(engine, monkeypatch, "load", lambda: engine.ack(first))
    assert drain(engine, group) == [3]
    engine.release([second])
    assert drain(engine, group) == [2]


def test_due_messages_are_delivered_despite_many_future_ones(
    tmp_path: Path, clock: VirtualClock
) -> None:
    with open_engine(tmp_path / "q.db", clock=clock, limits=SMALL, maintenance=False) as engine:
        queue = engine.queue("orders")
        engine.group(queue)
        now = engine.now_ms()
        late = [draft(b"", available_at_ms=now + 1000 * seconds) for seconds in range(1, 6)]
        engine.put_drafts(queue, late)
        engine.put_many(queue, [b"body"] * 5)
    with open_engine(tmp_path / "q.db", clock=clock, limits=SMALL, maintenance=False) as engine:
        group = engine.group(engine.queue("orders"))
        while leases := engine.claim(group, 10):
            for lease in leases:
                engine.fail(lease, delay_s=3600)
        clock.advance(10)
        assert drain(engine, group) == [1, 2, 3, 4, 5]


def test_all_keyed_retries_are_delivered(
    engine: Engine, queue: QueueState, group: GroupState, clock: VirtualClock
) -> None:
    engine.put_drafts(queue, [draft(b"", ordering_key=f"customer {n}") for n in range(30)])
    while leases := engine.claim(group, 10):
        for lease in leases:
            engine.fail(lease, delay_s=60)
    clock.advance(60)
    assert drain(engine, group) == list(range(1, 31))


def test_a_key_keeps_its_order_though_its_first_message_was_not_loaded_yet(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    engine.claim(group)
    engine.put_many(queue, [b"body"] * 8)  # more than memory holds
    drafts = [draft(b"", ordering_key="k"), draft(b"", ordering_key="k", priority=3)]
    engine.put_drafts(queue, drafts)
    seqs = drain(engine, group, 1)
    assert sorted(seqs) == list(range(1, 11))
    assert seqs.index(9) < seqs.index(10)


def test_first_message_of_a_key_may_be_deleted_before_it_is_loaded(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    engine.claim(group)
    engine.put_many(queue, [b"body"] * 8)
    drafts = [draft(b"", ordering_key="k"), draft(b"", ordering_key="k", priority=3)]
    engine.put_drafts(queue, drafts)
    assert engine.cancel(queue, 9) == [9]
    assert drain(engine, group, 1) == [10, 1, 2, 3, 4, 5, 6, 7, 8]


def test_orphaned_delivery_is_requeued_without_an_attempt(
    engine: Engine, queue: QueueState, group: GroupState
) -> None:
    """Its claim was interrupted after the commit: the caller never saw it."""
    engine.put(queue, b"body")
    (lease,) = engine.claim(group)
    with engine.writer.lock:
        group.leases.clear()
        rebuild_index(engine, group)
    (again,) = engine.claim(group)
    assert (again.seq, again.attempt) == (lease.seq, 1)
    assert again.counter > lease.counter
