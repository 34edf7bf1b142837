"""Store conformance: puts and seq assignment."""

from __future__ import annotations

import msgspec
import pytest

from embedq.envelope.lifecycle import Outcome
from embedq.storage.ops import PutRows, Redelivery, Start
from embedq.storage.rows import Stored
from tests.conformance.scenario import (
    EVERYTHING,
    PUT_AT,
    STARTED,
    Scenario,
    Section,
    checksum,
    plain,
    row,
)

# Sizes around the boundaries of multi-row statements.
COUNTS = (1, 2, 3, 4, 5, 7, 8, 9, 15, 16, 31, 32, 33, 63, 99, 100, 101, 132, 250)


class Puts(Section):
    def test_the_first_message_of_a_new_store_gets_seq_1(self, scenario: Scenario) -> None:
        assert scenario.store.last_seq == 0
        assert scenario.put(scenario.queue()) == [1]

    def test_seqs_are_consecutive_within_and_across_commits(self, scenario: Scenario) -> None:
        queue, other = scenario.queue(), scenario.queue("mail")
        first, second = plain(queue, b"a"), plain(other, b"b", b"c")
        rows, last = PutRows(queue, PUT_AT, [row(b"d"), row(b"e", priority=3)]), plain(queue, b"f")
        scenario.commit(first, second, rows, last)
        assert (first.first, second.first, rows.seqs, last.first) == (1, 2, [4, 5], 6)
        assert scenario.put(other) == [7]

    def test_last_seq_is_that_of_the_last_put(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        scenario.put(queue, 3)
        assert scenario.store.last_seq == 3
        scenario.put_row(queue, priority=1)
        assert scenario.store.last_seq == 4

    @pytest.mark.parametrize("count", COUNTS)
    def test_a_put_of_many_stores_them_in_order_without_a_gap(
        self, scenario: Scenario, count: int
    ) -> None:
        queue = scenario.queue()
        scenario.put(queue)
        bodies = [b"%d" % number for number in range(count)]
        put = scenario.do(plain(queue, *bodies))
        stored = scenario.store.range(queue, 1, EVERYTHING)
        assert [message.body for message in stored] == bodies
        assert [message.seq for message in stored] == list(range(put.first, put.first + count))

    @pytest.mark.parametrize("count", COUNTS)
    def test_put_is_equivalent_to_commit(self, scenario: Scenario, count: int) -> None:
        queue, other = scenario.queue(), scenario.queue("mail")
        scenario.put(queue)
        bodies = [b"%d" % number for number in range(count)]
        put = scenario.put_fast_path(plain(other, *bodies, kind=2, now=77))
        assert (put.first, scenario.store.last_seq) == (2, count + 1)
        stored = scenario.store.range(other, 0, EVERYTHING)
        assert [(m.kind, m.put_at, m.crc, m.body) for m in stored] == [
            (2, 77, checksum(body), body) for body in bodies
        ]
        assert [m.seq for m in stored] == list(range(2, count + 2))
        assert scenario.put(queue) == [count + 2]

    @pytest.mark.parametrize("count", COUNTS)
    def test_single_puts_share_a_commit(self, scenario: Scenario, count: int) -> None:
        queue, other = scenario.queue(), scenario.queue("mail")
        puts = [
            plain((queue, other)[number % 2], b"%d" % number, kind=number % 3, now=number)
            for number in range(count)
        ]
        scenario.commit(*puts)
        assert [put.first for put in puts] == list(range(1, count + 1))
        for number, put in enumerate(puts):
            message = scenario.message(put.first)
            assert message is not None
            assert message[:4] == (put.first, put.queue, number, number % 3)
            assert message.body == b"%d" % number

    @pytest.mark.parametrize("count", COUNTS)
    def test_rows_of_every_kind_keep_their_order(self, scenario: Scenario, count: int) -> None:
        queue = scenario.queue()
        rows = [row(b"%d" % number, priority=number % 10) for number in range(count)]
        assert scenario.put_rows(queue, *rows) == list(range(1, count + 1))
        stored = scenario.store.range(queue, 0, EVERYTHING)
        assert [(m.priority, m.body) for m in stored] == [(r.priority, r.body) for r in rows]

    def test_a_plain_message_has_nothing_but_body_and_kind(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        seq = scenario.do(plain(queue, b"hello", kind=2)).first
        crc = checksum(b"hello")
        assert scenario.message(seq) == Stored(
            seq, queue, PUT_AT, 2, crc, 0, None, None, None, None, None, b"hello"
        )

    def test_a_row_keeps_every_option_it_was_put_with(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        headers = msgspec.msgpack.encode({"wire-id": "ä/7"})
        crc = checksum(b"hello", headers)
        columns = (1, crc, 9, 5_000, 9_000, "customer-ü", 0, headers, b"hello")
        seq = scenario.put_row(
            queue,
            b"hello",
            kind=1,
            crc=crc,
            priority=9,
            due=5_000,
            expires=9_000,
            key="customer-ü",
            max_attempts=0,
            headers=headers,
        )
        assert scenario.message(seq) == Stored(seq, queue, PUT_AT, *columns)

    @pytest.mark.parametrize(
        "body", [b"", bytes(range(256)), b"\x00", b"x" * 5_000, b"y" * (1 << 20)]
    )
    def test_body_round_trips_unchanged(self, scenario: Scenario, body: bytes) -> None:
        queue = scenario.queue()
        seqs = [scenario.do(plain(queue, body)).first, scenario.put_row(queue, body, priority=1)]
        assert [m.body for m in scenario.store.messages(seqs)] == [body, body]
        assert all(type(m.body) is bytes for m in scenario.store.messages(seqs))

    def test_a_checksum_is_kept_as_given_even_if_it_is_wrong(self, scenario: Scenario) -> None:
        seq = scenario.put_row(scenario.queue(), b"hello", crc=7)
        message = scenario.message(seq)
        assert message is not None
        assert message.crc == 7

    def test_a_put_of_no_rows_stores_nothing(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        put = scenario.do(PutRows(queue, PUT_AT, []))
        assert (put.seqs, put.stored, scenario.seqs(queue)) == ([], [], [])

    def test_a_range_holds_one_queue_in_seq_order_and_can_be_paged(
        self, scenario: Scenario
    ) -> None:
        queue, other = scenario.queue(), scenario.queue("mail")
        for _ in range(4):
            scenario.put(other)
            scenario.put(queue)
        assert scenario.seqs(queue) == [2, 4, 6, 8]
        assert [m.seq for m in scenario.store.range(queue, 2, 2)] == [4, 6]
        assert [m.seq for m in scenario.store.range(queue, 6, 2)] == [8]
        assert scenario.store.range(queue, 8, 2) == []

    @pytest.mark.parametrize("count", [0, 1, 3, 4, 5, 16, 17, 100, 101, 230])
    def test_any_number_of_messages_is_found_by_seq(self, scenario: Scenario, count: int) -> None:
        queue = scenario.queue()
        seqs = scenario.put(queue, 240)[5 : 5 + count]
        found = scenario.store.messages([9_999, *seqs, 8_888])
        assert sorted(m.seq for m in found) == seqs

    def test_missing_messages_are_omitted(self, scenario: Scenario) -> None:
        seq = scenario.put(scenario.queue())[0]
        assert [m.seq for m in scenario.store.messages([0, seq, seq + 1])] == [seq]
        assert scenario.store.messages([]) == []

    def test_a_put_and_the_start_of_its_delivery_fit_in_one_commit(
        self, scenario: Scenario
    ) -> None:
        queue, group = scenario.queue_and_group()
        scenario.put(queue)
        seq = scenario.store.last_seq + 1
        put = plain(queue, b"straight to a waiting consumer")
        scenario.commit(put, Start(group, STARTED, None, 1, [seq], []))
        assert put.first == seq
        assert scenario.open_deliveries(group) == {seq: 1}
        assert scenario.waiting(group)[0] == [1]

    def test_operations_never_change_message_content(self, scenario: Scenario) -> None:
        queue, group, _ = scenario.queue_and_groups()
        seq = scenario.put_row(queue, b"hello", priority=4, max_attempts=3)
        before = scenario.message(seq)
        scenario.start(group, seq)
        scenario.fail(group, seq)
        scenario.commit(Start(group, STARTED, None, 9, [], [Redelivery(seq, 2, 0)]))
        scenario.move_to_dead(group, seq)
        assert scenario.message(seq) == before
        assert scenario.store.deliveries(seq)[-1].outcome == Outcome.DEAD
