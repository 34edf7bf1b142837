"""The checks of a PostgreSQL server that `embedq doctor` reports. They need no privileges."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from embedq.storage.database import Connection
from embedq.storage.inspect import Finding, Severity
from embedq.storage.postgres.connection_errors import READ_ONLY
from embedq.storage.postgres.privileges import missing_privileges

#: A transaction is old after this many seconds, or this many later transactions.
OLD_S: Final = 300
OLD_TRANSACTIONS: Final = 100_000
_SERVER: Final = """
SELECT current_setting('server_version'),
  (SELECT sum(pg_total_relation_size(oid)) FROM pg_class
    WHERE relkind='r' AND relnamespace=to_regnamespace(quote_ident(current_schema())))
"""
#: The start of another role's transaction is hidden, but its snapshot is not.
_OLDEST: Final = """
SELECT pid,CAST(usename AS TEXT) FROM (
  SELECT *,greatest(age(backend_xmin),age(backend_xid)) AS later FROM pg_stat_activity) a
WHERE (datname=current_database() OR backend_xid IS NOT NULL) AND pid<>pg_backend_pid()
AND usename IS NOT NULL AND later IS NOT NULL
AND (later>=? OR extract(epoch FROM now()-xact_start)>=?)
ORDER BY later DESC LIMIT 1
"""
#: `sync_state` is hidden from ordinary roles, so the settings decide.
_ASYNCHRONOUS: Final = """
SELECT count(*) FROM pg_stat_replication r
WHERE (current_setting('synchronous_standby_names')=''
  OR current_setting('synchronous_commit')='local')
AND NOT EXISTS (SELECT FROM pg_replication_slots WHERE active_pid=r.pid AND slot_type='logical')
"""
#: What it means if a setting is off.
_SETTINGS: Final = {
    "fsync": Finding(
        Severity.WARNING,
        "fsync is off, so a crash of the server's machine can corrupt the database",
        "set fsync = on in postgresql.conf",
    ),
    "synchronous_commit": Finding(
        Severity.NOTE,
        "synchronous_commit is off, so a crash of the server can lose recent commits",
        'a host with durability="full", the default, turns it on for its own commits',
    ),
    "autovacuum": Finding(
        Severity.WARNING,
        "autovacuum is off, so the tables keep growing and queries become slower",
        "set autovacuum = on in postgresql.conf, or run VACUUM (ANALYZE) every few minutes",
    ),
}


class ServerReport(NamedTuple):
    """The server's version, the size of the schema's tables and indexes, and the problems."""

    version: str
    size_bytes: int
    findings: list[Finding]


def check_server(db: Connection) -> ServerReport:
    """Check the settings and the activity of the server."""
    version, size_bytes = db.execute(_SERVER).fetchone()
    return ServerReport(version, size_bytes, list(_findings(db)))


def _findings(db: Connection) -> Iterator[Finding]:
    for name, finding in _SETTINGS.items():
        if db.execute("SELECT current_setting(?)", (name,)).fetchone()[0] == "off":
            yield finding
    if db.execute("SELECT current_setting('default_transaction_read_only')").fetchone()[0] == "on":
        yield Finding(
            Severity.WARNING,
            "the database is read-only, so no host can start and no job runs",
            READ_ONLY.hint,
        )
    elif (missing := missing_privileges(db)) is not None:
        yield missing
    for pid, role in db.execute(_OLDEST, (OLD_TRANSACTIONS, OLD_S)):
        yield Finding(
            Severity.WARNING,
            f"server process {pid} of the role {role!r} has an old transaction, which keeps "
            "VACUUM from removing deleted rows",
            f"end that transaction, or run SELECT pg_terminate_backend({pid})",
        )
    if db.execute(_ASYNCHRONOUS).fetchone()[0]:
        yield Finding(
            Severity.WARNING,
            "replication is asynchronous, so promoting a standby can lose confirmed messages and "
            "repeat finished jobs",
            "to prevent that, set synchronous_standby_names, and synchronous_commit = on",
        )
