"""Store conformance: retention and delivery history."""

from __future__ import annotations

import pytest

from embedq.lifecycle import Outcome, Reason
from embedq.policy import QueuePolicy
from embedq.storage.ops import Ack, DeclareQueue, MoveToDead, PruneRetained
from tests.conformance.scenario import ENDED, EVERYTHING, Scenario, Section


class Retention(Section):
    def closings(self, scene: Scenario, seq: int) -> list[int | None]:
        return [found.closed for found in scene.store.deliveries(seq)]

    def prune_retained(
        self, scene: Scenario, group: int, cutoff: int, after: int = 0, limit: int = 100
    ) -> PruneRetained:
        return scene.do(PruneRetained(group, cutoff, after, limit))

    def test_an_acked_message_stays_with_its_delivery(self, scene: Scenario) -> None:
        queue, group = scene.queue_and_group(retain_ms=1_000)
        (seq,) = scene.put(queue)
        assert scene.start_and_ack(group, seq, now=ENDED) == 0
        assert scene.message(seq) is not None
        (found,) = scene.store.deliveries(seq)
        assert (found.ended, found.outcome, found.due) == (ENDED, Outcome.ACKED, None)
        assert scene.store.unsettled(seq) == []
        assert scene.fresh(group) == []

    def test_closing_numbers_include_the_epoch_and_increase(self, scene: Scenario) -> None:
        queue, group = scene.queue_and_group(retain_ms=1_000)
        seqs = scene.put(queue, 4)
        scene.start(group, *seqs)
        scene.ack(group, seqs[2])
        scene.ack(group, seqs[0], seqs[1])
        scene.reopen()
        scene.ack(group, seqs[3])
        closed = [number or 0 for seq in seqs for number in self.closings(scene, seq)]
        assert closed[2] < closed[0] == closed[1] < closed[3]
        epoch = scene.store.epoch
        assert [number >> 40 for number in closed] == [epoch - 1] * 3 + [epoch]

    def test_history_includes_every_outcome(self, scene: Scenario) -> None:
        queue, group = scene.queue_and_group(retain_ms=1_000)
        failed, crashed, dead, expired = scene.put(queue, 4)
        scene.start(group, failed, crashed, dead)
        scene.fail(group, failed)
        scene.again(group, crashed, 2)
        scene.move_to_dead(group, dead)
        scene.commit(MoveToDead(group, expired, ENDED, Reason.EXPIRED))
        numbers = [self.closings(scene, seq) for seq in (failed, crashed, dead, expired)]
        open_, closed = None, [number for row in numbers for number in row if number]
        assert numbers == [closed[:1], [closed[1], open_], closed[2:3], closed[3:]]
        assert closed == sorted(set(closed))
        assert scene.message(dead) is not None

    def test_a_retry_keeps_its_place_in_the_history(self, scene: Scenario) -> None:
        queue, group = scene.queue_and_group(retain_ms=1_000)
        (seq,) = scene.put(queue)
        scene.start(group, seq)
        scene.fail(group, seq)
        (before,) = self.closings(scene, seq)
        scene.again(group, seq, 2)
        assert self.closings(scene, seq) == [before, None]

    def test_no_closing_numbers_without_retention(self, scene: Scenario) -> None:
        queue, group, _ = scene.queue_and_groups()
        failed, crashed, acked, dead = scene.put(queue, 4)
        scene.start(group, failed, crashed, acked, dead)
        scene.fail(group, failed)
        scene.again(group, crashed, 2)
        scene.ack(group, acked)
        scene.move_to_dead(group, dead)
        for seq in (failed, crashed, acked, dead):
            assert set(self.closings(scene, seq)) == {None}

    def test_retention_begins_and_ends_with_the_policy(self, scene: Scenario) -> None:
        queue, group = scene.queue_and_group()
        seqs = scene.put(queue, 3)
        scene.start(group, *seqs)
        assert scene.ack(group, seqs[0]) == 1
        scene.commit(DeclareQueue("orders", QueuePolicy(retain_ms=5)))
        assert scene.ack(group, seqs[1]) == 0
        scene.commit(DeclareQueue("orders", QueuePolicy()))
        assert scene.ack(group, seqs[2]) == 1
        assert scene.seqs(queue) == [seqs[1]]

    def test_messages_are_pruned_after_retention(self, scene: Scenario) -> None:
        queue, group = scene.queue_and_group(retain_ms=1_000)
        seqs = scene.put(queue, 4)
        scene.start(group, *seqs)
        for number, seq in enumerate(seqs[:3]):
            scene.ack(group, seq, now=ENDED + number)
        (second,) = self.closings(scene, seqs[1])
        retired = self.prune_retained(scene, group, ENDED + 2)
        assert (retired.removed, retired.reached) == (2, second)
        assert scene.seqs(queue) == seqs[2:]
        assert scene.store.deliveries(seqs[0]) == []
        assert scene.store.deliveries(seqs[2]) != []

    def test_nothing_is_pruned_before_the_cutoff(self, scene: Scenario) -> None:
        queue, group = scene.queue_and_group(retain_ms=1_000)
        (seq,) = scene.put(queue)
        assert self.prune_retained(scene, group, EVERYTHING).reached is None
        scene.start_and_ack(group, seq, now=ENDED)
        retired = self.prune_retained(scene, group, ENDED)
        assert (retired.removed, retired.reached) == (0, None)

    def test_pruning_resumes_from_its_cursor(self, scene: Scenario) -> None:
        queue, group = scene.queue_and_group(retain_ms=1_000)
        seqs = scene.put(queue, 5)
        scene.start(group, *seqs)
        for seq in reversed(seqs):
            scene.ack(group, seq)
        removed, after = [], 0
        while True:
            retired = self.prune_retained(scene, group, EVERYTHING, after, limit=2)
            if retired.reached is None:
                break
            removed.append(retired.removed)
            assert retired.reached > after
            after = retired.reached
        assert (removed, scene.seqs(queue)) == ([2, 2, 1], [])

    def test_one_commit_is_pruned_together_despite_the_limit(self, scene: Scenario) -> None:
        queue, group = scene.queue_and_group(retain_ms=1_000)
        seqs = scene.put(queue, 5)
        scene.start_and_ack(group, *seqs)
        retired = self.prune_retained(scene, group, EVERYTHING, limit=2)
        assert (retired.removed, scene.seqs(queue)) == (5, [])
        (number,) = {retired.reached}
        assert self.prune_retained(scene, group, EVERYTHING, number or 0).reached is None

    def test_cutoff_inside_a_commit_skips_no_message(self, scene: Scenario) -> None:
        queue, group = scene.queue_and_group(retain_ms=1_000)
        early, late = scene.put(queue, 2)
        scene.start(group, early, late)
        scene.commit(Ack(group, ENDED, [early]), Ack(group, ENDED + 10, [late]))
        first = self.prune_retained(scene, group, ENDED + 5)
        self.prune_retained(scene, group, ENDED + 99, first.reached or 0)
        assert scene.seqs(queue) == []

    def test_failed_attempt_does_not_prune_its_message(self, scene: Scenario) -> None:
        queue, group = scene.queue_and_group(retain_ms=1_000)
        (seq,) = scene.put(queue)
        scene.start(group, seq)
        scene.fail(group, seq)
        (failed,) = self.closings(scene, seq)
        retired = self.prune_retained(scene, group, EVERYTHING)
        assert (retired.removed, retired.reached) == (0, failed)
        scene.again(group, seq, 2)
        scene.ack(group, seq, now=ENDED + 10)
        assert self.prune_retained(scene, group, ENDED + 5).removed == 0
        assert self.prune_retained(scene, group, ENDED + 11).removed == 1

    def test_unsettled_message_is_not_pruned(self, scene: Scenario) -> None:
        queue, group, audit = scene.queue_and_groups(retain_ms=1_000)
        (seq,) = scene.put(queue)
        scene.start_and_ack(group, seq)
        first = self.prune_retained(scene, group, EVERYTHING)
        assert first.removed == 0
        assert first.reached is not None
        scene.start_and_ack(audit, seq)
        assert self.prune_retained(scene, group, EVERYTHING, first.reached).removed == 0
        assert self.prune_retained(scene, audit, EVERYTHING).removed == 1

    @pytest.mark.parametrize("first", [0, 1])
    @pytest.mark.parametrize("dead_lettered", [False, True])
    def test_retention_counts_from_the_latest_settlement(
        self, scene: Scenario, first: int, *, dead_lettered: bool
    ) -> None:
        queue, *groups = scene.queue_and_groups(retain_ms=1_000)
        (seq,) = scene.put(queue)
        old, young = groups[first], groups[1 - first]
        scene.start_and_ack(old, seq, now=ENDED)
        if dead_lettered:
            scene.move_to_dead(young, seq, now=ENDED + 10)
        else:
            scene.start_and_ack(young, seq, now=ENDED + 10)
        passed = self.prune_retained(scene, old, ENDED + 10)
        assert (passed.removed, scene.seqs(queue)) == (0, [seq])
        assert passed.reached is not None
        assert self.prune_retained(scene, young, ENDED + 10).reached is None
        assert self.prune_retained(scene, old, ENDED + 11, passed.reached).reached is None
        assert self.prune_retained(scene, young, ENDED + 11).removed == 1
        assert (scene.seqs(queue), scene.store.deliveries(seq)) == ([], [])

    def test_pruning_checks_each_message_of_a_commit(self, scene: Scenario) -> None:
        queue, group, audit = scene.queue_and_groups(retain_ms=1_000)
        seqs = scene.put(queue, 6)
        scene.start_and_ack(group, *seqs)
        scene.start_and_ack(audit, *seqs[::2], now=ENDED + 5)
        scene.start_and_ack(audit, *seqs[1::2], now=ENDED + 9)
        assert self.prune_retained(scene, group, ENDED + 6).removed == 3
        assert scene.seqs(queue) == seqs[1::2]
        assert [len(scene.store.deliveries(seq)) for seq in seqs] == [0, 2] * 3

    def test_settlement_before_retention_was_enabled_does_not_delay_pruning(
        self, scene: Scenario
    ) -> None:
        queue, group, audit = scene.queue_and_groups()
        (seq,) = scene.put(queue)
        scene.start_and_ack(group, seq, now=ENDED + 99)
        scene.commit(DeclareQueue("orders", QueuePolicy(retain_ms=5)))
        scene.start_and_ack(audit, seq, now=ENDED)
        assert self.prune_retained(scene, audit, ENDED + 1).removed == 1

    def test_pruning_keeps_dead_letters(self, scene: Scenario) -> None:
        queue, group = scene.queue_and_group(retain_ms=1_000)
        (seq,) = scene.put(queue)
        assert scene.move_to_dead(group, seq).removed == 0
        assert self.prune_retained(scene, group, EVERYTHING).removed == 1
        assert (scene.message(seq), scene.store.deliveries(seq)) == (None, [])
        assert [letter.seq for letter in scene.letters(queue)] == [seq]
