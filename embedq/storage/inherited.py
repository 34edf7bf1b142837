"""SQLite connections that a forked child has inherited from a host.

SQLite shares a file's lock state and WAL index between all connections of a process. A new
connection in the child would rely on locks that only the parent holds, and on a WAL index that may
have been deleted since. The inherited connections must therefore be closed first, which is safe
only if no thread was using SQLite during the fork.
"""

from __future__ import annotations

import os
import sqlite3
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from embedq.errors import ForkedBroker
from embedq.platform import locks
from embedq.support import fork
from embedq.support.locks import new_lock

#: A device and an inode.
_FileId = tuple[int, int]


class _Database(NamedTuple):
    wal_index: _FileId | None
    connections: list[sqlite3.Connection]


class InheritedConnections:
    """The inherited connections of this process, by database file."""

    def __init__(self) -> None:
        self._lock = new_lock()
        self._databases: dict[_FileId | None, _Database] = {}
        #: False if closing could block or modify the parent's transaction.
        self.closable = True

    def add(
        self, database: _FileId, wal_index: _FileId | None, connections: list[sqlite3.Connection]
    ) -> None:
        """Record the connections of a store that was open during the fork."""
        self._databases[database] = _Database(wal_index, connections)

    def prevents_hosting(self, path: str) -> bool:
        """Return whether this process is known to be unable to write the database itself."""
        return not self.closable and _file_id(path) in self._databases

    def close(self, path: str, *, to_write: bool) -> None:
        """Prepare for a new connection to `path`, or raise ForkedBroker if it would be unsafe."""
        fork.detect_fork()
        if not self._databases:
            return
        with self._lock:
            key = _file_id(path)
            if (database := self._databases.get(key)) is None:
                return
            self.closable = self.closable and _close(path, database)
            if self.closable:
                del self._databases[key]
            elif to_write or database.wal_index != _file_id(f"{os.path.realpath(path)}-shm"):
                raise ForkedBroker(
                    f"cannot open {path}: the parent process was using it during fork()",
                    hint="restart this process, or set sidecar=True in the parent",
                )


def _close(path: str, database: _Database) -> bool:
    """Close the connections without changing any file. Return whether none is left."""
    with suppress(OSError, sqlite3.Error), Path(path).open("rb") as file:
        if any(each.in_transaction for each in database.connections):
            return False
        if locks.prevent_wal_removal(file.fileno()):
            for connection in database.connections:
                connection.close()
            # SQLite closes the WAL index together with the last connection.
            return all(_file_id(fd) != database.wal_index for fd in locks.open_descriptors())
    return False


def _file_id(file: str | int) -> _FileId | None:
    try:
        status = os.stat(file)  # noqa: PTH116  # also accepts a descriptor
    except OSError:
        return None
    return status.st_dev, status.st_ino


INHERITED = InheritedConnections()
