"""Execution of embedq's statements on a connection to the application's database.

Any connection may come from a pool of the application, even through a function or an engine's
`creator`. embedq therefore changes no setting of the session, and commits each statement instead
of switching to autocommit.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from itertools import count
from typing import Any

from embedq.outbox.drivers import is_instance
from embedq.outbox.table import Dialect, Execute


def _cursor(raw: Any) -> Any:
    """Return a cursor that yields tuples, whatever the connection's factories are."""
    if is_instance(raw, "psycopg", "Connection"):
        from psycopg import Cursor  # noqa: PLC0415  # optional dependency
        from psycopg.rows import tuple_row  # noqa: PLC0415

        return Cursor(raw, row_factory=tuple_row)
    cursor = raw.cursor()
    if is_instance(raw, "sqlite3", "Connection"):
        cursor.row_factory = None
    return cursor


def driver_of(raw: Any) -> Any:
    """Return the driver's connection, which SQLAlchemy wraps if the driver is asynchronous."""
    return getattr(raw, "driver_connection", raw)


@contextmanager
def unprepared(driver: Any) -> Iterator[None]:
    """Keep psycopg from preparing statements, which would outlast the call on the server.

    Behind PgBouncer, a later call could also reach a server connection that lacks them.
    """
    threshold = getattr(driver, "prepare_threshold", None)
    if threshold is None:  # also if a concurrent call is going to restore it
        yield
        return
    try:
        driver.prepare_threshold = None
        yield
    finally:
        driver.prepare_threshold = threshold


@contextmanager
def in_current_transaction(raw: Any, dialect: Dialect) -> Iterator[Execute]:
    """Run statements on a DB-API connection without committing them."""
    with closing(_cursor(raw)) as cursor:

        def execute(statement: str, values: Sequence[object]) -> list[Any]:
            converted = statement if dialect == "sqlite" else statement.replace("?", "%s")
            cursor.execute(converted, tuple(values))
            return list(cursor.fetchall()) if statement.startswith("SELECT") else []

        yield execute


@contextmanager
def in_own_transactions(raw: Any, dialect: Dialect) -> Iterator[Execute]:
    """Run each statement on a DB-API connection in a transaction of its own."""
    driver = driver_of(raw)
    if is_instance(driver, "asyncpg", "Connection") or is_instance(
        driver, "asyncpg.pool", "PoolConnectionProxy"
    ):
        raw.commit()
        yield _asyncpg_executor(driver)
        return
    with ExitStack() as stack:
        run = stack.enter_context(in_current_transaction(raw, dialect))
        sets_isolation = False

        def execute(statement: str, values: Sequence[object]) -> list[Any]:
            try:
                if sets_isolation:
                    run("SET TRANSACTION ISOLATION LEVEL READ COMMITTED", ())
                rows = run(statement, values)
                # With aiosqlite, each call is a round trip to another thread.
                if dialect == "postgresql" or driver.in_transaction:
                    raw.commit()
            except Exception:
                with suppress(Exception):  # the connection is broken
                    raw.rollback()
                raise
            return rows

        if dialect == "postgresql":
            raw.commit()  # such as a SET by the function that opened the connection
            stack.enter_context(unprepared(driver))
            # A serializable read of the outbox could make the application's transactions fail.
            query = "SELECT current_setting('transaction_isolation')<>'read committed'"
            sets_isolation = not raw.autocommit and execute(query, ())[0][0]
        yield execute


def _asyncpg_executor(driver: Any) -> Execute:
    """Use unnamed statements. Behind PgBouncer, named ones would accumulate on the server."""
    from sqlalchemy.util import await_only  # noqa: PLC0415  # optional dependency

    async def execute(statement: str, values: Sequence[object]) -> list[Any]:
        numbers = count(1)
        converted = re.sub(r"\?", lambda _: f"${next(numbers)}", statement)
        # A pooler keeps the same server connection only until the transaction ends.
        async with driver.transaction(isolation="read_committed"):
            prepared = await driver.prepare(converted, name="")
            return list(map(tuple, await prepared.fetch(*values)))

    return lambda statement, values: await_only(execute(statement, values))
