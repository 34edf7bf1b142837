"""Open and pool SQLite connections, and translate SQLite errors."""

from __future__ import annotations

import os
import sqlite3
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Literal, TypeVar
from urllib.parse import quote

from embedq.errors import (
    EmbedqError,
    NetworkFilesystem,
    NotAnEmbedqFile,
    StorageError,
    StoreBusy,
    StoreCorrupt,
    StoreFailed,
    StoreFull,
    UnsupportedPlatform,
)
from embedq.platform.retry import RELEASE_S, retry_until_released
from embedq.platform.standard_descriptors import reserve_standard_descriptors
from embedq.storage.database import ServerError
from embedq.storage.disk import descriptors
from embedq.storage.disk.wal import refuse_foreign_wal
from embedq.storage.inherited import INHERITED
from embedq.support.fork import immortalise

Durability = Literal["full", "normal"]
#: For annotations in packages that must not import sqlite3.
Connection = sqlite3.Connection

#: The version in RHEL 9. It supports upserts, partial indexes and NOT INDEXED.
OLDEST_SQLITE = (3, 34, 0)

_CACHED_STATEMENTS = 256

#: Descriptors that a connection needs: database, WAL, shared memory and one spare.
_DESCRIPTORS_NEEDED = 4

#: Errors that a statement can raise. An SQLite message that quotes a damaged schema may not be
#: valid UTF-8.
ERRORS = (sqlite3.Error, UnicodeDecodeError, ServerError)

#: Errors raised while decoding a row whose values have unexpected types.
DECODE_ERRORS = (TypeError, ValueError, LookupError)


def open_writer(
    path: str,
    *,
    durability: Durability,
    page_size: int,
    busy_timeout_s: float,
    inspect: Callable[[sqlite3.Connection], object] | None = None,
) -> sqlite3.Connection:
    """Open the write connection. The caller must hold the owner lock.

    This is also the only connection that checkpoints: SQLite before 3.51.3 can corrupt the WAL if
    one connection writes while another checkpoints. `inspect` is called before anything is
    written, and may raise to leave the file unchanged.
    """
    if sqlite3.sqlite_version_info < OLDEST_SQLITE:
        raise UnsupportedPlatform(
            f"embedq requires SQLite 3.34 or later; this Python uses {sqlite3.sqlite_version}"
        )
    reserve_standard_descriptors()
    INHERITED.close(path, to_write=True)
    try:
        connection = sqlite3.connect(
            path,
            timeout=busy_timeout_s,
            isolation_level=None,
            check_same_thread=False,
            cached_statements=_CACHED_STATEMENTS,
        )
    except sqlite3.DatabaseError as error:
        raise translate_file_error(error, path) from error
    try:
        _wait_for_wal_index(connection)
        if inspect is not None:
            inspect(connection)
        _configure(connection, path, durability, page_size)
    except (sqlite3.DatabaseError, UnicodeDecodeError) as error:
        connection.close()
        raise translate_file_error(error, path) from error
    except BaseException:
        connection.close()
        raise
    return connection


def _wait_for_wal_index(connection: sqlite3.Connection) -> None:
    """Wait until SQLite can truncate the -shm file, which a killed process may still have mapped.

    The caller's first statement reports any error.
    """
    if RELEASE_S:
        with suppress(*ERRORS):
            retry_until_released(
                lambda: connection.execute("PRAGMA schema_version").fetchall(),
                lambda error: getattr(error, "sqlite_errorname", "") == "SQLITE_IOERR_TRUNCATE",
            )


def _configure(
    connection: sqlite3.Connection, path: str, durability: Durability, page_size: int
) -> None:
    connection.text_factory = _text
    execute = connection.execute
    # Both only take effect on a file without tables, before its journal mode is set.
    execute(f"PRAGMA page_size={page_size}")
    execute("PRAGMA auto_vacuum=INCREMENTAL")
    mode = execute("PRAGMA journal_mode=WAL").fetchone()[0]
    if mode != "wal":
        # SQLite refuses WAL where it cannot share memory, as on network file systems.
        raise NetworkFilesystem(f"the file system of {path} does not support SQLite's WAL mode")
    execute(f"PRAGMA synchronous={'FULL' if durability == 'full' else 'NORMAL'}")
    # macOS: a plain fsync leaves the data in the drive's cache. No effect elsewhere.
    execute("PRAGMA fullfsync=1")
    # Checkpoint explicitly, because errors in automatic checkpoints are not reported.
    execute("PRAGMA wal_autocheckpoint=0")
    # Debian enables this by default, which nearly doubles the WAL writes per ack.
    execute("PRAGMA secure_delete=0")
    execute("PRAGMA mmap_size=0")  # with mmap, an I/O error would raise SIGBUS
    execute("PRAGMA cache_size=-16384")
    execute("PRAGMA temp_store=MEMORY")
    execute("PRAGMA trusted_schema=0")
    execute("PRAGMA cell_size_check=1")


