"""Store conformance: requeueing at the tail and changing the expiry time."""

from __future__ import annotations

import pytest

from embedq.envelope.lifecycle import Outcome
from embedq.storage import tail
from embedq.storage.ops import Ack, Cancel, SetExpiry
from embedq.storage.rows import LastDelivery
from tests.conformance.scenario import ENDED, EVERYTHING, Scenario, Section, attempts_of, row


class Tails(Section):
    def test_tail_position_is_between_earlier_and_later_puts(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        first, second = scenario.put(queue, 2)
        scenario.start(group, first)
        due = scenario.to_tail(group, first)
        (third,) = scenario.put(queue)
        assert due is not None
        assert second < tail.place_of(due) < third
        assert scenario.fresh(group) == [second, third]
        assert (scenario.at_tail(group), scenario.retries(group)) == ([first], [])

    @pytest.mark.parametrize("counts", [True, False])
    @pytest.mark.parametrize("limit", [1, 2, 50])
    def test_tail_is_in_requeue_order(
        self, scenario: Scenario, limit: int, *, counts: bool
    ) -> None:
        queue, group = scenario.queue_and_group()
        seqs = scenario.put(queue, 5)
        scenario.start(group, *seqs)
        order = [seqs[3], seqs[0], seqs[4], seqs[1]]
        for seq in order:
            scenario.to_tail(group, seq, counts=counts)
        assert scenario.at_tail(group, limit=limit) == order
        assert list(scenario.open_deliveries(group)) == [seqs[2]]

    def test_tail_is_sorted_by_priority_first(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        low, high, low_too = scenario.put_rows(queue, *[row(priority=p) for p in (0, 7, 0)])
        scenario.start(group, low, high, low_too)
        for seq, priority in ((low, 0), (high, 7), (low_too, 0)):
            scenario.to_tail(group, seq, priority=priority)
        assert scenario.at_tail(group) == [high, low, low_too]

    def test_requeue_with_an_outcome_closes_the_attempt(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        (seq,) = scenario.put(queue)
        scenario.start(group, seq)
        due = scenario.to_tail(group, seq)
        (row,) = scenario.store.deliveries(seq)
        assert (row.attempt, row.ended, row.outcome, row.due) == (1, ENDED, Outcome.FAILED, due)
        (found,) = scenario.timed(group, retries=True, tails=True)
        assert found.touched == LastDelivery(seq, 1, 0, scenario.store.epoch, 1, False, due)

    @pytest.mark.parametrize("attempt", [1, 2])
    def test_requeue_without_an_outcome_deletes_the_attempt(
        self, scenario: Scenario, attempt: int
    ) -> None:
        queue, group = scenario.queue_and_group()
        (seq,) = scenario.put(queue)
        scenario.start(group, seq)
        if attempt > 1:
            scenario.fail(group, seq)
            scenario.again(group, seq, 2)
        due = scenario.to_tail(group, seq, attempt, counts=False)
        (row,) = scenario.store.deliveries(seq)
        assert (row.attempt, row.due) == (attempt - 1, due)
        assert scenario.open_deliveries(group) == {}
        (found,) = scenario.timed(group, retries=True, tails=True)
        assert found.touched is not None
        assert (found.touched.attempt, found.touched.open) == (attempt - 1, False)

    @pytest.mark.parametrize("counts", [True, False])
    def test_start_clears_the_tail_position(self, scenario: Scenario, *, counts: bool) -> None:
        queue, group = scenario.queue_and_group()
        (seq,) = scenario.put(queue)
        scenario.start(group, seq)
        scenario.to_tail(group, seq, counts=counts)
        attempt = 1 + counts
        scenario.again(group, seq, attempt)
        assert scenario.at_tail(group) == []
        scenario.release(group, seq, attempt)
        assert scenario.at_tail(group) == []
        assert [found.seq for found in scenario.waiting(group)[1]] == [seq]

    @pytest.mark.parametrize("clean", [True, False])
    @pytest.mark.parametrize("counts", [True, False])
    def test_tail_positions_survive_reopening(
        self, scenario: Scenario, *, counts: bool, clean: bool
    ) -> None:
        queue, group = scenario.queue_and_group()
        seqs = scenario.put(queue, 3)
        scenario.start(group, *seqs)
        for seq in reversed(seqs):
            scenario.to_tail(group, seq, counts=counts)
        before = scenario.timed(group, retries=True, tails=True)
        scenario.reopen(clean=clean)
        assert scenario.timed(group, retries=True, tails=True) == before
        (later,) = scenario.put(queue)
        assert all(tail.place_of(found.due or 0) < later for found in before)

    @pytest.mark.parametrize("counts", [True, False])
    def test_tail_positions_are_per_group(self, scenario: Scenario, *, counts: bool) -> None:
        queue, group, audit = scenario.queue_and_groups()
        (seq,) = scenario.put(queue)
        scenario.start(group, seq)
        scenario.to_tail(group, seq, counts=counts)
        assert (scenario.at_tail(group), scenario.at_tail(audit)) == ([seq], [])
        assert (scenario.waiting(group), scenario.fresh(audit)) == (([], []), [seq])

    @pytest.mark.parametrize("wrong", ["attempt", "ended", "gone"])
    def test_requeue_ignores_a_closed_delivery(self, scenario: Scenario, wrong: str) -> None:
        queue, group = scenario.queue_and_group()
        (seq,) = scenario.put(queue)
        scenario.start(group, seq)
        if wrong == "ended":
            scenario.fail(group, seq)
        before = scenario.store.deliveries(seq), scenario.store.last_seq
        which = EVERYTHING if wrong == "gone" else seq
        for counts in (True, False):
            assert scenario.to_tail(group, which, 1 + (wrong == "attempt"), counts=counts) is None
        assert (scenario.store.deliveries(seq), scenario.store.last_seq) == before

    @pytest.mark.parametrize("counts", [True, False])
    def test_deleting_a_message_deletes_its_tail_position(
        self, scenario: Scenario, *, counts: bool
    ) -> None:
        queue, group = scenario.queue_and_group()
        acked, dead_lettered, cancelled = scenario.put(queue, 3)
        for seq in (acked, dead_lettered, cancelled):
            scenario.start(group, seq)
            scenario.to_tail(group, seq, counts=counts)
        scenario.again(group, acked, 1 + counts)
        assert scenario.do(Ack(group, ENDED, [acked])).removed == 1
        assert scenario.move_to_dead(group, dead_lettered).removed == 1
        assert scenario.do(Cancel(queue, [cancelled])).removed == [cancelled]
        assert scenario.at_tail(group) == []
        assert all(scenario.store.deliveries(s) == [] for s in (acked, dead_lettered, cancelled))

    def test_dead_letter_omits_uncounted_attempts(self, scenario: Scenario) -> None:
        queue, group, _ = scenario.queue_and_groups()
        (seq,) = scenario.put(queue)
        scenario.start(group, seq)
        scenario.to_tail(group, seq, counts=False)
        scenario.move_to_dead(group, seq)
        (letter,) = scenario.letters(queue)
        assert attempts_of(letter) == []
        assert group not in scenario.store.unsettled(seq)

    def test_set_expiry_updates_the_message(self, scenario: Scenario) -> None:
        queue, _ = scenario.queue_and_group()
        first, second = scenario.put_rows(queue, row(expires=5_000), row(expires=5_000))
        op = SetExpiry(queue, first, None)
        scenario.commit(op)
        assert op.found
        assert [seq for seq, _ in scenario.store.expired(6_000, 10)] == [second]
        scenario.commit(SetExpiry(queue, first, 5_500))
        assert [seq for seq, _ in scenario.store.expired(6_000, 10)] == [second, first]

    def test_set_expiry_ignores_a_missing_message(self, scenario: Scenario) -> None:
        queue, _ = scenario.queue_and_group()
        (seq,) = scenario.put(queue)
        for op in (SetExpiry(queue + 1, seq, 5), SetExpiry(queue, seq + 1, 5)):
            scenario.commit(op)
            assert not op.found
        assert scenario.store.expired(6_000, 10) == []
