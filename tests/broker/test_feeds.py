"""Readers from outside: what is held for them, for how long, and what they may ask of a host."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.state import GroupState
from embedq.clock import VirtualClock
from embedq.errors import GroupNotFound, InvalidName, InvalidOption, MessagesGone, QueueNotFound
from embedq.events import Notice
from embedq.limits import LIMITS
from embedq.message import Draft
from embedq.policy import QueuePolicy
from embedq.storage.feed import Wanted

SMALL = dataclasses.replace(LIMITS, disk_watermark_bytes=0, ballast_bytes=0)
FOREVER = 1 << 62


@pytest.fixture
def clock() -> VirtualClock:
    return VirtualClock()


def open_test_engine(path: Path | str, clock: VirtualClock) -> Engine:
    return open_engine(path, durability="normal", clock=clock, limits=SMALL, upkeep=False)


@pytest.fixture(params=["memory", "file"])
def engine(
    request: pytest.FixtureRequest, clock: VirtualClock, tmp_path: Path
) -> Iterator[Engine]:
    with open_test_engine(
        ":memory:" if request.param == "memory" else tmp_path / "q.db", clock
    ) as made:
        made.queue("orders")
        yield made


@pytest.fixture
def filed(clock: VirtualClock, tmp_path: Path) -> Iterator[Engine]:
    with open_test_engine(tmp_path / "q.db", clock) as made:
        made.queue("orders")
        yield made


def put(engine: Engine, count: int) -> list[int]:
    return list(engine.put_many(engine.existing_queue("orders"), [b"body"] * count))


def position(engine: Engine, **options: Any) -> GroupState:
    engine.admin.feed_register("orders", "spark", **options)
    return engine.existing_group(engine.existing_queue("orders"), "spark")


def wanted(engine: Engine, after: int = 0, **options: Any) -> Wanted:
    queue = engine.existing_queue("orders")
    return Wanted("messages", (queue.id,), after, FOREVER, ("seq", "body"), **options)


def heard(engine: Engine, name: str) -> list[Notice]:
    told: list[Notice] = []
    engine.events.on(name, told.append)
    return told


# ------------------------------------------------------------------------------ what is held


def test_what_consumers_have_settled_stays_until_the_reader_has_passed_it(engine: Engine) -> None:
    queue = engine.existing_queue("orders")
    group = engine.group(queue)
    spark = position(engine)
    seqs = put(engine, 4)
    engine.ack(*engine.claim(group, 3))
    assert (queue.stored, group.waiting, spark.waiting) == (4, 1, 4)
    engine.admin.feed_commit("orders", "spark", seqs[1])
    assert (queue.stored, group.waiting, spark.waiting) == (2, 1, 2)
    engine.admin.feed_commit("orders", "spark", seqs[0])  # an old one changes nothing
    engine.admin.feed_commit("orders", "spark", seqs[3])
    assert (queue.stored, group.waiting, spark.waiting) == (1, 1, 0)
    engine.ack(*engine.claim(group))
    assert queue.stored == 0


def test_the_counts_of_a_position_are_exact_after_a_restart(
    clock: VirtualClock, tmp_path: Path
) -> None:
    for clean in (True, False):
        path = tmp_path / f"{clean}.db"
        engine = open_test_engine(path, clock)
        group = engine.group(engine.queue("orders"))
        position(engine, max_hold_s=60.0)
        seqs = put(engine, 5)
        engine.ack(*engine.claim(group, 4))
        engine.admin.feed_commit("orders", "spark", seqs[1])
        if clean:
            engine.close()
        else:
            engine.writer.close()
            engine.store.close(clean=False)
        with open_test_engine(path, clock) as again:
            again.maintenance.recount_when_due()
            again.maintenance.recount()
            queue = again.existing_queue("orders")
            spark = again.existing_group(queue, "spark")
            assert (spark.floor, spark.hold_ms, spark.waiting) == (seqs[1], 60_000, 3)
            assert queue.stored == 3


def test_a_long_way_is_gone_in_parts_and_gaps_cost_nothing(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("embedq.broker.offsets.SEQS_PER_COMMIT", 3)
    spark = position(engine)
    first = put(engine, 4)
    engine.put_many(engine.queue("other"), [b"x"] * 50)
    last = put(engine, 4)
    before = engine.writer.groups
    engine.admin.feed_commit("orders", "spark", last[-1])
    assert engine.writer.groups - before <= 4
    assert (spark.floor, spark.waiting, spark.queue.stored) == (last[-1], 0, 0)
    assert first


def test_a_position_at_the_end_holds_only_what_comes(engine: Engine) -> None:
    put(engine, 2)
    group = engine.group(engine.existing_queue("orders"))
    spark = position(engine, start="end")
    put(engine, 1)
    assert spark.waiting == 1
    engine.ack(*engine.claim(group, 3))
    assert spark.queue.stored == 1


def test_a_retained_queue_keeps_what_was_read_for_its_time_and_what_was_not_for_longer(
    engine: Engine, clock: VirtualClock
) -> None:
    queue = engine.queue("orders", QueuePolicy(retain_ms=10_000))
    group = engine.group(queue)
    position(engine)
    seqs = put(engine, 3)
    engine.ack(*engine.claim(group, 3))
    clock.advance(20)
    engine.maintenance.run_once()
    assert queue.stored == 3
    engine.admin.feed_commit("orders", "spark", seqs[1])
    engine.maintenance.run_once()
    assert queue.stored == 1


def test_a_retained_queue_that_only_readers_read_lets_go_by_age(
    engine: Engine, clock: VirtualClock
) -> None:
    queue = engine.queue("orders", QueuePolicy(retain_ms=10_000))
    spark = position(engine)
    put(engine, 2)
    clock.advance(5)
    seqs = put(engine, 2)
    engine.admin.feed_commit("orders", "spark", seqs[0])
    clock.advance(6)
    engine.maintenance.run_once()
    assert (queue.stored, spark.waiting) == (2, 1)
    clock.advance(5)
    engine.maintenance.run_once()
    assert (queue.stored, spark.waiting) == (1, 1)  # one has not been read
    engine.admin.feed_commit("orders", "spark", seqs[1])
    engine.maintenance.run_once()
    assert (queue.stored, spark.waiting) == (0, 0)


def test_messages_are_held_no_longer_than_was_said(engine: Engine, clock: VirtualClock) -> None:
    told = heard(engine, "let_go")
    spark = position(engine, max_hold_s=10.0)
    old = put(engine, 3)
    clock.advance(8)
    put(engine, 2)
    engine.maintenance.run_once()
    assert spark.waiting == 5
    clock.advance(3)
    engine.maintenance.run_once()
    assert (spark.floor, spark.waiting, spark.queue.stored) == (old[-1], 2, 2)
    assert engine.events.flush()
    assert [notice.fields for notice in told] == [
        {"queue": "orders", "group": "spark", "count": 3, "upto": old[-1]}
    ]
    position(engine, max_hold_s=None)  # the last call wins
    clock.advance(100)
    engine.maintenance.run_once()
    assert spark.waiting == 2


def test_a_message_that_is_too_late_for_consumers_is_still_there_for_the_reader(
    engine: Engine, clock: VirtualClock
) -> None:
    queue = engine.existing_queue("orders")
    group = engine.group(queue)
    spark = position(engine)
    (receipt,) = engine.put_drafts(queue, [Draft(b"x", expires_at_ms=engine.now_ms() + 5_000)])
    clock.advance(6)
    engine.maintenance.run_once()
    assert (queue.dead, group.waiting, spark.waiting, queue.stored) == (1, 0, 1, 1)
    engine.maintenance.run_once()
    assert queue.dead == 1
    engine.admin.feed_commit("orders", "spark", receipt.seq)
    assert queue.stored == 0


def test_a_removed_position_holds_nothing_and_its_name_is_free(engine: Engine) -> None:
    queue = engine.existing_queue("orders")
    group = engine.group(queue)
    position(engine)
    put(engine, 2)
    engine.ack(*engine.claim(group, 2))
    assert queue.stored == 2
    engine.admin.remove_group("orders", "spark")
    assert queue.stored == 0
    assert engine.group(queue, "spark").hold_ms is None


# --------------------------------------------------------------------- positions and consumers


def test_a_group_is_a_position_or_has_consumers_and_never_both(engine: Engine) -> None:
    queue = engine.existing_queue("orders")
    position(engine)
    with pytest.raises(InvalidOption, match="is the position of a reader"):
        engine.group(queue, "spark")
    engine.group(queue, "audit")
    with pytest.raises(InvalidOption, match="has consumers: no position"):
        engine.admin.feed_register("orders", "audit")
    with pytest.raises(InvalidOption, match="who settle by themselves"):
        engine.admin.feed_commit("orders", "audit", 0)


def test_the_first_consumers_begin_at_the_beginning_whoever_reads_already(engine: Engine) -> None:
    position(engine)
    seqs = put(engine, 3)
    group = engine.group(engine.existing_queue("orders"))
    assert [lease.seq for lease in engine.claim(group, 3)] == seqs


def test_wrong_names_and_places_are_told(engine: Engine) -> None:
    office = engine.admin
    with pytest.raises(QueueNotFound):
        office.feed_register("nothing", "spark")
    with pytest.raises(InvalidName):
        office.feed_register("orders", "a\nb")
    with pytest.raises(InvalidOption, match="start='middle'"):
        office.feed_register("orders", "spark", "middle")
    with pytest.raises(GroupNotFound):
        office.feed_commit("orders", "spark", 0)


def test_a_position_cannot_be_moved_beyond_what_the_database_ever_gave_out(engine: Engine) -> None:
    position(engine)
    seqs = put(engine, 2)
    with pytest.raises(MessagesGone, match="it is older than what was read"):
        engine.admin.feed_commit("orders", "spark", seqs[-1] + 1)
    assert put(engine, 1) == [seqs[-1] + 1]
    assert position(engine).waiting == 3


def test_purging_a_position_moves_it_to_the_end(engine: Engine) -> None:
    spark = position(engine)
    put(engine, 3)
    assert engine.admin.purge("orders", "spark") == 3
    assert (spark.waiting, spark.queue.stored) == (0, 0)


# ------------------------------------------------------------------------------- what is read


def test_a_range_is_read_in_parts_until_its_end(filed: Engine) -> None:
    seqs = put(filed, 5)
    office = filed.admin
    part = office.feed_part(wanted(filed, rows=3), [])
    assert (part.rows, part.reached) == (3, seqs[2])
    rest = office.feed_part(wanted(filed, after=part.reached), [])
    assert (rest.rows, rest.texts["body"]) == (2, b"bodybody")
    survey = office.feed_survey("messages")
    assert set(survey.queues.values()) == {"orders"}
    assert survey.extent.head == seqs[-1]
    queue = filed.existing_queue("orders").id
    assert office.feed_first_since("messages", [queue], 0) == seqs[0]
    assert office.feed_nth_after("messages", [queue], 0, 2) == seqs[1]


def test_what_was_let_go_is_missed_by_its_reader_and_by_no_other(filed: Engine) -> None:
    filed.group(filed.existing_queue("orders"))  # its messages stay: only the floor tells
    spark = position(filed)
    seqs = put(filed, 3)
    filed.admin.feed_commit("orders", "spark", seqs[1])
    with pytest.raises(MessagesGone, match=f"up to {seqs[1]} were let go for group 'spark'"):
        filed.admin.feed_part(wanted(filed, after=seqs[0]), [spark.id])
    assert filed.admin.feed_part(wanted(filed, after=seqs[0]), []).rows == 2
    assert filed.admin.feed_part(wanted(filed, after=seqs[1]), [spark.id]).rows == 1
    filed.admin.remove_group("orders", "spark")
    with pytest.raises(MessagesGone, match="was removed"):
        filed.admin.feed_part(wanted(filed, after=seqs[1]), [spark.id])


def test_one_answer_is_bounded_whatever_is_asked_for(
    filed: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("embedq.broker.admin.PART_ROWS", 2)
    put(filed, 5)
    assert filed.admin.feed_part(wanted(filed, rows=1 << 40), []).rows == 2
    monkeypatch.setattr("embedq.broker.admin.PART_ROWS", 100)
    monkeypatch.setattr("embedq.broker.admin.PART_BYTES", 2_000)
    filed.put_many(filed.existing_queue("orders"), [b"x" * 900] * 9)
    part = filed.admin.feed_part(wanted(filed, after=5, rows=100), [])
    assert 0 < part.rows < 9
    assert len(part.texts["body"]) < 2_000


def test_a_database_in_memory_has_no_feeds(clock: VirtualClock) -> None:
    with open_test_engine(":memory:", clock) as engine, pytest.raises(InvalidOption, match="in memory"):
        engine.admin.feed_survey("messages")
