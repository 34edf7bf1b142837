"""The connections that embedq opens to the application's database."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from pathlib import PurePath
from typing import Any, NamedTuple, TypeVar

from embedq.errors import InvalidOption, short_repr
from embedq.outbox.connections import driver_of, in_current_transaction, in_own_transactions
from embedq.outbox.drivers import django_alias, is_instance
from embedq.outbox.table import DIALECTS, Dialect, Execute
from embedq.support.executors import ThreadPool
from embedq.workers.pools.thread_pool import running_loop

T = TypeVar("T")


class Connection(NamedTuple):
    """An open connection."""

    execute: Execute
    dialect: Dialect


_Connect = Callable[[], AbstractContextManager[Connection | None]]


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

    def run(self, work: Callable[[Connection], T]) -> T | None:
        """Call `work` with a new connection."""
        return self._run(self._connect, work)

    def run_shared(self, work: Callable[[Connection], T]) -> T | None:
        """Like `run`, but use the application's connection if only that sees a test database.

        While the application has a transaction open on it, the result is None.
        """
        return self._run(self._share, work)

    def _run(self, connect: _Connect, work: Callable[[Connection], T]) -> T | None:
        with connect() as connection:
            return None if connection is None else work(connection)

    def _connect(self) -> AbstractContextManager[Connection]:
        raise NotImplementedError

    def _share(self) -> AbstractContextManager[Connection | None]:
        return self._connect()


def _psycopg_pool(raw: Any) -> Any:
    """Return the psycopg pool that has lent a connection, or None."""
    return getattr(driver_of(raw), "_pool", None)


def _not_new(what: str) -> InvalidOption:
    return InvalidOption(
        f"{what} of an outbox must open a new connection, "
        "but it returned the same connection twice",
        hint="call sqlite3.connect() or psycopg.connect() in the function",
        argument="database",
    )


class _FunctionSource(Source):
    def __init__(self, function: Callable[[], Any]) -> None:
        self._function = function
        self._is_checked = False

    @contextmanager
    def _connect(self) -> Iterator[Connection]:
        raw = self._function()
        dialect: Dialect = "sqlite" if is_instance(raw, "sqlite3", "Connection") else "postgresql"
        if dialect != "sqlite" and not is_instance(raw, "psycopg", "Connection"):
            raise InvalidOption(
                "the function of an outbox must return a sqlite3 or psycopg connection, "
                f"got {short_repr(raw)}",
                hint="return a new synchronous connection from each call",
                argument="database",
            )
        with ExitStack() as stack:
            if (pool := _psycopg_pool(raw)) is not None:
                stack.callback(pool.putconn, raw)  # closing it would shrink the pool
            else:
                self._check_new(raw)
                stack.callback(raw.close)
            yield Connection(stack.enter_context(in_own_transactions(raw, dialect)), dialect)

    def _check_new(self, raw: Any) -> None:
        """Refuse a connection that the application uses, because embedq commits and closes it."""
        if self._is_checked:
            return
        try:
            second = self._function()
        except BaseException:
            raw.close()
            raise
        if second is raw:
            raise _not_new("the function")
        second.close()
        self._is_checked = True


class _EngineSource(Source):
    def __init__(self, engine: Any) -> None:
        self._engine = engine
        self._dialect = _check_dialect(engine.dialect.name)
        self._is_checked = False
        url = engine.url
        self._in_memory = self._dialect == "sqlite" and (
            url.database in (None, "", ":memory:") or url.query.get("mode") == "memory"
        )

    @contextmanager
    def _connect(self) -> Iterator[Connection]:
        if self._in_memory:
            raise InvalidOption(
                "the relay cannot open its own connection to an in-memory SQLite database",
                hint="use a database file, or run the test in the sandbox",
                argument="database",
            )
        with self._checkout() as pooled:
            raw = pooled.dbapi_connection
            if not self._is_checked and _psycopg_pool(raw) is None:
                self._check_new(pooled)
            with in_own_transactions(raw, self._dialect) as execute:
                yield Connection(execute, self._dialect)

    @contextmanager
    def _checkout(self) -> Iterator[Any]:
        # A separate pool has the engine's settings and event listeners, but takes none of its
        # connections, which may belong to another event loop or to a parent process.
        pool = self._engine.pool.recreate()
        try:
            pooled = pool.connect()
            try:
                yield pooled
            finally:
                if not pooled.is_detached:
                    pooled.invalidate()  # closes it without a ROLLBACK, which could fail
        finally:
            pool.dispose()

    def _check_new(self, pooled: Any) -> None:
        """Refuse a `creator` that returns the application's connection, and leave that open."""
        with self._checkout() as second:
            if second.driver_connection is pooled.driver_connection:
                second.detach()
                pooled.detach()
                raise _not_new("the creator of the engine")
        self._is_checked = True

    @contextmanager
    def _share(self) -> Iterator[Connection | None]:
        pool = self._engine.pool
        with ExitStack() as stack:
            if not self._in_memory:
                yield stack.enter_context(self._connect())
                return
            # Returning the connection of a StaticPool would roll back the application's work.
            if is_instance(pool, "sqlalchemy.pool", "StaticPool"):
                pooled = pool.connection
                pooled.get_connection()
            else:
                pooled = stack.enter_context(closing(pool.connect()))
            if pooled.driver_connection.in_transaction:
                yield None
            else:
                with in_own_transactions(pooled.dbapi_connection, "sqlite") as execute:
                    yield Connection(execute, "sqlite")


