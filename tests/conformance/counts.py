"""Store conformance: counting and expiry."""

from __future__ import annotations

from embedq.storage.ops import SaveState
from embedq.storage.rows import Tally
from tests.conformance.scenario import EVERYTHING, Scenario, Section, row


def without_zeros(counts: dict[int, int]) -> dict[int, int]:
    return {key: count for key, count in counts.items() if count}


class Counts(Section):
    def test_empty_store_has_zero_counts(self, scenario: Scenario) -> None:
        scenario.queue_and_group()
        assert scenario.tally() == Tally({}, {}, {}, 0, {})

    def test_messages_and_settlements_are_counted(self, scenario: Scenario) -> None:
        queue, group, audit = scenario.queue_and_groups()
        other = scenario.queue("mail")
        elsewhere = scenario.group(other)
        seqs = scenario.put(queue, 4)
        foreign = scenario.put(other, 3)
        scenario.start_and_ack(group, *seqs[:2])
        scenario.move_to_dead(group, seqs[2])
        scenario.start(audit, seqs[1])
        scenario.fail(audit, seqs[1])
        scenario.start_and_ack(elsewhere, foreign[0])
        late = scenario.group(queue, "late", floor=seqs[1])
        assert scenario.tally() == Tally(
            {queue: 4, other: 2},
            {queue: seqs[-1], other: foreign[-1]},
            {group: 3, late: 2},
            foreign[-1],
            {queue: 1},
        )

    def test_a_message_below_the_floor_is_counted_once(self, scenario: Scenario) -> None:
        queue, group, _ = scenario.queue_and_groups(retain_ms=1_000)
        seqs = scenario.put(queue, 3)
        scenario.start_and_ack(group, seqs[0], seqs[2])
        late = scenario.group(queue, "late", floor=seqs[1])
        scenario.start_and_ack(late, seqs[2])
        assert scenario.tally().settled == {group: 2, late: 3}

    def test_tally_counts_a_snapshot(self, scenario: Scenario) -> None:
        queue, group, audit = scenario.queue_and_groups()
        other = scenario.queue("mail")
        seqs = scenario.put(queue, 5)
        scenario.put(other, 2)
        scenario.start_and_ack(group, *seqs[:2])
        scenario.move_to_dead(group, seqs[2])
        late = scenario.group(queue, "late", floor=seqs[0])
        count = scenario.store.begin_tally()
        expected = Tally(
            {queue: 5, other: 2},
            {queue: seqs[-1], other: scenario.store.last_seq},
            {group: 3, late: 1},
            scenario.store.last_seq,
            {queue: 1},
        )
        # These changes must not affect the snapshot.
        for where in (audit, group):
            scenario.start_and_ack(where, seqs[4])
            scenario.move_to_dead(where, seqs[3])
        scenario.commit(SaveState([], [(group, seqs[3], 4), (late, seqs[4], 5)], exact=False))
        scenario.put(queue, 3)
        found = count()
        assert found._replace(settled=without_zeros(found.settled), first=None) == expected

    def test_maintenance_does_not_change_visible_state(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        seqs = scenario.put(queue, 20)
        scenario.start_and_ack(group, *seqs[:10])
        before = scenario.store.range(queue, 0, EVERYTHING)
        scenario.store.check_health()
        scenario.store.compact(100)
        assert scenario.store.range(queue, 0, EVERYTHING) == before
        assert scenario.put(queue) == [21]

    def test_dead_letters_are_counted_by_queue(self, scenario: Scenario) -> None:
        queue, group, audit = scenario.queue_and_groups()
        other = scenario.queue("mail")
        elsewhere = scenario.group(other)
        scenario.queue("empty")
        (seq,), (foreign,) = scenario.put(queue), scenario.put(other)
        scenario.move_to_dead(group, seq)
        scenario.move_to_dead(audit, seq)
        scenario.move_to_dead(elsewhere, foreign)
        assert scenario.tally().dead == {queue: 2, other: 1}

    def test_expired_messages_come_oldest_first(self, scenario: Scenario) -> None:
        queue, _ = scenario.queue_and_group()
        other = scenario.queue("mail")
        scenario.group(other)
        times = (7_000, 5_000, None, 9_000, 6_000)
        seqs = scenario.put_rows(queue, *[row(expires=time) for time in times])
        foreign = scenario.put_row(other, expires=5_500)
        expired = [(seqs[1], queue), (foreign, other), (seqs[4], queue), (seqs[0], queue)]
        assert scenario.store.expired(7_000, 100) == expired
        assert scenario.store.expired(7_000, 2) == expired[:2]
        assert scenario.store.expired(6_999, 100) == expired[:3]
        assert scenario.store.expired(4_999, 100) == []

    def test_message_expires_for_groups_that_have_not_settled_it(self, scenario: Scenario) -> None:
        queue, group, audit = scenario.queue_and_groups()
        seq = scenario.put_row(queue, expires=5_000)
        scenario.start_and_ack(group, seq)
        assert scenario.store.expired(5_000, 100) == [(seq, queue)]
        assert scenario.store.unsettled(seq) == [audit]

    def test_message_expires_in_a_queue_without_groups(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        seq = scenario.put_row(queue, expires=5_000)
        assert scenario.store.expired(5_000, 100) == [(seq, queue)]

    def test_expired_excludes_settled_messages(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group(retain_ms=1_000)
        settled = scenario.put_rows(queue, *[row(expires=5_000) for _ in range(5)])
        waiting = scenario.put_row(queue, expires=6_000)
        scenario.start_and_ack(group, *settled[:4])
        scenario.move_to_dead(group, settled[4])
        assert scenario.store.expired(9_000, 3) == [(waiting, queue)]
        assert scenario.seqs(queue) == [*settled, waiting]

    def test_ranges_and_counts_see_the_same_messages(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        seqs = scenario.put(queue, 30)
        scenario.start_and_ack(group, *seqs[::3])
        assert scenario.tally().stored == {queue: 20}
        assert len(scenario.store.range(queue, 0, EVERYTHING)) == 20
