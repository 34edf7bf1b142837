"""Offset groups and range scans."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from embedq.broker.engine import Engine
from embedq.broker.maintenance.maintenance import SaveCounts
from embedq.broker.state import GroupState
from embedq.clock import VirtualClock
from embedq.errors import GroupNotFound, InvalidName, InvalidOption, MessagesGone, QueueNotFound
from embedq.message import Draft
from embedq.policy import QueuePolicy
from embedq.storage.read.scan import ScanRequest
from embedq.telemetry.events import Notice
from tests.broker.support import open_test_engine

pytestmark = pytest.mark.usefixtures("path", "queue")
FOREVER = 1 << 62


def put(engine: Engine, count: int) -> list[int]:
    return list(engine.put_many(engine.existing_queue("orders"), [b"body"] * count))


def offset_group(engine: Engine, **options: Any) -> GroupState:
    engine.admin.feed_register("orders", "spark", **options)
    return engine.existing_group(engine.existing_queue("orders"), "spark")


def scan_request(engine: Engine, after: int = 0, **options: Any) -> ScanRequest:
    queue = engine.existing_queue("orders")
    return ScanRequest("messages", (queue.id,), after, FOREVER, ("seq", "body"), **options)


def received(engine: Engine, name: str) -> list[Notice]:
    reported: list[Notice] = []
    engine.events.on(name, reported.append)
    return reported


def test_retained_queue_without_a_group_is_logged_once_after_its_retention(
    engine: Engine, clock: VirtualClock, caplog: pytest.LogCaptureFixture
) -> None:
    for name in ("streamed", "held"):
        engine.put(engine.queue(name, QueuePolicy(retain_ms=60_000)), b"body")
    engine.admin.feed_register("held", "spark")
    put(engine, 1)
    for seconds, expected in ((30, 0), (60, 1), (60, 1)):
        clock.advance(seconds)
        engine.maintenance.run_once()
        engine.events.flush()
        logged = [text for text in caplog.messages if "Spark stream" in text]
        assert ["'streamed'" in text for text in logged] == [True] * expected


def test_settled_messages_are_held_until_the_offset_passes_them(engine: Engine) -> None:
    queue = engine.existing_queue("orders")
    group = engine.group(queue)
    spark = offset_group(engine)
    seqs = put(engine, 4)
    engine.ack(*engine.claim(group, 3))
    assert (queue.stored, group.waiting, spark.waiting) == (4, 1, 4)
    engine.admin.feed_commit("orders", "spark", seqs[1])
    assert (queue.stored, group.waiting, spark.waiting) == (2, 1, 2)
    engine.admin.feed_commit("orders", "spark", seqs[0])  # an older offset has no effect
    engine.admin.feed_commit("orders", "spark", seqs[3])
    assert (queue.stored, group.waiting, spark.waiting) == (1, 1, 0)
    engine.ack(*engine.claim(group))
    assert queue.stored == 0


def test_offset_group_counts_are_exact_after_a_restart(
    clock: VirtualClock, tmp_path: Path
) -> None:
    for clean in (True, False):
        path = tmp_path / f"{clean}.db"
        engine = open_test_engine(path, clock)
        group = engine.group(engine.queue("orders"))
        offset_group(engine, max_hold_s=60.0)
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


def test_offset_advances_in_batches_and_skips_gaps(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("embedq.broker.batching.SCAN_ROWS", 3)
    spark = offset_group(engine)
    first = put(engine, 4)
    engine.put_many(engine.queue("other"), [b"x"] * 50)
    last = put(engine, 4)
    before = engine.writer.commits
    engine.admin.feed_commit("orders", "spark", last[-1])
    assert engine.writer.commits - before <= 4
    assert (spark.floor, spark.waiting, spark.queue.stored) == (last[-1], 0, 0)
    assert first


def test_offset_group_at_the_end_holds_only_new_messages(engine: Engine) -> None:
    put(engine, 2)
    group = engine.group(engine.existing_queue("orders"))
    spark = offset_group(engine, start="end")
    put(engine, 1)
    assert spark.waiting == 1
    engine.ack(*engine.claim(group, 3))
    assert spark.queue.stored == 1


def test_unread_messages_outlive_the_retention_period(engine: Engine, clock: VirtualClock) -> None:
    queue = engine.queue("orders", QueuePolicy(retain_ms=10_000))
    group = engine.group(queue)
    offset_group(engine)
    seqs = put(engine, 3)
    engine.ack(*engine.claim(group, 3))
    clock.advance(20)
    engine.maintenance.run_once()
    assert queue.stored == 3
    engine.admin.feed_commit("orders", "spark", seqs[1])
    engine.maintenance.run_once()
    assert queue.stored == 1


def test_queue_with_only_offset_groups_applies_retention_by_age(
    engine: Engine, clock: VirtualClock
) -> None:
    queue = engine.queue("orders", QueuePolicy(retain_ms=10_000))
    spark = offset_group(engine)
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


def test_max_hold_releases_old_messages(engine: Engine, clock: VirtualClock) -> None:
    reported = received(engine, "let_go")
    spark = offset_group(engine, max_hold_s=10.0)
    old = put(engine, 3)
    clock.advance(8)
    put(engine, 2)
    engine.maintenance.run_once()
    assert spark.waiting == 5
    clock.advance(3)
    engine.maintenance.run_once()
    assert (spark.floor, spark.waiting, spark.queue.stored) == (old[-1], 2, 2)
    assert engine.events.flush()
    assert [notice.fields for notice in reported] == [
        {"queue": "orders", "group": "spark", "count": 3, "upto": old[-1]}
    ]
    offset_group(engine, max_hold_s=None)  # the last call wins
    clock.advance(100)
    engine.maintenance.run_once()
    assert spark.waiting == 2


def test_expired_message_is_still_readable(engine: Engine, clock: VirtualClock) -> None:
    queue = engine.existing_queue("orders")
    group = engine.group(queue)
    spark = offset_group(engine)
    (receipt,) = engine.put_drafts(queue, [Draft(b"x", expires_at_ms=engine.now_ms() + 5_000)])
    clock.advance(6)
    engine.maintenance.run_once()
    assert (queue.dead, group.waiting, spark.waiting, queue.stored) == (1, 0, 1, 1)
    engine.maintenance.run_once()
    assert queue.dead == 1
    engine.admin.feed_commit("orders", "spark", receipt.seq)
    assert queue.stored == 0


def test_removed_offset_group_holds_nothing_and_frees_its_name(engine: Engine) -> None:
    queue = engine.existing_queue("orders")
    group = engine.group(queue)
    offset_group(engine)
    put(engine, 2)
    engine.ack(*engine.claim(group, 2))
    assert queue.stored == 2
    engine.admin.remove_group("orders", "spark")
    assert queue.stored == 0
    assert engine.group(queue, "spark").hold_ms is None


def test_group_has_either_an_offset_or_consumers(engine: Engine) -> None:
    queue = engine.existing_queue("orders")
    offset_group(engine)
    with pytest.raises(InvalidOption, match="'spark'"):
        engine.group(queue, "spark")
    engine.group(queue, "audit")
    with pytest.raises(InvalidOption, match="has consumers"):
        engine.admin.feed_register("orders", "audit")
    with pytest.raises(InvalidOption, match="has consumers"):
        engine.admin.feed_commit("orders", "audit", 0)


def test_first_consumer_group_starts_at_the_beginning_despite_offset_groups(
    engine: Engine,
) -> None:
    offset_group(engine)
    seqs = put(engine, 3)
    group = engine.group(engine.existing_queue("orders"))
    assert [lease.seq for lease in engine.claim(group, 3)] == seqs


def test_invalid_names_and_start_positions_are_refused(engine: Engine) -> None:
    admin = engine.admin
    with pytest.raises(QueueNotFound):
        admin.feed_register("nothing", "spark")
    with pytest.raises(InvalidName):
        admin.feed_register("orders", "a\nb")
    with pytest.raises(InvalidOption, match="'middle'"):
        admin.feed_register("orders", "spark", "middle")
    with pytest.raises(GroupNotFound):
        admin.feed_commit("orders", "spark", 0)


def test_offset_cannot_exceed_the_last_seq(engine: Engine) -> None:
    offset_group(engine)
    seqs = put(engine, 2)
    with pytest.raises(MessagesGone):
        engine.admin.feed_commit("orders", "spark", seqs[-1] + 1)
    assert put(engine, 1) == [seqs[-1] + 1]
    assert offset_group(engine).waiting == 3


def test_purge_moves_the_offset_to_the_end(engine: Engine) -> None:
    spark = offset_group(engine)
    put(engine, 3)
    assert engine.admin.purge("orders", "spark") == 3
    assert (spark.waiting, spark.queue.stored) == (0, 0)


def test_a_range_is_read_in_parts_until_its_end(engine: Engine) -> None:
    seqs = put(engine, 5)
    admin = engine.admin
    part = admin.feed_part(scan_request(engine, rows=3), [])
    assert (part.rows, part.reached) == (3, seqs[2])
    rest = admin.feed_part(scan_request(engine, after=part.reached), [])
    assert (rest.rows, rest.texts["body"]) == (2, b"bodybody")
    survey = admin.feed_survey("messages")
    assert set(survey.queues.values()) == {"orders"}
    assert survey.extent.head == seqs[-1]
    queue = engine.existing_queue("orders").id
    assert admin.feed_first_since("messages", [queue], 0) == seqs[0]
    assert admin.feed_nth_after("messages", [queue], 0, 2) == seqs[1]


def test_released_messages_are_missing_only_for_their_reader(engine: Engine) -> None:
    engine.group(engine.existing_queue("orders"))  # keeps the messages stored
    spark = offset_group(engine)
    seqs = put(engine, 3)
    engine.admin.feed_commit("orders", "spark", seqs[1])
    with pytest.raises(MessagesGone, match="'spark'"):
        engine.admin.feed_part(scan_request(engine, after=seqs[0]), [spark.id])
    assert engine.admin.feed_part(scan_request(engine, after=seqs[0]), []).rows == 2
    assert engine.admin.feed_part(scan_request(engine, after=seqs[1]), [spark.id]).rows == 1
    engine.admin.remove_group("orders", "spark")
    with pytest.raises(MessagesGone):
        engine.admin.feed_part(scan_request(engine, after=seqs[1]), [spark.id])


def test_scan_response_size_is_bounded(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("embedq.broker.admin.scans.PART_ROWS", 2)
    put(engine, 5)
    assert engine.admin.feed_part(scan_request(engine, rows=1 << 40), []).rows == 2
    monkeypatch.setattr("embedq.broker.admin.scans.PART_ROWS", 100)
    monkeypatch.setattr("embedq.broker.admin.scans.PART_BYTES", 2_000)
    engine.put_many(engine.existing_queue("orders"), [b"x" * 900] * 9)
    part = engine.admin.feed_part(scan_request(engine, after=5, rows=100), [])
    assert 0 < part.rows < 9
    assert len(part.texts["body"]) < 2_000


def test_memory_database_has_no_range_scans(clock: VirtualClock) -> None:
    with (
        open_test_engine(":memory:", clock) as engine,
        pytest.raises(InvalidOption, match="memory"),
    ):
        engine.admin.feed_survey("messages")


@pytest.mark.parametrize("retries", [False, True])
def test_save_keeps_rewound_messages_that_wait_for_their_key(engine, clock, retries):
    queue = engine.queue("replayed", QueuePolicy(retain_ms=3_600_000))
    group = engine.group(queue)
    engine.put_drafts(queue, [Draft(b"{}", ordering_key="key")] * 3)

    def settle_next():
        [lease] = engine.claim(group)
        engine.ack(lease)
        return lease.seq

    def save():
        assert not engine.claim(group)
        engine.writer.run(SaveCounts(engine, exact=False))

    rewound = [settle_next(), settle_next()]
    [last] = engine.claim(group)
    engine.admin.seek("replayed", "default", 0)
    save()
    if retries:
        engine.fail(last, delay_s=5)
        save()
        clock.advance(5)
        assert settle_next() == last.seq
    else:
        engine.ack(last)
    assert [settle_next(), settle_next()] == rewound
    save()
    assert group.floor == last.seq
