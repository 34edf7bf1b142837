"""Store conformance: dead letters, redrive and purge."""

from __future__ import annotations

import msgspec
import pytest

from embedq.envelope.lifecycle import Outcome, Reason
from embedq.limits import LIMITS
from embedq.message import AttemptRecord, ErrorInfo
from embedq.storage.ops import ExpireWithoutGroup, Fail, MoveToDead, PurgeDead, Redrive, Start
from embedq.storage.rows import NO_GROUP, REDRIVEN_FROM
from tests.conformance.scenario import (
    ENDED,
    PUT_AT,
    RETRY_AT,
    STARTED,
    Scenario,
    Section,
    attempts_of,
    checksum,
)

REDRIVEN_AT = 9_000


class DeadLetters(Section):
    def die(self, scenario: Scenario, group: int, *seqs: int) -> list[int]:
        dead = [scenario.move_to_dead(group, seq).dead_id for seq in seqs]
        assert None not in dead
        return [number or 0 for number in dead]

    def redrive(self, scenario: Scenario, queue: int, *dead: int) -> list[int | None]:
        origins = [f"id-of-{number}" for number in dead]
        return scenario.do(Redrive(queue, list(dead), origins, REDRIVEN_AT)).seqs

    def test_expiry_without_a_group_keeps_the_oldest_messages(self, scenario: Scenario) -> None:
        queue = scenario.queue()
        *expired, waiting = scenario.put(queue, 4)
        op = scenario.do(ExpireWithoutGroup(queue, expired, ENDED, "too late", limit=2))
        assert (op.moved, op.excess, scenario.seqs(queue)) == (expired[:2], 1, [waiting])
        letters = sorted((each.seq, each.group, each.reason) for each in scenario.letters(queue))
        assert letters == [(seq, NO_GROUP, "expired") for seq in expired[:2]]

    def test_dead_letter_contains_the_message_and_reason(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        headers = msgspec.msgpack.encode({"a": "b"})
        columns = {"kind": 2, "priority": 5, "key": "c-3", "max_attempts": 7, "headers": headers}
        seq = scenario.put_row(queue, b"hello", **columns, due=PUT_AT + 1, expires=PUT_AT + 2)
        move_to_dead = scenario.do(
            MoveToDead(group, seq, ENDED, Reason.EXPIRED, "too late", "upkeep")
        )
        letter = scenario.store.dead_letter(seq, group)
        assert letter is not None
        assert letter._asdict() == {
            "id": move_to_dead.dead_id,
            "seq": seq,
            "group": group,
            "queue": queue,
            "died": ENDED,
            "reason": "expired",
            "detail": "too late",
            "moved_by": "upkeep",
            "attempts": letter.attempts,
            "put_at": PUT_AT,
            "crc": checksum(b"hello", headers),
            "body": b"hello",
            **columns,
        }
        assert attempts_of(letter) == []

    def test_dead_lettering_by_the_only_group_deletes_the_message(
        self, scenario: Scenario
    ) -> None:
        queue, group = scenario.queue_and_group()
        (seq,) = scenario.put(queue)
        scenario.start(group, seq)
        assert scenario.move_to_dead(group, seq).removed == 1
        assert (scenario.message(seq), scenario.store.deliveries(seq)) == (None, [])
        assert scenario.open_deliveries(group) == {}

    def test_open_delivery_becomes_the_last_attempt(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        session = scenario.session("worker-1")
        (seq,) = scenario.put(queue)
        first, second = ErrorInfo("ValueError", "once"), ErrorInfo("KeyError", "twice")
        scenario.start(group, seq, session=session)
        scenario.commit(Fail(group, seq, 1, 2_100, Outcome.TIMED_OUT, 2_200, first.encode()))
        scenario.again(group, seq, 2, now=2_300)
        move_to_dead = MoveToDead(group, seq, 2_400, Reason.MAX_ATTEMPTS, error=second.encode())
        scenario.commit(move_to_dead)
        (letter,) = scenario.letters(queue)
        assert attempts_of(letter) == [
            AttemptRecord(1, STARTED, 2_100, "worker-1", Outcome.TIMED_OUT, first),
            AttemptRecord(2, 2_300, 2_400, "", Outcome.FAILED, second),
        ]

    def test_dead_letter_records_a_crash_of_the_last_attempt(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        (seq,) = scenario.put(queue)
        scenario.start(group, seq)
        scenario.again(group, seq, 2, crashes=1, now=2_300)
        scenario.commit(MoveToDead(group, seq, ENDED, Reason.CRASHED, outcome=Outcome.CRASHED))
        (letter,) = scenario.letters(queue)
        outcomes = [(record.ended_ms, record.outcome) for record in attempts_of(letter)]
        assert outcomes == [(2_300, Outcome.CRASHED), (ENDED, Outcome.CRASHED)]

    def test_only_the_newest_attempts_are_kept(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        (seq,) = scenario.put(queue)
        scenario.start(group, seq)
        last = LIMITS.attempts_kept + 20
        for attempt in range(2, last + 1):
            scenario.again(group, seq, attempt)
        scenario.move_to_dead(group, seq)
        kept = [record.attempt for record in attempts_of(scenario.letters(queue)[0])]
        assert kept == list(range(last - LIMITS.attempts_kept + 1, last + 1))

    def test_delivery_is_closed_as_dead_if_other_groups_need_the_message(
        self, scenario: Scenario
    ) -> None:
        queue, group, audit = scenario.queue_and_groups()
        (seq,) = scenario.put(queue)
        scenario.start(group, seq)
        move_to_dead = scenario.do(MoveToDead(group, seq, ENDED, Reason.REJECTED, error=b"why"))
        assert move_to_dead.removed == 0
        (found,) = scenario.store.deliveries(seq)
        assert (found.attempt, found[-5:]) == (1, (ENDED, Outcome.DEAD, None, None, b"why"))
        assert scenario.store.unsettled(seq) == [audit]
        assert scenario.open_deliveries(group) == {}

    def test_undelivered_dead_letter_is_recorded_as_attempt_0(self, scenario: Scenario) -> None:
        queue, group, audit = scenario.queue_and_groups()
        (seq,) = scenario.put(queue)
        scenario.move_to_dead(group, seq)
        (found,) = scenario.store.deliveries(seq)
        assert (found.attempt, found.epoch, found.outcome) == (
            0,
            scenario.store.epoch,
            Outcome.DEAD,
        )
        assert (found.counter, found.crashes, found.session) == (0, 0, None)
        assert (found.started, found.ended, found.due) == (ENDED, ENDED, None)
        assert scenario.store.unsettled(seq) == [audit]
        assert attempts_of(scenario.letters(queue)[0]) == []

    def test_message_awaiting_retry_can_be_dead_lettered(self, scenario: Scenario) -> None:
        queue, group, _ = scenario.queue_and_groups()
        (seq,) = scenario.put(queue)
        scenario.start(group, seq)
        scenario.fail(group, seq, due=RETRY_AT)
        scenario.move_to_dead(group, seq)
        (letter,) = scenario.letters(queue)
        assert [record.attempt for record in attempts_of(letter)] == [1]
        settled, failed = scenario.store.deliveries(seq)
        assert (settled.attempt, settled.outcome) == (0, Outcome.DEAD)
        assert (failed.attempt, failed.outcome, failed.due) == (1, Outcome.FAILED, None)
        assert scenario.retries(group) == []

    def test_dead_lettering_by_the_last_group_deletes_the_message(
        self, scenario: Scenario
    ) -> None:
        queue, group, audit = scenario.queue_and_groups()
        first, second = scenario.put(queue, 2)
        scenario.start_and_ack(group, first)
        assert scenario.move_to_dead(audit, first).removed == 1
        assert (
            scenario.move_to_dead(audit, second).removed,
            scenario.move_to_dead(group, second).removed,
        ) == (0, 1)
        assert scenario.seqs(queue) == []
        assert len(scenario.letters(queue)) == 3

    def test_missing_or_settled_message_is_not_dead_lettered(self, scenario: Scenario) -> None:
        queue, group, audit = scenario.queue_and_groups()
        acked, dead, below = scenario.put(queue, 3)
        late = scenario.group(queue, "late", floor=below)
        scenario.start_and_ack(group, acked)
        scenario.move_to_dead(group, dead)
        for where, seq in ((group, acked), (group, dead), (late, below), (audit, 12_345)):
            move_to_dead = scenario.move_to_dead(where, seq)
            assert (move_to_dead.dead_id, move_to_dead.removed) == (None, 0)
        assert len(scenario.letters(queue)) == 1

    def test_message_is_dead_lettered_once_per_group(self, scenario: Scenario) -> None:
        queue, group, audit = scenario.queue_and_groups()
        (seq,) = scenario.put(queue)
        self.die(scenario, audit, seq)
        self.die(scenario, group, seq)
        assert [letter.group for letter in scenario.letters(queue)] == [audit, group]
        for where in (group, audit):
            letter = scenario.store.dead_letter(seq, where)
            assert letter is not None
            assert letter.group == where
        assert scenario.store.dead_letter(seq, 12_345) is None

    def test_dead_letters_are_listed_oldest_first(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        other = scenario.queue("mail")
        elsewhere = scenario.group(other)
        seqs = scenario.put(queue, 4)
        (foreign,) = scenario.put(other)
        order = [seqs[2], seqs[0], seqs[3], seqs[1]]
        self.die(scenario, group, *order[:2])
        self.die(scenario, elsewhere, foreign)
        self.die(scenario, group, *order[2:])
        listed = scenario.letters(queue)
        assert [letter.seq for letter in listed] == order
        assert scenario.store.dead(queue, listed[0].id, 2) == listed[1:3]
        assert scenario.store.dead(queue, listed[3].id, 2) == []

    def test_redrive_creates_a_message_with_an_origin_header(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        headers = msgspec.msgpack.encode({"a": "b"})
        columns = {"kind": 2, "priority": 5, "key": "c-3", "max_attempts": 7}
        seq = scenario.put_row(queue, b"hello", **columns, headers=headers, due=1, expires=2)
        (dead,) = self.die(scenario, group, seq)
        assert self.redrive(scenario, queue, dead) == [seq + 1]
        message = scenario.message(seq + 1)
        assert message is not None
        assert message.headers is not None
        found = message._asdict()
        assert msgspec.msgpack.decode(found.pop("headers")) == {
            "a": "b",
            REDRIVEN_FROM: f"id-of-{dead}",
        }
        assert found == {
            "seq": seq + 1,
            "queue": queue,
            "put_at": REDRIVEN_AT,
            "crc": checksum(b"hello", message.headers),
            "due": None,
            "expires": None,
            "body": b"hello",
            **columns,
        }
        assert scenario.letters(queue) == []

    def test_a_redriven_message_is_delivered_like_a_new_one(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        (seq,) = scenario.put(queue)
        scenario.start(group, seq)
        (dead,) = self.die(scenario, group, seq)
        (new,) = self.redrive(scenario, queue, dead)
        assert scenario.fresh(group) == [new]
        assert scenario.store.deliveries(new or 0) == []

    def test_a_message_may_be_redriven_more_than_once(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        (seq,) = scenario.put(queue)
        (dead,) = self.die(scenario, group, seq)
        (second,) = self.redrive(scenario, queue, dead)
        (dead,) = self.die(scenario, group, second or 0)
        (third,) = self.redrive(scenario, queue, dead)
        message = scenario.message(third or 0)
        assert message is not None
        assert msgspec.msgpack.decode(message.headers or b"") == {REDRIVEN_FROM: f"id-of-{dead}"}

    def test_redrive_returns_a_result_per_dead_letter(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        other = scenario.queue("mail")
        elsewhere = scenario.group(other)
        seqs = scenario.put(queue, 3)
        (foreign,) = self.die(scenario, elsewhere, *scenario.put(other))
        first, second, third = self.die(scenario, group, *seqs)
        found = self.redrive(scenario, queue, third, 12_345, foreign, first, first)
        assert found == [5, None, None, 6, None]
        assert [letter.id for letter in scenario.letters(queue)] == [second]
        assert len(scenario.letters(other)) == 1

    def test_purge_affects_only_one_queue(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        other = scenario.queue("mail")
        elsewhere = scenario.group(other)
        seqs = scenario.put(queue, 3)
        (foreign,) = self.die(scenario, elsewhere, *scenario.put(other))
        first, second, third = self.die(scenario, group, *seqs)
        purge = scenario.do(PurgeDead(queue, [first, third, foreign, 12_345]))
        assert purge.removed == 2
        assert [letter.id for letter in scenario.letters(queue)] == [second]
        assert [letter.id for letter in scenario.letters(other)] == [foreign]

    def test_dead_letter_ids_are_not_reused(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        seqs = scenario.put(queue, 4)
        first, second = self.die(scenario, group, *seqs[:2])
        scenario.commit(PurgeDead(queue, [first]))
        third, fourth = self.die(scenario, group, *seqs[2:])
        assert [letter.id for letter in scenario.letters(queue)] == [second, third, fourth]

    def test_dead_letters_survive_reopening(self, scenario: Scenario) -> None:
        queue, group = scenario.queue_and_group()
        (seq,) = scenario.put(queue)
        scenario.start(group, seq)
        self.die(scenario, group, seq)
        before = scenario.letters(queue)
        scenario.reopen()
        assert scenario.letters(queue) == before

    @pytest.mark.parametrize("reason", list(Reason))
    def test_every_reason_can_be_stored(self, scenario: Scenario, reason: Reason) -> None:
        queue, group = scenario.queue_and_group()
        (seq,) = scenario.put(queue)
        scenario.commit(
            Start(group, STARTED, None, 1, [seq], []),
            MoveToDead(group, seq, ENDED, reason, "dětail"),
        )
        (letter,) = scenario.letters(queue)
        assert (letter.reason, letter.detail) == (reason.value, "dětail")
