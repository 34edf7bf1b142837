"""Reuse of one read-only connection for a series of queries, such as those of a dashboard page.

Opening a file and parsing its schema takes longer than most queries. A connection is not kept for
longer than the series, because it prevents a host that stops from deleting the WAL.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final

#: The connection that is not in use, if any, by its key. None outside `reusing_connections`.
_idle: Final[ContextVar[dict[object, sqlite3.Connection] | None]] = ContextVar(
    "embedq_idle_connection", default=None
)


@contextmanager
def reusing_connections() -> Iterator[None]:
    """Let the snapshots that this thread reads in the block share a connection."""
    idle: dict[object, sqlite3.Connection] = {}
    token = _idle.set(idle)
    try:
        yield
    finally:
        _idle.reset(token)
        _close_all(idle)


@contextmanager
def snapshot(
    key: object, connect: Callable[[], sqlite3.Connection]
) -> Iterator[sqlite3.Connection]:
    """Provide a connection in a new read transaction. It is reused only for an equal `key`."""
    idle = _idle.get()
    connection = (idle or {}).pop(key, None) or connect()
    try:
        connection.execute("BEGIN")
        yield connection
        if idle is not None:
            connection.rollback()  # also drops the temporary tables and views
    except BaseException:
        connection.close()
        raise
    if idle is None:
        connection.close()
    else:
        _close_all(idle)
        idle[key] = connection


def _close_all(idle: dict[object, sqlite3.Connection]) -> None:
    while idle:
        idle.popitem()[1].close()
