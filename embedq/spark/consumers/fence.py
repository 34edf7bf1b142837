"""Refuse the writes of a call that has been stopped or has lost its lease.

Cancelling its Spark jobs is not enough. Spark deletes the target of an overwrite before it starts
the job, and a cancelled append deletes the `_temporary` directory of all writers to that path.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Any, Final

from embedq.errors import StaleLease
from embedq.spark.consumers import state
from embedq.spark.consumers.commands import Command, Effect, is_jvm_error, jvm_object_id
from embedq.spark.consumers.sql_text import Name, parse_name, quote_name
from embedq.spark.sessions import is_connect

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

#: A catalog, a database and a table.
_FULL_NAME_PARTS: Final = 3


class WriteFence:
    """Checks the commands of one call, whose Spark jobs have `tag`.

    `stop_reason` returns None unless the call was stopped.
    """

    def __init__(
        self, session: SparkSession, tag: str, stop_reason: Callable[[], str | None]
    ) -> None:
        self._session, self._tag = session, tag
        self._stop_reason = stop_reason
        #: The tables that the call has created or renamed. The names are qualified only when
        #: necessary, because that takes further requests.
        self._own_tables: set[Name] = set()
        #: The table of each result of `writeTo()`, by its id in the JVM.
        self._writer_tables: dict[str, Name] = {}

    def run(self, command: Command, send: Callable[[], Any], session: SparkSession | None) -> Any:  # noqa: ANN401
        """Send a command to `session`, by default that of the call, or raise StaleLease."""
        if command.effect is Effect.PREPARE:
            response = send()
            self._writer_tables[jvm_object_id(response)] = command.creates
            return response
        session = session or self._session
        table = command.creates or self._writer_tables.get(command.receiver, ())
        with self._without_tag() as untagged:
            # The lookup comes first, because the call can be stopped during it.
            is_new = bool(table) and _is_missing(session, table)
            if command.effect is Effect.USE:
                self._qualify_own_tables(session)
            elif command.effect is not Effect.NONE:
                self._check(command, session)
            if not command.removes:  # only a drop or a rename is certain to start no Spark job
                untagged.close()
            result = send()
            if not is_jvm_error(result):
                # A retry can reuse the name of a table that was dropped or renamed.
                self._own_tables -= self._own_names(session, command.removes)
                if is_new:
                    self._own_tables.add(table)
        return result

    def _without_tag(self) -> ExitStack:
        """Remove the tag for a block. Connect would also interrupt a lookup or a rename."""
        stack = ExitStack()
        if is_connect(self._session) and self._tag in self._session.getTags():
            self._session.removeTag(self._tag)
            stack.callback(self._session.addTag, self._tag)
        return stack

    def _check(self, command: Command, session: SparkSession) -> None:
        if (reason := self._stop_reason()) is None:
            return
        with suppress(Exception):  # if a lookup fails, a refusal keeps the data
            if self._is_allowed_after_stop(command, session):
                return
        raise StaleLease(
            f"this attempt cannot change data in Spark, because it was stopped ({reason})",
            hint="let the exception end this attempt; remove its partial output at the start of "
            "the next one",
        )

    def _is_allowed_after_stop(self, command: Command, session: SparkSession) -> bool:
        effect = command.effect
        if command.exact_effect is not None:
            effect = command.exact_effect()
        if effect is Effect.APPEND:
            return sys.exception() is not None  # such as an audit row in an `except` block
        if effect is Effect.DROP_TABLE and command.removes:
            return self._may_drop_table(session, command.removes)
        if effect is Effect.DROP_DATABASE and command.removes:
            return self._may_drop_database(session, command.removes)
        return effect is Effect.NONE

    def _may_drop_table(self, session: SparkSession, table: Name) -> bool:
        if self._own_names(session, table) or _is_missing(session, table):
            return True
        return session.catalog.getTable(quote_name(table)).tableType in {"TEMPORARY", "VIEW"}

    def _may_drop_database(self, session: SparkSession, database: Name) -> bool:
        if not session.catalog.databaseExists(quote_name(database)):
            return True
        # `listTables()` would start a Spark job, which the monitor cancels.
        rows = session.sql(f"SHOW TABLES IN {quote_name(database)}").collect()
        return all(self._may_drop_table(session, (*database, row.tableName)) for row in rows)

    def _own_names(self, session: SparkSession, table: Name) -> set[Name]:
        """Return the entries of `_own_tables` that refer to a table."""
        names = {each for each in self._own_tables.copy() if _is_same(each[-1:], table[-1:])}
        if names <= {table}:
            return names
        database = _current_database(session)
        table = _qualified(table, database)
        return {each for each in names if _is_same(_qualified(each, database), table)}

    def _qualify_own_tables(self, session: SparkSession) -> None:
        if names := {each for each in self._own_tables.copy() if len(each) < _FULL_NAME_PARTS}:
            database = _current_database(session)
            self._own_tables -= names
            self._own_tables |= {_qualified(each, database) for each in names}


def _is_missing(session: SparkSession, table: Name) -> bool:
    with suppress(Exception):  # the command reports its own errors
        return not session.catalog.tableExists(quote_name(table))
    return False


def _is_same(first: Name, second: Name) -> bool:
    return [part.lower() for part in first] == [part.lower() for part in second]


def _current_database(session: SparkSession) -> Name:
    return parse_name(state.effective_setting(session, state.DATABASE) or "")


def _qualified(table: Name, database: Name) -> Name:
    if len(table) == 1:
        return database + table
    if len(table) < _FULL_NAME_PARTS:
        return database[:1] + table
    return table
