"""Range scans for the data source, on the database or through its host."""

from __future__ import annotations

import os
import time
from abc import abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar

from embedq.clock import SystemClock
from embedq.errors import InvalidOption, NotAnEmbedqFile, StorageError, StoreBusy
from embedq.ipc.spark_credentials import CREDENTIALS_HINT, load_password
from embedq.spark.datasource.options import ReadOptions
from embedq.storage import schema
from embedq.storage.connection import (
    DECODE_ERRORS,
    ERRORS,
    Connection,
    is_not_a_database,
    open_reader,
    translate_error,
)
from embedq.storage.read import scan
from embedq.storage.read.legacy import emulate_current_format
from embedq.storage.read.scan import ScanInfo, ScanRequest, ScanResult, ScanSource
from embedq.support.database_url import is_postgres_url
from embedq.support.sandbox_marker import is_sandbox_database

if TYPE_CHECKING:
    from embedq.broker.admin import Admin
    from embedq.storage.postgres.readonly import PostgresReader

T = TypeVar("T")

#: How long a reader waits while the host opens or recovers the database, or PostgreSQL restarts.
_BUSY_TIMEOUT_S: Final = 30.0
_RETRY_S: Final = 0.2


class Scanner(Protocol):
    """Reads ranges of messages, history or dead letters. Not thread-safe."""

    def info(self, kind: ScanSource) -> ScanInfo:
        """Return the queues, the groups and the range of stored positions."""

    def read(self, request: ScanRequest, groups: Sequence[int]) -> ScanResult:
        """Return the next rows. Raises MessagesGone if one of `groups` released them."""

    def first_since(self, kind: ScanSource, owners: tuple[int, ...], since_ms: int) -> int | None:
        """Return the first position whose timestamp is at or after `since_ms`."""

    def nth_after(
        self, kind: ScanSource, owners: tuple[int, ...], after: int, rows: int
    ) -> int | None:
        """Return the position of the nth row after `after`, or None if there are fewer."""


class _DirectScanner(Scanner):
    """Runs the queries on a connection of this process."""

    @abstractmethod
    def _query(self, query: Callable[[Any], T]) -> T:
        """Run a query in its own short read transaction."""

    def info(self, kind: ScanSource) -> ScanInfo:
        return self._query(lambda db: scan.scan_info(db, kind))

    def read(self, request: ScanRequest, groups: Sequence[int]) -> ScanResult:

        def query(db: Connection) -> ScanResult:
            scan.check_offsets(db, groups, request.after)
            return scan.read(db, request)

        return self._query(query)

    def first_since(self, kind: ScanSource, owners: tuple[int, ...], since_ms: int) -> int | None:
        return self._query(lambda db: scan.first_since(db, kind, owners, since_ms))

    def nth_after(
        self, kind: ScanSource, owners: tuple[int, ...], after: int, rows: int
    ) -> int | None:
        return self._query(lambda db: scan.nth_after(db, kind, owners, after, rows))


class _FileScanner(_DirectScanner):
    """Reads the database file directly, whether or not a host is running."""

    def __init__(self, path: str) -> None:
        self.path = path
        self._connection: Connection | None = None

    def close(self) -> None:
        """Close the connection."""
        if self._connection is not None:
            self._connection.close()

    def _query(self, query: Callable[[Connection], T]) -> T:
        try:
            connection = self._connection or self._open()
            self._connection = connection
            connection.execute("BEGIN")
            try:
                emulate_current_format(connection)
                return query(connection)
            finally:
                connection.execute("ROLLBACK")
        except (*ERRORS, *DECODE_ERRORS) as error:
            raise self._translate_error(error) from error

    def _open(self) -> Connection:
        if not Path(self.path).is_file():
            check_outside_sandbox(self.path, "path")
            raise InvalidOption(
                f"path={self.path!r} is not a file on this machine",
                hint=(
                    "correct the option `path`; if executors run on other machines, omit it "
                    "and set `endpoint` to the host's tcp:// address"
                ),
                argument="path",
            )
        connection = open_reader(self.path, busy_timeout_s=_BUSY_TIMEOUT_S)
        try:
            version = schema.version_of(connection, self.path)
        except BaseException:
            connection.close()
            raise
        if version == 0:
            connection.close()
            raise NotAnEmbedqFile(
                f"{self.path} is empty: no broker has initialized it",
                hint="put a message into it first, or correct the option `path`",
            )
        return connection

    def _translate_error(self, error: Exception) -> StorageError:
        if is_not_a_database(error):
            return NotAnEmbedqFile(
                f"{self.path} is not an SQLite database", hint="correct the option `path`"
            )
        return translate_error(error, self.path)


