"""Staged batches are published atomically and exactly once."""

from __future__ import annotations

import threading
from dataclasses import replace
from pathlib import Path

import pytest

from embedq.broker.batching import run_batches
from embedq.broker.engine import Engine
from embedq.broker.host import open_engine
from embedq.broker.puts.staging import (
    SINGLE_USE_PREFIX,
    MessageSpec,
    MessageSpecs,
    PlainBodies,
    Published,
    encode_messages,
    sweep_staged,
)
from embedq.broker.state import QueueState
from embedq.clock import VirtualClock
from embedq.errors import (
    InvalidName,
    InvalidOption,
    InvalidPayload,
    LimitExceeded,
    QueueFull,
    QueueNotFound,
    StageLost,
    StorageError,
    StoreCorrupt,
)
from embedq.limits import LIMITS
from embedq.policy import QueuePolicy
from embedq.storage.staged import Part
from tests.broker.support import TIMEOUT_S


def stage(
    engine: Engine, *bodies: bytes, token: str = "t", number: int = 0, sink: str = "s"
) -> Part:
    engine.admin.stage_put(
        "orders", sink, token, number, encode_messages(PlainBodies(0, list(bodies)))
    )
    return Part(token, number + 1, len(bodies))


def spec(engine: Engine, *rows: MessageSpec, token: str = "t") -> Part:
    engine.admin.stage_put("orders", "s", token, 0, encode_messages(MessageSpecs(list(rows))))
    return Part(token, 1, len(rows))


def publish(engine: Engine, *parts: Part, batch: int = 0, older: str = "error") -> Published:
    return engine.admin.stage_publish("orders", "s", batch, list(parts), older)


def bodies_of(engine: Engine, queue: QueueState) -> list[bytes]:
    return [lease.message.body for lease in engine.claim(engine.group(queue), 99)]


def test_a_published_batch_is_delivered_as_it_was_staged(
    engine: Engine, queue: QueueState
) -> None:
    engine.group(queue)
    engine.put(queue, b"before")
    parts = [stage(engine, b"a", b"b"), stage(engine, b"c", token="u")]
    assert bodies_of(engine, queue) == [b"before"]
    assert publish(engine, *parts) == Published(repeated=False, rows=3, stored=3)
    engine.put(queue, b"after")
    assert bodies_of(engine, queue) == [b"a", b"b", b"c", b"after"]
    assert (queue.stored, queue.puts) == (5, 5)


@pytest.mark.parametrize("count", [499, 500, 501, 1500])
def test_large_chunk_gets_consecutive_seqs_in_order(engine, queue, count):
    bodies = [b"%d" % n for n in range(count)]
    publish(engine, stage(engine, *bodies))
    stored = engine.store.range(queue.id, 0, 2 * count)
    assert [(row.seq, row.body) for row in stored] == list(enumerate(bodies, 1))


def test_large_chunk_is_refused_if_the_database_has_an_unassigned_seq(engine, queue):
    part = stage(engine, *[b"x"] * 501)
    with engine.writer.entry, engine.writer.lock:
        engine.store.connection.execute(
            "INSERT INTO msg(seq,queue,put_at,kind,crc,body) VALUES (9000,0,0,0,0,x'')"
        )
    with pytest.raises(StoreCorrupt):
        publish(engine, part)
    assert engine.store.range(queue.id, 0, 9) == []


def test_repeated_batch_adds_nothing(engine: Engine, queue: QueueState) -> None:
    publish(engine, stage(engine, b"a"))
    again = publish(engine, stage(engine, b"a", token="of the second run"))
    assert again == Published(repeated=True, rows=1, stored=0)
    assert bodies_of(engine, queue) == [b"a"]
    assert engine.store.staged() == []
    assert publish(engine, stage(engine, b"b"), batch=1).stored == 1


def test_publish_can_be_retried(engine: Engine, queue: QueueState) -> None:
    part = stage(engine, b"a")
    publish(engine, part)
    assert publish(engine, part).repeated
    assert queue.stored == 1


def test_a_batch_without_messages_counts_as_published(engine: Engine, queue: QueueState) -> None:
    assert publish(engine, batch=4) == Published(repeated=False, rows=0, stored=0)
    assert publish(engine, batch=4).repeated
    assert queue.stored == 0


