"""The query for the client sessions that a new host waits for."""

import sqlite3


def awaited_sessions(connection: sqlite3.Connection) -> dict[int, bytes]:
    """Return, by id, the tokens of clients without a progress table that may still be running."""
    rows = connection.execute(
        "SELECT id,token FROM session WHERE token IS NOT NULL AND awaited AND typeof(token)='blob'"
    )
    return dict(rows)
