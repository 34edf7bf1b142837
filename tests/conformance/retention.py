"""Store conformance: retention and delivery history."""

from __future__ import annotations

import pytest

from embedq.envelope.lifecycle import Outcome, Reason
from embedq.policy import QueuePolicy
from embedq.storage.ops import Ack, DeclareQueue, MoveToDead, PruneRetained
from tests.conformance.scenario import ENDED, EVERYTHING, Scenario, Section


class Retention(Section):
    def closings(self, scenario: Scenario, seq: int) -> list[int | None]:
        return [found.closed for found in scenario.store.deliveries(seq)]

    def prune_retained(
        self, scenario: Scenario, group: int, cutoff: int, after: int = 0, limit: int = 100
    ) -> PruneRetained:
        return scenario.do(PruneRetained(group, cutoff, after, limit))

    def test_an_acked_message_stays_with_its_delivery(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group(retain_ms=1_000)
        (seq,) = scenario.put(queue)
        assert scenario.start_and_ack(group, seq, now=ENDED) == 0
        assert scenario.message(seq) is not None
        (found,) = scenario.store.deliveries(seq)
        assert (found.ended, found.outcome, found.due) == (ENDED, Outcome.ACKED, None)
        assert scenario.store.unsettled(seq) == []
        assert scenario.fresh(group) == []

    def test_closing_numbers_include_the_epoch_and_increase(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group(retain_ms=1_000)
        seqs = scenario.put(queue, 4)
        scenario.start(group, *seqs)
        scenario.ack(group, seqs[2])
        scenario.ack(group, seqs[0], seqs[1])
        scenario.reopen()
        scenario.ack(group, seqs[3])
        closed = [number or 0 for seq in seqs for number in self.closings(scenario, seq)]
        assert closed[2] < closed[0] == closed[1] < closed[3]
        epoch = scenario.store.epoch
        assert [number >> 40 for number in closed] == [epoch - 1] * 3 + [epoch]

    def test_history_includes_every_outcome(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group(retain_ms=1_000)
        failed, crashed, dead, expired = scenario.put(queue, 4)
        scenario.start(group, failed, crashed, dead)
        scenario.fail(group, failed)
        scenario.again(group, crashed, 2)
        scenario.move_to_dead(group, dead)
        scenario.commit(MoveToDead(group, expired, ENDED, Reason.EXPIRED))
        numbers = [self.closings(scenario, seq) for seq in (failed, crashed, dead, expired)]
        open_, closed = None, [number for row in numbers for number in row if number]
        assert numbers == [closed[:1], [closed[1], open_], closed[2:3], closed[3:]]
        assert closed == sorted(set(closed))
        assert scenario.message(dead) is not None

    def test_a_retry_keeps_its_place_in_the_history(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group(retain_ms=1_000)
        (seq,) = scenario.put(queue)
        scenario.start(group, seq)
        scenario.fail(group, seq)
        (before,) = self.closings(scenario, seq)
        scenario.again(group, seq, 2)
        assert self.closings(scenario, seq) == [before, None]

    def test_no_closing_numbers_without_retention(self, scenario: Scenario) -> None:
        queue, group, _ = scenario.queue_and_groups()
        failed, crashed, acked, dead = scenario.put(queue, 4)
        scenario.start(group, failed, crashed, acked, dead)
        scenario.fail(group, failed)
        scenario.again(group, crashed, 2)
        scenario.ack(group, acked)
        scenario.move_to_dead(group, dead)
        for seq in (failed, crashed, acked, dead):
            assert set(self.closings(scenario, seq)) == {None}

    def test_retention_begins_and_ends_with_the_policy(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        seqs = scenario.put(queue, 3)
        scenario.start(group, *seqs)
        assert scenario.ack(group, seqs[0]) == 1
        scenario.commit(DeclareQueue("orders", QueuePolicy(retain_ms=5)))
        assert scenario.ack(group, seqs[1]) == 0
        scenario.commit(DeclareQueue("orders", QueuePolicy()))
        assert scenario.ack(group, seqs[2]) == 1
        assert scenario.seqs(queue) == [seqs[1]]

    def test_messages_are_pruned_after_retention(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group(retain_ms=1_000)
        seqs = scenario.put(queue, 4)
        scenario.start(group, *seqs)
        for number, seq in enumerate(seqs[:3]):
            scenario.ack(group, seq, now=ENDED + number)
        (second,) = self.closings(scenario, seqs[1])
        retired = self.prune_retained(scenario, group, ENDED + 2)
        assert (retired.removed, retired.reached) == (2, second)
        assert scenario.seqs(queue) == seqs[2:]
        assert scenario.store.deliveries(seqs[0]) == []
        assert scenario.store.deliveries(seqs[2]) != []

    def test_nothing_is_pruned_before_the_cutoff(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group(retain_ms=1_000)
        (seq,) = scenario.put(queue)
        assert self.prune_retained(scenario, group, EVERYTHING).reached is None
        scenario.start_and_ack(group, seq, now=ENDED)
        retired = self.prune_retained(scenario, group, ENDED)
        assert (retired.removed, retired.reached) == (0, None)

    def test_pruning_resumes_from_its_cursor(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group(retain_ms=1_000)
        seqs = scenario.put(queue, 5)
        scenario.start(group, *seqs)
        for seq in reversed(seqs):
            scenario.ack(group, seq)
        removed, after = [], 0
        while True:
            retired = self.prune_retained(scenario, group, EVERYTHING, after, limit=2)
            if retired.reached is None:
                break
            removed.append(retired.removed)
            assert retired.reached > after
            after = retired.reached
        assert (removed, scenario.seqs(queue)) == ([2, 2, 1], [])

    def test_one_commit_is_pruned_together_despite_the_limit(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group(retain_ms=1_000)
        seqs = scenario.put(queue, 5)
        scenario.start_and_ack(group, *seqs)
        retired = self.prune_retained(scenario, group, EVERYTHING, limit=2)
        assert (retired.removed, scenario.seqs(queue)) == (5, [])
        (number,) = {retired.reached}
        assert self.prune_retained(scenario, group, EVERYTHING, number or 0).reached is None

    def test_cutoff_inside_a_commit_skips_no_message(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group(retain_ms=1_000)
        early, late = scenario.put(queue, 2)
        scenario.start(group, early, late)
        scenario.commit(Ack(group, ENDED, [early]), Ack(group, ENDED + 10, [late]))
        first = self.prune_retained(scenario, group, ENDED + 5)
        self.prune_retained(scenario, group, ENDED + 99, first.reached or 0)
        assert scenario.seqs(queue) == []

    def test_failed_attempt_does_not_prune_its_message(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group(retain_ms=1_000)
        (seq,) = scenario.put(queue)
        scenario.start(group, seq)
        scenario.fail(group, seq)
        (failed,) = self.closings(scenario, seq)
        retired = self.prune_retained(scenario, group, EVERYTHING)
        assert (retired.removed, retired.reached) == (0, failed)
        scenario.again(group, seq, 2)
        scenario.ack(group, seq, now=ENDED + 10)
        assert self.prune_retained(scenario, group, ENDED + 5).removed == 0
        assert self.prune_retained(scenario, group, ENDED + 11).removed == 1

    def test_unsettled_message_is_not_pruned(self, scenario: Scenario) -> None:
        queue, group, audit = scenario.queue_and_groups(retain_ms=1_000)
        (seq,) = scenario.put(queue)
        scenario.start_and_ack(group, seq)
        first = self.prune_retained(scenario, group, EVERYTHING)
        assert first.removed == 0
        assert first.reached is not None
        scenario.start_and_ack(audit, seq)
        assert self.prune_retained(scenario, group, EVERYTHING, first.reached).removed == 0
        assert self.prune_retained(scenario, audit, EVERYTHING).removed == 1

    @pytest.mark.parametrize("first", [0, 1])
    @pytest.mark.parametrize("dead_lettered", [False, True])
    def test_retention_counts_from_the_latest_settlement(
        self, scenario: Scenario, first: int, *, dead_lettered: bool
    ) -> None:
        queue, *groups = scenario.queue_and_groups(retain_ms=1_000)
        (seq,) = scenario.put(queue)
        old, young = groups[first], groups[1 - first]
        scenario.start_and_ack(old, seq, now=ENDED)
        if dead_lettered:
            scenario.move_to_dead(young, seq, now=ENDED + 10)
        else:
            scenario.start_and_ack(young, seq, now=ENDED + 10)
        passed = self.prune_retained(scenario, old, ENDED + 10)
        assert (passed.removed, scenario.seqs(queue)) == (0, [seq])
        assert passed.reached is not None
        assert self.prune_retained(scenario, young, ENDED + 10).reached is None
        assert self.prune_retained(scenario, old, ENDED + 11, passed.reached).reached is None
        assert self.prune_retained(scenario, young, ENDED + 11).removed == 1
        assert (scenario.seqs(queue), scenario.store.deliveries(seq)) == ([], [])

    def test_pruning_checks_each_message_of_a_commit(self, scenario: Scenario) -> None:
        queue, group, audit = scenario.queue_and_groups(retain_ms=1_000)
        seqs = scenario.put(queue, 6)
        scenario.start_and_ack(group, *seqs)
        scenario.start_and_ack(audit, *seqs[::2], now=ENDED + 5)
        scenario.start_and_ack(audit, *seqs[1::2], now=ENDED + 9)
        assert self.prune_retained(scenario, group, ENDED + 6).removed == 3
        assert scenario.seqs(queue) == seqs[1::2]
        assert [len(scenario.store.deliveries(seq)) for seq in seqs] == [0, 2] * 3

    def test_settlement_before_retention_was_enabled_does_not_delay_pruning(
        self, scenario: Scenario
    ) -> None:
        queue, group, audit = scenario.queue_and_groups()
        (seq,) = scenario.put(queue)
        scenario.start_and_ack(group, seq, now=ENDED + 99)
        scenario.commit(DeclareQueue("orders", QueuePolicy(retain_ms=5)))
        scenario.start_and_ack(audit, seq, now=ENDED)
        assert self.prune_retained(scenario, audit, ENDED + 1).removed == 1

    def test_pruning_keeps_dead_letters(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group(retain_ms=1_000)
        (seq,) = scenario.put(queue)
        assert scenario.move_to_dead(group, seq).removed == 0
        assert self.prune_retained(scenario, group, EVERYTHING).removed == 1
        assert (scenario.message(seq), scenario.store.deliveries(seq)) == (None, [])
        assert [letter.seq for letter in scenario.letters(queue)] == [seq]
