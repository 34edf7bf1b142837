"""The INSERT into the outbox, on the connection or session of the caller. It never commits."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from functools import cache
from typing import Any, Final

from embedq.errors import InvalidOption, invalid_value, short_repr
from embedq.outbox.connections import unprepared
from embedq.outbox.drivers import CREATE_HINT, django_alias, is_instance, is_missing_table
from embedq.outbox.rows import NewRow
from embedq.outbox.sessions import connection_of

_COLUMNS: Final = tuple(NewRow.__annotations__)
_INSERT: Final = f"INSERT INTO embedq_outbox({','.join(_COLUMNS)}) VALUES"
_NAMED: Final = f"{_INSERT} ({','.join(f':{name}' for name in _COLUMNS)})"
_PYFORMAT: Final = f"{_INSERT} ({','.join(f'%({name})s' for name in _COLUMNS)})"
_SQLALCHEMY_ASYNC: Final = "sqlalchemy.ext.asyncio"


def insert(transaction: Any, rows: Sequence[NewRow], databases: Sequence[object]) -> object:
    """Insert rows in a synchronous transaction, and return the connection that was used.

    `databases` are those of the declared outboxes. Errors of the driver propagate.
    """
    if is_instance(transaction, "sqlalchemy.orm", "Session", "scoped_session"):
        # Session.execute() would also flush the caller's pending objects.
        transaction = connection_of(transaction, databases)
    with _hint_for_missing_table():
        if is_instance(transaction, "sqlite3", "Connection"):
            transaction.executemany(_NAMED, rows).close()
        elif is_instance(transaction, "psycopg", "Connection") or django_alias(transaction):
            with closing(_cursor(transaction)) as cursor, unprepared(cursor.connection):
                if len(rows) == 1:
                    cursor.execute(_PYFORMAT, rows[0])
                else:
                    cursor.executemany(_PYFORMAT, rows)
        elif is_instance(transaction, "sqlalchemy.engine", "Connection"):
            with unprepared(transaction.connection.driver_connection):
                transaction.execute(_sqlalchemy_insert(), rows)
        else:
            raise _invalid_transaction(transaction)
    return transaction


async def ainsert(transaction: Any, rows: Sequence[NewRow], databases: Sequence[object]) -> object:
    """Like `insert`, for any transaction. A synchronous one is used on the calling thread."""
    if is_instance(transaction, _SQLALCHEMY_ASYNC, "async_scoped_session"):
        transaction = transaction()
    if is_instance(transaction, _SQLALCHEMY_ASYNC, "AsyncSession", "AsyncConnection"):
        return await transaction.run_sync(insert, rows, databases)
    if is_instance(transaction, "psycopg", "AsyncConnection"):
        with _hint_for_missing_table():
            async with _cursor(transaction) as cursor:
                if len(rows) == 1:
                    await cursor.execute(_PYFORMAT, rows[0], prepare=False)
                else:
                    with unprepared(transaction):
                        await cursor.executemany(_PYFORMAT, rows)
    elif (alias := django_alias(transaction)) is not None:
        from asgiref.sync import sync_to_async  # noqa: PLC0415  # optional dependency
        from django.db import connections  # noqa: PLC0415

        await sync_to_async(lambda: insert(connections[alias], rows, databases))()
    else:
        return insert(transaction, rows, databases)
    return transaction


def _cursor(connection: Any) -> Any:
    """Return a cursor that accepts the placeholders of `_PYFORMAT`, unlike psycopg's raw ones."""
    cursor = connection.cursor()
    if is_instance(cursor, "psycopg", "RawCursor", "AsyncRawCursor"):
        from psycopg import AsyncCursor, Cursor  # noqa: PLC0415  # optional dependency

        return (AsyncCursor if isinstance(cursor, AsyncCursor) else Cursor)(connection)
    return cursor


@cache
def _sqlalchemy_insert() -> Any:
    from sqlalchemy import text  # noqa: PLC0415  # optional dependency

    return text(_NAMED)


@contextmanager
def _hint_for_missing_table() -> Iterator[None]:
    try:
        yield
    except Exception as error:
        note = f"hint: {CREATE_HINT}"
        if is_missing_table(error) and note not in getattr(error, "__notes__", ()):
            error.add_note(note)
        raise


def _invalid_transaction(value: object) -> InvalidOption:
    if is_instance(value, "psycopg", "AsyncConnection") or is_instance(
        value, _SQLALCHEMY_ASYNC, "AsyncSession", "AsyncConnection", "async_scoped_session"
    ):
        return InvalidOption(
            f"transaction is {short_repr(value)}, which a blocking method cannot use",
            hint="use the async method, such as `await job.aenqueue()` or `await queue.aput()`",
            argument="transaction",
        )
    expected = "a sqlite3, psycopg, SQLAlchemy or Django connection, or a SQLAlchemy session"
    hint = "pass the connection or session on which the transaction runs"
    return invalid_value("transaction", value, expected, hint)
