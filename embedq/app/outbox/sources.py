"""The connections that embedq opens to the application's database."""

from __future__ import annotations

import asyncio
import inspect
import re
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from itertools import count
from typing import Any, TypeVar

from embedq.app.outbox.drivers import django_alias, is_instance
from embedq.app.outbox.table import DIALECTS, Dialect
from embedq.errors import InvalidOption, short_repr
from embedq.workers.thread_pool import running_loop

T = TypeVar("T")


class Connection:
    """A DB-API connection on which each statement is a transaction of its own.

    With `commits`, which is for SQLite, it ends any transaction that the driver has begun.
    """

    def __init__(
        self, raw: Any, dialect: Dialect, paramstyle: str, *, commits: bool = True
    ) -> None:
        self.dialect: Dialect = dialect
        self._raw = raw
        self._driver = getattr(raw, "driver_connection", raw)
        self._paramstyle = paramstyle
        self._commits = commits
        self._statements: dict[str, str] = {}
        self._cursor = raw.cursor()
        if is_instance(raw, "sqlite3", "Connection"):
            self._cursor.row_factory = None
        elif is_instance(raw, "psycopg", "Connection"):
            from psycopg import Cursor  # noqa: PLC0415  # optional dependency
            from psycopg.rows import tuple_row  # noqa: PLC0415

            self._cursor = Cursor(raw, row_factory=tuple_row)

    def execute(self, statement: str, values: Sequence[object]) -> list[Any]:
        """Implement `table.Execute`."""
        converted = self._statements.get(statement)
        if converted is None:
            converted = self._statements[statement] = self._convert(statement)
        self._cursor.execute(converted, tuple(values))
        rows = list(self._cursor.fetchall()) if statement.startswith("SELECT") else []
        # With aiosqlite, each call is a round trip to another thread.
        if self._commits and self._driver.in_transaction:
            self._raw.commit()
        return rows

    def _convert(self, statement: str) -> str:
        if self._paramstyle == "numeric_dollar":
            numbers = count(1)
            return re.sub(r"\?", lambda _: f"${next(numbers)}", statement)
        return statement if self._paramstyle == "qmark" else statement.replace("?", "%s")


def _dedicated(raw: Any, dialect: Dialect, paramstyle: str) -> Connection:
    """Configure a connection that the application does not use."""
    if dialect == "sqlite":
        return Connection(raw, dialect, paramstyle)
    raw.commit()  # such as a SET by the function that opened it
    raw.autocommit = True  # saves two round trips for each poll
    driver = getattr(raw, "driver_connection", raw)
    if hasattr(driver, "prepare_threshold"):
        driver.prepare_threshold = None  # a plan for an empty table would be slow for a backlog
    return Connection(raw, dialect, paramstyle, commits=False)


def _check_dialect(name: str) -> Dialect:
    if name not in DIALECTS:
        raise InvalidOption(
            f"an outbox needs a SQLite or PostgreSQL database, got {short_repr(name)}",
            hint="without an outbox, enqueue after the transaction has committed",
            argument="database",
        )
    return "sqlite" if name == "sqlite" else "postgresql"


class Source:
    """Opens connections to one database."""

    @property
    def in_test_case(self) -> bool:
        """Whether rows were inserted in a Django TestCase, where they are never committed."""
        return False

    def record_test_transaction(self, transaction: object) -> None:
        """Record a transaction in which a temporary broker has inserted rows."""

    def run(self, work: Callable[[Connection], T], *, in_sandbox: bool = False) -> T | None:
        """Call `work` with a new connection.

        A sandbox may get the application's own connection instead, because a test database can be
        invisible to other connections. While a transaction is open on it, the result is None.
        """
        with self._connect(in_sandbox=in_sandbox) as connection:
            return None if connection is None else work(connection)

    def _connect(self, *, in_sandbox: bool) -> AbstractContextManager[Connection | None]:
        raise NotImplementedError


class _FunctionSource(Source):
    def __init__(self, function: Callable[[], Any]) -> None:
        self._function = function
        self._is_checked = False

    @contextmanager
    def _connect(self, *, in_sandbox: bool) -> Iterator[Connection]:  # noqa: ARG002
        raw = self._function()
        if is_instance(raw, "sqlite3", "Connection"):
            with self._closing(raw):
                yield _dedicated(raw, "sqlite", "qmark")
        elif is_instance(raw, "psycopg", "Connection"):
            with self._closing(raw):
                yield _dedicated(raw, "postgresql", "format")
        else:
            raise InvalidOption(
                "the function of an outbox must return a sqlite3 or psycopg connection, "
                f"got {short_repr(raw)}",
                hint="return a new synchronous connection from each call",
                argument="database",
            )

    def _closing(self, raw: Any) -> AbstractContextManager[object]:
        """Refuse a connection that the application uses, because embedq commits and closes it."""
        if not self._is_checked:
            try:
                second = self._function()
            except BaseException:
                raw.close()
                raise
            if second is raw:
                raise InvalidOption(
                    "the function of an outbox must open a new connection, "
                    "but it returned the same connection twice",
                    hint="call sqlite3.connect() or psycopg.connect() in the function",
                    argument="database",
                )
            second.close()
            self._is_checked = True
        return closing(raw)


