"""Listing, showing, redriving and purging dead letters."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from embedq.broker.dead_letters import DEAD_LETTER_BATCH, DeadLetters
from embedq.broker.dispositions import Nack, Rejected
from embedq.broker.engine import Engine
from embedq.broker.state import GroupState, QueueState
from embedq.clock import VirtualClock
from embedq.envelope.lifecycle import Outcome, Reason
from embedq.errors import InvalidOption, UnknownMessage
from embedq.message import ErrorInfo, draft


@pytest.fixture
def dead(engine: Engine, queue: QueueState) -> DeadLetters:
    return DeadLetters(engine, queue)


def dead_letter(engine: Engine, group: GroupState, body: bytes, **how: object) -> str:
    """Put a message and reject it; return its id."""
    (receipt,) = engine.put_drafts(group.queue, [draft(body, headers={"token": "s3cret"})])
    (lease,) = engine.claim(group)
    rejected = Rejected(error=ErrorInfo("app.Broken", "password=s3cret", "line 1"), by="worker")
    for name, value in how.items():
        object.__setattr__(rejected, name, value)
    engine.settle([(lease, rejected)])
    return receipt.id


def test_dead_letter_has_the_message_and_every_attempt(
    engine: Engine, queue: QueueState, group: GroupState, dead: DeadLetters, clock: VirtualClock
) -> None:
    (receipt,) = engine.put_drafts(queue, [draft(b"body", headers={"a": "b"}, max_attempts=2)])
    for number in range(2):
        (lease,) = engine.claim(group)
        clock.advance(1)
        engine.settle([(lease, Nack(ErrorInfo("E", f"try {number}")))])
    (letter,) = dead.list()
    assert (letter.id, letter.body, letter.headers) == (receipt.id, b"body", {"a": "b"})
    assert (letter.reason, letter.group, letter.moved_by) == ("max_attempts", "default", "host")
    assert [(a.attempt, a.outcome, a.error.message) for a in letter.attempts if a.error] == [
        (1, Outcome.FAILED, "try 0"),
        (2, Outcome.FAILED, "try 1"),
    ]
    assert all(a.ended_ms == a.started_ms + 1000 for a in letter.attempts if a.ended_ms)
    assert dead.show(receipt.id) == letter
    assert len(dead) == 1


def test_filters_and_paging(
    engine: Engine, queue: QueueState, group: GroupState, dead: DeadLetters, clock: VirtualClock
) -> None:
    audit = engine.group(queue, "audit", "end")
    old = dead_letter(engine, group, b"old")
    clock.advance(3600)
    middle = datetime.fromtimestamp(clock.time(), UTC)
    new = dead_letter(engine, group, b"new", reason=Reason.AGE)
    other = dead_letter(engine, audit, b"x", error=ErrorInfo("app.Other", "no"))
    assert [letter.id for letter in dead.list(since="30m")] == [new, *dead_of(dead, "audit")]
    assert [letter.id for letter in dead.list(since=middle, reason="age")] == [new]
    assert [letter.id for letter in dead.list(group="default")] == [old, new]
    assert [letter.id for letter in dead.list(error="Broken", reason=Reason.REJECTED)] == [old]
    assert dead.list(group="missing") == []
    first = dead.list(limit=1)
    rest = dead.list(after=first[0].number)
    assert [letter.id for letter in first + rest] == [letter.id for letter in dead.list()]
    assert other


def dead_of(dead: DeadLetters, group: str) -> list[str]:
    return [letter.id for letter in dead.list(group=group)]


def test_redrive_by_id_records_the_origin(
    engine: Engine, queue: QueueState, group: GroupState, dead: DeadLetters
) -> None:
    first, second = dead_letter(engine, group, b"one"), dead_letter(engine, group, b"two")
    (receipt,) = dead.redrive(second)
    (lease,) = engine.claim(group)
    assert (lease.message.body, lease.attempt, lease.seq) == (b"two", 1, receipt.seq)
    assert [letter.id for letter in dead.list()] == [first]
    assert (queue.dead, queue.stored) == (1, 1)
    with pytest.raises(UnknownMessage, match="no dead letter"):
        dead.redrive(first, second)
    assert queue.dead == 1
    engine.settle([(lease, Rejected())])
    again = dead.list()[-1]
    assert again.headers == {"token": "s3cret", "redriven-from": second}


def test_redrive_moves_each_match_once(
    engine: Engine, queue: QueueState, group: GroupState, dead: DeadLetters
) -> None:
    count = 2 * DEAD_LETTER_BATCH + 50
    engine.put_many(queue, [b"%d" % n for n in range(count)])
    leases = engine.claim(group, count)
    engine.settle([(lease, Rejected(reason=_reason(lease.seq))) for lease in leases])
    seen: list[tuple[int, int]] = []
    moved = dead.redrive(reason="age", progress=lambda done, total: seen.append((done, total)))
    assert len(moved) == count // 2
    assert seen[-1] == (count // 2, count // 2)
    assert (queue.dead, queue.stored) == (count // 2, count // 2)
    bodies = sorted(int(lease.message.body) for lease in engine.claim(group, count))
    assert bodies == sorted(lease.seq - 1 for lease in leases if lease.seq % 2)


def _reason(seq: int) -> Reason:
    return Reason.AGE if seq % 2 else Reason.REJECTED


def test_interrupted_redrive_can_be_resumed(
    engine: Engine, queue: QueueState, group: GroupState, dead: DeadLetters
) -> None:
    count = 3 * DEAD_LETTER_BATCH
    engine.put_many(queue, [b"%d" % n for n in range(count)])
    engine.settle([(lease, Rejected()) for lease in engine.claim(group, count)])

    def stop(done: int, total: int) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        dead.redrive(all=True, progress=stop)
    assert (queue.dead, queue.stored) == (count - DEAD_LETTER_BATCH, DEAD_LETTER_BATCH)
    assert len(dead.redrive(all=True, limit=10)) == 10
    assert len(dead.redrive(all=True)) == count - DEAD_LETTER_BATCH - 10
    bodies = [int(lease.message.body) for lease in engine.claim(group, count)]
    assert sorted(bodies) == list(range(count))
    assert engine.events.count("redriven", "orders") == count


def test_purge_by_id_and_by_filter(
    engine: Engine, queue: QueueState, group: GroupState, dead: DeadLetters
) -> None:
    ids = [dead_letter(engine, group, b"x") for _ in range(5)]
    dead_letter(engine, group, b"y", reason=Reason.AGE)
    assert dead.purge(ids[0], ids[1]) == 2
    assert dead.purge(reason="rejected") == 3
    assert (len(dead), len(dead.list())) == (1, 1)
    assert dead.purge(all=True) == 1
    assert queue.dead == 0


def test_secrets_are_hidden_when_stored_and_when_shown(
    engine: Engine, queue: QueueState, group: GroupState, dead: DeadLetters
) -> None:
    seen = dead_letter(engine, group, b"x")
    engine.redact = lambda text: text.replace("s3cret", "***")
    hidden = dead_letter(engine, group, b"x")
    for each in (seen, hidden):
        letter = dead.show(each)
        assert letter.headers == {"token": "***"}
        assert [a.error.message for a in letter.attempts if a.error] == ["password=***"]
    engine.redact = None
    assert b"s3cret" in (engine.store.dead(queue.id, 0, 9)[0].attempts or b"")
    assert b"s3cret" not in (engine.store.dead(queue.id, 0, 9)[1].attempts or b"")


def test_a_redact_function_that_fails_shows_nothing(
    engine: Engine, group: GroupState, dead: DeadLetters, caplog
) -> None:
    dead_letter(engine, group, b"x")
    engine.redact = lambda text: str(1 / 0)
    (letter,) = dead.list()
    assert "s3cret" not in repr(letter.headers) + repr(letter.attempts)
    assert "redact= function failed" in caplog.text


def test_invalid_filters_are_refused(engine: Engine, dead: DeadLetters) -> None:
    with pytest.raises(InvalidOption, match="reason='bored'"):
        dead.list(reason="bored")
    with pytest.raises(InvalidOption, match="limit"):
        dead.list(limit=0)
    with pytest.raises(InvalidOption, match="since"):
        dead.purge(since="yesterday")
    with pytest.raises(UnknownMessage):
        dead.show("nonsense")


def test_dead_letters_do_not_expire(
    engine: Engine, group: GroupState, dead: DeadLetters, clock: VirtualClock
) -> None:
    ids = [
        dead_letter(engine, group, b"x"),
        dead_letter(engine, group, b"y", reason=Reason.EXPIRED),
    ]
    for _ in range(20):
        clock.advance(365 * 24 * 3600.0)
        engine.maintenance.run_once()
    assert [letter.id for letter in dead.list()] == ids
