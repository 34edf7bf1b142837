"""Store conformance: offset groups."""

from __future__ import annotations

import pytest

from embedq.storage.ops import (
    AdvanceOffset,
    DeclareGroup,
    MarkOffsetGroup,
    PruneRetained,
    PruneScanned,
    PutRows,
    RemoveGroup,
)
from tests.conformance.scenario import EVERYTHING, PUT_AT, Scenario, Section, plain, row


class Offsets(Section):
    def position(
        self, scenario: Scenario, queue: int, *, name: str = "spark", hold_ms: int = 0
    ) -> int:
        declared = DeclareGroup(queue, name, 0)
        scenario.commit(declared, MarkOffsetGroup(declared, hold_ms))
        assert declared.row is not None
        assert declared.row.hold_ms == hold_ms
        return declared.row.id

    def held(self, scenario: Scenario) -> dict[str, int | None]:
        return {row.name: row.hold_ms for row in scenario.store.catalogue()[1]}

    def test_offset_group_survives_reopening(self, scenario: Scenario) -> None:
        queue, _ = scenario.queue_and_group()
        self.position(scenario, queue, hold_ms=5)
        scenario.reopen()
        assert self.held(scenario) == {"default": None, "spark": 5}
        self.position(scenario, queue, hold_ms=7)  # the last declaration wins
        assert self.held(scenario)["spark"] == 7

    def test_removing_an_offset_group_deletes_its_marker(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        position = self.position(scenario, queue)
        scenario.commit(RemoveGroup(position))
        assert scenario.do(AdvanceOffset(position, EVERYTHING)).passed == 0
        scenario.reopen()
        scenario.group(queue, "spark")
        assert self.held(scenario) == {"spark": None}

    def test_messages_are_kept_until_the_offset_passes_them(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        position = self.position(scenario, queue)
        first, second, third = scenario.put(queue, 3)
        assert scenario.start_and_ack(group, first, second) == 0
        moved = scenario.do(AdvanceOffset(position, second))
        assert (moved.passed, moved.removed) == (2, 2)
        assert scenario.seqs(queue) == [third]
        assert scenario.store.deliveries(first) == []
        moved = scenario.do(AdvanceOffset(position, third))
        assert (moved.passed, moved.removed) == (1, 0)
        assert scenario.start_and_ack(group, third) == 1

    def test_offset_never_moves_back(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        position = self.position(scenario, queue)
        seqs = scenario.put(queue, 3)
        assert scenario.do(AdvanceOffset(position, seqs[1])).passed == 2
        for floor in (seqs[0], seqs[1]):
            again = scenario.do(AdvanceOffset(position, floor))
            assert (again.passed, again.removed) == (0, 0)
        assert scenario.store.unsettled(seqs[2]) == [position]
        scenario.reopen()
        (found,) = scenario.store.catalogue()[1]
        assert found.floor == seqs[1]

    def test_advance_counts_only_messages_of_its_queue(self, scenario: Scenario) -> None:
        queue, other = scenario.queue(), scenario.queue("other")
        position = self.position(scenario, queue)
        scenario.put(other, 2)
        (seq,) = scenario.put(queue)
        scenario.put(other, 2)
        moved = scenario.do(AdvanceOffset(position, EVERYTHING))
        assert (moved.passed, moved.removed) == (1, 1)
        assert len(scenario.seqs(other)) == 4
        assert scenario.seqs(queue) == []
        assert seq

    def test_retained_queue_keeps_messages_below_the_offset(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group(retain_ms=1_000)
        position = self.position(scenario, queue)
        (seq,) = scenario.put(queue)
        scenario.start_and_ack(group, seq)
        assert scenario.do(PruneRetained(group, EVERYTHING, 0, 10)).removed == 0
        moved = scenario.do(AdvanceOffset(position, seq))
        assert (moved.passed, moved.removed) == (1, 0)
        assert scenario.do(PruneRetained(group, EVERYTHING, 0, 10)).removed == 1

    def test_prune_scanned_deletes_undelivered_messages_by_age(self, scenario: Scenario) -> None:
        queue = scenario.queue(retain_ms=1_000)
        position = self.position(scenario, queue)
        old, unread = scenario.put(queue, 2)
        young = scenario.do(plain(queue, b"young", now=PUT_AT + 1)).first
        scenario.commit(AdvanceOffset(position, old))
        assert scenario.do(PruneScanned(queue, 0, EVERYTHING, PUT_AT + 1)).removed == 1
        assert scenario.seqs(queue) == [unread, young]
        scenario.commit(AdvanceOffset(position, young))
        assert scenario.do(PruneScanned(queue, unread, EVERYTHING, PUT_AT + 1)).removed == 0
        assert scenario.do(PruneScanned(queue, 0, unread, PUT_AT + 2)).removed == 1
        assert scenario.seqs(queue) == [young]

    def test_prune_scanned_keeps_delivered_messages(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group(retain_ms=1_000)
        position = self.position(scenario, queue)
        (seq,) = scenario.put(queue)
        scenario.start_and_ack(group, seq)
        scenario.commit(AdvanceOffset(position, seq))
        assert scenario.do(PruneScanned(queue, 0, EVERYTHING, EVERYTHING)).removed == 0

    def test_messages_needed_only_by_an_offset_group_do_not_expire(
        self, scenario: Scenario
    ) -> None:
        queue = scenario.queue()
        self.position(scenario, queue)
        put = scenario.do(PutRows(queue, PUT_AT, [row(expires=5)]))
        assert scenario.store.expired(9, 10) == []
        group = scenario.group(queue)
        assert scenario.store.expired(9, 10) == [(put.seqs[0], queue)]
        scenario.start_and_ack(group, put.seqs[0])
        assert scenario.store.expired(9, 10) == []

    @pytest.mark.parametrize(
        ("after", "upto", "time", "expected"),
        [
            (0, EVERYTHING, 10, None),
            (0, EVERYTHING, 11, 1),
            (0, EVERYTHING, 21, 4),
            (0, EVERYTHING, 31, EVERYTHING),
            (0, 4, 99, 4),
            (0, 3, 99, 3),
            (1, EVERYTHING, 20, None),
            (5, EVERYTHING, 99, None),
            (4, 4, 99, None),
        ],
    )
    def test_put_before_finds_the_last_older_seq(
        self, scenario: Scenario, after: int, upto: int, time: int, expected: int | None
    ) -> None:
        queue, other = scenario.queue(), scenario.queue("other")
        for now, where in ((10, queue), (20, queue), (1, other), (20, queue), (30, queue)):
            scenario.do(plain(where, b"x", now=now))
        assert scenario.store.put_before(queue, after, upto, time) == expected
