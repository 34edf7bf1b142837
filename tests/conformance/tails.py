"""Store conformance: requeueing at the tail and changing the expiry time."""

from __future__ import annotations

import pytest

from embedq.lifecycle import Outcome
from embedq.storage import tail
from embedq.storage.ops import Ack, Cancel, SetExpiry
from embedq.storage.rows import LastDelivery
from tests.conformance.scenario import ENDED, EVERYTHING, Scenario, Section, attempts_of, row


class Tails(Section):
    def test_tail_position_is_between_earlier_and_later_puts(self, scene: Scenario) -> None:
        queue, group = scene.queue_and_group()
        first, second = scene.put(queue, 2)
        scene.start(group, first)
        due = scene.to_tail(group, first)
        (third,) = scene.put(queue)
        assert due is not None
        assert second < tail.place_of(due) < third
        assert scene.fresh(group) == [second, third]
        assert (scene.at_tail(group), scene.retries(group)) == ([first], [])

    @pytest.mark.parametrize("counts", [True, False])
    @pytest.mark.parametrize("limit", [1, 2, 50])
    def test_tail_is_in_requeue_order(self, scene: Scenario, limit: int, *, counts: bool) -> None:
        queue, group = scene.queue_and_group()
        seqs = scene.put(queue, 5)
        scene.start(group, *seqs)
        order = [seqs[3], seqs[0], seqs[4], seqs[1]]
        for seq in order:
            scene.to_tail(group, seq, counts=counts)
        assert scene.at_tail(group, limit=limit) == order
        assert list(scene.open_deliveries(group)) == [seqs[2]]

    def test_tail_is_sorted_by_priority_first(self, scene: Scenario) -> None:
        queue, group = scene.queue_and_group()
        low, high, low_too = scene.put_rows(queue, *[row(priority=p) for p in (0, 7, 0)])
        scene.start(group, low, high, low_too)
        for seq, priority in ((low, 0), (high, 7), (low_too, 0)):
            scene.to_tail(group, seq, priority=priority)
        assert scene.at_tail(group) == [high, low, low_too]

    def test_requeue_with_an_outcome_closes_the_attempt(self, scene: Scenario) -> None:
        queue, group = scene.queue_and_group()
        (seq,) = scene.put(queue)
        scene.start(group, seq)
        due = scene.to_tail(group, seq)
        (row,) = scene.store.deliveries(seq)
        assert (row.attempt, row.ended, row.outcome, row.due) == (1, ENDED, Outcome.FAILED, due)
        (found,) = scene.timed(group, retries=True, tails=True)
        assert found.touched == LastDelivery(seq, 1, 0, scene.store.epoch, 1, False, due)

    @pytest.mark.parametrize("attempt", [1, 2])
    def test_requeue_without_an_outcome_deletes_the_attempt(
        self, scene: Scenario, attempt: int
    ) -> None:
        queue, group = scene.queue_and_group()
        (seq,) = scene.put(queue)
        scene.start(group, seq)
        if attempt > 1:
            scene.fail(group, seq)
            scene.again(group, seq, 2)
        due = scene.to_tail(group, seq, attempt, counts=False)
        (row,) = scene.store.deliveries(seq)
        assert (row.attempt, row.due) == (attempt - 1, due)
        assert scene.open_deliveries(group) == {}
        (found,) = scene.timed(group, retries=True, tails=True)
        assert found.touched is not None
        assert (found.touched.attempt, found.touched.open) == (attempt - 1, False)

    @pytest.mark.parametrize("counts", [True, False])
    def test_start_clears_the_tail_position(self, scene: Scenario, *, counts: bool) -> None:
        queue, group = scene.queue_and_group()
        (seq,) = scene.put(queue)
        scene.start(group, seq)
        scene.to_tail(group, seq, counts=counts)
        attempt = 1 + counts
        scene.again(group, seq, attempt)
        assert scene.at_tail(group) == []
        scene.release(group, seq, attempt)
        assert scene.at_tail(group) == []
        assert [found.seq for found in scene.waiting(group)[1]] == [seq]

    @pytest.mark.parametrize("clean", [True, False])
    @pytest.mark.parametrize("counts", [True, False])
    def test_tail_positions_survive_reopening(
        self, scene: Scenario, *, counts: bool, clean: bool
    ) -> None:
        queue, group = scene.queue_and_group()
        seqs = scene.put(queue, 3)
        scene.start(group, *seqs)
        for seq in reversed(seqs):
            scene.to_tail(group, seq, counts=counts)
        before = scene.timed(group, retries=True, tails=True)
        scene.reopen(clean=clean)
        assert scene.timed(group, retries=True, tails=True) == before
        (later,) = scene.put(queue)
        assert all(tail.place_of(found.due or 0) < later for found in before)

    @pytest.mark.parametrize("counts", [True, False])
    def test_tail_positions_are_per_group(self, scene: Scenario, *, counts: bool) -> None:
        queue, group, audit = scene.queue_and_groups()
        (seq,) = scene.put(queue)
        scene.start(group, seq)
        scene.to_tail(group, seq, counts=counts)
        assert (scene.at_tail(group), scene.at_tail(audit)) == ([seq], [])
        assert (scene.waiting(group), scene.fresh(audit)) == (([], []), [seq])

    @pytest.mark.parametrize("wrong", ["attempt", "ended", "gone"])
    def test_requeue_ignores_a_closed_delivery(self, scene: Scenario, wrong: str) -> None:
        queue, group = scene.queue_and_group()
        (seq,) = scene.put(queue)
        scene.start(group, seq)
        if wrong == "ended":
            scene.fail(group, seq)
        before = scene.store.deliveries(seq), scene.store.last_seq
        which = EVERYTHING if wrong == "gone" else seq
        for counts in (True, False):
            assert scene.to_tail(group, which, 1 + (wrong == "attempt"), counts=counts) is None
        assert (scene.store.deliveries(seq), scene.store.last_seq) == before

    @pytest.mark.parametrize("counts", [True, False])
    def test_deleting_a_message_deletes_its_tail_position(
        self, scene: Scenario, *, counts: bool
    ) -> None:
        queue, group = scene.queue_and_group()
        acked, dead_lettered, cancelled = scene.put(queue, 3)
        for seq in (acked, dead_lettered, cancelled):
            scene.start(group, seq)
            scene.to_tail(group, seq, counts=counts)
        scene.again(group, acked, 1 + counts)
        assert scene.do(Ack(group, ENDED, [acked])).removed == 1
        assert scene.move_to_dead(group, dead_lettered).removed == 1
        assert scene.do(Cancel(queue, [cancelled])).removed == [cancelled]
        assert scene.at_tail(group) == []
        assert all(scene.store.deliveries(s) == [] for s in (acked, dead_lettered, cancelled))

    def test_dead_letter_omits_uncounted_attempts(self, scene: Scenario) -> None:
        queue, group, _ = scene.queue_and_groups()
        (seq,) = scene.put(queue)
        scene.start(group, seq)
        scene.to_tail(group, seq, counts=False)
        scene.move_to_dead(group, seq)
        (letter,) = scene.letters(queue)
        assert attempts_of(letter) == []
        assert group not in scene.store.unsettled(seq)

    def test_set_expiry_updates_the_message(self, scene: Scenario) -> None:
        queue, _ = scene.queue_and_group()
        first, second = scene.put_rows(queue, row(expires=5_000), row(expires=5_000))
        op = SetExpiry(queue, first, None)
        scene.commit(op)
        assert op.found
        assert [seq for seq, _ in scene.store.expired(6_000, 10)] == [second]
        scene.commit(SetExpiry(queue, first, 5_500))
        assert [seq for seq, _ in scene.store.expired(6_000, 10)] == [second, first]

    def test_set_expiry_ignores_a_missing_message(self, scene: Scenario) -> None:
        queue, _ = scene.queue_and_group()
        (seq,) = scene.put(queue)
        for op in (SetExpiry(queue + 1, seq, 5), SetExpiry(queue, seq + 1, 5)):
            scene.commit(op)
            assert not op.found
        assert scene.store.expired(6_000, 10) == []
