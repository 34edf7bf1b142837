"""A database file as the source or the target of a copy."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from embedq.clock import SystemClock
from embedq.errors import InvalidOption, StoreCorrupt
from embedq.platform.files import is_in_use, sync_file, sync_folder
from embedq.platform.retry import remove_file, replace_file
from embedq.storage import inspect, schema
from embedq.storage.connection import (
    ERRORS,
    open_immutable,
    open_reader,
    open_writer,
    translate_error,
    translate_file_error,
    unwrapped,
)
from embedq.storage.copy.tables import Progress, Row, Table, require_empty, tables
from embedq.storage.disk.files import create_private, prepare, translate_os_error
from embedq.storage.disk.lockfile import OwnerLock, exclude_owners
from embedq.storage.postgres.schema import Column
from embedq.storage.read.legacy import emulate_current_format


def _is_untyped(table: Table, column: Column) -> bool:
    return (table.name, column.name) == ("meta", "value")


def _selected(table: Table, column: Column) -> str:
    """Return an expression for a column's value in its declared type, which SQLite ignores."""
    name = f'"{column.name}"'
    if _is_untyped(table, column):
        return f"iif(typeof({name})='real',CAST({name} AS INTEGER),{name})"
    if column.type == "BOOLEAN":
        return f"{name}<>0"
    return f"CAST({name} AS {'BLOB' if column.type == 'BYTEA' else column.type.split()[0]})"


def _open_new(path: Path) -> sqlite3.Connection:
    """Create a file without a journal. It is discarded after any failure."""
    create_private(path)
    connection = open_writer(str(path), durability="normal", page_size=4096, busy_timeout_s=0)
    connection.execute("PRAGMA journal_mode=OFF")
    connection.execute("PRAGMA temp_store=FILE")
    return connection


class _File:
    """Implements `tables.Source`."""

    _db: sqlite3.Connection

    def __init__(self, name: str) -> None:
        self.name = name

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except ERRORS as error:
            raise translate_file_error(error, self.name) from error

    def query(self, statement: str) -> list[Row]:
        """Implement `Source.query`."""
        with self._translate_errors():
            return self._db.execute(statement).fetchall()

    def rows(self, table: Table) -> Iterator[Row]:
        """Implement `Source.rows`."""
        values = ",".join(_selected(table, each) for each in table.columns)
        with self._translate_errors():
            # `yield from` would close the cursor, which fails once the connection is closed.
            for row in self._db.execute(f"SELECT {values} FROM {table.name}"):  # noqa: UP028
                yield row

    def last_id(self, table: Table) -> int:
        """Implement `Source.last_id`."""
        ((last,),) = self.query(
            f"SELECT max(id) FROM (SELECT max(id) AS id FROM {table.name} UNION ALL "
            f"SELECT CAST(seq AS INTEGER) FROM sqlite_sequence WHERE name='{table.name}')"
        )
        return last or 0

    def close(self) -> None:
        """Close the connection."""
        self._db.close()


class FileSource(_File):
    """A file that is read together with its WAL. Neither is changed."""

    def __init__(self, path: Path, name: str | None = None) -> None:
        super().__init__(name or str(path))
        self._path = path
        #: The number of texts in which invalid UTF-8 was replaced, as a host does when it reads.
        self.invalid_texts = 0
        wal = Path(f"{path}-wal")
        has_wal = wal.exists() and wal.stat().st_size > 0
        with self._translate_errors():
            self._db = open_reader(str(path)) if has_wal else open_immutable(path)
        self._db.text_factory = self._decode

    def _decode(self, data: bytes) -> str:
        try:
            return data.decode()
        except UnicodeDecodeError:
            self.invalid_texts += 1
            return data.decode(errors="replace")

    def version(self) -> int:
        """Return the format version, or 0. Raises the errors of `schema.version_of`."""
        with self._translate_errors():
            return schema.version_of(self._db, self.name)

    def is_current(self) -> bool:
        """Return whether the file needs no migration."""
        return self.version() == schema.VERSION and not schema.missing_additions(self._db)

    def require_empty(self) -> None:
        """Like `tables.require_empty`, for a file of any format."""
        if self.version():
            with self._translate_errors():
                emulate_current_format(self._db)
            require_empty(self)

    def check(self, progress: Progress) -> list[str]:
        """Raise StoreCorrupt if the file is damaged. Return the warnings of `embedq check`."""
        report = inspect.check(self._path, progress=lambda _, *done: progress("checking", *done))
        if not report.sound:
            raise self._damaged(report.findings[0].what)
        return [each.what for each in report.findings if each.severity is inspect.Severity.WARNING]

    def check_types(self) -> None:
        """Raise StoreCorrupt if a numeric column has a value that is not a number."""
        for table in tables():
            conditions = [
                f"typeof(\"{each.name}\") IN ('text','blob')"
                for each in table.columns
                if each.type in {"BIGINT", "BOOLEAN"} and not _is_untyped(table, each)
            ]
            where = " OR ".join(conditions or ["FALSE"])
            if self.query(f"SELECT 1 FROM {table.name} WHERE {where} LIMIT 1"):
                raise self._damaged(f"a numeric column of table {table.name} contains text")

    def _damaged(self, what: str) -> StoreCorrupt:
        return StoreCorrupt(
            f"the source {self.name} is damaged: {what}",
            hint="run `embedq salvage SOURCE NEW_FILE`, then copy NEW_FILE",
        )

    def save_migrated(self, path: Path, progress: Progress) -> None:
        """Write the database to a new file, in the current format."""

        def report(_status: int, remaining: int, total: int) -> None:
            progress("copying pages", total - remaining, total)

        try:
            with closing(_open_new(path)) as copy:
                self._db.backup(unwrapped(copy), pages=1024, progress=report)
                schema.migrate(copy, self.version())
        except ERRORS as error:
            raise translate_error(error, str(path)) from error