def _text(stored: bytes) -> str:
    """Decode text leniently, so that one damaged value does not fail the whole query."""
    return stored.decode("utf-8", "replace")


def open_memory() -> sqlite3.Connection:
    """Open a new in-memory database that releases its free pages on each commit."""
    connection = sqlite3.connect(
        ":memory:",
        isolation_level=None,
        check_same_thread=False,
        cached_statements=_CACHED_STATEMENTS,
    )
    connection.execute("PRAGMA auto_vacuum=FULL")
    connection.execute("PRAGMA secure_delete=0")
    connection.execute("PRAGMA temp_store=MEMORY")
    return connection


def open_reader(path: str, *, busy_timeout_s: float = 1.0) -> sqlite3.Connection:
    """Open a read-only connection, for use by one thread at a time.

    Raises StoreCorrupt if the WAL belongs to another file.
    """
    refuse_foreign_wal(path)
    return _connect_reader(path, busy_timeout_s)


def _connect_reader(path: str, busy_timeout_s: float = 1.0) -> sqlite3.Connection:
    reserve_standard_descriptors()
    INHERITED.close(path, to_write=False)
    connection = sqlite3.connect(
        f"file:{quote(os.fsencode(path))}?mode=ro",
        uri=True,
        timeout=busy_timeout_s,
        isolation_level=None,
        check_same_thread=False,
        cached_statements=64,
    )
    connection.text_factory = _text
    try:
        _wait_for_wal_index(connection)
        connection.execute("PRAGMA query_only=1")
        connection.execute("PRAGMA mmap_size=0")
        connection.execute("PRAGMA trusted_schema=0")
    except BaseException:
        connection.close()
        raise
    return connection


def unwrapped(connection: sqlite3.Connection) -> sqlite3.Connection:
    """Return the connection behind a tracer's proxy, which `backup` rejects as its target."""
    return connection.cursor().connection


def translate_file_error(error: Exception, path: str) -> EmbedqError:
    """Like `translate_error`, for a file that is not known to be a database."""
    if is_not_a_database(error):
        return NotAnEmbedqFile(
            f"{path} is not an SQLite database, or its first page is damaged",
            hint="check the path; if this was an embedq database, "
            "run `embedq salvage SOURCE TARGET`",
        )
    return translate_error(error, path)


#: The exception class and description for each primary result code.
_PRIMARY_CODES: dict[int, tuple[type[StorageError], str]] = {
    sqlite3.SQLITE_FULL: (StoreFull, "the disk is full"),
    sqlite3.SQLITE_BUSY: (StoreBusy, "another program holds the write lock"),
    sqlite3.SQLITE_LOCKED: (StoreBusy, "another program holds the write lock"),
    sqlite3.SQLITE_NOMEM: (StoreBusy, "SQLite is out of memory"),
    sqlite3.SQLITE_INTERRUPT: (StoreBusy, "the operation was interrupted"),
    # After a failed write or sync the state of the disk is unknown, so the store must stop.
    sqlite3.SQLITE_IOERR: (StoreFailed, "reading or writing the file failed"),
    sqlite3.SQLITE_CANTOPEN: (StoreFailed, "the file or its WAL cannot be opened"),
    sqlite3.SQLITE_READONLY: (StoreFailed, "the file cannot be written"),
    sqlite3.SQLITE_PERM: (StoreFailed, "access to the file was denied"),
    sqlite3.SQLITE_PROTOCOL: (StoreFailed, "SQLite's locking protocol failed"),
    sqlite3.SQLITE_CORRUPT: (StoreCorrupt, "the database is damaged"),
    sqlite3.SQLITE_NOTADB: (StoreCorrupt, "the database is damaged"),
    sqlite3.SQLITE_SCHEMA: (StoreFailed, "another program changed the schema"),
}


