"""Store conformance: staging and atomic publishing."""

from __future__ import annotations

import pytest

from embedq.errors import StageLost
from embedq.policy import QueuePolicy
from embedq.storage.ops import (
    DeclareGroup,
    DeclareQueue,
    Publish,
    Published,
    PutPlain,
    Stage,
    Unstage,
)
from embedq.storage.staged import (
    Part,
    PlainChunk,
    RowChunk,
    SinkRow,
    StagedRow,
    StageRow,
    encode_chunk,
)
from tests.conformance.scenario import PUT_AT, Scenario, Section, checksum

NOW = PUT_AT + 500
SINK = "shop"


def plain(*bodies: bytes) -> bytes:
    items: list[int | bytes] = []
    for body in bodies:
        items += (checksum(body), body)
    return encode_chunk(PlainChunk(0, items))


def wide(body: bytes, **columns: object) -> StagedRow:
    defaults = dict.fromkeys(("due", "delay", "expires", "key", "max_attempts", "headers"), None)
    given = {"kind": 0, "crc": checksum(body), "priority": 0, **defaults, **columns}
    return StagedRow(**given, body=body)


def rows(*wanted: StagedRow) -> bytes:
    return encode_chunk(RowChunk(list(wanted)))


def stage(
    queue: int, token: str, number: int, chunk: bytes, messages: int, sink: str = SINK
) -> Stage:
    return Stage(queue, sink, token, number, messages, PUT_AT, chunk)


def publish(queue: int, *parts: Part, batch: int = 0, sink: str = SINK, now: int = NOW) -> Publish:
    messages = sum(part.messages for part in parts)
    return Publish(SinkRow(queue, sink, batch, messages, now, now + 100), parts, now)


