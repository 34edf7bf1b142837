"""The query for the client sessions that a new host waits for."""

from embedq.storage.database import Connection
from embedq.storage.dialect import has_type


def awaited_sessions(connection: Connection) -> dict[int, bytes]:
    """Return, by id, the tokens of clients without a progress table that may still be running."""
    rows = connection.execute(
        "SELECT id,token FROM session "
        f"WHERE token IS NOT NULL AND awaited AND {has_type('token', 'blob')}"
    )
    return dict(rows)
