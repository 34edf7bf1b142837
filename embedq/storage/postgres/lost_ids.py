"""Detects a server that lacks commits, and skips the ids that those commits may have issued.

A promotion or a point-in-time recovery starts a new timeline. The restore of a dump inserts every
row again, so the row of the store key, which is never updated, has a new table or transaction id.
"""

from __future__ import annotations

from typing import Final

from embedq.envelope.ids import skip_lost_seqs
from embedq.storage import statements as sql
from embedq.storage.database import ServerError
from embedq.storage.epochs import LAST_DEAD_ID
from embedq.storage.postgres.connection import ORIGIN, PostgresConnection

#: The skipped epochs, queues and groups for each new timeline or restore.
_SKIPPED: Final = 1_000
#: A dump can be restored repeatedly, so its age also skips one queue id and group id per period.
_SKIP_PERIOD_MS: Final = 100
_LOST_GROUPS: Final = "lost:groups:"

_TIMELINE: Final = """
SELECT CAST(CAST('x'||substr(pg_walfile_name(pg_current_wal_lsn()),1,8) AS BIT(32)) AS BIGINT)
"""
_NOW_MS: Final = "CAST(extract(epoch FROM clock_timestamp())*1000 AS BIGINT)"
_DUMP_AGE_MS: Final = f"SELECT greatest(max({_NOW_MS}-started),0) FROM host WHERE origin<>{ORIGIN}"
#: Must run in the transaction that starts an epoch.
RECORD_ORIGIN: Final = f"UPDATE host SET origin={ORIGIN},started={_NOW_MS} RETURNING origin"
#: Makes the next host skip ids.
FORGET_ORIGIN: Final = "UPDATE host SET origin='',started=NULL"


def _timeline(db: PostgresConnection) -> int | None:
    try:
        timeline: int = db.execute(_TIMELINE).fetchone()[0]
    except ServerError:  # some services replace the WAL with storage that loses no commits
        return None
    return timeline


def _losses(db: PostgresConnection, timeline: int | None) -> int:
    """Return how often the server may have lost commits since the last host started."""
    previous, is_restored = db.execute(f"SELECT timeline,origin<>{ORIGIN} FROM host").fetchone()
    losses = int(bool(is_restored))
    if timeline is not None and previous not in {None, timeline}:
        losses += max(1, timeline - previous)  # the hosts in between have skipped ids too
    return losses


def skip(db: PostgresConnection) -> None:
    """Advance all counters if the server may have lost commits. Requires the host's lock."""
    timeline = _timeline(db)
    db.execute(sql.BEGIN)
    others = _losses(db, timeline) * _SKIPPED
    db.execute("UPDATE host SET timeline=coalesce(?,timeline)", (timeline,))
    if others:
        (seq,) = db.execute(sql.META_GET, ("seq_reserved",)).fetchone() or (0,)
        db.execute(sql.META_SET, ("seq_reserved", skip_lost_seqs(seq)))
        (dead,) = db.execute(LAST_DEAD_ID).fetchone() or (0,)
        _advance(db, "dead", skip_lost_seqs(dead) - dead)
        db.execute("UPDATE meta SET value=value+? WHERE key='epoch'", (others,))
        (age_ms,) = db.execute(_DUMP_AGE_MS).fetchone()
        others += age_ms // _SKIP_PERIOD_MS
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
