"""The history checker detects each kind of violation."""

from itertools import permutations

import pytest

from tests.reliability.harness.events import (
    Call,
    Closed,
    Delivered,
    Died,
    Elapsed,
    Failure,
    Opened,
    Put,
    Result,
    body,
    digest,
    event_of,
    line_of,
    tag_of,
)
from tests.reliability.harness.history_checker import HistoryChecker
from tests.reliability.harness.snapshot import DeadRow, Row, Snapshot

SIZE = 9
GROUP = "g"


class Scenario:
    """Builds a call history together with the matching snapshot."""

    def __init__(self):
        self.checker = HistoryChecker()
        self.snapshot = Snapshot(groups={"q": {GROUP: 0}})
        self._ids = iter(range(1, 1000))
        self.feed(Opened(1))

    def feed(self, *events):
        for event in events:
            self.checker.feed(event)

    def call(self, name, seqs=(), puts=(), **more):
        call = Call(next(self._ids), name, "q", GROUP, tuple(seqs), tuple(puts), **more)
        self.feed(call)
        return call.id

    def put(self, *tags, result=True, **more):
        """Put messages whose seqs are their tags."""
        number = self.call("put", puts=[Put(tag, SIZE, **more) for tag in tags])
        if result:
            self.feed(Result(number, tags))
            self.keep(*tags)
        return number

    def keep(self, *tags):
        for tag in tags:
            self.snapshot.messages[tag] = ("q", body(tag, SIZE))
            self.snapshot.seqs[tag] = tag

    def drop(self, *tags):
        for tag in tags:
            del self.snapshot.messages[tag]
            del self.snapshot.seqs[tag]
            self.snapshot.deliveries.pop((tag, GROUP), None)

    def claim(self, tag, attempt=1, counter=None, seq=None, data=None):
        counter = 10 * attempt + tag if counter is None else counter
        seen = digest(body(tag, SIZE) if data is None else data)
        number = self.call("claim")
        self.feed(Result(number, deliveries=(Delivered(seq or tag, attempt, counter, tag, seen),)))
        rows = self.snapshot.deliveries.setdefault((tag, GROUP), [])
        rows.append(Row(attempt, 1, counter, 0, None, None))

    def settle(self, name, *tags, result=True):
        number = self.call(name, tags)
        if result:
            self.feed(Result(number))

    def ack(self, *tags):
        self.settle("ack", *tags)
        self.drop(*tags)

    def dead_letter(self, tag, attempts=(1,)):
        self.drop(tag)
        letter = DeadRow("q", body(tag, SIZE), "rejected", list(attempts))
        self.snapshot.dead[tag, GROUP] = letter
        self.snapshot.seqs[tag] = tag

    @property
    def problems(self):
        return self.checker.problems(self.snapshot)


@pytest.fixture
def scenario():
    return Scenario()


def test_valid_history_passes(scenario):
    scenario.put(1, 2, 3)
    scenario.claim(1)
    scenario.ack(1)
    scenario.claim(2)
    scenario.settle("fail", 2)
    scenario.claim(2, attempt=2)
    scenario.settle("release", 2)
    scenario.snapshot.deliveries[2, GROUP].pop()
    scenario.claim(3)
    scenario.settle("reject", 3)
    scenario.dead_letter(3)
    assert scenario.problems == []


def test_a_lost_put(scenario):
    scenario.put(1)
    scenario.drop(1)
    assert "is settled, but must be waiting" in scenario.problems[0]


def test_a_lost_put_in_a_queue_without_groups(scenario):
    scenario.snapshot.groups["q"] = {}
    scenario.put(1)
    scenario.drop(1)
    assert scenario.problems == ["message 1 is lost: its put was confirmed"]


def test_a_put_that_was_refused_but_stored(scenario):
    scenario.feed(Failure(scenario.put(1, result=False), "store_full"))
    assert scenario.problems == []
    scenario.keep(1)
    assert scenario.problems == ["message 1 was refused, but is there"]


def test_partial_put(scenario):
    scenario.put(1, 2, result=False)
    scenario.feed(Died())
    assert scenario.problems == []
    scenario.keep(2)
    assert "partially applied" in scenario.problems[0]
    scenario.keep(1)
    assert scenario.problems == []


def test_partial_ack(scenario):
    scenario.put(1, 2)
    scenario.claim(1)
    scenario.claim(2)
    scenario.settle("ack", 1, 2, result=False)
    scenario.feed(Died())
    assert scenario.problems == []
    scenario.drop(1)
    assert "partially applied" in scenario.problems[0]


def test_an_acked_message_that_is_still_there(scenario):
    scenario.put(1)
    scenario.claim(1)
    scenario.settle("ack", 1)
    assert "is waiting, but must be settled" in scenario.problems[0]


