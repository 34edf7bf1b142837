"""Queries for enforcing rate and concurrency limits."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final, NamedTuple

from embedq.storage.database import Connection
from embedq.storage.dialect import (
    JOB_NAME,
    UNFLATTENED,
    among_texts,
    as_blob,
    as_hex,
    json_list,
    listed,
    lookup,
)

#: Takes the place of a group id in the usage of shared quotas.
QUOTA_GROUP: Final = 0

_LISTED: Final = f"FROM {listed()} {lookup('msg m', 'm.seq=j.value')}"
_HEADERS: Final = as_blob(json_list("seq", as_hex("headers"), "name"))


class Usage(NamedTuple):
    """The cost of deliveries that counts against a rate `window` until `expires` (ms)."""

    window: str
    deliveries: int
    expires: int


def stored_limits(connection: Connection) -> dict[int, str]:
    """Return the encoded limits of the groups that have any, by group id."""
    return dict(
        connection.execute("SELECT id,limits FROM consumer_group WHERE limits IS NOT NULL")
    )


def has_limits(connection: Connection) -> bool:
    """Return whether a group has limits, or a quota has values."""
    quota = connection.execute("SELECT 1 FROM quota LIMIT 1").fetchone()
    return quota is not None or bool(stored_limits(connection))


def stored_limits_by_queue(connection: Connection) -> list[tuple[str, str]]:
    """Return the queue name and the encoded limits of each group that has any."""
    return connection.execute(
        f"SELECT q.name,limits FROM consumer_group g {lookup('queue q', 'q.id=g.queue')} "
        "WHERE limits IS NOT NULL"
    ).fetchall()


def uses_quota(connection: Connection, queue: str) -> bool:
    """Return whether the limits of one of a queue's groups may name a quota."""
    rows = connection.execute(
        f"SELECT limits FROM queue q {lookup('consumer_group g', 'g.queue=q.id')} WHERE q.name=?",
        (queue,),
    )
    return any('"quotas"' in str(limits) for (limits,) in rows.fetchall())


def stored_quotas(connection: Connection) -> list[tuple[str, str, str | None, str]]:
    """Return the name and the encoded key, declared values and changed values of each row."""
    return connection.execute("SELECT name,key,declared,overrides FROM quota").fetchall()


def stored_usage(connection: Connection, group: int, now: int) -> list[Usage]:
    """Return a group's unexpired usage in order of expiry."""
    rows = connection.execute(
        'SELECT "window",deliveries,expires FROM rate_usage WHERE grp=? AND expires>? '
        "ORDER BY expires",
        (group, now),
    )
    return list(map(Usage._make, rows))


def headers_of(
    connection: Connection, seqs: list[int], jobs: Sequence[str]
) -> dict[int, tuple[bytes, str]]:
    """Return the encoded headers and job names of messages that have headers or call `jobs`.

    Without `jobs`, no body is read and the names are empty. The result is fetched as one row,
    because each row releases the GIL while the caller holds the writer lock.
    """
    name = JOB_NAME if jobs else "''"
    (rows,) = connection.execute(
        f"SELECT {_HEADERS} FROM (SELECT seq,headers,{name} AS name {_LISTED} {UNFLATTENED}) m "
        f"WHERE headers IS NOT NULL OR {among_texts('name')}",
        (str(seqs), json.dumps(jobs)),
    ).fetchone()
    decoded = json.loads(rows.decode(errors="replace"))
    return {seq: (bytes.fromhex(headers), job) for seq, headers, job in decoded}


def bodies_of(
    connection: Connection, seqs: list[int], max_bytes: int
) -> dict[int, tuple[int, bytes]]:
    """Return the kinds and bodies of the first messages up to about `max_bytes`.

    The body of a deleted message is empty.
    """
    found = {}
    query = f"SELECT kind,{as_blob('body')} FROM msg WHERE seq=?"
    for seq in seqs:
        kind, body = connection.execute(query, (seq,)).fetchone() or (0, b"")
        found[seq] = kind if isinstance(kind, int) else 0, body
        max_bytes -= len(body)
        if max_bytes <= 0:
            break
    return found


def is_deliverable(connection: Connection, seq: int, now: int) -> bool:
    """Return whether a message exists and has not expired."""
    query = "SELECT 1 FROM msg WHERE seq=? AND (expires IS NULL OR expires>?)"
    return connection.execute(query, (seq, now)).fetchone() is not None


def left_open(
    connection: Connection, group: int, floor: int, epoch: int
) -> list[tuple[int, int, str | None, int | None]]:
    """Return (seq, priority, ordering key, max_attempts) of earlier hosts' open deliveries."""
    return connection.execute(
        "SELECT d.seq,priority,okey,max_attempts FROM delivery d "
        f"{lookup('msg', 'msg.seq=d.seq')} "
        "WHERE d.seq>? AND d.grp=? AND d.ended IS NULL AND d.epoch<?",
        (floor, group, epoch),
    ).fetchall()
