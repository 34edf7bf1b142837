"""A PostgreSQL schema as the source or the target of a copy.

One session holds the host's lock and runs one transaction, so losing the lock ends the copy.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from itertools import chain
from typing import Final

from embedq.errors import EmbedqError, InvalidOption
from embedq.storage.copy.tables import BATCH_BYTES, BATCH_ROWS, Row, Table, require_empty, tables
from embedq.storage.database import translate_server_errors
from embedq.storage.postgres import election, lost_ids, schema
from embedq.storage.postgres.connection import PostgresConnection
from embedq.storage.postgres.legacy import emulate_current_format
from embedq.storage.postgres.readers import BEGIN_SNAPSHOT
from embedq.storage.postgres.schema import Column
from embedq.storage.statements import BEGIN, COMMIT, ROLLBACK
from embedq.support.locks import new_lock

_ROWS_PER_INSERT: Final = 32
#: The columns that follow `meta.value`, for the values that are not integers.
_META_COLUMNS: Final = (
    Column("data", "BYTEA", is_required=False, default=None, key=0),
    Column("document", "TEXT", is_required=False, default=None, key=0),
)
#: The sessions, with the entries of `request_log` that the next host would apply.
_SESSIONS: Final = """(
  SELECT {others},coalesce((
    SELECT requests FROM request_log WHERE s.token IS NOT NULL AND session=s.id
    ORDER BY id DESC LIMIT 1),requests) AS requests
  FROM session s) session"""


def _relation(table: Table) -> str:
    if table.name != "session":
        return table.name
    return _SESSIONS.format(others=_names([c for c in table.columns if c.name != "requests"]))


def _columns(table: Table) -> list[Column]:
    return [*table.columns, *_META_COLUMNS] if table.name == "meta" else table.columns


def _names(columns: Sequence[Column]) -> str:
    return ",".join(f'"{each.name}"' for each in columns)


def _split_meta(key: str, value: object) -> Row:
    return key, *(value if isinstance(value, kind) else None for kind in (int, bytes, str))


def _join_meta(key: str, *values: object) -> Row:
    return key, next((each for each in values if each is not None), None)


class PostgresDatabase:
    """Implements `tables.Target`. Create it with `open_source` or `open_target`."""

    def __init__(self, connection: PostgresConnection) -> None:
        self.name = connection.url
        self._db = connection
        #: The same connection for queries, which can differ if the store has an earlier format.
        self._reader = connection
        #: Keeps the heartbeat out of other calls.
        self._mutex = new_lock()
        self._heartbeat = election.Heartbeat(connection, self._mutex, self._beat)
        self._heartbeat.start()

    def _beat(self) -> None:
        """Keep the session from timing out while the other database is busy."""
        with suppress(EmbedqError):  # the next call reports a lost connection
            self.query("SELECT 1")

    @contextmanager
    def _connection(self) -> Iterator[PostgresConnection]:
        with self._mutex, translate_server_errors():
            yield self._db
            self._db.wait()

    def query(self, statement: str, parameters: Row = ()) -> list[Row]:
        """Implement `Source.query`."""
        with self._connection():
            cursor = self._reader.execute(statement, parameters)
        return cursor.fetchall()

    def emulate_current_format(self) -> None:
        """Supply the tables and columns that the store lacks, until `begin` migrates it."""
        with self._connection() as db:
            self._reader = emulate_current_format(db)

    def version(self) -> int:
        """Return the version of the schema, or 0. Raises the errors of `schema.version_of`."""
        with self._connection() as db:
            return schema.version_of(db)

    def rows(self, table: Table) -> Iterator[Row]:
        """Implement `Source.rows`. The server limits the size of each batch."""
        columns = _columns(table)
        key = sorted((each for each in columns if each.key), key=lambda each: each.key)
        size = "+".join(
            f'coalesce(octet_length("{each.name}"),0)'
            for each in columns
            if each.type not in {"BIGINT", "BOOLEAN"}
        )
        where = ""
        after: Row = ()
        while batch := self.query(
            f"SELECT {_names(columns)} FROM (SELECT *,sum({size or 0}) OVER (ORDER BY "
            f"{_names(key)} ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS earlier_bytes "
            f"FROM {_relation(table)} {where} ORDER BY {_names(key)} LIMIT {BATCH_ROWS}) batch "
            f"WHERE coalesce(earlier_bytes,0)<{BATCH_BYTES} ORDER BY {_names(key)}",
            after,
        ):
            where = f"WHERE ({_names(key)})>({','.join('?' * len(key))})"
            after = tuple(batch[-1][columns.index(each)] for each in key)
            yield from (_join_meta(*row) for row in batch) if table.name == "meta" else batch

    def last_id(self, table: Table) -> int:
        """Implement `Source.last_id`."""
        if self.query("SELECT 1 WHERE to_regclass(?) IS NULL", (f"{table.name}_id_seq",)):
            return 0  # the table is emulated
        ((last,),) = self.query(
            f"SELECT greatest((SELECT max(id) FROM {table.name}),"
            f"(SELECT last_value FROM {table.name}_id_seq WHERE is_called))"
        )
        return last or 0

    def begin(self) -> None:
        """Implement `Target.begin`."""
        with self._connection() as db:
            db.execute(BEGIN)
            db.execute(
                "SELECT set_config('synchronous_commit','on',TRUE) "
                "WHERE current_setting('synchronous_commit')='off'"
            )
            if schema.version_of(db):
                schema.migrate(db)
                self._reader = db
                # After RESTART IDENTITY, a rollback also reverts `setval`.
                names = ",".join(each.name for each in tables())
                db.execute(f"TRUNCATE {names},request_log RESTART IDENTITY")
                db.execute("UPDATE host SET timeline=NULL,pid=NULL")
            else:
                schema.create(db)

    def insert(self, table: Table, rows: Sequence[Row]) -> None:
        """Implement `Target.insert`."""
        columns = _columns(table)
        if table.name == "meta":
            rows = [_split_meta(*row) for row in rows]
        values = ",".join("?<>0" if each.type == "BOOLEAN" else "?" for each in columns)
        single = f"INSERT INTO {table.name}({_names(columns)}) VALUES ({values})"
        multiple = single + f",({values})" * (_ROWS_PER_INSERT - 1)
        rest = len(rows) - len(rows) % _ROWS_PER_INSERT
        with self._connection() as db:
            for at in range(0, rest, _ROWS_PER_INSERT):
                db.execute(multiple, list(chain.from_iterable(rows[at : at + _ROWS_PER_INSERT])))
            db.executemany(single, rows[rest:])

    def set_last_id(self, table: Table, last: int) -> None:
        """Implement `Target.set_last_id`."""
        self.query(f"SELECT setval('{table.name}_id_seq',?)", (last,))

    def commit(self) -> None:
        """Implement `Target.commit`."""
        self.query(lost_ids.FORGET_ORIGIN)  # the source can be a backup, or be used again
        self.query(f"ANALYZE {','.join(each.name for each in tables())}")
        self.query(COMMIT)

    def close(self) -> None:
        """Roll back an open transaction, and wait until the lock is released."""
        self._heartbeat.stop()
        with suppress(EmbedqError), self._connection() as db:
            if db.in_transaction:
                db.execute(ROLLBACK)
            election.release(db)


@contextmanager
def _locked(url: str, *, writes: bool = True) -> Iterator[PostgresDatabase]:
    with (
        translate_server_errors(),
        closing(election.acquire(url, writes=writes)) as connection,
        closing(PostgresDatabase(connection)) as database,
    ):
        yield database


@contextmanager
def open_source(url: str) -> Iterator[PostgresDatabase]:
    """Lock an existing schema, and start a read-only snapshot."""
    with _locked(url, writes=False) as source:
        if not source.version():
            raise InvalidOption(
                f"the source {url} has no embedq tables",
                hint="check the database and the schema= parameter of the URL",
                argument="source",
            )
        source.query(BEGIN_SNAPSHOT)
        source.emulate_current_format()
        yield source


@contextmanager
def open_target(url: str) -> Iterator[PostgresDatabase]:
    """Lock a schema that is empty or does not exist."""
    with _locked(url) as target:
        if target.version():
            target.emulate_current_format()
            require_empty(target)
        yield target
