"""Storage of a group's delivery limits and of its recent usage of rate limits.

Limits are stored in `meta` under "limits:<group id>". Usage is stored in `dedup`, with the negated
group id in place of a queue id, so that hosts of every version prune the rows when they expire.
"""

from __future__ import annotations

import sqlite3
from typing import NamedTuple

import msgspec

from embedq.storage import statements as sql
from embedq.storage.ops import Op


class Usage(NamedTuple):
    """A number of deliveries that count against a rate `window` until `expires` (ms)."""

    window: str
    deliveries: int
    expires: int


class SaveLimits(Op, msgspec.Struct):
    """Store a group's encoded limits, or delete them if `limits` is None."""

    group: int
    limits: str | None

    def execute(self, connection: sqlite3.Connection) -> None:
        """Run the operation in the current transaction."""
        if self.limits is None:
            connection.execute(sql.META_DELETE, (f"limits:{self.group}",))
        else:
            connection.execute(sql.META_SET, (f"limits:{self.group}", self.limits))


class RecordUsage(Op, msgspec.Struct):
    """Store the usage of one claim. `token` is unique among the group's claims."""

    group: int
    token: int
    usage: list[Usage]

    def execute(self, connection: sqlite3.Connection) -> None:
        """Run the operation in the current transaction."""
        for window, deliveries, expires in self.usage:
            key = f"{self.token}:{window}"
            connection.execute(sql.DEDUP_SET, (-self.group, key, deliveries, expires))


def stored_limits(connection: sqlite3.Connection) -> dict[str, str]:
    """Return the encoded limits of all groups, by group id as text."""
    rows = connection.execute(sql.META_RANGE, ("limits:", "limits;"))
    return {key.removeprefix("limits:"): value for key, value in rows}


def stored_usage(connection: sqlite3.Connection, group: int, now: int) -> list[Usage]:
    """Return a group's unexpired usage in order of expiry."""
    rows = connection.execute(
        "SELECT key,seq,expires FROM dedup WHERE queue=? AND +expires>? ORDER BY +expires",
        (-group, now),
    )
    return [Usage(key.partition(":")[2], count, expires) for key, count, expires in rows]


def headers_of(connection: sqlite3.Connection, seqs: list[int]) -> dict[int, bytes | None]:
    """Return the encoded headers of the messages that exist, without reading their bodies."""
    found: dict[int, bytes | None] = {}
    for size, part in sql.in_chunks(seqs):
        query = f"SELECT seq,headers FROM msg WHERE seq IN ({','.join('?' * size)})"
        found.update(connection.execute(query, part))
    return found


def is_deliverable(connection: sqlite3.Connection, seq: int, now: int) -> bool:
    """Return whether a message exists and has not expired."""
    query = "SELECT 1 FROM msg WHERE seq=? AND (expires IS NULL OR expires>?)"
    return connection.execute(query, (seq, now)).fetchone() is not None


def left_open(
    connection: sqlite3.Connection, group: int, floor: int, epoch: int
) -> list[tuple[int, int, str | None, int | None]]:
    """Return (seq, priority, ordering key, max_attempts) of earlier hosts' open deliveries."""
    return connection.execute(
        "SELECT d.seq,priority,okey,max_attempts FROM delivery d CROSS JOIN msg ON msg.seq=d.seq "
        "WHERE d.seq>? AND d.grp=? AND d.ended IS NULL AND d.epoch<?",
        (floor, group, epoch),
    ).fetchall()
