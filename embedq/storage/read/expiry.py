"""Queries for expired messages.

Each returns its list in one row, because sqlite3 releases the GIL for every row.
"""

from __future__ import annotations

import json
from typing import Final

from embedq.storage import statements as sql
from embedq.storage.database import Connection
from embedq.storage.dialect import json_list, listed, lookup

#: An expiry time and a seq.
Position = tuple[int, int]
START: Final[Position] = (-(1 << 63), 0)

_LISTED: Final = f"FROM {listed()} {lookup('msg', 'seq=value')}"
_POSITIONS: Final = json_list("expires", "seq", "CAST(queue AS BIGINT)")


def expired(db: Connection, now: int, limit: int, after: Position) -> list[tuple[int, int]]:
    """Return (seq, queue) of unsettled, expired messages after a position, oldest first."""
    found: list[list[int]] = []
    for query, start in ((sql.EXPIRED_AT, after), (sql.EXPIRED, after[:1])):
        (rows,) = db.execute(
            f"SELECT {_POSITIONS} FROM ({query}) m",
            (*start, now, limit - len(found)),
        ).fetchone()
        found += json.loads(rows)
    return [(seq, queue) for _, seq, queue in sorted(found)]


def window_end(db: Connection, after: Position, now: int, size: int) -> int:
    """Return the time by which about `size` more messages expire, but at most `now`."""
    query = "SELECT expires FROM msg WHERE expires>? AND expires<? ORDER BY 1 LIMIT 1 OFFSET ?"
    row = db.execute(query, (after[0], now, size)).fetchone()
    return now if row is None else int(row[0])


def position_of(db: Connection, seq: int) -> Position | None:
    """Return the position of a message, or None if it was deleted or does not expire."""
    query = "SELECT expires,seq FROM msg WHERE seq=? AND expires IS NOT NULL"
    return next(iter(db.execute(query, (seq,)).fetchall()), None)


def among(db: Connection, seqs: list[int], now: int) -> list[int]:
    """Return those of the given messages that have expired."""
    query = f"SELECT {json_list('seq')} {_LISTED} WHERE +expires<=?"
    return list(json.loads(db.execute(query, (str(seqs), now)).fetchone()[0]))


def body_bytes(db: Connection, seqs: list[int]) -> int:
    """Return the total size of the bodies of the given messages."""
    return db.execute(f"SELECT sum(length(body)) {_LISTED}", (str(seqs),)).fetchone()[0] or 0
