"""Store conformance: deduplication."""

from __future__ import annotations

from embedq.storage.ops import Cancel, PutRows
from tests.conformance.scenario import PUT_AT, Scenario, Section, row

UNTIL = PUT_AT + 600


class Dedup(Section):
    def test_duplicate_put_returns_the_original_seq(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        first = scenario.put_row(queue, b"first", dedup_key="o-17", dedup_until=UNTIL)
        again = scenario.do(PutRows(queue, PUT_AT + 599, [row(b"second", dedup_key="o-17")]))
        assert (again.seqs, again.stored) == ([first], [])
        assert [m.body for m in scenario.store.range(queue, 0, 9)] == [b"first"]

    def test_a_duplicate_takes_no_seq(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        scenario.put_row(queue, dedup_key="o-17", dedup_until=UNTIL)
        scenario.put_row(queue, dedup_key="o-17", dedup_until=UNTIL)
        assert scenario.store.last_seq == 1
        assert scenario.put(queue) == [2]

    def test_only_the_rows_that_are_new_are_stored(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        scenario.put_row(queue, b"known", dedup_key="a", dedup_until=UNTIL)
        rows = [
            row(b"0"),
            row(b"1", dedup_key="a", dedup_until=UNTIL),
            row(b"2", dedup_key="b", dedup_until=UNTIL),
            row(b"3", dedup_key="b", dedup_until=UNTIL),
            row(b"4"),
        ]
        put = scenario.do(PutRows(queue, PUT_AT, rows))
        assert (put.seqs, put.stored) == ([2, 1, 3, 3, 4], [0, 2, 4])
        bodies = [m.body for m in scenario.store.range(queue, 1, 9)]
        assert bodies == [b"0", b"2", b"4"]

    def test_duplicates_are_detected_within_one_commit(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        puts = [PutRows(queue, PUT_AT, [row(dedup_key="a", dedup_until=UNTIL)]) for _ in range(2)]
        scenario.commit(*puts)
        assert [(put.seqs, put.stored) for put in puts] == [([1], [0]), ([1], [])]

    def test_dedup_key_expires(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        rows = [row(dedup_key="a", dedup_until=UNTIL)]
        assert scenario.put_rows(queue, *rows, now=PUT_AT) == [1]
        assert scenario.put_rows(queue, *rows, now=UNTIL - 1) == [1]
        assert scenario.put_rows(queue, *rows, now=UNTIL) == [2]

    def test_expired_dedup_key_can_be_reused(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        scenario.put_row(queue, dedup_key="a", dedup_until=UNTIL)
        new = row(dedup_key="a", dedup_until=2 * UNTIL)
        assert scenario.put_rows(queue, new, now=UNTIL) == [2]
        assert scenario.put_rows(queue, new, now=2 * UNTIL - 1) == [2]

    def test_duplicate_does_not_extend_the_dedup_window(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        scenario.put_row(queue, dedup_key="a", dedup_until=UNTIL)
        later = row(dedup_key="a", dedup_until=10 * UNTIL)
        assert scenario.put_rows(queue, later, now=UNTIL - 1) == [1]
        assert scenario.put_rows(queue, later, now=UNTIL) == [2]

    def test_each_queue_has_its_own_keys(self, scenario: Scenario) -> None:
        queue, other = scenario.queue(), scenario.queue("mail")
        scenario.put_row(queue, dedup_key="a", dedup_until=UNTIL)
        assert scenario.put_row(other, dedup_key="a", dedup_until=UNTIL) == 2

    def test_a_key_outlives_its_message(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        acked = scenario.put_row(queue, dedup_key="a", dedup_until=UNTIL)
        cancelled = scenario.put_row(queue, dedup_key="b", dedup_until=UNTIL)
        scenario.start_and_ack(group, acked)
        scenario.commit(Cancel(queue, [cancelled]))
        rows = row(dedup_key="a"), row(dedup_key="b")
        assert scenario.put_rows(queue, *rows) == [acked, cancelled]
        assert scenario.seqs(queue) == []

    def test_dedup_keys_survive_reopening(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        seq = scenario.put_row(queue, dedup_key="a", dedup_until=UNTIL)
        scenario.reopen()
        assert scenario.put_row(queue, dedup_key="a", dedup_until=UNTIL) == seq
