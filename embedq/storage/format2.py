"""Conversion of the job and limit state that release 0.2.0 stored in the tables of format 2."""

from __future__ import annotations

import sqlite3
from typing import Final

VERSION: Final = 2

#: Release 0.2.0 stored the unique key of a job as a dedup key with this prefix.
UNIQUE_PREFIX: Final = "embedq-unique:"
UNIQUE_KEY: Final = f"substr(key,{len(UNIQUE_PREFIX) + 1})"

#: By table and column of format 3, an expression for the value. It is NULL if there is none.
META_VALUES: Final = {
    ("queue", "is_job"): "(SELECT 1 FROM meta WHERE key='jobs:'||queue.name)",
    (
        "consumer_group",
        "limits",
    ): "(SELECT value FROM meta WHERE key='limits:'||consumer_group.id)",
}

#: True for the row of `queue` that reserved the ids of deleted queues, unless it is in use.
IS_PLACEHOLDER: Final = (
    "name='embedq.reserved.'||id AND stored=0 AND dead=0 "
    "AND NOT EXISTS (SELECT 1 FROM consumer_group g WHERE g.queue=queue.id)"
)


def convert_rows(connection: sqlite3.Connection) -> None:
    """Move state to the tables and columns of format 3. Converted state is not changed."""
    execute = connection.execute
    for (table, column), value in META_VALUES.items():
        execute(f"UPDATE {table} SET {column}={value} WHERE {value} IS NOT NULL")
    execute("DELETE FROM meta WHERE key GLOB 'jobs:*' OR key GLOB 'limits:*'")

    # A row of rate usage was (negated group id, "<token>:<window>", deliveries, expiry time).
    execute(
        "INSERT OR IGNORE INTO rate_usage(grp,expires,window,deliveries) "
        "SELECT -queue,expires,substr(key,instr(key,':')+1),CAST(total(seq) AS INTEGER) "
        "FROM dedup WHERE queue<0 AND -queue IN (SELECT id FROM consumer_group) GROUP BY 1,2,3"
    )
    execute("DELETE FROM dedup WHERE queue<0")
    execute(f"UPDATE job_key SET key={UNIQUE_KEY} WHERE key GLOB '{UNIQUE_PREFIX}*'")

    # Release 0.1.0 can put messages into a placeholder, and a crash leaves its counts outdated.
    for (queue,) in execute(f"SELECT id FROM queue WHERE {IS_PLACEHOLDER}").fetchall():
        if not any(
            execute(f"SELECT 1 FROM {table} WHERE queue=? LIMIT 1", (queue,)).fetchall()
            for table in ("msg", "dead", "dedup", "stage", "sink")
        ):
            execute("DELETE FROM queue WHERE id=?", (queue,))