class _AsyncEngineSource(_EngineSource):
    def _run(self, connect: _Connect, work: Callable[[Connection], T]) -> T | None:
        from sqlalchemy.util import greenlet_spawn  # noqa: PLC0415  # optional dependency

        run = super()._run
        return _outside_loop(lambda: asyncio.run(greenlet_spawn(run, connect, work)))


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

    def run_shared(self, work: Callable[[Connection], T]) -> T | None:
        if running_loop() is None or self.in_test_case:
            return super().run_shared(work)
        return self.run(work)  # Django's connection for another thread would never be closed

    def _run(self, connect: _Connect, work: Callable[[Connection], T]) -> T | None:
        run = super()._run
        return _outside_loop(lambda: run(connect, work))

    @contextmanager
    def _connect(self) -> Iterator[Connection]:
        wrapper = self._connections.create_connection(self._alias)
        options = {**wrapper.settings_dict["OPTIONS"]}
        options.pop("pool", None)  # the relay must not occupy a connection of the pool
        wrapper.settings_dict = {**wrapper.settings_dict, "OPTIONS": options}
        wrapper.ensure_connection()
        with (
            closing(wrapper.connection) as raw,
            in_own_transactions(raw, self._dialect) as execute,
        ):
            yield Connection(execute, self._dialect)

    @contextmanager
    def _share(self) -> Iterator[Connection | None]:
        """Use Django's connection, because the rows of a TestCase are never committed."""
        wrapper = self._test_connection if self.in_test_case else self._connections[self._alias]
        wrapper.ensure_connection()
        if in_django_transaction(wrapper):
            yield None
            return
        with in_current_transaction(wrapper.connection, self._dialect) as execute:
            yield Connection(execute, self._dialect)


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
    with ThreadPool(1, "embedq-outbox-query") as executor:
        return executor.submit(function).result()


def database_name(value: Any) -> str | None:
    """Return the file or database name of a SQLAlchemy engine, connection or session, if known.

    The host and the directory are omitted, because one database can have several addresses.
    """
    engine = getattr(getattr(value, "bind", value), "engine", None)
    url = getattr(engine, "url", None)
    if url is None or not url.database or "uri" in url.query:
        return None
    return PurePath(url.database).name


def engine_of(value: Any) -> object:
    """Return the synchronous engine of a SQLAlchemy engine or connection, and otherwise None."""
    if is_instance(value, "sqlalchemy.ext.asyncio", "AsyncEngine"):
        return value.sync_engine
    return (
        value.engine if is_instance(value, "sqlalchemy.engine", "Engine", "Connection") else None
    )


def is_same_database(first: object, second: object) -> bool:
    """Return whether two arguments of `Broker.outbox` certainly refer to the same tables.

    Equal URLs are not enough, because the options of an engine can select another schema.
    """
    alias = django_alias(first)
    return first == second if alias is None else alias == django_alias(second)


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
