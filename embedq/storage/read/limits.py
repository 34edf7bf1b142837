"""Queries for enforcing rate and concurrency limits."""

from __future__ import annotations

import sqlite3
from typing import Final, NamedTuple

from embedq.storage.read.jobs import JOB_NAME

_LISTED: Final = "FROM json_each(?) j CROSS JOIN msg m ON m.seq=j.value"


class Usage(NamedTuple):
    """A number of deliveries that count against a rate `window` until `expires` (ms)."""

    window: str
    deliveries: int
    expires: int


def stored_limits(connection: sqlite3.Connection) -> dict[int, str]:
    """Return the encoded limits of the groups that have any, by group id."""
    return dict(
        connection.execute("SELECT id,limits FROM consumer_group WHERE limits IS NOT NULL")
    )


def stored_usage(connection: sqlite3.Connection, group: int, now: int) -> list[Usage]:
    """Return a group's unexpired usage in order of expiry."""
    rows = connection.execute(
        "SELECT window,deliveries,expires FROM rate_usage WHERE grp=? AND expires>? "
        "ORDER BY expires",
        (group, now),
    )
    return list(map(Usage._make, rows))


def headers_of(
    connection: sqlite3.Connection, seqs: list[int], *, with_job: bool
) -> dict[int, tuple[bytes | None, str]]:
    """Return the encoded headers of the messages that exist, and optionally their job names."""
    job = f"CAST({JOB_NAME} AS BLOB)" if with_job else "x''"
    rows = connection.execute(f"SELECT seq,headers,{job} {_LISTED}", (str(seqs),))
    return {seq: (headers, name.decode(errors="replace")) for seq, headers, name in rows}


def bodies_of(connection: sqlite3.Connection, seqs: list[int], max_bytes: int) -> dict[int, bytes]:
    """Return the bodies of the first messages up to about `max_bytes`; b"" for a deleted one."""
    found = {}
    for seq in seqs:
        query = "SELECT CAST(body AS BLOB) FROM msg WHERE seq=?"
        (found[seq],) = connection.execute(query, (seq,)).fetchone() or (b"",)
        max_bytes -= len(found[seq])
        if max_bytes <= 0:
            break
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
