"""Store conformance: opening, closing, releasing and reading deliveries."""

from __future__ import annotations

import pytest

from embedq.envelope.lifecycle import Outcome
from embedq.errors import GroupNotFound
from embedq.storage.ops import Fail, PutRows, Redelivery, Release, ReleaseUntil, Start
from embedq.storage.rows import DeliveryRow, Load, LoadDue
from tests.conformance.scenario import (
    ENDED,
    PUT_AT,
    RETRY_AT,
    STARTED,
    Scenario,
    Section,
    plain,
    row,
)

OPEN = (None, None, None, None, None)


class Deliveries(Section):
    def test_a_first_delivery_is_attempt_1_and_open(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        (seq,) = scenario.put(queue)
        session = scenario.session("worker-1")
        (counter,) = scenario.start(group, seq, session=session)
        epoch = scenario.store.epoch
        expected = DeliveryRow(seq, group, 1, epoch, counter, 0, session, STARTED, *OPEN)
        assert scenario.store.deliveries(seq) == [expected]
        assert scenario.store.latest(group, seq) == expected

    @pytest.mark.parametrize("count", [1, 2, 3, 5, 8, 17, 33, 101, 140])
    def test_start_assigns_consecutive_counters(self, scenario: Scenario, count: int) -> None:
        queue, group = scenario.queue_and_group()
        seqs = scenario.put(queue, count)
        scenario.start(group, *seqs, now=STARTED)
        scenario.commit(Start(group, STARTED, None, 500, [], [Redelivery(s, 2, 1) for s in seqs]))
        assert scenario.open_deliveries(group) == dict(zip(seqs, range(500, 999), strict=False))
        some = [seqs[-1] + 9, seqs[0]]
        assert scenario.store.open_deliveries(group, some) == {seqs[0]: 500}
        assert scenario.store.open_deliveries(group, []) == {}
        more = scenario.put(queue, 2)
        start = Start(group, STARTED, None, 900, more, [Redelivery(seqs[0], 3, 2)])
        scenario.commit(start)
        found = scenario.open_deliveries(group)
        assert [found[seq] for seq in (*more, seqs[0])] == [900, 901, 902]

    def test_start_may_return_the_messages(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        seqs = scenario.put(queue, 5)
        scenario.start(group, seqs[4])
        start = Start(group, STARTED, None, 50, seqs[1:3], [Redelivery(seqs[4], 2, 0)])
        start.reads = True
        scenario.commit(start)
        assert scenario.open_deliveries(group) == {seqs[1]: 50, seqs[2]: 51, seqs[4]: 52}
        if start.messages is not None:  # returning them is optional
            by_seq = sorted(start.messages)
            assert by_seq == sorted(scenario.store.messages([*seqs[1:3], seqs[4]]))

    def test_start_returns_no_messages_unless_requested(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        start = Start(group, STARTED, None, 50, scenario.put(queue, 2), [])
        scenario.commit(start)
        assert start.messages is None

    @pytest.mark.parametrize("count", [1, 2, 5, 33, 140])
    def test_start_can_refer_to_a_put_in_the_same_batch(
        self, scenario: Scenario, count: int
    ) -> None:
        queue, group, audit = scenario.queue_and_groups()
        before, put, after = plain(queue, b"other"), plain(queue, *[b"body"] * count), row()
        first = Start(group, STARTED, None, 50, list(range(count)), [])
        last = Start(audit, STARTED, scenario.session("worker-1"), 700, [count - 1], [])
        first.put = last.put = put
        scenario.commit(before, put, first, PutRows(queue, PUT_AT, [after]), last)
        seqs = list(range(put.first, put.first + count))
        assert scenario.seqs(queue) == [before.first, *seqs, seqs[-1] + 1]
        assert scenario.open_deliveries(group) == dict(zip(seqs, range(50, 999), strict=False))
        assert scenario.open_deliveries(audit) == {seqs[-1]: 700}
        assert scenario.waiting(group)[0] == [before.first, seqs[-1] + 1]
        found = scenario.store.latest(group, seqs[0])
        assert found is not None
        assert (found.attempt, found.started, found.ended) == (1, STARTED, None)

    def test_duplicate_put_opens_no_delivery(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        scenario.put_row(queue, dedup_key="d", dedup_until=PUT_AT + 10)
        rows = [row(b"a"), row(b"b", dedup_key="d", dedup_until=PUT_AT + 10), row(b"c", key="k")]
        put = PutRows(queue, PUT_AT, rows)
        start = Start(group, STARTED, None, 50, [0, 1, 2], [])
        start.put = put
        scenario.commit(put, start)
        assert put.stored == [0, 2]
        assert scenario.open_deliveries(group) == {put.seqs[0]: 50, put.seqs[2]: 51}

    def test_the_next_start_closes_an_open_delivery_as_crashed(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        (seq,) = scenario.put(queue)
        (first,) = scenario.start(group, seq)
        second = scenario.again(group, seq, 2, crashes=1, now=STARTED + 50)
        epoch = scenario.store.epoch
        crashed = (STARTED + 50, Outcome.CRASHED, None, None, None)
        assert scenario.store.deliveries(seq) == [
            # The crash is also counted on this row, because a release deletes the next one.
            DeliveryRow(seq, group, 1, epoch, first, 1, None, STARTED, *crashed),
            DeliveryRow(seq, group, 2, epoch, second, 1, None, STARTED + 50, *OPEN),
        ]

    @pytest.mark.parametrize("retain_ms", [None, 60_000])
    def test_redelivery_records_the_error_of_the_open_delivery(
        self, scenario: Scenario, retain_ms: int | None
    ) -> None:
        queue, group = scenario.queue_and_group(retain_ms=retain_ms)
        (seq,) = scenario.put(queue)
        scenario.start(group, seq)
        scenario.again(group, seq, 2, crashes=1, error=b"SIGSEGV")
        scenario.again(group, seq, 3, crashes=2)
        errors = [row.error for row in scenario.store.deliveries(seq)]
        assert errors == [b"SIGSEGV", None, None]

    @pytest.mark.parametrize("retain_ms", [None, 60_000])
    def test_redelivery_can_close_the_open_delivery_with_another_outcome(
        self, scenario: Scenario, retain_ms: int | None
    ) -> None:
        queue, group = scenario.queue_and_group(retain_ms=retain_ms)
        (seq,) = scenario.put(queue)
        scenario.start(group, seq)
        scenario.again(group, seq, 2, error=b"host", outcome=Outcome.TIMED_OUT)
        scenario.again(group, seq, 3, crashes=1, outcome=Outcome.CRASHED)
        found = [(row.outcome, row.crashes, row.error) for row in scenario.store.deliveries(seq)]
        assert found == [
            (Outcome.TIMED_OUT, 0, b"host"),
            (Outcome.CRASHED, 1, None),
            (None, 1, None),
        ]

    def test_redelivery_keeps_the_error_of_a_closed_delivery(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        (seq,) = scenario.put(queue)
        scenario.start(group, seq)
        scenario.commit(Fail(group, seq, 1, ENDED, Outcome.FAILED, RETRY_AT, b"its own"))
        scenario.again(group, seq, 2, error=b"SIGSEGV")
        scenario.again(group, seq, 3, error=b"SIGKILL")
        errors = [row.error for row in scenario.store.deliveries(seq)]
        assert errors == [b"its own", b"SIGKILL", None]

    def test_the_next_start_clears_the_retry_time_and_keeps_the_rest(
        self, scenario: Scenario
    ) -> None:
        queue, group = scenario.queue_and_group()
        (seq,) = scenario.put(queue)
        scenario.start(group, seq)
        scenario.commit(Fail(group, seq, 1, ENDED, Outcome.TIMED_OUT, RETRY_AT, b"slow"))
        scenario.again(group, seq, 2, now=RETRY_AT)
        first = scenario.store.deliveries(seq)[0]
        assert first[-5:] == (ENDED, Outcome.TIMED_OUT, None, None, b"slow")

    def test_starting_the_same_attempt_once_more_replaces_it(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        (seq,) = scenario.put(queue)
        scenario.start(group, seq)
        counter = scenario.again(group, seq, 1, now=STARTED + 50)
        (found,) = scenario.store.deliveries(seq)
        assert (found.attempt, found.counter, found.started) == (1, counter, STARTED + 50)
        assert (found.ended, found.outcome) == (None, None)

    @pytest.mark.parametrize("outcome", [Outcome.FAILED, Outcome.TIMED_OUT, Outcome.CRASHED])
    def test_fail_records_outcome_and_error(self, scenario: Scenario, outcome: Outcome) -> None:
        queue, group = scenario.queue_and_group()
        (seq,) = scenario.put(queue)
        scenario.start(group, seq)
        scenario.commit(Fail(group, seq, 1, ENDED, outcome, RETRY_AT, b"why"))
        found = scenario.store.latest(group, seq)
        assert found is not None
        assert found[-5:] == (ENDED, outcome, RETRY_AT, None, b"why")
        assert scenario.open_deliveries(group) == {}
        assert scenario.store.unsettled(seq) == [group]

    def test_a_failure_of_an_attempt_that_is_not_open_changes_nothing(
        self, scenario: Scenario
    ) -> None:
        queue, group = scenario.queue_and_group()
        failed, running, waiting = scenario.put(queue, 3)
        scenario.start(group, failed, running)
        scenario.fail(group, failed, due=RETRY_AT)
        before = [scenario.store.deliveries(seq) for seq in (failed, running, waiting)]
        scenario.fail(group, failed, 1, due=9_999)
        scenario.fail(group, failed, 2, due=9_999)
        scenario.fail(group, running, 2, due=9_999)
        scenario.fail(group, waiting, 1, due=9_999)
        scenario.fail(group, 12_345, 1, due=9_999)
        assert [scenario.store.deliveries(seq) for seq in (failed, running, waiting)] == before

    def test_release_deletes_the_delivery(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        seqs = scenario.put(queue, 3)
        scenario.start(group, *seqs)
        scenario.commit(Release(group, [(seqs[0], 1), (seqs[2], 1)]))
        assert [scenario.store.deliveries(seq) for seq in (seqs[0], seqs[2])] == [[], []]
        assert scenario.store.latest(group, seqs[0]) is None
        assert list(scenario.open_deliveries(group)) == [seqs[1]]

    def test_release_until_stores_the_due_time_without_an_attempt(
        self, scenario: Scenario
    ) -> None:
        queue, group = scenario.queue_and_group()
        released, running = scenario.put(queue, 2)
        scenario.start(group, released, running)
        scenario.commit(ReleaseUntil(group, released, 1, ENDED, RETRY_AT))
        scenario.commit(ReleaseUntil(group, running, 2, ENDED, RETRY_AT))
        (left,) = scenario.store.deliveries(released)
        assert (left.attempt, left.due) == (0, RETRY_AT)
        assert list(scenario.open_deliveries(group)) == [running]

    def test_release_ignores_closed_deliveries(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        failed, running = scenario.put(queue, 2)
        scenario.start(group, failed, running)
        scenario.fail(group, failed)
        before = [scenario.store.deliveries(seq) for seq in (failed, running)]
        scenario.commit(Release(group, [(failed, 1), (running, 2), (12_345, 1)]))
        assert [scenario.store.deliveries(seq) for seq in (failed, running)] == before

    def test_after_a_release_the_earlier_attempt_is_the_latest(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        (seq,) = scenario.put(queue)
        scenario.start(group, seq)
        scenario.fail(group, seq)
        scenario.again(group, seq, 2)
        scenario.release(group, seq, 2)
        found = scenario.store.latest(group, seq)
        assert found is not None
        assert (found.attempt, found.outcome, found.due) == (1, Outcome.FAILED, None)

    def test_groups_do_not_see_each_others_deliveries(self, scenario: Scenario) -> None:
        queue, group, audit = scenario.queue_and_groups()
        (seq,) = scenario.put(queue)
        scenario.start(group, seq)
        assert scenario.store.latest(audit, seq) is None
        assert scenario.open_deliveries(audit) == {}
        scenario.commit(Release(audit, [(seq, 1)]))
        scenario.fail(audit, seq)
        assert list(scenario.open_deliveries(group)) == [seq]

    def test_deliveries_are_listed_by_group_and_attempt(self, scenario: Scenario) -> None:
        queue, group, audit = scenario.queue_and_groups()
        (seq,) = scenario.put(queue)
        scenario.start(audit, seq)
        scenario.start(group, seq)
        scenario.again(audit, seq, 2)
        scenario.again(group, seq, 2)
        listed = [(found.group, found.attempt) for found in scenario.store.deliveries(seq)]
        assert listed == [(group, 1), (group, 2), (audit, 1), (audit, 2)]
        assert scenario.store.deliveries(12_345) == []

    def test_the_latest_delivery_is_that_with_the_highest_attempt(
        self, scenario: Scenario
    ) -> None:
        queue, group = scenario.queue_and_group()
        (seq,) = scenario.put(queue)
        scenario.start(group, seq)
        for attempt in range(2, 13):
            scenario.again(group, seq, attempt)
        found = scenario.store.latest(group, seq)
        assert found is not None
        assert found.attempt == 12

    def test_a_settled_or_missing_message_has_no_latest_delivery(self, scenario: Scenario) -> None:
        queue, group, _ = scenario.queue_and_groups()
        acked, dead, waiting = scenario.put(queue, 3)
        scenario.start(group, acked, dead)
        scenario.ack(group, acked)
        scenario.move_to_dead(group, dead)
        found = [scenario.store.latest(group, seq) for seq in (acked, dead, waiting, 12_345)]
        assert found == [None] * 4

    def test_only_deliveries_of_this_epoch_count_as_open(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        old, new = scenario.put(queue, 2)
        scenario.start(group, old)
        scenario.reopen()
        (counter,) = scenario.start(group, new)
        assert scenario.open_deliveries(group) == {new: counter}
        found = scenario.store.latest(group, old)
        assert found is not None
        assert (found.epoch, found.ended) == (scenario.store.epoch - 1, None)

    def test_sessions_have_names(self, scenario: Scenario) -> None:
        first, second = scenario.session("worker-1"), scenario.session("wörker-2")
        assert first != second
        names = scenario.store.session_names([first, second, 12_345])
        assert names == {first: "worker-1", second: "wörker-2"}
        assert scenario.store.session_names([]) == {}

    def test_unknown_group_raises_group_not_found(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        scenario.put(queue)
        queries = (
            lambda: scenario.store.load(Load(777, 0, 0, 10, 10)),
            lambda: scenario.store.load_due(LoadDue(777, False, (0, 0), 10)),
            lambda: scenario.store.next_of_key(777, "key", 0),
            lambda: scenario.store.latest(777, 1),
        )
        for query in queries:
            with pytest.raises(GroupNotFound, match="777"):
                query()
