"""A dead letter preserves the message and its latest attempts."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import msgspec
import pytest

from embedq.envelope.lifecycle import Outcome, Reason
from embedq.limits import LIMITS
from embedq.message import AttemptRecord, ErrorInfo
from embedq.storage import schema
from embedq.storage.ops import MoveToDead
from embedq.storage.ops.dead_letters import _dead_letter_values
from embedq.storage.rows import DeadRow, DeliveryRow, Stored

MESSAGE = Stored(7, 3, 100, 2, 99, 4, 200, 300, "key", 5, b"headers", b"body")
ERROR = ErrorInfo("ValueError", "no", "line 1")


@pytest.fixture
def database() -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as connection:
        schema.migrate(connection, 0)
        connection.execute("INSERT INTO session(id,name,epoch,opened) VALUES (4,'worker-4',1,1)")
        yield connection


def delivery(attempt: int, **columns: Any) -> DeliveryRow:
    first = DeliveryRow(
        seq=7,
        group=1,
        attempt=attempt,
        epoch=1,
        counter=attempt,
        crashes=0,
        session=4,
        started=10 * attempt,
        ended=10 * attempt + 5,
        outcome=int(Outcome.FAILED),
        due=None,
        closed=None,
        error=None,
    )
    return first._replace(**columns)


def move_to_dead(**more: object) -> MoveToDead:
    op = MoveToDead(1, 7, 900, Reason.MAX_ATTEMPTS, "the last one failed", "host")
    for name, value in more.items():
        setattr(op, name, value)
    return op


def dead_lettered(database: sqlite3.Connection, op: MoveToDead, *rows: DeliveryRow) -> DeadRow:
    return DeadRow._make(
        (1, *_dead_letter_values(database, op, MESSAGE, list(rows), LIMITS.attempts_kept))
    )


def attempts(letter: DeadRow) -> list[AttemptRecord]:
    assert letter.attempts is not None
    return msgspec.msgpack.decode(letter.attempts, type=list[AttemptRecord])


def test_message_is_preserved(database: sqlite3.Connection) -> None:
    letter = dead_lettered(database, move_to_dead())
    for column in ("seq", "queue", "put_at", "kind", "crc", "priority", "key", "max_attempts"):
        assert getattr(letter, column) == getattr(MESSAGE, column), column
    assert (letter.headers, letter.body, letter.group) == (b"headers", b"body", 1)
    assert (letter.died, letter.reason, letter.detail) == (
        900,
        "max_attempts",
        move_to_dead().detail,
    )
    assert letter.moved_by == "host"


def test_a_message_that_was_never_delivered_has_no_attempts(database: sqlite3.Connection) -> None:
    assert attempts(dead_lettered(database, move_to_dead())) == []


def test_attempts_are_kept_with_their_workers_outcomes_and_errors(
    database: sqlite3.Connection,
) -> None:
    letter = dead_lettered(
        database,
        move_to_dead(),
        delivery(1, error=ERROR.encode()),
        delivery(2, outcome=int(Outcome.CRASHED), session=None),
        delivery(3, outcome=int(Outcome.TIMED_OUT), session=99),
    )
    assert attempts(letter) == [
        AttemptRecord(1, 10, 15, "worker-4", Outcome.FAILED, ERROR),
        AttemptRecord(2, 20, 25, "", Outcome.CRASHED),
        AttemptRecord(3, 30, 35, "", Outcome.TIMED_OUT),
    ]


def test_open_attempt_gets_the_given_outcome(database: sqlite3.Connection) -> None:
    op = move_to_dead(outcome=Outcome.TIMED_OUT, error=ERROR.encode())
    running = delivery(2, ended=None, outcome=None)
    letter = dead_lettered(database, op, delivery(1), running)
    assert attempts(letter)[1] == AttemptRecord(2, 20, 900, "worker-4", Outcome.TIMED_OUT, ERROR)
    assert attempts(letter)[0].ended_ms == 15


def test_damaged_error_does_not_prevent_dead_lettering(database: sqlite3.Connection) -> None:
    (attempt,) = attempts(dead_lettered(database, move_to_dead(), delivery(1, error=b"\xc1")))
    assert attempt.error is not None
    assert attempt.error.type == "unreadable"


def test_only_the_latest_attempts_are_kept(database: sqlite3.Connection) -> None:
    count = LIMITS.attempts_kept + 20
    letter = dead_lettered(
        database, move_to_dead(), *[delivery(number) for number in range(1, count + 1)]
    )
    kept = [record.attempt for record in attempts(letter)]
    assert kept == list(range(21, count + 1))
