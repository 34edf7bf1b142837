"""Keep the stop of a call from damaging the targets of its writes.

Spark deletes the target of an overwrite before it starts the job, and a cancelled append deletes
the `_temporary` directory of all writers to that path. A stopped call therefore begins no write, a
write that is unsafe to cancel runs without the call's tag, and writes to one folder take turns.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, Final

from embedq.broker.backend import Backend
from embedq.clock import SystemClock
from embedq.errors import StaleLease
from embedq.spark.consumers import state, turns
from embedq.spark.consumers.commands import Command, Effect, is_jvm_error, jvm_object_id
from embedq.spark.consumers.monitor import STOP_TIMEOUT_S, Job
from embedq.spark.consumers.sql_text import Name, parse_name, quote_name
from embedq.spark.consumers.targets import TargetCheck
from embedq.spark.consumers.writes import Mode, Write
from embedq.spark.sessions import is_connect

if TYPE_CHECKING:
    from pyspark.sql import SparkSession

#: A catalog, a database and a table.
_FULL_NAME_PARTS: Final = 3
#: A stopped call may fill a table if it has emptied it this recently. It is less than the time
#: after which a call that has timed out is abandoned and retried.
_REFILL_S: Final = STOP_TIMEOUT_S
#: The local property of a streaming query's thread, which also calls `foreachBatch`.
_QUERY_PROPERTY: Final = "sql.streaming.queryId"


class WriteFence:
    """Checks the commands of one call, whose Spark work is `job`.

    `stop_reason` returns None unless the call was stopped. `on_written` receives the tables of
    each write that has ended.
    """

    def __init__(
        self,
        job: Job,
        backend: Backend,
        stop_reason: Callable[[], str | None],
        on_written: Callable[[Sequence[Name]], None] | None,
    ) -> None:
        self._job, self._session, self._backend = job, job.session, backend
        self._stop_reason, self._on_written = stop_reason, on_written
        #: The tables that the call has created or renamed. The names are qualified only when
        #: necessary, because that takes further requests.
        self._own_tables: set[Name] = set()
        #: The keys of the tables that the call has dropped or deleted rows from. The value is the
        #: monotonic time until which it may begin to fill one despite a stop.
        self._emptied: dict[str, float] = {}
        #: Whether the call has renamed a table before its stop. It can then be in the middle of a
        #: swap, which must finish, because a table would otherwise be missing.
        self._has_begun_swap = False
        #: The keys of the tables that the call has renamed to a dropped name after its stop. The
        #: value is the monotonic time until which it may rename another table to that key.
        self._vacated: dict[str, float] = {}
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
        with ExitStack() as stack, ExitStack() as untagged:
            if is_connect(self._session):  # it would also interrupt a lookup or a rename
                untagged.enter_context(self._job.unlabelled())
            # The lookup comes first, because the call can be stopped during it.
            is_new = bool(table) and _is_missing(session, table)
            must_finish = self._prepare(command, session, table, stack)
            if not command.removes:  # only a drop or a rename is certain to start no Spark job
                untagged.close()
            if must_finish:
                stack.enter_context(self._job.unlabelled())
            result = send()
            if not is_jvm_error(result):
                # A retry can reuse the name of a table that was dropped or renamed.
                self._own_tables -= self._own_names(session, command.removes)
                if is_new:
                    self._own_tables.add(table)
        return result

    def _prepare(
        self, command: Command, session: SparkSession, table: Name, stack: ExitStack
    ) -> bool:
        """Check a command, and return whether it is a write that must finish.

        The caller closes `stack` after the command.
        """
        if command.effect is Effect.USE:
            self._qualify_own_tables(session)
        elif command.effect is Effect.RENAME_TABLE:
            if not self._has_begun_swap and not self._check(command, session):
                self._has_begun_swap = True
        elif (write := _describe(command, table)) is not None:
            return self._begin_write(command, write, session, stack)
        elif command.effect is not Effect.NONE:
            is_drop = command.effect is Effect.DROP_TABLE and bool(command.removes)
            drops_rows = is_drop and not _is_missing(session, command.removes)
            keys = [_table_key(session, command.removes)] if drops_rows else []
            if not self._check(command, session):
                stack.callback(self._note_emptied, keys)
        return False

    def _begin_write(
        self, command: Command, write: Write, session: SparkSession, stack: ExitStack
    ) -> bool:
        """Check a write and wait for its turn. Return whether it must finish."""
        tables = {_table_key(session, name): name for name in write.tables}
        is_stream = _is_in_stream(self._session)

        def check() -> bool:
            if write.mode is not Mode.DELETE and not is_stream and self._may_refill(tables):
                return False
            if is_stream and (self._job.writes.are_streams_stopping or _is_interrupted(session)):
                raise _refusal("its streaming query is stopping")
            return self._check(command, session)

        was_stopped = check()
        targets = TargetCheck(
            session,
            stack,
            partial(turns.turn, backend=self._backend, check=check),
            interrupts_driver=is_stream or is_connect(session),
        )
        is_safe = targets.prepare(write, tables)
        # Cancelling the write that fills an emptied table would leave it without rows.
        emptied = tables.keys() & self._emptied.keys()
        must_finish = not is_safe or bool(emptied)
        if must_finish and not was_stopped:
            stack.enter_context(self._job.writes.add(is_stream=is_stream))
        check()  # either this sees a stop, or the stop sees the write
        if self._on_written is not None:
            stack.callback(self._on_written, write.tables)
        if emptied and not was_stopped and self._job.cancelled is not None:
            self._job.on_delay()  # it begins after the stop
        if write.mode is Mode.DELETE:
            stack.callback(self._note_emptied, tables)
        else:
            self._emptied |= dict.fromkeys(emptied, -inf)
        return must_finish

    def _note_emptied(self, keys: Iterable[str]) -> None:
        self._emptied |= dict.fromkeys(keys, SystemClock.monotonic() + _REFILL_S)

    def _may_refill(self, keys: Iterable[str]) -> bool:
        deadline = min((self._emptied.get(key, -inf) for key in keys), default=-inf)
        return SystemClock.monotonic() < deadline and not self._job.finished

    def _check(self, command: Command, session: SparkSession) -> bool:
        """Raise StaleLease unless a command is allowed. Return whether the call was stopped."""
        if (reason := self._stop_reason()) is None:
            return False
        with suppress(Exception):  # if a lookup fails, a refusal keeps the data
            if self._is_allowed_after_stop(command, session):
                return True
        raise _refusal(reason)

    def _is_allowed_after_stop(self, command: Command, session: SparkSession) -> bool:
        effect = command.effect
        if command.exact_effect is not None:
            effect = command.exact_effect()
        if effect is Effect.APPEND:
            return sys.exception() is not None  # such as an audit row in an `except` block
        if effect is Effect.RENAME_TABLE:
            return self._may_rename_table(session, command.removes, command.creates)
        if effect is Effect.DROP_TABLE and command.removes:
            return self._may_drop_table(session, command.removes)
        if effect is Effect.DROP_DATABASE and command.removes:
            return self._may_drop_database(session, command.removes)
        return effect is Effect.NONE

    def _may_rename_table(self, session: SparkSession, table: Name, new_name: Name) -> bool:
        """Return whether a rename refills a dropped table, or moves none of another attempt."""
        if new_name:
            key, now = _table_key(session, new_name), SystemClock.monotonic()
            if self._may_refill([key]) or now < self._vacated.get(key, -inf):
                if table:  # this can be the first half of a swap, which keeps the old table
                    self._vacated[_table_key(session, table)] = now + _REFILL_S
                return True
        return bool(table) and self._may_drop_table(session, table)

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


def _describe(command: Command, table: Name) -> Write | None:
    if command.effect not in {Effect.APPEND, Effect.REPLACE}:
        return None
    with suppress(Exception):  # the command reports its own errors
        return command.describe(table)
    return Write()


def _table_key(session: SparkSession, table: Name) -> str:
    return f"table {quote_name(_qualified(table, _current_database(session))).lower()}"


def _refusal(reason: str) -> StaleLease:
    return StaleLease(
        f"this attempt cannot change data in Spark, because it was stopped ({reason})",
        hint="let the exception end this attempt; remove its partial output at the start of the "
        "next one",
    )


def _is_in_stream(session: SparkSession) -> bool:
    with suppress(Exception):  # the context has stopped, which the command reports
        return not is_connect(session) and bool(
            session.sparkContext.getLocalProperty(_QUERY_PROPERTY)
        )
    return False


def _is_interrupted(session: Any) -> bool:  # noqa: ANN401
    """Return whether `StreamingQuery.stop()` waits for this thread."""
    return bool(session._jvm.java.lang.Thread.currentThread().isInterrupted())  # noqa: SLF001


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
