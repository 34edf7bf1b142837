"""Queries for the sessions that a new host waits for, and for the parent of a session."""

from embedq.storage.database import Connection
from embedq.storage.dialect import has_type
from embedq.storage.statements import META_GET, PARENT


def awaited_sessions(connection: Connection) -> dict[int, bytes]:
    """Return, by id, the tokens of clients without a progress table that may still be running."""
    rows = connection.execute(
        "SELECT id,token FROM session "
        f"WHERE token IS NOT NULL AND awaited AND {has_type('token', 'blob')}"
    )
    return dict(rows)


def parent_or_self(connection: Connection, session: int | None) -> int | None:
    """Return the recorded parent of a session, or the session itself if it has none."""
    row = connection.execute(META_GET, (f"{PARENT}{session}",)).fetchone()
    return session if row is None else row[0]