class Staging(Section):
    def test_staged_messages_are_not_visible(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        chunk = plain(b"a", b"b")
        scenario.do(stage(queue, "t", 0, chunk, 2))
        assert scenario.store.range(queue, 0, 9) == []
        assert scenario.store.last_seq == 0
        found = [StageRow(SINK, "t", 0, queue, 2, len(chunk), PUT_AT)]
        assert scenario.store.staged() == scenario.store.staged(SINK) == found
        assert scenario.store.staged("other") == []

    def test_staging_a_chunk_twice_keeps_the_first(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        scenario.do(stage(queue, "t", 0, plain(b"first"), 1))
        scenario.do(stage(queue, "t", 0, plain(b"second"), 1))
        scenario.do(publish(queue, Part("t", 1, 1)))
        assert [m.body for m in scenario.store.range(queue, 0, 9)] == [b"first"]

    def test_a_batch_is_put_in_the_order_of_its_parts_and_chunks(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        scenario.put(queue)
        scenario.do(stage(queue, "x", 1, plain(b"x1"), 1))
        scenario.do(stage(queue, "x", 0, plain(b"x0", b"x00"), 2))
        scenario.do(stage(queue, "a", 0, plain(b"a0"), 1))
        done = scenario.do(publish(queue, Part("x", 2, 3), Part("a", 1, 1)))
        found = scenario.store.range(queue, 1, 9)
        assert [m.body for m in found] == [b"x0", b"x00", b"x1", b"a0"]
        assert {m.put_at for m in found} == {NOW}
        assert (done.stored, done.last, done.runs) == (4, 5, [(2, 2), (4, 1), (5, 1)])
        assert scenario.store.staged() == []
        assert scenario.put(queue) == [6]

    def test_the_newest_batch_of_a_sink_is_remembered_for_each_queue(
        self, scenario: Scenario
    ) -> None:
        one, other = scenario.queue(), scenario.queue("other")
        scenario.do(publish(one, batch=7))
        scenario.do(publish(one, batch=8, now=NOW + 1))
        scenario.do(publish(other, batch=3))
        assert scenario.store.sink(one, SINK) == SinkRow(one, SINK, 8, 0, NOW + 1, NOW + 101)
        assert scenario.store.sink(other, SINK) == SinkRow(other, SINK, 3, 0, NOW, NOW + 100)
        assert scenario.store.sink(one, "unknown") is None

    def test_publish_preserves_all_message_options(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        chunk = rows(
            wide(b"0", priority=7, headers=b"\x81\xa1a\xa1b"),
            wide(b"1", delay=50),
            wide(b"2", due=NOW + 900, expires=NOW + 1000),
            wide(b"3", due=NOW - 1),
            wide(b"4", key="k", max_attempts=9, kind=1),
        )
        scenario.do(stage(queue, "t", 0, chunk, 5))
        done = scenario.do(publish(queue, Part("t", 1, 5)))
        found = {m.body: m for m in scenario.store.range(queue, 0, 9)}
        assert (found[b"0"].priority, found[b"0"].headers) == (7, b"\x81\xa1a\xa1b")
        assert [found[body].due for body in (b"1", b"2", b"3")] == [NOW + 50, NOW + 900, None]
        assert found[b"2"].expires == NOW + 1000
        assert (found[b"4"].key, found[b"4"].max_attempts, found[b"4"].kind) == ("k", 9, 1)
        assert done.others[0] == Published(1, 7, None, None, None)
        assert [fresh.seq for fresh in done.others] == [1, 2, 3, 4, 5]

    def test_dedup_window_starts_at_publish(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        scenario.put_row(queue, b"known", dedup_key="a", dedup_until=NOW + 1)
        chunk = rows(
            wide(b"0", dedup_key="a", window=10),
            wide(b"1", dedup_key="b", window=10),
            wide(b"2", dedup_key="b", window=10),
        )
        scenario.do(stage(queue, "t", 0, chunk, 3))
        done = scenario.do(publish(queue, Part("t", 1, 3)))
        assert (done.stored, done.last) == (1, 2)
        assert [m.body for m in scenario.store.range(queue, 0, 9)] == [b"known", b"1"]
        again = [wide(b"3", dedup_key="b").at(NOW + 9), wide(b"4", dedup_key="b").at(NOW + 10)]
        assert scenario.put_rows(queue, again[0], now=NOW + 9) == [2]
        assert scenario.put_rows(queue, again[1], now=NOW + 10) == [3]

    def test_publish_removes_only_the_chunks_of_its_sink(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        for token in ("won", "lost"):
            scenario.do(stage(queue, token, 0, plain(token.encode()), 1))
        scenario.do(stage(queue, "t", 0, plain(b"x"), 1, sink="other"))
        scenario.do(publish(queue, Part("won", 1, 1)))
        assert [m.body for m in scenario.store.range(queue, 0, 9)] == [b"won"]
        assert [row.sink for row in scenario.store.staged()] == ["other"]

    def test_publish_with_a_missing_chunk_has_no_effect(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        scenario.do(stage(queue, "t", 0, plain(b"x"), 1))
        before = scenario.store.staged()
        with pytest.raises(StageLost, match="chunk 1"):
            scenario.commit(PutPlain(queue, NOW, 0, [0, b""], 1), publish(queue, Part("t", 2, 2)))
        assert scenario.store.range(queue, 0, 9) == []
        assert scenario.store.staged() == before
        assert scenario.store.sink(queue, SINK) is None

    def test_malformed_chunk_is_not_published(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        scenario.do(stage(queue, "t", 0, b"\x93\x09\x00\x00", 1))
        with pytest.raises(StageLost, match="damaged"):
            scenario.commit(publish(queue, Part("t", 1, 1)))
        assert scenario.store.range(queue, 0, 9) == []

    def test_staged_chunks_can_be_removed_by_token_or_all(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        for token in ("a", "b", "c"):
            for number in (0, 1):
                scenario.do(stage(queue, token, number, plain(b"x"), 1))
        assert scenario.do(Unstage(SINK, ["b", "nobody"])).removed == 2
        assert [row.token for row in scenario.store.staged()] == ["a", "a", "c", "c"]
        assert scenario.do(Unstage("other")).removed == 0
        assert scenario.do(Unstage(SINK)).removed == 4
        assert scenario.store.staged() == []

    def test_staged_and_published_data_survive_a_crash(self, scenario: Scenario) -> None:
        declared = scenario.do(DeclareQueue("orders", QueuePolicy())).row
        assert declared is not None
        queue = declared.id
        scenario.do(DeclareGroup(queue, "default", 0))
        scenario.do(stage(queue, "t", 0, plain(b"a"), 1))
        scenario.reopen()
        assert [row.token for row in scenario.store.staged()] == ["t"]
        done = scenario.do(publish(queue, Part("t", 1, 1), batch=4))
        scenario.reopen()
        assert [m.seq for m in scenario.store.range(queue, 0, 9)] == [done.last]
        known = scenario.store.sink(queue, SINK)
        assert known is not None
        assert known.batch == 4