def test_an_acked_message_that_is_delivered_again(scenario):
    scenario.put(1)
    scenario.claim(1)
    scenario.ack(1)
    scenario.claim(1, attempt=2)
    assert any("was acked, but delivered" in problem for problem in scenario.problems)


def test_redelivery_before_the_ack_returns(scenario):
    scenario.put(1)
    scenario.claim(1)
    number = scenario.call("ack", [1])
    scenario.claim(1, attempt=2)
    scenario.feed(Result(number))
    assert any("was acked, but delivered again" in problem for problem in scenario.problems)


def test_two_leases_at_once(scenario):
    scenario.put(1)
    scenario.claim(1)
    scenario.claim(1, attempt=2)
    assert any("was already leased" in problem for problem in scenario.problems)


def test_redelivery_after_expiry_is_valid(scenario):
    scenario.put(1)
    scenario.claim(1)
    scenario.feed(Elapsed())
    scenario.claim(1, attempt=2)
    assert scenario.problems == []


def test_two_settlements_of_one_delivery(scenario):
    scenario.put(1)
    scenario.claim(1)
    scenario.ack(1)
    scenario.settle("fail", 1)
    assert any("had ended before a fail was confirmed" in problem for problem in scenario.problems)


def test_token_that_does_not_increase(scenario):
    scenario.put(1)
    scenario.claim(1, counter=5)
    scenario.settle("fail", 1)
    scenario.claim(1, attempt=2, counter=5)
    assert any("has token (1, 5) after (1, 5)" in problem for problem in scenario.problems)


@pytest.mark.parametrize("attempt", [1, 3])
def test_an_attempt_that_is_not_counted_or_counted_twice(scenario, attempt):
    scenario.put(1)
    scenario.claim(1)
    scenario.settle("fail", 1)
    scenario.claim(1, attempt=attempt, counter=99)
    assert any("should be attempt 2" in problem for problem in scenario.problems)


def test_exceeded_attempt_limit(scenario):
    scenario.put(1, max_attempts=1)
    scenario.claim(1)
    scenario.settle("fail", 1)
    scenario.claim(1, attempt=2)
    assert any("of at most 1 was delivered" in problem for problem in scenario.problems)


def test_attempt_missing_from_the_database(scenario):
    scenario.put(1)
    scenario.claim(1)
    scenario.snapshot.deliveries.clear()
    assert "has 0 attempts, not 1 to 1" in scenario.problems[0]


def test_a_message_that_ran_out_of_attempts_and_is_not_dead(scenario):
    scenario.put(1, max_attempts=1)
    scenario.claim(1)
    scenario.settle("fail", 1)
    assert "is waiting, but must be dead" in scenario.problems[0]


def test_a_message_that_is_dead_for_no_reason(scenario):
    scenario.put(1)
    scenario.claim(1)
    scenario.settle("fail", 1)
    scenario.dead_letter(1)
    assert "is dead, but must be waiting" in scenario.problems[0]


def test_message_that_is_both_waiting_and_dead(scenario):
    scenario.put(1)
    scenario.claim(1)
    scenario.settle("reject", 1)
    scenario.dead_letter(1)
    scenario.keep(1)
    assert "is in two places: ['dead', 'waiting']" in scenario.problems[0]


def test_changed_body(scenario):
    scenario.put(1)
    scenario.claim(1, data=b"1:other")
    scenario.snapshot.messages[1] = ("q", b"1:changed")
    assert any("was delivered with another body" in problem for problem in scenario.problems)
    assert any("has another body" in problem for problem in scenario.problems)


def test_messages_that_were_never_put(scenario):
    scenario.keep(7)
    assert scenario.problems == ["message 7 was never put"]
    scenario.claim(8)
    assert any("delivered message was never put" in problem for problem in scenario.problems)


def test_reused_seq(scenario):
    scenario.put(1)
    number = scenario.put(2, result=False)
    scenario.feed(Result(number, (1,)))
    assert any("seq 1 was given to message 1 and message 2" in text for text in scenario.problems)


def test_a_dedup_key_that_is_stored_twice(scenario):
    scenario.put(1, dedup="k")
    scenario.put(2, dedup="k")
    assert "have the same dedup key" in scenario.problems[0]


def test_duplicate_with_the_wrong_seq(scenario):
    scenario.put(1, 9)
    scenario.put(3, dedup="k")
    number = scenario.put(4, result=False, dedup="k")
    scenario.feed(Result(number, (9,), duplicates=(0,)))
    assert "returned seq 9, not 3" in scenario.problems[0]


