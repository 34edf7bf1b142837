"""Store conformance: acks and cancellation."""

from __future__ import annotations

import pytest

from embedq.envelope.lifecycle import Outcome
from embedq.storage.ops import Ack, Cancel, DeclareGroup
from tests.conformance.scenario import ENDED, Scenario, Section

COUNTS = (1, 2, 4, 5, 16, 17, 100, 101, 230)


class Settlement(Section):
    def test_ack_deletes_the_message_and_its_deliveries(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        first, second = scenario.put(queue, 2)
        scenario.start(group, first, second)
        assert scenario.ack(group, first) == 1
        assert scenario.seqs(queue) == [second]
        assert scenario.store.deliveries(first) == []
        assert list(scenario.open_deliveries(group)) == [second]
        assert scenario.waiting(group)[0] == []

    def test_ack_also_deletes_failed_attempts(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        (seq,) = scenario.put(queue)
        scenario.start(group, seq)
        scenario.fail(group, seq)
        scenario.again(group, seq, 2)
        scenario.ack(group, seq)
        assert (scenario.message(seq), scenario.store.deliveries(seq)) == (None, [])
        assert scenario.retries(group) == []

    @pytest.mark.parametrize("groups", [1, 2])
    @pytest.mark.parametrize("count", COUNTS)
    def test_many_messages_are_acked_at_once(
        self, scenario: Scenario, count: int, groups: int
    ) -> None:
        queue = scenario.queue()
        members = [scenario.group(queue, f"g{number}") for number in range(groups)]
        seqs = scenario.put(queue, count + 1)
        removed = [scenario.start_and_ack(member, *seqs[:count]) for member in members]
        assert removed == [*[0] * (groups - 1), count]
        assert scenario.seqs(queue) == [seqs[-1]]
        assert all(scenario.store.deliveries(seq) == [] for seq in seqs)

    def test_an_ack_of_a_message_that_is_gone_does_nothing(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        first, second, third = scenario.put(queue, 3)
        scenario.start_and_ack(group, first)
        scenario.start(group, second)
        assert scenario.ack(group, first, second, 12_345) == 1
        assert scenario.seqs(queue) == [third]

    def test_acks_of_one_commit_are_all_counted(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        seqs = scenario.put(queue, 6)
        scenario.start(group, *seqs)
        acks = [
            Ack(group, ENDED, seqs[:2]),
            Ack(group, ENDED, seqs[2:3]),
            Ack(group, ENDED + 1, seqs[3:5]),
        ]
        scenario.commit(*acks)
        assert sum(ack.removed for ack in acks) == 5
        assert scenario.seqs(queue) == seqs[5:]

    def test_message_is_kept_until_the_last_group_acks(self, scenario: Scenario) -> None:
        queue, group, audit = scenario.queue_and_groups()
        (seq,) = scenario.put(queue)
        assert scenario.store.unsettled(seq) == [group, audit]
        assert scenario.start_and_ack(group, seq) == 0
        assert scenario.store.unsettled(seq) == [audit]
        assert scenario.message(seq) is not None
        assert scenario.start_and_ack(audit, seq) == 1
        assert scenario.message(seq) is None
        assert scenario.store.deliveries(seq) == []

    def test_ack_is_recorded_while_other_groups_need_the_message(self, scenario: Scenario) -> None:
        queue, group, _ = scenario.queue_and_groups()
        (seq,) = scenario.put(queue)
        scenario.start_and_ack(group, seq, now=ENDED)
        (found,) = scenario.store.deliveries(seq)
        assert found[-5:] == (ENDED, Outcome.ACKED, None, None, None)
        assert scenario.open_deliveries(group) == {}

    def test_a_group_that_is_done_does_not_get_the_message_again(self, scenario: Scenario) -> None:
        queue, group, audit = scenario.queue_and_groups()
        (seq,) = scenario.put(queue)
        scenario.start_and_ack(group, seq)
        assert scenario.fresh(group) == []
        assert scenario.fresh(audit) == [seq]

    def test_repeated_ack_has_no_effect(self, scenario: Scenario) -> None:
        queue, group, _ = scenario.queue_and_groups()
        acked, waiting = scenario.put(queue, 2)
        scenario.start_and_ack(group, acked, now=ENDED)
        before = scenario.store.deliveries(acked)
        assert scenario.ack(group, acked, waiting, now=ENDED + 1) == 0
        assert scenario.store.deliveries(acked) == before
        assert scenario.store.deliveries(waiting) == []
        assert group in scenario.store.unsettled(waiting)

    def test_acks_of_two_groups_share_a_commit(self, scenario: Scenario) -> None:
        queue, group, audit = scenario.queue_and_groups()
        seqs = scenario.put(queue, 3)
        scenario.start(group, *seqs)
        scenario.start(audit, *seqs)
        acks = [Ack(group, ENDED, seqs[:2]), Ack(audit, ENDED, seqs[1:])]
        scenario.commit(*acks)
        assert sum(ack.removed for ack in acks) == 1
        assert scenario.seqs(queue) == [seqs[0], seqs[2]]

    def test_groups_of_other_queues_do_not_keep_a_message(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        other = scenario.queue("mail")
        scenario.group(other, "elsewhere")
        (seq,) = scenario.put(queue)
        assert scenario.store.unsettled(seq) == [group]
        assert scenario.start_and_ack(group, seq) == 1

    def test_unsettled_is_empty_without_groups_or_message(self, scenario: Scenario) -> None:
        (seq,) = scenario.put(scenario.queue())
        assert scenario.store.unsettled(seq) == []
        assert scenario.store.unsettled(12_345) == []

    def test_group_added_later_keeps_the_message(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        (seq,) = scenario.put(queue)
        scenario.start(group, seq)
        late = scenario.do(DeclareGroup(queue, "late", 0)).row
        assert late is not None
        assert scenario.ack(group, seq) == 0
        assert scenario.store.unsettled(seq) == [late.id]

    def test_cancelling_removes_a_message_for_every_group(self, scenario: Scenario) -> None:
        queue, group, audit = scenario.queue_and_groups()
        waiting, leased, acked, stays = scenario.put(queue, 4)
        scenario.start(group, leased, acked)
        scenario.ack(group, acked)
        cancel = scenario.do(Cancel(queue, [waiting, leased, acked]))
        assert sorted(cancel.removed) == [waiting, leased, acked]
        assert scenario.seqs(queue) == [stays]
        assert [scenario.store.deliveries(seq) for seq in (waiting, leased, acked)] == [[]] * 3
        assert scenario.fresh(audit) == [stays]

    def test_cancel_returns_the_deleted_seqs(self, scenario: Scenario) -> None:
        queue, other = scenario.queue(), scenario.queue("mail")
        (mine,), (foreign,) = scenario.put(queue), scenario.put(other)
        assert scenario.do(Cancel(queue, [mine, foreign, 12_345])).removed == [mine]
        assert scenario.do(Cancel(queue, [mine])).removed == []
        assert scenario.seqs(other) == [foreign]

    def test_cancelling_works_in_a_retained_queue_too(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group(retain_ms=1_000)
        waiting, acked = scenario.put(queue, 2)
        scenario.start_and_ack(group, acked)
        assert sorted(scenario.do(Cancel(queue, [waiting, acked])).removed) == [waiting, acked]
        assert scenario.store.deliveries(acked) == []