class _PostgresScanner(_DirectScanner):
    """Reads a PostgreSQL store, whether or not a host is running."""

    def __init__(self, url: str, keys: str | None, *, polling: bool) -> None:
        self._arguments = (url, keys)
        self._polling = polling
        self._reader: PostgresReader | None = None

    def close(self) -> None:
        """Close the connection, because Spark keeps idle Python workers."""
        if self._reader is not None and not self._polling:
            self._reader.close_idle()

    def _query(self, query: Callable[[Any], T]) -> T:
        deadline = SystemClock.monotonic() + _BUSY_TIMEOUT_S
        while True:
            try:
                self._reader = _open_postgres(*self._arguments)
                return self._reader.read(query)
            except StoreBusy:
                if SystemClock.monotonic() >= deadline:
                    raise
            time.sleep(_RETRY_S)


@lru_cache(maxsize=4)
def _open_postgres(url: str, keys: str | None) -> PostgresReader:
    """Check the URL and the password once per process, and return a reader."""
    from embedq.storage.postgres.readonly import PostgresReader  # noqa: PLC0415  # lazy import

    load_password(keys)
    try:
        reader = PostgresReader(url)
    except InvalidOption as error:
        if "password" in error.message:
            raise InvalidOption(
                error.message, hint=CREDENTIALS_HINT, argument="endpoint"
            ) from None
        raise
    reader.close_idle()
    return reader


class HostScanner(Scanner):
    """Reads through the host over ZeroMQ."""

    def __init__(self, admin: Admin) -> None:
        self._admin = admin

    def info(self, kind: ScanSource) -> ScanInfo:
        """Return the queues, the groups and the range of stored positions."""
        return self._admin.feed_survey(kind)

    def read(self, request: ScanRequest, groups: Sequence[int]) -> ScanResult:
        """Return the next rows of a range."""
        return self._admin.feed_part(request, list(groups))

    def first_since(self, kind: ScanSource, owners: tuple[int, ...], since_ms: int) -> int | None:
        """Return the first position at or after a time."""
        return self._admin.feed_first_since(kind, list(owners), since_ms)

    def nth_after(
        self, kind: ScanSource, owners: tuple[int, ...], after: int, rows: int
    ) -> int | None:
        """Return the position of the nth row after `after`."""
        return self._admin.feed_nth_after(kind, list(owners), after, rows)


@contextmanager
def open_scanner(options: ReadOptions, *, polling: bool = False) -> Iterator[Scanner]:
    """Read `path` or a PostgreSQL URL directly; otherwise connect to the host at `endpoint`.

    Only a `polling` caller leaves a connection to PostgreSQL open for its next call.
    """
    if is_postgres_url(location := options.path or options.endpoint or ""):
        with closing(_PostgresScanner(location, options.keys, polling=polling)) as server:
            yield server
    elif options.path is not None:
        with closing(_FileScanner(options.path)) as scanner:
            yield scanner
    else:
        with open_host(options) as admin:
            yield HostScanner(admin)


@contextmanager
def open_host(options: ReadOptions) -> Iterator[Admin]:
    """Connect to the host at `endpoint`."""
    endpoint = options.endpoint
    if endpoint is None:
        raise InvalidOption(
            "a reader group requires a connection to the host",
            hint="set the option `endpoint`",
            argument="endpoint",
        )
    with connect(endpoint, options.keys, str(os.getpid())) as admin:
        yield admin


def connect(endpoint: str, keys: str | None, role: str) -> AbstractContextManager[Admin]:
    """Connect to a host with the options `endpoint` and `keys`."""
    from embedq.ipc.client.admin import connect_admin  # noqa: PLC0415  # loads ZeroMQ

    if is_postgres_url(endpoint):
        with suppress(StoreBusy):  # the connection waits for the server
            _open_postgres(endpoint, keys)
        keys = None
    check_outside_sandbox(endpoint, "endpoint")
    return connect_admin(endpoint, keys, name=f"spark-{role}")


def check_outside_sandbox(location: str, argument: str) -> None:
    """Raise InvalidOption if `location` is a database that a sandbox keeps in memory."""
    if is_sandbox_database(location):
        raise InvalidOption(
            "Spark cannot read or write a queue in a sandbox, because its database is in memory",
            hint="test this code with the fixture embedq_tmp_databases, or in "
            "embedq.testing.temporary_databases(); see docs/spark.md#testing",
            argument=argument,
        )
