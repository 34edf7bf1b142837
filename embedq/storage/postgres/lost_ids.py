"""Detects a server that lacks commits, and skips the ids that those commits may have issued.

A promotion or a point-in-time recovery starts a new timeline. The restore of a dump inserts every
row again, so the row of the store key, which is never updated, has a new table or transaction id.
"""

from __future__ import annotations

from typing import Final

from embedq.storage import statements as sql
from embedq.storage.database import ServerError
from embedq.storage.postgres.connection import PostgresConnection

#: For each new timeline or restore: the skipped seqs and dead letters, and the skipped epochs,
#: queues and groups.
_SKIPPED_SEQS: Final = 100_000_000
_SKIPPED_OTHERS: Final = 1_000
#: A dump can have any age, and can be restored repeatedly. A restore therefore also skips more
#: seqs than a host could have issued since. At this rate, the 48 bits of a seq last for 89 years.
_SEQS_PER_MS: Final = 100
_LOST_GROUPS: Final = "lost:groups:"

_TIMELINE: Final = """
SELECT CAST(CAST('x'||substr(pg_walfile_name(pg_current_wal_lsn()),1,8) AS BIT(32)) AS BIGINT)
"""
_ORIGIN: Final = "(SELECT concat(tableoid,':',xmin) FROM meta WHERE key='store_key')"
_NOW_MS: Final = "CAST(extract(epoch FROM clock_timestamp())*1000 AS BIGINT)"
#: Must run in the transaction that starts an epoch or stores a copy.
RECORD_ORIGIN: Final = f"UPDATE host SET origin={_ORIGIN},started={_NOW_MS}"


def _timeline(db: PostgresConnection) -> int | None:
    try:
        timeline: int = db.execute(_TIMELINE).fetchone()[0]
    except ServerError:  # some services replace the WAL with storage that loses no commits
        return None
    return timeline


def _steps(db: PostgresConnection, timeline: int | None) -> tuple[int, int]:
    """Return how many seqs, and how many other ids, must be skipped."""
    previous, is_restored, age_ms = db.execute(
        f"SELECT timeline,origin<>{_ORIGIN},{_NOW_MS}-started FROM host"
    ).fetchone()
    losses = int(bool(is_restored))
    if timeline is not None and previous not in {None, timeline}:
        losses += max(1, timeline - previous)  # the hosts in between have skipped ids too
    since_dump = max(age_ms, 0) * _SEQS_PER_MS if is_restored else 0
    return losses * _SKIPPED_SEQS + since_dump, losses * _SKIPPED_OTHERS


def must_skip(db: PostgresConnection) -> bool:
    """Return whether the server may have lost commits since the last host started."""
    return any(_steps(db, _timeline(db)))


def skip(db: PostgresConnection) -> None:
    """Advance all counters if the server may have lost commits. Requires the host's lock."""
    timeline = _timeline(db)
    db.execute(sql.BEGIN)
    seqs, others = _steps(db, timeline)
    db.execute("UPDATE host SET timeline=coalesce(?,timeline)", (timeline,))
    if seqs:
        for key, step in (("seq_reserved", seqs), ("epoch", others)):
            db.execute("UPDATE meta SET value=value+? WHERE key=?", (step, key))
        _advance(db, "dead", seqs)
        db.execute(sql.META_SET, ("deleted:queue", _highest(db, "queue", "queue") + others))
        # The sequence does not show which groups were stored, because its WAL records run ahead.
        low, high = _highest(db, "consumer_group", "group"), _advance(db, "consumer_group", others)
        db.execute(sql.META_SET, (f"{_LOST_GROUPS}{low + 1}", high))
    db.execute(sql.COMMIT)


def _advance(db: PostgresConnection, table: str, step: int) -> int:
    last: int = db.execute("SELECT skip_ids(CAST(? AS regclass),?)", (table, step)).fetchone()[0]
    return last


def _highest(db: PostgresConnection, table: str, kind: str) -> int:
    """Return the highest id of an existing or deleted queue or group."""
    query = f"SELECT greatest(max(id),({sql.META_GET}),0) FROM {table}"
    highest: int = db.execute(query, (f"deleted:{kind}",)).fetchone()[0]
    return highest


def lost_groups(db: PostgresConnection) -> list[range]:
    """Return the skipped group ids. A client can have one only if its creation was lost."""
    rows = db.execute(sql.META_RANGE, (_LOST_GROUPS, f"{_LOST_GROUPS}~")).fetchall()
    return [range(int(key.removeprefix(_LOST_GROUPS)), last + 1) for key, last in rows]