class FileTarget(_File):
    """Implements `tables.Target` by writing the file `part`, and renaming it to `path`."""

    def __init__(self, path: Path, part: Path) -> None:
        super().__init__(str(path))
        self._path, self._part = path, part
        with self._translate_errors():
            self._db = _open_new(part)

    def begin(self) -> None:
        """Implement `Target.begin`."""
        with self._translate_errors():
            schema.migrate(self._db, 0)
            self._db.execute("BEGIN")

    def insert(self, table: Table, rows: Sequence[Row]) -> None:
        """Implement `Target.insert`."""
        values = ",".join("?" * len(table.columns))
        with self._translate_errors():
            self._db.executemany(f"INSERT INTO {table.name} VALUES ({values})", rows)

    def set_last_id(self, table: Table, last: int) -> None:
        """Implement `Target.set_last_id`. The other tables of a file have no counter."""
        if table.is_autoincrement:
            self.query(f"DELETE FROM sqlite_sequence WHERE name='{table.name}'")
            self.query(f"INSERT INTO sqlite_sequence VALUES ('{table.name}',{last})")

    def commit(self) -> None:
        """Implement `Target.commit`."""
        self.query("COMMIT")
        self.query("PRAGMA journal_mode=WAL")
        self.close()
        sync_file(self._part)
        try:
            self._replace()
        except OSError as error:
            if is_in_use(error):
                raise translate_os_error(self._path, "replace the file", error) from error
            raise

    def _replace(self) -> None:
        # SQLite would apply the WAL of the replaced database to the new one. Without its WAL, the
        # replaced database could be inconsistent, so it is emptied first.
        with suppress(FileNotFoundError):
            os.truncate(self._path, 0)
        for suffix in ("-wal", "-shm", "-journal"):
            remove_file(f"{self._path}{suffix}", missing_ok=True)
        sync_folder(self._path.parent)
        replace_file(self._part, self._path)
        sync_folder(self._path.parent)


@contextmanager
def lock_source(path: Path) -> Iterator[bytes]:
    """Keep hosts out of an existing file, and yield the content of its lock file."""
    if not path.is_file():
        raise InvalidOption(
            f"the source {path} does not exist or is not a file",
            hint="pass the path of a database file, or a postgresql:// URL",
            argument="source",
        )
    lock = Path(f"{path}.lock")
    # A backup has no lock file. No host can start in a folder that is not writable.
    is_temporary = not lock.exists() and os.access(path.parent, os.W_OK)
    if is_temporary:
        create_private(lock, exist_ok=True)
    record = lock.read_bytes() if lock.exists() else b""  # later, this could release the lock
    with exclude_owners(path):
        try:
            yield record
        finally:
            if is_temporary:
                remove_file(lock, missing_ok=True)


@contextmanager
def lock_target(path: str) -> Iterator[Path]:
    """Keep hosts out of a new or empty file, and yield its real path.

    An exception removes the files that this function has created.
    """
    if Path(path).is_file():  # `prepare` would change the mode of another application's file
        with closing(FileSource(Path(path).resolve())) as existing:
            existing.version()
    files = prepare(path)
    had_lock_file = files.lock_path.exists()
    owner = OwnerLock(files, SystemClock())
    owner.acquire()
    try:
        owner.guard.close()  # Windows cannot replace an open file. The lock file excludes hosts.
        with closing(FileSource(files.path)) as existing:
            existing.require_empty()
        yield files.path
    except BaseException:
        if files.created and not files.path.stat().st_size:
            remove_file(files.path)
        if not had_lock_file:
            remove_file(files.lock_path, missing_ok=True)
        owner.abandon()
        raise
    owner.release()
