"""Bounded reads of one queue's messages, and storage of each queue's lower bound.

Messages are not indexed by queue, so a read without bounds scans the messages of other queues.
"""

from __future__ import annotations

import sqlite3
from zlib import crc32

import msgspec

from embedq.storage import statements as sql
from embedq.storage.rows import Stored

FLOORS_KEY = "queue_floors"
_BETWEEN = sql.RANGE.replace("ORDER", "AND seq<=? ORDER")
_FIRST = sql.FIRST_IN_RANGE.replace("SELECT seq", "SELECT seq,put_at")


def stored_floors(connection: sqlite3.Connection) -> dict[int, int]:
    """Return the saved floors, or none if they are damaged: a wrong floor would hide messages."""
    (value,) = connection.execute(sql.META_GET, (FLOORS_KEY,)).fetchone() or (None,)
    if isinstance(value, bytes) and value[4:] and value[:4] == crc32(value[4:]).to_bytes(4):
        return msgspec.msgpack.decode(value[4:], type=dict[int, int])
    return {}


def messages_between(
    connection: sqlite3.Connection, queue: int, after: int, upto: int, limit: int
) -> list[Stored]:
    """Return a queue's first messages in (after, upto]."""
    return list(map(Stored._make, connection.execute(_BETWEEN, (queue, after, upto, limit))))


def first_between(
    connection: sqlite3.Connection, queue: int, after: int, upto: int
) -> tuple[int, int] | None:
    """Return the seq and put time of a queue's first message in (after, upto]."""
    return next(iter(connection.execute(_FIRST, (queue, after, upto)).fetchall()), None)
