"""Read-only access to a database that may have a running host.

Each query sees one snapshot. A file without a WAL is read without creating auxiliary files, and is
read again if a writer started in the meantime.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any, Final, TypeVar

from embedq.clock import Clock, SystemClock
from embedq.envelope.ids import MessageIds
from embedq.errors import InvalidOption, NotAnEmbedqFile, StoreCorrupt
from embedq.storage import schema
from embedq.storage.backup import BackupReport, backup
from embedq.storage.connection import open_immutable, open_reader, translate_file_error
from embedq.storage.read.legacy import emulate_current_format
from embedq.storage.read.reuse import snapshot
from embedq.storage.read.standalone import StandaloneReader

T = TypeVar("T")

_IMMUTABLE_READ_TRIES: Final = 3
_Signature = tuple[int, ...]


class ReadOnlyStore(StandaloneReader):
    """The reader of a database file, for processes other than the host.

    The constructor raises InvalidOption if the file does not exist. Reads can raise
    NotAnEmbedqFile, SchemaTooNew, StoreCorrupt, StoreBusy or StoreFailed.
    """

    def __init__(self, path: str | os.PathLike[str], clock: Clock | None = None) -> None:
        real = Path(os.path.realpath(path))
        if not real.is_file():
            raise InvalidOption(
                f"database file {real} does not exist",
                hint="check the path, or put a message to create the file",
                argument="path",
            )
        self.path = str(real)
        self._file = real
        self._wal_path = real.with_name(f"{real.name}-wal")
        self.clock = clock or SystemClock()
        self.meta = self._query(self._identify)
        key = self.meta.get("store_key")
        if not isinstance(key, bytes):
            raise StoreCorrupt(f"{self.path}: the store key is missing")
        super().__init__(self._query, MessageIds(key), self.clock, real.stat().st_ino)

    def _identify(self, connection: sqlite3.Connection) -> dict[str, Any]:
        version = schema.version_of(connection, self.path)
        self.needs_migration = version < schema.VERSION
        if version == 0:
            raise NotAnEmbedqFile(
                f"{self.path} is empty: it has not been opened as a store yet",
                hint="put a message into it first",
            )
        return dict(connection.execute("SELECT key, value FROM meta").fetchall())

    # --------------------------------------------------------------------------- reading

    def _query(self, query: Callable[[sqlite3.Connection], T]) -> T:
        """Run `query` on one snapshot. A long query delays the checkpoints of a running host."""
        try:
            return self._read(query)
        except sqlite3.Error as error:
            raise translate_file_error(error, self.path) from error
        except UnicodeDecodeError as error:
            raise StoreCorrupt(f"{self.path}: stored text is not valid UTF-8") from error

    def _read(self, query: Callable[[sqlite3.Connection], T]) -> T:
        for _ in range(_IMMUTABLE_READ_TRIES):
            before = self._signature()
            if before[0]:
                break
            with snapshot((self.path, before), lambda: open_immutable(self._file)) as connection:
                emulate_current_format(connection)
                result = query(connection)
            # Every write goes through the WAL, so an unchanged signature rules out a write.
            if self._signature() == before:
                return result
        _, inode, *_ = before
        with snapshot((self.path, inode), lambda: open_reader(self.path)) as connection:
            emulate_current_format(connection)
            return query(connection)

    def _signature(self) -> _Signature:
        """Return the WAL size, followed by the inode, size and mtime of the database."""
        try:
            log = self._wal_path.stat().st_size
        except FileNotFoundError:
            log = 0
        found = self._file.stat()
        return (log, found.st_ino, found.st_size, found.st_mtime_ns)

    def signature(self) -> _Signature:
        """Return a value that changes whenever the database is written."""
        try:
            log = self._wal_path.stat().st_mtime_ns
        except FileNotFoundError:
            log = 0
        return (*self._signature(), log)

    def quick_check(self, limit: int = 10) -> list[str]:
        """Return the errors found by `PRAGMA quick_check`."""
        sql = f"PRAGMA quick_check({int(limit)})"
        found = self.read(lambda db: [row[0] for row in db.execute(sql)])
        return [] if found == ["ok"] else found

    # ---------------------------------------------------------------------------- backup

    def backup(
        self,
        target: str | os.PathLike[str],
        *,
        overwrite: bool = False,
        progress: Callable[[int, int], object] | None = None,
    ) -> BackupReport:
        """Copy the current snapshot to a new file; see `embedq.storage.backup.backup`.

        A running host can keep writing, but cannot reset its WAL until the backup finishes.
        """
        try:
            with closing(self._open_for_backup()) as connection:
                # An unfinished statement holds the snapshot, so the host's commits do not restart
                # the copy.
                held = connection.execute("SELECT key FROM meta")
                held.fetchone()
                with closing(held):
                    return backup(
                        connection,
                        _NoLock(),
                        target,
                        overwrite=overwrite,
                        progress=progress,
                        clock=self.clock,
                    )
        except sqlite3.Error as error:
            raise translate_file_error(error, self.path) from error

    def _open_for_backup(self) -> sqlite3.Connection:
        # A WAL reader must create files. If the folder is read-only, no host can be running.
        if self._signature()[0] == 0 and not os.access(self._file.parent, os.W_OK):
            return open_immutable(self._file)
        return open_reader(self.path)


class _NoLock:
    """A no-op lock for a connection that is not shared."""

    def acquire(self) -> bool:
        return True

    def release(self) -> None:
        return


def sqlite_version() -> tuple[int, ...]:
    """Return the version of the SQLite library that this Python uses."""
    return sqlite3.sqlite_version_info
