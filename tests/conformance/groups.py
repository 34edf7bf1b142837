"""Store conformance: queues, groups and floors."""

from __future__ import annotations

from embedq.policy import QueuePolicy
from embedq.storage.ops import (
    DeclareGroup,
    DeclareQueue,
    Pause,
    PruneSettled,
    RemoveGroup,
    Rewind,
    SaveState,
)
from embedq.storage.rows import GroupRow, QueueRow
from tests.conformance.scenario import EVERYTHING, Scenario, Section


class Groups(Section):
    def queues_of(self, scenario: Scenario) -> dict[str, QueueRow]:
        return {found.name: found for found in scenario.store.catalogue()[0]}

    def groups_of(self, scenario: Scenario) -> dict[tuple[int, str], GroupRow]:
        return {(found.queue, found.name): found for found in scenario.store.catalogue()[1]}

    def test_a_new_store_has_no_queues(self, scenario: Scenario) -> None:
        assert scenario.store.catalogue() == ([], [])

    def test_a_queue_is_declared_with_its_policy(self, scenario: Scenario) -> None:
        policy = QueuePolicy(max_attempts=0, retain_ms=5, max_length=3, when_full="drop_oldest")
        declared = scenario.do(DeclareQueue("aufträge", policy)).row
        assert declared is not None
        assert self.queues_of(scenario) == {"aufträge": declared}
        assert (declared.policy, declared.paused) == (policy, False)
        assert (declared.stored, declared.dead) == (0, 0)

    def test_declaring_again_changes_the_settings_of_the_same_queue(
        self, scenario: Scenario
    ) -> None:
        first = scenario.do(DeclareQueue("orders", QueuePolicy(max_attempts=3))).row
        assert first is not None
        scenario.commit(Pause(first.id, paused=True))
        second = scenario.do(DeclareQueue("orders", QueuePolicy(max_attempts=7))).row
        assert second is not None
        assert (second.id, second.paused, second.policy.max_attempts) == (first.id, True, 7)
        assert self.queues_of(scenario)["orders"].policy == QueuePolicy(max_attempts=7)

    def test_returned_rows_are_copies(self, scenario: Scenario) -> None:
        for _ in range(2):  # first created, then existing
            declared = scenario.do(DeclareQueue("orders", QueuePolicy())).row
            assert declared is not None
            member = scenario.do(DeclareGroup(declared.id, "default", 0)).row
            assert member is not None
            (seq,) = scenario.put(declared.id)
            declared.paused, declared.policy = True, QueuePolicy(retain_ms=5)
            member.floor = 99
            assert scenario.store.unsettled(seq) == [member.id]
            assert not self.queues_of(scenario)["orders"].paused
            assert scenario.start_and_ack(member.id, seq) == 1

    def test_returned_row_is_unaffected_by_later_commits(self, scenario: Scenario) -> None:
        declared = scenario.do(DeclareQueue("orders", QueuePolicy())).row
        assert declared is not None
        member = scenario.do(DeclareGroup(declared.id, "default", 0)).row
        assert member is not None
        scenario.commit(
            DeclareQueue("orders", QueuePolicy(max_attempts=9)),
            Pause(declared.id, paused=True),
            SaveState([(declared.id, 1, 2, 3)], [(member.id, 4, 5)], exact=False),
        )
        assert (declared.policy, declared.paused, declared.stored) == (QueuePolicy(), False, 0)
        assert (member.floor, member.settled) == (0, 0)

    def test_names_that_differ_in_case_are_different_queues(self, scenario: Scenario) -> None:
        assert scenario.queue("orders") != scenario.queue("Orders")

    def test_pause_and_resume_are_stored(self, scenario: Scenario) -> None:
        queue, other = scenario.queue(), scenario.queue("mail")
        scenario.commit(Pause(queue, paused=True))
        assert {name: row.paused for name, row in self.queues_of(scenario).items()} == {
            "orders": True,
            "mail": False,
        }
        scenario.reopen()
        scenario.commit(Pause(queue, paused=False), Pause(other, paused=True))
        assert [row.paused for row in self.queues_of(scenario).values()] == [False, True]

    def test_a_group_is_declared_once(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        scenario.put(queue, 3)
        first = scenario.do(DeclareGroup(queue, "default", 2)).row
        second = scenario.do(DeclareGroup(queue, "default", 3)).row
        assert first is not None
        assert second == first
        assert (first.queue, first.name, first.floor) == (queue, "default", 2)
        assert self.groups_of(scenario) == {(queue, "default"): first}

    def test_groups_of_different_queues_may_share_a_name(self, scenario: Scenario) -> None:
        queue, other = scenario.queue(), scenario.queue("mail")
        groups = scenario.group(queue), scenario.group(other)
        assert groups[0] != groups[1]
        (seq,) = scenario.put(other)
        assert (scenario.fresh(groups[0]), scenario.fresh(groups[1])) == ([], [seq])

    def test_group_skips_messages_up_to_its_floor(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        old, last = scenario.put(queue, 2)
        late = scenario.do(DeclareGroup(queue, "late", last)).row
        assert late is not None
        assert late.settled == 2
        (new,) = scenario.put(queue)
        assert scenario.fresh(late.id) == [new]
        assert scenario.store.unsettled(old) == [group]
        assert scenario.start_and_ack(group, old) == 1

    def test_a_floor_counts_only_messages_of_its_queue(self, scenario: Scenario) -> None:
        queue, other = scenario.queue(), scenario.queue("mail")
        scenario.put(other, 3)
        (seq,) = scenario.put(queue)
        group = scenario.do(DeclareGroup(queue, "default", seq)).row
        assert group is not None
        assert group.settled == 1

    def test_removed_group_no_longer_keeps_messages(self, scenario: Scenario) -> None:
        queue, group, audit = scenario.queue_and_groups()
        (seq,) = scenario.put(queue)
        scenario.start(audit, seq)
        scenario.commit(RemoveGroup(audit))
        assert list(self.groups_of(scenario)) == [(queue, "default")]
        assert scenario.store.unsettled(seq) == [group]
        assert scenario.start_and_ack(group, seq) == 1
        assert scenario.store.deliveries(seq) == []

    def test_a_new_group_never_gets_the_id_of_a_removed_one(self, scenario: Scenario) -> None:
        queue, group, audit = scenario.queue_and_groups()
        (seq,) = scenario.put(queue)
        dead = scenario.move_to_dead(audit, seq).dead_id
        scenario.commit(RemoveGroup(audit))
        again = scenario.group(queue, "audit")
        assert again not in {group, audit}
        assert scenario.store.dead_letter(seq, again) is None
        assert scenario.fresh(again) == [seq]
        assert scenario.move_to_dead(again, seq).dead_id not in {None, dead}

    def test_the_dead_letters_of_a_removed_group_stay(self, scenario: Scenario) -> None:
        queue, _, audit = scenario.queue_and_groups()
        (seq,) = scenario.put(queue)
        scenario.move_to_dead(audit, seq)
        scenario.commit(RemoveGroup(audit))
        assert [letter.group for letter in scenario.letters(queue)] == [audit]

    def test_prune_deletes_messages_that_only_a_removed_group_needed(
        self, scenario: Scenario
    ) -> None:
        queue, group, audit = scenario.queue_and_groups()
        done, waiting, leased = scenario.put(queue, 3)
        scenario.start(group, done, leased)
        scenario.ack(group, done)
        scenario.commit(RemoveGroup(audit))
        assert scenario.do(PruneSettled(queue, 0, EVERYTHING)).removed == 1
        assert scenario.seqs(queue) == [waiting, leased]
        assert scenario.store.deliveries(done) == []
        assert list(scenario.open_deliveries(group)) == [leased]

    def test_prune_is_limited_to_one_range_of_one_queue(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        other = scenario.queue("mail")
        elsewhere = scenario.group(other)
        seqs = scenario.put(queue, 4)
        foreign = scenario.put(other, 1)
        last = scenario.store.last_seq
        scenario.commit(
            SaveState([], [(group, last, 0), (elsewhere, last, 0)], exact=False),
        )
        assert scenario.do(PruneSettled(queue, seqs[0], seqs[2])).removed == 2
        assert scenario.seqs(queue) == [seqs[0], seqs[3]]
        assert scenario.seqs(other) == foreign

    def test_a_queue_without_groups_keeps_its_messages(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        seqs = scenario.put(queue, 2)
        assert scenario.do(PruneSettled(queue, 0, EVERYTHING)).removed == 0
        assert scenario.seqs(queue) == seqs

    def test_prune_settled_skips_a_retained_queue(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group(retain_ms=1_000)
        (seq,) = scenario.put(queue)
        scenario.start_and_ack(group, seq)
        assert scenario.do(PruneSettled(queue, 0, EVERYTHING)).removed == 0
        assert scenario.seqs(queue) == [seq]

    def test_raising_the_floor_settles_earlier_messages(self, scenario: Scenario) -> None:
        queue, group, audit = scenario.queue_and_groups()
        first, second, third = scenario.put(queue, 3)
        scenario.start_and_ack(group, first, second)
        scenario.commit(SaveState([], [(group, second, 2)], exact=False))
        assert scenario.store.unsettled(first) == [audit]
        assert scenario.fresh(group) == [third]
        assert scenario.start_and_ack(audit, first) == 1
        assert scenario.seqs(queue) == [second, third]

    def test_a_raised_floor_keeps_the_history_of_a_retained_queue(
        self, scenario: Scenario
    ) -> None:
        queue, group = scenario.queue_and_group(retain_ms=1_000)
        (seq,) = scenario.put(queue)
        scenario.start_and_ack(group, seq)
        before = scenario.store.deliveries(seq)
        scenario.commit(SaveState([], [(group, seq, 1)], exact=False))
        assert scenario.store.deliveries(seq) == before != []

    def test_a_raised_floor_leaves_other_groups_alone(self, scenario: Scenario) -> None:
        queue, group, audit = scenario.queue_and_groups()
        (seq,) = scenario.put(queue)
        scenario.start_and_ack(group, seq)
        scenario.start(audit, seq)
        scenario.commit(SaveState([], [(group, seq, 1)], exact=False))
        assert list(scenario.open_deliveries(audit)) == [seq]

    def test_floors_only_rise(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        seqs = scenario.put(queue, 4)
        scenario.commit(SaveState([], [(group, seqs[2], 3)], exact=False))
        scenario.commit(SaveState([], [(group, seqs[0], 1)], exact=False))
        assert self.groups_of(scenario)[queue, "default"].floor == seqs[2]
        assert scenario.fresh(group) == [seqs[3]]
        scenario.reopen()
        assert self.groups_of(scenario)[queue, "default"].floor == seqs[2]

    def test_rewind_restores_settled_messages_and_keeps_unsettled_deliveries(self, scenario):
        queue, group, audit = scenario.queue_and_groups(retain_ms=60_000)
        before, below_floor, dead, leased, retrying = scenario.put(queue, 5)
        scenario.start_and_ack(group, before, below_floor)
        scenario.start_and_ack(audit, below_floor)
        scenario.start(group, dead, leased, retrying)
        scenario.move_to_dead(group, dead)
        scenario.fail(group, retrying)
        scenario.commit(SaveState([], [(group, below_floor, 3)], exact=False))
        assert scenario.do(Rewind(group, below_floor)).restored == 2
        assert scenario.tally().settled == {group: 1, audit: 1}
        assert scenario.waiting(group)[0] == [below_floor, dead]
        assert (list(scenario.open_deliveries(group)), scenario.retries(group)) == (
            [leased],
            [retrying],
        )
        scenario.reopen()
        scenario.start_and_ack(group, below_floor)
        assert scenario.move_to_dead(group, dead).replaced == 1
        assert (scenario.tally().settled[group], len(scenario.letters(queue))) == (3, 1)