class _EngineSource(Source):
    def __init__(self, engine: Any) -> None:
        self._engine = engine
        self._dialect = _check_dialect(engine.dialect.name)

    @contextmanager
    def _connect(self, *, in_sandbox: bool) -> Iterator[Connection | None]:
        engine, paramstyle = self._engine, self._engine.dialect.paramstyle
        url = engine.url
        in_memory = url.database in (None, "", ":memory:") or url.query.get("mode") == "memory"
        if self._dialect == "sqlite" and in_memory:
            if not in_sandbox:
                raise InvalidOption(
                    "the relay cannot open its own connection to an in-memory SQLite database",
                    hint="use a database file, or run the test in the sandbox",
                    argument="database",
                )
            with self._shared_connection() as connection:
                yield connection
            return
        # A separate pool has the engine's settings and event listeners, but takes none of its
        # connections, which may belong to another event loop or to a parent process.
        pool = engine.pool.recreate()
        with ExitStack() as stack:
            stack.callback(pool.dispose)
            pooled = pool.connect()
            stack.callback(pooled.invalidate)  # closes it without a ROLLBACK, which could fail
            yield _dedicated(pooled.dbapi_connection, self._dialect, paramstyle)

    @contextmanager
    def _shared_connection(self) -> Iterator[Connection | None]:
        pool = self._engine.pool
        with ExitStack() as stack:
            # Returning the connection of a StaticPool would roll back the application's work.
            if is_instance(pool, "sqlalchemy.pool", "StaticPool"):
                pooled = pool.connection
                pooled.get_connection()
            else:
                pooled = stack.enter_context(closing(pool.connect()))
            is_busy = pooled.driver_connection.in_transaction
            yield None if is_busy else Connection(pooled.dbapi_connection, "sqlite", "qmark")


class _AsyncEngineSource(_EngineSource):
    def run(self, work: Callable[[Connection], T], *, in_sandbox: bool = False) -> T | None:
        from sqlalchemy.util import greenlet_spawn  # noqa: PLC0415  # optional dependency

        run = super().run
        return _outside_loop(lambda: asyncio.run(greenlet_spawn(run, work, in_sandbox=in_sandbox)))


class _DjangoSource(Source):
    def __init__(self, alias: str) -> None:
        from django.db import connections  # noqa: PLC0415  # optional dependency

        self._connections = connections
        self._alias = alias
        self._dialect = _check_dialect(connections[alias].vendor)
        #: Kept because an async test runs on another thread than its connection.
        self._test_connection: Any = None

    @property
    def in_test_case(self) -> bool:
        return self._test_connection is not None and _in_test_case(self._test_connection)

    def record_test_transaction(self, transaction: object) -> None:
        if django_alias(transaction) != self._alias:
            return
        if is_instance(transaction, "django.utils.connection", "ConnectionProxy"):
            transaction = self._connections[self._alias]
        if _in_test_case(transaction):
            self._test_connection = transaction

    def run(self, work: Callable[[Connection], T], *, in_sandbox: bool = False) -> T | None:
        run, shares = super().run, in_sandbox and (running_loop() is None or self.in_test_case)
        return _outside_loop(lambda: run(work, in_sandbox=shares))

    @contextmanager
    def _connect(self, *, in_sandbox: bool) -> Iterator[Connection | None]:
        paramstyle = "qmark" if self._dialect == "sqlite" else "format"
        if in_sandbox:  # the rows of a TestCase are never committed
            wrapper = (
                self._test_connection if self.in_test_case else self._connections[self._alias]
            )
            wrapper.ensure_connection()
            shared = Connection(wrapper.connection, self._dialect, paramstyle, commits=False)
            yield None if in_django_transaction(wrapper) else shared
            return
        wrapper = self._connections.create_connection(self._alias)
        options = {**wrapper.settings_dict["OPTIONS"]}
        options.pop("pool", None)  # the relay must not occupy a connection of the pool
        wrapper.settings_dict = {**wrapper.settings_dict, "OPTIONS": options}
        wrapper.ensure_connection()
        with closing(wrapper.connection):
            yield _dedicated(wrapper.connection, self._dialect, paramstyle)


def _in_test_case(connection: Any) -> bool:
    return any(getattr(each, "_from_testcase", False) for each in connection.atomic_blocks)


def in_django_transaction(connection: Any) -> bool:
    """Return whether the application has a transaction open. Those of a TestCase do not count."""
    if connection.in_atomic_block:
        return not all(getattr(each, "_from_testcase", False) for each in connection.atomic_blocks)
    return connection.connection is not None and not connection.autocommit


def _outside_loop(function: Callable[[], T]) -> T:
    if running_loop() is None:
        return function()
    with ThreadPoolExecutor(1) as executor:
        return executor.submit(function).result()


def database_name(value: Any) -> str | None:
    """Return the file or database name of a SQLAlchemy engine, connection or session, if known.

    The host and the directory are omitted, because one database can have several addresses.
    """
    engine = getattr(getattr(value, "bind", value), "engine", None)
    url = getattr(engine, "url", None)
    if url is None or not url.database or "uri" in url.query:
        return None
    return str(url.database).rpartition("/")[2]


def source_of(database: Any) -> Source:
    """Return the source for the argument of `Broker.outbox`, or raise InvalidOption."""
    if is_instance(database, "sqlalchemy.engine", "Engine"):
        return (_AsyncEngineSource if database.dialect.is_async else _EngineSource)(database)
    if is_instance(database, "sqlalchemy.ext.asyncio", "AsyncEngine"):
        return _AsyncEngineSource(database.sync_engine)
    if (alias := django_alias(database)) is not None:
        return _DjangoSource(alias)
    is_function = callable(database) and not is_instance(database, "sqlite3", "Connection")
    if is_function and not inspect.iscoroutinefunction(database):
        return _FunctionSource(database)
    raise InvalidOption(
        "database must be a SQLAlchemy engine, a Django connection, or a synchronous function "
        f"that opens a connection, got {short_repr(database)}",
        hint='for example, broker.outbox(lambda: sqlite3.connect("shop.db"))',
        argument="database",
    )
