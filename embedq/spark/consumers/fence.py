"""Refuse the writes of a call that has been stopped or has lost its lease.

Cancelling its Spark jobs is not enough. Spark deletes the target of an overwrite before it starts
the job, and a cancelled append deletes the `_temporary` directory of all writers to that path.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Final

from embedq.errors import StaleLease
from embedq.spark.consumers import state
from embedq.spark.consumers.commands import Command, Effect
from embedq.spark.consumers.sql_text import Name, parse_name, quote_name
from embedq.spark.sessions import is_connect

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

#: A catalog, a database and a table.
_FULL_NAME_PARTS: Final = 3


class WriteFence:
    """Checks the commands of one call. `stop_reason` returns None unless it was stopped."""

    def __init__(self, session: SparkSession, stop_reason: Callable[[], str | None]) -> None:
        self._session = session
        self._stop_reason = stop_reason
        #: The tables that the call has created or renamed. The names are qualified only when
        #: necessary, because that takes further requests.
        self._own_tables: set[Name] = set()

    def check(self, command: Command, session: SparkSession | None) -> None:
        """Raise StaleLease unless a command may run in `session`, by default that of the call."""
        session = session or self._session
        if command.effect is Effect.USE:
            self._qualify_own_tables(session)
            return
        # The lookup comes first, because the call can be stopped during it.
        is_new = bool(command.creates) and _is_missing(session, command.creates)
        if command.effect is not Effect.NONE and (reason := self._stop_reason()) is not None:
            if command.effect is Effect.PREPARE:
                return  # the write may be refused, so the table may become that of a retry
            if not self._is_allowed_after_stop(command, session):
                raise StaleLease(
                    f"this attempt cannot change data in Spark, because it was stopped ({reason})",
                    hint="let the exception end this attempt; remove its partial output at the "
                    "start of the next one",
                )
        if is_new:
            self._own_tables.add(command.creates)

    def record_completion(self, command: Command) -> None:
        """Forget a table that a command has dropped or renamed. A retry can reuse its name."""
        self._own_tables.discard(command.removes)

    def _is_allowed_after_stop(self, command: Command, session: SparkSession) -> bool:
        effect = command.effect
        if command.exact_effect is not None:
            effect = command.exact_effect()
        if effect is Effect.APPEND:
            return sys.exception() is not None  # such as an audit row in an `except` block
        if effect in {Effect.DROP_TABLE, Effect.DROP_DATABASE} and command.removes:
            with suppress(Exception), _without_tags(session):  # if a lookup fails, keep the data
                if effect is Effect.DROP_TABLE:
                    return self._may_drop_table(session, command.removes)
                return self._may_drop_database(session, command.removes)
        return effect is Effect.NONE

    def _may_drop_table(self, session: SparkSession, table: Name) -> bool:
        if table in self._own_tables or _is_missing(session, table):
            return True
        database = _current_database(session)
        own = {quote_name(_qualified(each, database)).lower() for each in self._own_tables.copy()}
        if quote_name(_qualified(table, database)).lower() in own:
            return True
        return session.catalog.getTable(quote_name(table)).isTemporary

    def _may_drop_database(self, session: SparkSession, database: Name) -> bool:
        if not session.catalog.databaseExists(quote_name(database)):
            return True
        # `listTables()` would start a Spark job, which the monitor cancels.
        rows = session.sql(f"SHOW TABLES IN {quote_name(database)}").collect()
        return all(self._may_drop_table(session, (*database, row.tableName)) for row in rows)

    def _qualify_own_tables(self, session: SparkSession) -> None:
        if names := {each for each in self._own_tables.copy() if len(each) < _FULL_NAME_PARTS}:
            database = _current_database(session)
            self._own_tables -= names
            self._own_tables |= {_qualified(each, database) for each in names}


def _is_missing(session: SparkSession, table: Name) -> bool:
    with suppress(Exception), _without_tags(session):  # the command reports its own errors
        return not session.catalog.tableExists(quote_name(table))
    return False


def _current_database(session: SparkSession) -> Name:
    with _without_tags(session):
        return parse_name(state.effective_setting(session, state.DATABASE) or "")


def _qualified(table: Name, database: Name) -> Name:
    if len(table) == 1:
        return database + table
    if len(table) < _FULL_NAME_PARTS:
        return database[:1] + table
    return table


def _without_tags(session: SparkSession) -> ExitStack:
    """Remove this thread's Connect tags for a block, so that its lookups are not interrupted."""
    stack = ExitStack()
    if is_connect(session):
        for tag in list(session.getTags()):
            session.removeTag(tag)
            stack.callback(session.addTag, tag)
    return stack