#: Extended result codes that override their primary code.
_EXTENDED_CODES: dict[int, tuple[type[StorageError], str]] = {
    # The -shm file could not grow.
    sqlite3.SQLITE_IOERR_SHMSIZE: (StoreFull, "the disk is full"),
}


def translate_error(error: Exception, path: str) -> StorageError:
    """Convert one of ERRORS or DECODE_ERRORS to a StorageError."""
    if isinstance(error, ServerError):
        return error.translated
    if isinstance(error, DECODE_ERRORS):
        return StoreCorrupt(f"{path}: the schema or a stored value is damaged ({error})")
    code = getattr(error, "sqlite_errorcode", None)
    name = getattr(error, "sqlite_errorname", type(error).__name__)
    known = None if code is None else _EXTENDED_CODES.get(code) or _PRIMARY_CODES.get(code & 0xFF)
    if known is None:
        return StorageError(
            f"{path}: SQLite refused the operation: {error} ({name})",
            hint="run `embedq check`; if it finds no damage, report this as an embedq bug",
        )
    kind, description = known
    hint = None
    if code == sqlite3.SQLITE_CANTOPEN and not descriptors.are_free(_DESCRIPTORS_NEEDED):
        # The file is intact, and the call can be retried once a descriptor is free.
        kind, description, hint = StoreBusy, "no file descriptor is free", descriptors.HINT
    if code == sqlite3.SQLITE_NOMEM:
        hint = "free memory and retry"
    if code == sqlite3.SQLITE_READONLY_DIRECTORY:
        hint = f"give this user write access to the folder {os.path.dirname(path)}"  # noqa: PTH120
    return kind(f"{path}: {description} ({name}: {error})", hint=hint)


def is_not_a_database(error: Exception) -> bool:
    """Return whether the error is SQLITE_NOTADB."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF == sqlite3.SQLITE_NOTADB


def open_immutable(path: Path) -> sqlite3.Connection:
    """Open a file that no process is writing, without taking locks or creating WAL files."""
    reserve_standard_descriptors()
    return sqlite3.connect(
        f"file:{quote(os.fsencode(path))}?mode=ro&immutable=1", uri=True, isolation_level=None
    )


T = TypeVar("T")

_MAX_IDLE_READERS = 4


class ReaderPool:
    """A thread-safe pool of read-only connections to the file that this process hosts."""

    def __init__(self, path: str) -> None:
        self._path = path
        # deque.append and deque.pop are atomic, so no lock is needed.
        self._idle: deque[sqlite3.Connection] = deque()
        self._busy: set[sqlite3.Connection] = set()
        self._closed = False

    def run(self, query: Callable[[sqlite3.Connection], T]) -> T:
        """Run `query` in its own read transaction and return the result."""
        try:
            connection = self._idle.pop()
        except IndexError:
            connection = _connect_reader(self._path)
        try:
            self._busy.add(connection)
            connection.execute("BEGIN")
            result = query(connection)
            connection.execute("COMMIT")
        except BaseException:
            # An open read transaction would block checkpoints, so close it on any exception.
            connection.close()
            raise
        finally:
            self._busy.discard(connection)
        if self._closed or len(self._idle) >= _MAX_IDLE_READERS:
            connection.close()
        else:
            self._idle.append(connection)
        return result

    def snapshot(self) -> sqlite3.Connection:
        """Return a new connection with an open read transaction. The caller must close it."""
        connection = _connect_reader(self._path)
        try:
            connection.execute("BEGIN")
            connection.execute("SELECT count(*) FROM meta").fetchone()  # starts the snapshot
        except BaseException:
            connection.close()
            raise
        return connection

    def close(self) -> None:
        """Close idle connections now, and busy ones when their query finishes."""
        self._closed = True
        self.drop_idle()

    def drop_idle(self) -> None:
        """Close idle connections. New ones are opened on demand."""
        with suppress(IndexError):
            while True:
                self._idle.pop().close()

    def forked_in_child(self) -> list[sqlite3.Connection]:
        """Abandon the parent's connections without closing them, and return them."""
        connections = [*self._idle, *self._busy]
        for connection in connections:
            immortalise(connection)
        if self._busy:
            INHERITED.closable = False
        self._idle = deque()
        self._closed = True
        return connections
