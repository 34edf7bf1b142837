"""Store conformance: loading waiting messages for the ready index."""

from __future__ import annotations

import pytest

from embedq.storage.rows import LastDelivery, Load, Waiting
from tests.conformance.scenario import RETRY_AT, Scenario, Section, row


class Loading(Section):
    def test_fresh_messages_come_in_seq_order(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        other = scenario.queue("mail")
        mine = []
        for _ in range(4):
            mine += scenario.put(queue)
            scenario.put(other)
        assert scenario.fresh(group) == mine

    def test_each_priority_is_loaded_separately(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        seqs = scenario.put_rows(queue, *[row(priority=p) for p in (0, 9, 4, 9, 0, 4)])
        assert scenario.fresh(group, 9) == [seqs[1], seqs[3]]
        assert scenario.fresh(group, 4) == [seqs[2], seqs[5]]
        assert scenario.fresh(group, 0) == [seqs[0], seqs[4]]
        assert scenario.fresh(group, 1) == []

    @pytest.mark.parametrize("priority", [0, 6])
    def test_chunk_covers_exactly_its_range(self, scenario: Scenario, priority: int) -> None:
        queue, group = scenario.queue_and_group()
        scenario.put_rows(queue, *[row(priority=priority) for _ in range(10)])
        chunk = scenario.store.load(Load(group, priority, 3, 7, 100))
        assert (chunk.fresh, chunk.others, chunk.after) == ([4, 5, 6, 7], [], 7)
        chunk = scenario.store.load(Load(group, priority, 0, 10, 4))
        assert (chunk.fresh, chunk.after) == ([1, 2, 3, 4], 4)

    @pytest.mark.parametrize("priority", [0, 6])
    @pytest.mark.parametrize("limit", [1, 2, 3, 7, 50])
    def test_no_message_is_lost_between_chunks(
        self, scenario: Scenario, limit: int, priority: int
    ) -> None:
        queue, group, _ = scenario.queue_and_groups()
        keys = (None, "a", None, None, "b")
        seqs = scenario.put_rows(
            queue, *[row(priority=priority, key=keys[number % 5]) for number in range(20)]
        )
        scenario.start_and_ack(group, *seqs[3:9])
        scenario.start(group, seqs[10])
        fresh, others = scenario.waiting(group, priority, limit=limit)
        left = [*seqs[:3], *seqs[9:]]
        assert sorted([*fresh, *(found.seq for found in others)]) == left
        assert fresh == [seq for seq in left if (seq - 1) % 5 not in {1, 4} and seq != seqs[10]]

    def test_empty_range_takes_one_load(self, scenario: Scenario) -> None:
        _, group = scenario.queue_and_group()
        chunk = scenario.store.load(Load(group, 0, 10, 20, 5))
        assert (chunk.fresh, chunk.others, chunk.after) == ([], [], 20)

    def test_a_message_with_options_but_no_key_is_fresh(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        seq = scenario.put_row(queue, expires=9_000, max_attempts=2, headers=b"\x80")
        assert scenario.fresh(group) == [seq]

    def test_keyed_message_is_loaded_with_its_details(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        seq = scenario.put_row(queue, key="c-3", max_attempts=2, priority=3)
        assert scenario.waiting(group, 3) == ([], [Waiting(seq, 3, "c-3", None, 2, None)])

    def test_a_delayed_message_with_a_key_is_loaded_by_time(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        seq = scenario.put_row(queue, key="c-3", due=5_000)
        assert scenario.waiting(group) == ([], [])
        assert scenario.timed(group, retries=False) == [Waiting(seq, 0, "c-3", 5_000, None, None)]
        (counter,) = scenario.start(group, seq)
        scenario.fail(group, seq, due=RETRY_AT)
        touched = LastDelivery(seq, 1, 0, scenario.store.epoch, counter, False, RETRY_AT)
        found = scenario.timed(group, retries=False)
        assert found == [Waiting(seq, 0, "c-3", 5_000, None, touched)]
        assert (scenario.waiting(group), scenario.retries(group)) == (([], []), [])

    def test_load_includes_the_open_delivery(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        seq = scenario.put_row(queue, max_attempts=4)
        scenario.start(group, seq)
        counter = scenario.again(group, seq, 2, crashes=1)
        touched = LastDelivery(seq, 2, 1, scenario.store.epoch, counter, True, None)
        assert scenario.waiting(group) == ([], [Waiting(seq, 0, None, None, 4, touched)])

    def test_load_includes_deliveries_left_open_by_a_crash(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        seqs = [scenario.put(queue)[0], scenario.put_row(queue, key="a")]
        first, second = scenario.start(group, *seqs)
        epoch = scenario.store.epoch
        scenario.reopen()
        assert scenario.waiting(group) == (
            [],
            [
                Waiting(
                    seqs[0],
                    0,
                    None,
                    None,
                    None,
                    LastDelivery(seqs[0], 1, 0, epoch, first, True, None),
                ),
                Waiting(
                    seqs[1],
                    0,
                    "a",
                    None,
                    None,
                    LastDelivery(seqs[1], 1, 0, epoch, second, True, None),
                ),
            ],
        )

    def test_a_retry_without_key_is_not_in_the_stream(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        (seq,) = scenario.put(queue)
        (counter,) = scenario.start(group, seq)
        scenario.fail(group, seq, due=RETRY_AT)
        assert scenario.waiting(group) == ([], [])
        touched = LastDelivery(seq, 1, 0, scenario.store.epoch, counter, False, RETRY_AT)
        assert scenario.timed(group, retries=True) == [
            Waiting(seq, 0, None, RETRY_AT, None, touched)
        ]
        assert scenario.delayed(group) == []

    def test_a_retry_with_a_key_keeps_its_place_in_the_stream(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        seq = scenario.put_row(queue, key="c-3")
        (counter,) = scenario.start(group, seq)
        scenario.fail(group, seq, due=RETRY_AT)
        touched = LastDelivery(seq, 1, 0, scenario.store.epoch, counter, False, RETRY_AT)
        assert scenario.waiting(group) == ([], [Waiting(seq, 0, "c-3", RETRY_AT, None, touched)])
        assert scenario.retries(group) == []

    def test_released_retry_is_ready_again(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        (seq,) = scenario.put(queue)
        (counter,) = scenario.start(group, seq)
        scenario.fail(group, seq)
        scenario.again(group, seq, 2)
        scenario.release(group, seq, 2)
        touched = LastDelivery(seq, 1, 0, scenario.store.epoch, counter, False, None)
        assert scenario.waiting(group) == ([], [Waiting(seq, 0, None, None, None, touched)])
        assert scenario.retries(group) == []

    def test_delayed_messages_come_by_time_then_seq(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        times = (5_000, 4_000, 5_000, 3_000)
        rows = [row(due=due, priority=number) for number, due in enumerate(times)]
        seqs = scenario.put_rows(queue, *rows)
        scenario.put_row(scenario.queue("mail"), due=3_500)
        assert scenario.delayed(group) == [seqs[3], seqs[1], seqs[0], seqs[2]]
        for priority in range(4):
            assert scenario.waiting(group, priority) == ([], [])

    @pytest.mark.parametrize("retries", [False, True])
    @pytest.mark.parametrize("limit", [1, 2, 3, 50])
    def test_load_due_skips_nothing_between_chunks(
        self, scenario: Scenario, limit: int, *, retries: bool
    ) -> None:
        queue, group, _ = scenario.queue_and_groups()
        times = [3_000 + number % 3 for number in range(12)]
        keys = ["k" if number % 4 == 0 else None for number in range(12)]
        due = [None if retries else time for time in times]
        rows = [row(due=time, key=key) for time, key in zip(due, keys, strict=True)]
        seqs = scenario.put_rows(queue, *rows)
        if retries:
            scenario.start(group, *seqs)
            for seq, time in zip(seqs, times, strict=True):
                scenario.fail(group, seq, due=time)
        scenario.move_to_dead(group, seqs[5])
        found = [row.seq for row in scenario.timed(group, retries=retries, limit=limit)]
        expected = [n for n in range(12) if (n % 4 or not retries) and n != 5]
        assert found == [seqs[n] for n in sorted(expected, key=lambda n: (times[n], n))]

    def test_load_due_includes_deliveries_left_open_by_a_crash(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        seq = scenario.put_row(queue, due=5_000, priority=2)
        (counter,) = scenario.start(group, seq)
        epoch = scenario.store.epoch
        scenario.reopen()
        touched = LastDelivery(seq, 1, 0, epoch, counter, True, None)
        assert scenario.timed(group, retries=False) == [
            Waiting(seq, 2, None, 5_000, None, touched)
        ]
        assert scenario.waiting(group, 2) == ([], [])
        assert scenario.retries(group) == []

    def test_retry_time_replaces_the_original_delay(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        seq = scenario.put_row(queue, due=2_000)
        scenario.start(group, seq)
        scenario.fail(group, seq, due=RETRY_AT)
        assert (scenario.delayed(group), scenario.retries(group)) == ([], [seq])
        scenario.again(group, seq, 2)
        scenario.release(group, seq, 2)
        assert (scenario.delayed(group), scenario.retries(group)) == ([seq], [])

    def test_retry_times_are_per_group(self, scenario: Scenario) -> None:
        queue, group, audit = scenario.queue_and_groups()
        seq = scenario.put_row(queue, due=2_000)
        scenario.start(group, seq)
        scenario.fail(group, seq)
        assert (scenario.delayed(group), scenario.retries(group)) == ([], [seq])
        assert (scenario.delayed(audit), scenario.retries(audit)) == ([seq], [])

    def test_settled_messages_are_in_no_stream(self, scenario: Scenario) -> None:
        queue, group, _ = scenario.queue_and_groups()
        rows = [row(), row(key="k"), row(due=2_000), row(priority=3)]
        seqs = scenario.put_rows(queue, *rows)
        late = scenario.group(queue, "late", floor=seqs[-1])
        for seq in seqs[:2]:
            scenario.start_and_ack(group, seq)
        for seq in seqs[2:]:
            scenario.move_to_dead(group, seq)
        for where in (group, late):
            assert scenario.waiting(where) == scenario.waiting(where, 3) == ([], [])
            assert (scenario.delayed(where), scenario.retries(where)) == ([], [])
            assert scenario.store.next_of_key(where, "k", 0) is None

    def test_next_of_key_follows_seq_order(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        other = scenario.queue("mail")
        first, _, second, third = scenario.put_rows(
            queue,
            row(key="k"),
            row(key="l"),
            row(key="k", due=5_000, priority=7, max_attempts=2),
            row(key="k"),
        )
        scenario.put_row(other, key="k")
        found = scenario.store.next_of_key(group, "k", 0)
        assert found == Waiting(first, 0, "k", None, None, None)
        found = scenario.store.next_of_key(group, "k", first)
        assert found == Waiting(second, 7, "k", 5_000, 2, None)
        assert scenario.store.next_of_key(group, "k", third) is None
        assert scenario.store.next_of_key(group, "nobody", 0) is None

    def test_next_of_key_includes_the_latest_delivery(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        seq = scenario.put_row(queue, key="k")
        (counter,) = scenario.start(group, seq)
        scenario.fail(group, seq, due=RETRY_AT)
        touched = LastDelivery(seq, 1, 0, scenario.store.epoch, counter, False, RETRY_AT)
        found = scenario.store.next_of_key(group, "k", 0)
        assert found == Waiting(seq, 0, "k", RETRY_AT, None, touched)

    def test_next_of_key_skips_settled_messages(self, scenario: Scenario) -> None:
        queue, group, audit = scenario.queue_and_groups()
        first, second = scenario.put_rows(queue, row(key="k"), row(key="k"))
        scenario.start_and_ack(group, first)
        mine = scenario.store.next_of_key(group, "k", 0)
        theirs = scenario.store.next_of_key(audit, "k", 0)
        assert mine is not None
        assert theirs is not None
        assert (mine.seq, theirs.seq) == (second, first)

    def test_undelivered_of_key_stops_at_a_delayed_or_delivered_message(self, scenario):
        queue, group = scenario.queue_and_group()
        scenario.put_row(queue, key="other")
        seqs = [scenario.put_row(queue, key="k", due=due) for due in (None, 50, None, None)]
        scenario.start(group, seqs[2])
        assert scenario.store.undelivered_of_key(group, "k", 0, 9, 49) == seqs[:1]
        assert scenario.store.undelivered_of_key(group, "k", 0, 9, 50) == seqs[:2]
        assert scenario.store.undelivered_of_key(group, "k", 0, 1, 50) == seqs[:1]