def test_concurrent_publishes_add_a_batch_once(engine: Engine, queue: QueueState) -> None:
    parts = [stage(engine, b"a")]
    done: list[Published | StageLost] = []

    def run() -> None:
        try:
            done.append(publish(engine, *parts))
        except StageLost as error:  # the other thread published during its checks
            done.append(error)

    threads = [threading.Thread(target=run) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(TIMEOUT_S)
    assert len(done) == 4
    assert sum(isinstance(each, Published) and not each.repeated for each in done) == 1
    assert queue.stored == 1


@pytest.mark.parametrize("batch", [0, 4])
def test_older_batch_is_refused_or_skipped(engine: Engine, queue: QueueState, batch: int) -> None:
    publish(engine, stage(engine, b"a"), batch=5)
    with pytest.raises(InvalidOption, match=rf"batch 5\b.* {batch}") as caught:
        publish(engine, stage(engine, b"b"), batch=batch)
    assert "new sinkId" in str(caught.value)
    assert publish(engine, stage(engine, b"b"), batch=batch, older="skip").repeated
    assert bodies_of(engine, queue) == [b"a"]


def test_repeated_batch_with_another_message_count_is_refused(
    engine: Engine, queue: QueueState
) -> None:
    publish(engine, stage(engine, b"a"))
    with pytest.raises(InvalidOption, match=r"with 1\b.* 2"):
        publish(engine, stage(engine, b"b", b"c"))
    assert queue.stored == 1


def test_batch_numbers_are_per_sink_and_queue(engine: Engine, queue: QueueState) -> None:
    engine.queue("other")
    publish(engine, stage(engine, b"a"))
    admin = engine.admin
    part = stage(engine, b"b", sink="another")
    assert admin.stage_publish("orders", "another", 0, [part]).stored == 1
    chunk = encode_messages(PlainBodies(0, [b"c"]))
    admin.stage_put("other", "s", "t", 0, chunk)
    assert admin.stage_publish("other", "s", 0, [Part("t", 1, 1)]).stored == 1
    assert queue.stored == 2


def test_newest_batch(engine: Engine, queue: QueueState) -> None:
    newest_batch = engine.admin.newest_batch
    assert newest_batch("orders", "s") is None
    publish(engine, stage(engine, b"a"), batch=7)
    engine.queue("other")
    assert (
        newest_batch("orders", "s"),
        newest_batch("orders", "another"),
        newest_batch("other", "s"),
    ) == (7, None, None)


def test_chunk_staged_for_another_queue_is_not_published(
    engine: Engine, queue: QueueState
) -> None:
    engine.queue("other")
    part = stage(engine, b"a")
    with pytest.raises(StageLost, match="0 of the 1 chunks"):
        engine.admin.stage_publish("other", "s", 0, [part])
    assert queue.stored == 0


@pytest.mark.parametrize("part", [Part("t", 2, 1), Part("t", 1, 2), Part("u", 1, 1)])
def test_incomplete_batch_is_not_published(engine: Engine, queue: QueueState, part: Part) -> None:
    stage(engine, b"a")
    with pytest.raises(StageLost):
        publish(engine, part)
    assert queue.stored == 0
    assert publish(engine, Part("t", 1, 1)).stored == 1


def test_priorities_keys_and_headers_are_kept(engine: Engine, queue: QueueState) -> None:
    group = engine.group(queue)
    engine.claim(group)  # load the index, so that new messages are added directly
    rows = [
        MessageSpec(b"low"),
        MessageSpec(b"high", priority=9, headers={"a": "b"}),
        MessageSpec(b"k1", ordering_key="k"),
        MessageSpec(b"k2", ordering_key="k", kind=1),
    ]
    assert publish(engine, spec(engine, *rows)).stored == 4
    leases = engine.claim(group, 9)
    assert [lease.message.body for lease in leases] == [b"high", b"low", b"k1"]
    assert leases[0].message.headers == b"\x81\xa1a\xa1b"
    engine.ack(*leases)
    (last,) = engine.claim(group, 9)
    assert (last.message.body, last.message.kind) == (b"k2", 1)


def test_plain_and_other_chunks_of_a_batch_come_in_order(
    engine: Engine, queue: QueueState
) -> None:
    group = engine.group(queue)
    engine.claim(group)
    first = spec(engine, MessageSpec(b"1", ordering_key="k"), MessageSpec(b"2"))
    publish(engine, first, stage(engine, b"3", token="u"))
    assert bodies_of(engine, queue) == [b"1", b"2", b"3"]


def test_delay_starts_at_publication(
    engine: Engine, queue: QueueState, clock: VirtualClock
) -> None:
    group = engine.group(queue)
    engine.claim(group)
    now = engine.now_ms()
    part = spec(
        engine, MessageSpec(b"delayed", delay=5_000), MessageSpec(b"due", due=now + 61_000)
    )
    clock.advance(60)
    publish(engine, part)
    assert engine.claim(group, 9) == []
    clock.advance(1)
    assert [lease.message.body for lease in engine.claim(group, 9)] == [b"due"]
    clock.advance(4)
    assert [lease.message.body for lease in engine.claim(group, 9)] == [b"delayed"]


def test_dedup_keys_hold_between_batches_and_puts(engine: Engine, queue: QueueState) -> None:
    first = publish(
        engine, spec(engine, MessageSpec(b"1", dedup_key="a"), MessageSpec(b"2", dedup_key="a"))
    )
    assert first == Published(repeated=False, rows=2, stored=1)
    again = publish(engine, spec(engine, MessageSpec(b"3", dedup_key="a")), batch=1)
    assert again == Published(repeated=False, rows=1, stored=0)
    assert bodies_of(engine, queue) == [b"1"]


def test_dedup_key_lasts_for_the_window_of_the_queue(
    engine: Engine, queue: QueueState, clock: VirtualClock
) -> None:
    engine.declare(queue.name, {"dedup_window_ms": 5_000})
    stored = []
    for batch in range(3):
        rows = spec(engine, MessageSpec(b"", dedup_key="a"))
        stored.append(publish(engine, rows, batch=batch).stored)
        clock.advance(3)
    assert stored == [1, 0, 1]


def test_publish_wakes_a_waiter(engine: Engine, queue: QueueState) -> None:
    group = engine.group(queue)
    got: list[bytes] = []

    def wait() -> None:
        got.extend(lease.message.body for lease in engine.wait_claim(group, 2, timeout=TIMEOUT_S))

    waiting = threading.Thread(target=wait)
    waiting.start()
    publish(engine, stage(engine, b"a", b"b"))
    waiting.join(TIMEOUT_S)
    assert got == [b"a", b"b"]


def test_put_through_is_immediate_and_idempotent(engine: Engine, queue: QueueState) -> None:
    admin = engine.admin
    for number in (0, 0, 1, 1, 0):
        chunk = encode_messages(PlainBodies(0, [f"{number}".encode()] * 2))
        reported = admin.put_through("orders", "t", number, chunk)
        assert reported.rows == 2
    assert bodies_of(engine, queue) == [b"0", b"0", b"1", b"1"]
    assert engine.store.staged() == []
    assert reported.repeated


def test_put_through_is_refused_by_a_full_queue(engine: Engine) -> None:
    queue = engine.queue("orders", QueuePolicy(max_length=1).changed(when_full="reject"))
    chunk = encode_messages(PlainBodies(0, [b"a"]))
    assert not engine.admin.put_through("orders", "t", 0, chunk).repeated
    with pytest.raises(QueueFull):
        engine.admin.put_through("orders", "t", 1, chunk)
    with pytest.raises(QueueFull, match="max_length=1"):
        engine.admin.put_through("orders", "t", 1, encode_messages(PlainBodies(0, [b"a", b"b"])))
    engine.ack(*engine.claim(engine.group(queue)))
    assert not engine.admin.put_through("orders", "t", 1, chunk).repeated


def test_a_full_queue_refuses_a_batch_before_anything_is_published(engine: Engine) -> None:
    queue = engine.queue("orders", QueuePolicy(max_length=3).changed(when_full="reject"))
    engine.put_many(queue, [b"x", b"y"])
    part = stage(engine, b"a", b"b")
    with pytest.raises(QueueFull):
        publish(engine, part)
    assert queue.stored == 2
    engine.ack(*engine.claim(engine.group(queue)))
    assert publish(engine, part).stored == 2
    assert publish(engine, part).repeated  # although the queue is full


def test_batch_larger_than_max_length_is_refused(engine: Engine) -> None:
    engine.queue("orders", QueuePolicy(max_length=1))
    with pytest.raises(QueueFull, match="max_length=1"):
        publish(engine, stage(engine, b"a", b"b"))


def test_a_queue_that_drops_its_oldest_makes_room_for_a_batch(engine: Engine) -> None:
    queue = engine.queue("orders", QueuePolicy(max_length=3).changed(when_full="drop_oldest"))
    engine.put_many(queue, [b"x", b"y", b"z"])
    publish(engine, stage(engine, b"a", b"b"))
    assert bodies_of(engine, queue) == [b"z", b"a", b"b"]
    assert engine.events.count("dropped", "orders") == 2


def test_a_batch_may_not_be_larger_than_its_limit(engine: Engine, queue: QueueState) -> None:
    engine.limits = replace(LIMITS, publish_bytes=500)
    parts = [stage(engine, b"x" * 300, token=token) for token in ("t", "u")]
    with pytest.raises(LimitExceeded, match="mode=direct") as caught:
        publish(engine, *parts)
    assert caught.value.details["limit"] == "publish_bytes"
    stage(engine, b"x" * 300, token="v")  # from a failed attempt
    with pytest.raises(LimitExceeded, match="a batch is limited"):
        stage(engine, b"x" * 300, token="w")
    assert queue.stored == 0


def test_total_staged_size_is_limited(engine: Engine, queue: QueueState) -> None:
    engine.limits = replace(LIMITS, stage_bytes=500)
    stage(engine, b"x" * 300, sink="one")
    with pytest.raises(LimitExceeded, match="stage_bytes=500"):
        stage(engine, b"x" * 300, sink="other")
    assert queue.stored == 0


@pytest.mark.parametrize(
    ("chunk", "error", "text"),
    [
        (b"\xc1", InvalidPayload, "cannot decode"),
        (encode_messages([2, 0, []]), InvalidPayload, "cannot decode"),
        (encode_messages([0, 0, ["text"]]), InvalidPayload, "cannot decode"),
        (encode_messages(PlainBodies(999, [b"x"])), InvalidOption, "999"),
        (
            encode_messages(MessageSpecs([MessageSpec(b"x"), MessageSpec(b"y", priority=99)])),
            InvalidOption,
            "row 1 .*priority",
        ),
        (
            encode_messages(MessageSpecs([MessageSpec(b"x", headers={"": "v"})])),
            InvalidName,
            "row 0 ",
        ),
        (
            encode_messages(MessageSpecs([MessageSpec(b"x", delay=-1)])),
            InvalidOption,
            "row 0 .*delay",
        ),
        (
            encode_messages(MessageSpecs([MessageSpec(b"x", expires=1, due=2)])),
            InvalidOption,
            "row 0 .*expires",
        ),
        (encode_messages(PlainBodies(0, [b""] * 10_001)), LimitExceeded, "batch_messages"),
    ],
)
def test_invalid_chunk_is_refused(
    engine: Engine, queue: QueueState, chunk: bytes, error: type[Exception], text: str
) -> None:
    with pytest.raises(error, match=text):
        engine.admin.stage_put("orders", "s", "t", 0, chunk)
    assert engine.store.staged() == []
    assert queue.stored == 0


def test_invalid_arguments_are_refused(engine: Engine, queue: QueueState) -> None:
    admin, chunk = engine.admin, encode_messages(PlainBodies(0, [b"x"]))
    with pytest.raises(QueueNotFound):
        admin.stage_put("nowhere", "s", "t", 0, chunk)
    with pytest.raises(InvalidName, match="sink"):
        admin.stage_put("orders", "", "t", 0, chunk)
    with pytest.raises(InvalidOption, match="-1"):
        admin.stage_put("orders", "s", "t", -1, chunk)
    with pytest.raises(InvalidOption, match="-1"):
        admin.stage_publish("orders", "s", -1, [])
    with pytest.raises(InvalidOption, match="never"):
        admin.stage_publish("orders", "s", 0, [], "never")
    assert queue.stored == 0


def test_abort_deletes_staged_chunks(engine: Engine, queue: QueueState) -> None:
    stage(engine, b"a")
    stage(engine, b"b", token="u")
    assert engine.admin.stage_abort("s", ["t"]) == 1
    assert [row.token for row in engine.store.staged()] == ["u"]
    assert engine.admin.stage_abort("s") == 1
    assert queue.stored == 0


def test_abandoned_chunks_are_swept_with_an_event(
    engine: Engine, queue: QueueState, clock: VirtualClock
) -> None:
    stage(engine, b"a", b"b", token="old")
    clock.advance(LIMITS.stage_kept_s - 10)
    stage(engine, b"c", token="new")
    run_batches(engine, sweep_staged(engine))
    assert len(engine.store.staged()) == 2
    clock.advance(11)
    engine.maintenance.run_once()
    assert [row.token for row in engine.store.staged()] == ["new"]
    assert engine.events.count("stage_swept", queue.name) == 1


def test_single_use_sinks_expire_after_a_day(
    engine: Engine, queue: QueueState, clock: VirtualClock
) -> None:
    engine.admin.stage_publish("orders", f"{SINGLE_USE_PREFIX}1", 0, [])
    publish(engine, stage(engine, b"a"))
    clock.advance(2 * 24 * 3600)
    engine.put(queue, b"x")
    engine.maintenance.run_once()
    engine.maintenance.run_once()
    assert not engine.admin.stage_publish("orders", f"{SINGLE_USE_PREFIX}1", 0, []).repeated
    assert publish(engine, Part("t", 1, 1)).repeated


def test_failed_publish_keeps_the_staged_chunks(tmp_path: Path) -> None:
    with open_engine(tmp_path / "q.db", clock=VirtualClock(), maintenance=False) as engine:
        queue = engine.queue("orders")
        part = stage(engine, b"a")
        raw = engine.store.connection
        refuse = "BEFORE INSERT ON main.sink BEGIN SELECT raise(ABORT, 'no'); END"
        raw.execute(f"CREATE TEMP TRIGGER no {refuse}")
        with pytest.raises(StorageError, match=r"\bno\b"):
            publish(engine, part)
        assert (queue.stored, len(engine.store.staged())) == (0, 1)
        raw.execute("DROP TRIGGER no")
        assert publish(engine, part).stored == 1
        assert bodies_of(engine, queue) == [b"a"]