def test_two_deliveries_of_one_key(scenario):
    scenario.put(1, 2, key="k")
    scenario.claim(1)
    scenario.claim(2)
    assert any("overlapped message 1" in problem for problem in scenario.problems)


def test_a_cancelled_message_that_is_delivered(scenario):
    scenario.put(1)
    number = scenario.call("cancel", [1])
    scenario.feed(Result(number, (1,)))
    scenario.claim(1)
    assert any("was cancelled, but delivered" in problem for problem in scenario.problems)


@pytest.mark.parametrize("non_durable", [False, True])
def test_cancel_explains_only_its_own_message_in_any_order_of_events(non_durable):
    for length in range(4):
        for order in permutations(("put returns", "cancel returns", "other cancel"), length):
            for position in range(length + 1):
                if "cancel returns" in order[:position]:
                    continue
                events = [*order[:position], "cancel", *order[position:]]
                scenario = cancelled_in_a_batch(events, non_durable)
                assert scenario.problems == [], events
                scenario.drop(2)
                assert scenario.problems, events


@pytest.mark.parametrize("non_durable", [False, True])
def test_cancel_that_removed_nothing_explains_no_loss(scenario, non_durable):
    scenario.checker.non_durable = non_durable
    scenario.put(1, 2)
    scenario.feed(Result(scenario.call("cancel", [1], tags=(1,))))
    assert scenario.problems == []
    scenario.drop(1)
    assert scenario.problems


def cancelled_in_a_batch(events, non_durable):
    """Return a scenario in which three messages were put, and the first was cancelled."""
    scenario = Scenario()
    scenario.checker.non_durable = non_durable
    put = scenario.put(1, 2, 3, result=False)
    for event in events:
        if event == "put returns":
            scenario.feed(Result(put, (1, 2, 3)))
        elif event == "cancel":
            cancel = scenario.call("cancel", [1], tags=(1,))
        elif event == "cancel returns":
            scenario.feed(Result(cancel, (1,)))
        else:
            scenario.feed(Result(scenario.call("cancel", [1], tags=(1,))))
    scenario.keep(2, 3)
    return scenario


def test_epoch_that_does_not_increase(scenario):
    scenario.feed(Died(), Opened(1))
    assert scenario.problems == ["epoch 1 follows epoch 1"]


def test_crashes_are_counted_from_host_to_host(scenario):
    scenario.put(1)
    scenario.claim(1)
    scenario.feed(Died())
    scenario.checker.adopt(scenario.snapshot)
    scenario.feed(Opened(2))
    number = scenario.call("claim")
    scenario.feed(Result(number, deliveries=(Delivered(1, 2, 1, 1, digest(body(1, SIZE))),)))
    rows = scenario.snapshot.deliveries[1, GROUP]
    rows[0] = rows[0]._replace(ended=5, outcome=3)
    rows.append(Row(2, 2, 1, 0, None, None))
    assert "has 0 crashes, not 1" in scenario.problems[0]
    rows[1] = rows[1]._replace(crashes=1)
    assert scenario.problems == []


def test_clean_close_must_not_count_attempts(scenario):
    scenario.put(1)
    scenario.claim(1)
    scenario.feed(Closed())
    assert "has 1 attempts, not 0 to 0" in scenario.problems[0]


def test_non_durable_calls_may_be_lost_only_atomically(scenario):
    scenario.put(1)
    scenario.checker.non_durable = True
    number = scenario.put(2, 3, result=False)
    scenario.feed(Result(number, (2, 3)))
    scenario.claim(1)
    scenario.snapshot.deliveries.clear()
    scenario.settle("ack", 1)
    assert scenario.problems == []
    scenario.keep(2)
    assert "partially applied" in scenario.problems[0]
    scenario.drop(2)
    scenario.drop(1)
    assert scenario.problems == []


def test_events_round_trip():
    put = Put(5, 20, "dedup", None, 3)
    for event in (
        Opened(3),
        Call(1, "put", "q", puts=(put,)),
        Result(1, (4,), (0,), (Delivered(4, 1, 2, 5, "ab"),)),
        Failure(1, "store_full"),
        Closed(),
        Died(),
    ):
        assert event_of(line_of(event).rstrip()) == event


def test_a_line_too_long_for_one_write_is_refused():
    with pytest.raises(ValueError, match="PIPE_BUF"):
        line_of(Call(1, "put", "q", puts=tuple(Put(10_000 + n, 1) for n in range(400))))


def test_tag_is_recovered_from_the_body():
    assert tag_of(body(17, 0)) == 17
    assert len(body(17, 100)) == 103
    assert tag_of(b"no tag") == -1
    assert tag_of(b"") == -1
