"""Verify a database incrementally while the host is running.

The host does this after a possible power loss. `PRAGMA quick_check` would block checkpoints for
the whole scan, so each step checks one batch of one b-tree in its own snapshot. Every row must be
reachable from the root and through each of its indexes, and every index entry must have a row. The
freelist and the pointer map are checked only by `embedq.storage.inspect.check`.
"""

from __future__ import annotations

import re
import sqlite3
import zlib
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass
from typing import Final, Protocol, TypeVar

from embedq.clock import Clock, SystemClock
from embedq.errors import StoreCorrupt
from embedq.storage import schema

T = TypeVar("T")
Key = tuple[object, ...]

ROWS: Final = 10_000
BUDGET_S: Final = 0.05
_FIRST_ROWS: Final = 1_000
_MIN_ROWS: Final = 10
_BYTES: Final = 8 * 1024 * 1024  # body bytes per batch
_WITH_BODIES: Final = frozenset({"msg", "dead"})
# SQLITE_ERROR means that an expected table or column is missing.
_DAMAGED_CODES: Final = frozenset(
    {sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR}
)

#: The arguments of `is_intact`. The casts allow damaged values to be fetched.
CHECKSUM_COLUMNS: Final = (
    "crc, CAST(headers AS BLOB), CAST(body AS BLOB), "
    "typeof(body) = 'blob' AND typeof(headers) IN ('blob', 'null')"
)


def is_intact(crc: object, headers: bytes | None, body: bytes | None, typed: object) -> bool:
    """Return whether a row's headers and body have the right types and match its checksum."""
    return bool(typed) and body is not None and crc == zlib.crc32(body, zlib.crc32(headers or b""))


class Readable(Protocol):
    """The part of a store that the verifier uses."""

    def read(self, query: Callable[[sqlite3.Connection], T]) -> T:
        """Run `query` on one short snapshot."""


@dataclass(frozen=True, slots=True)
class _Tree:
    """A table or index b-tree, ordered by the `prefix` columns and then the `key` columns.

    They are separate because SQLite cannot seek with a row-value comparison that includes a rowid.
    Tables have no prefix.
    """

    table: str
    index: str | None
    prefix: tuple[str, ...]
    key: tuple[str, ...]
    where: str
    hint: str

    @property
    def name(self) -> str:
        return f"table {self.table}" if self.index is None else f"index {self.index}"

    @property
    def columns(self) -> str:
        return ", ".join((*self.prefix, *self.key))

    def beyond(self, after: Key) -> str:
        """Return the SQL condition for entries after `after`: empty, a prefix, or a full key."""
        if not after:
            return "1"
        if not self.prefix:
            return _compare(self.key, ">")
        if len(after) == len(self.prefix):
            return _compare(self.prefix, ">")
        equal = [f"{column} = ?" for column in self.prefix]
        return " AND ".join([*equal, _compare(self.key, ">")])


def _compare(columns: tuple[str, ...], operator: str) -> str:
    return f"({', '.join(columns)}) {operator} ({', '.join('?' * len(columns))})"


def _trees_of(connection: sqlite3.Connection, table: str) -> Iterator[_Tree]:
    """Yield the b-trees of a table and its indexes, according to the file's schema."""
    info = connection.execute(f"PRAGMA table_info({table})").fetchall()
    ranks = sorted((rank, name) for _, name, _, _, _, rank in info if rank)
    key = tuple(name for _, name in ranks)
    if not key:
        raise sqlite3.DatabaseError(f"table {table} is missing")
    indexes = connection.execute(f"PRAGMA index_list({table})").fetchall()
    # Name the primary key of a WITHOUT ROWID table, or SQLite may read a covering index instead.
    primary = [name for _, name, _, origin, _ in indexes if origin == "pk"]
    has_rowid = not primary
    hint = "NOT INDEXED" if has_rowid else f'INDEXED BY "{primary[0]}"'
    yield _Tree(table, None, (), key, "1", hint)
    for _, index, _, origin, partial in indexes:
        if origin == "pk":
            continue
        found = connection.execute(f'PRAGMA index_xinfo("{index}")').fetchall()
        # index_xinfo gives the rowid no name, and it may also be an indexed column.
        names = tuple(dict.fromkeys(key[0] if row[2] is None else str(row[2]) for row in found))
        prefix = names[: -len(key)] if has_rowid else ()
        where = _condition(connection, index) if partial else "1"
        yield _Tree(table, index, prefix, names[len(prefix) :], where, f'INDEXED BY "{index}"')


def _condition(connection: sqlite3.Connection, index: str) -> str:
    sql: str = connection.execute(
        "SELECT sql FROM sqlite_schema WHERE type = 'index' AND name = ?", (index,)
    ).fetchone()[0]
    return re.split(r"\bWHERE\b", sql, maxsplit=1, flags=re.IGNORECASE)[1].strip()


class Verifier:
    """Checks every table and index once. Call `step` until it returns True.

    Checksum mismatches are collected in `damaged_messages` (seqs) and `damaged_letters` (ids),
    except for dead letters already marked corrupt. Concurrent writes to the store are allowed, but
    the verifier itself is not thread-safe.
    """

    def __init__(
        self,
        store: Readable,
        *,
        rows: int = ROWS,
        budget_s: float = BUDGET_S,
        clock: Clock | None = None,
    ) -> None:
        self.damaged_messages: list[int] = []
        self.damaged_letters: list[int] = []
        #: The number of rows and index entries checked.
        self.checked = 0
        self._store = store
        self._max_rows = rows
        self._rows = min(rows, _FIRST_ROWS)
        self._budget = budget_s
        self._clock = clock or SystemClock()
        self._path = "the database"
        self._trees: list[_Tree] = []
        self._indexes: dict[str, list[_Tree]] = {}
        self._at = -1
        self._after: Key = ()

    def step(self) -> bool:
        """Check the next batch, and return whether verification is complete.

        A batch has at most `rows` rows and shrinks to fit `budget_s`. Raises StoreCorrupt if a
        b-tree is unreadable or inconsistent.
        """
        started = self._clock.monotonic()
        done = self._store.read(self._step)
        elapsed = self._clock.monotonic() - started
        if elapsed > self._budget:
            self._rows = max(_MIN_ROWS, self._rows // 2)
        elif elapsed < self._budget / 2:
            self._rows = min(self._max_rows, self._rows * 2)
        return done

    def _step(self, connection: sqlite3.Connection) -> bool:
        try:
            if self._at < 0:
                self._plan(connection)
            if self._at == len(self._trees):
                return True
            tree = self._trees[self._at]
            walk = self._walk_table if tree.index is None else self._walk_index
            after = walk(connection, tree)
        except (sqlite3.DatabaseError, UnicodeDecodeError) as error:
            if not _is_damage(error):
                raise
            where = self._trees[self._at].name if self._trees else "the schema"
            raise self._damage(f"{where}: {error}") from error
        self._at += after is None
        self._after = after or ()
        return self._at == len(self._trees)

    def _plan(self, connection: sqlite3.Connection) -> None:
        files = connection.execute("PRAGMA database_list").fetchall()
        self._path = next((file for _, name, file in files if name == "main"), "") or self._path
        for table in schema.TABLES:
            primary, *indexes = _trees_of(connection, table)
            self._trees += [primary, *indexes]
            self._indexes[table] = indexes
        # sqlite_sequence holds the last ids of groups and dead letters.
        connection.execute("SELECT name, seq FROM sqlite_sequence").fetchall()
        self._at = 0

    def _walk_table(self, connection: sqlite3.Connection, tree: _Tree) -> Key | None:
        """Check a batch of a table. Return its last key, or None at the end of the table."""
        if tree.table in _WITH_BODIES:
            end = self._read_bodies(connection, tree)
        else:
            end = self._last_of_batch(connection, tree)
            self._read_all(connection, tree)
        window = f"{tree.beyond(self._after)} AND {_compare(tree.key, '<=') if end else '1'}"
        for other in (tree, *self._indexes[tree.table]):
            self._search(connection, tree, window, other, (*self._after, *(end or ())))
        return end

    def _batch_query(self, tree: _Tree, columns: str, *, limit: str = "") -> str:
        """Return the query for the next batch of a b-tree."""
        return (
            f"SELECT {columns} FROM {tree.table} {tree.hint} "
            f"WHERE ({tree.where}) AND {tree.beyond(self._after)} "
            f"ORDER BY {tree.columns} LIMIT {limit or self._rows}"
        )

    def _last_of_batch(self, connection: sqlite3.Connection, tree: _Tree) -> Key | None:
        """Return the last key of the next batch, or None if the batch is not full."""
        # Fetch only one row, because each fetch releases the GIL.
        query = self._batch_query(tree, tree.columns, limit=f"1 OFFSET {self._rows - 1}")
        end: Key | None = connection.execute(query, self._after).fetchone()
        return end

    def _read_all(self, connection: sqlite3.Connection, tree: _Tree) -> None:
        """Read every value of a batch in full, so that SQLite detects damaged overflow pages."""
        info = connection.execute(f"PRAGMA table_info({tree.table})").fetchall()
        columns = [row[1] for row in info]
        lengths = ", ".join(f"sum(length(CAST({column} AS TEXT)))" for column in columns)
        rows = self._batch_query(tree, "*")
        connection.execute(f"SELECT {lengths} FROM ({rows})", self._after).fetchall()

    def _read_bodies(self, connection: sqlite3.Connection, tree: _Tree) -> Key | None:
        """Check the order and checksums of a batch, stopping at the time or size limit."""
        damaged = self.damaged_letters if tree.table == "dead" else self.damaged_messages
        known = "reason = 'corrupt'" if tree.table == "dead" else "0"
        columns = f"{tree.columns}, {known}, {CHECKSUM_COLUMNS}"
        limit = self._clock.monotonic() + self._budget / 2
        last = self._after[0] if self._after else None
        count = size = 0
        with closing(connection.cursor()) as cursor:
            cursor.execute(self._batch_query(tree, columns), self._after)
            for number, expected, *content in cursor:
                if last is not None and number <= last:
                    raise self._damage(f"{tree.name}: row {number} follows row {last}")
                last = number
                count += 1
                size += len(content[2] or b"")
                if not expected and not is_intact(*content):
                    damaged.append(number)
                if size > _BYTES or self._clock.monotonic() > limit:
                    return (last,)
        return (last,) if count == self._rows else None

    def _search(
        self,
        connection: sqlite3.Connection,
        tree: _Tree,
        window: str,
        other: _Tree,
        values: Key,
    ) -> None:
        """Look up each row of a batch in `other`, which is the table or one of its indexes."""
        same = " AND ".join(f"i.{name} = t.{name}" for name in (*other.prefix, *other.key))
        count, missing = connection.execute(
            f"SELECT count(*), sum(NOT EXISTS (SELECT 1 FROM {tree.table} i {other.hint} "
            f"WHERE {same} AND ({other.where}))) "
            f"FROM {tree.table} t {tree.hint} WHERE {window} AND ({other.where})",
            values,
        ).fetchone()
        if missing:
            raise self._damage(f"{other.name}: {missing} rows of {tree.name} cannot be found")
        if other is tree:
            self.checked += count

    def _walk_index(self, connection: sqlite3.Connection, tree: _Tree) -> Key | None:
        """Check that a batch of index entries have rows. Return its last key, or None."""
        row = self._table_of(tree)
        same = " AND ".join(f"r.{name} = e.{name}" for name in row.key)
        differs = " OR ".join(f"r.{name} IS NOT e.{name}" for name in (*tree.prefix, *tree.key))
        count, missing = connection.execute(
            f"SELECT count(*), sum({differs}) FROM ({self._batch_query(tree, tree.columns)}) e "
            f"LEFT JOIN {tree.table} r {row.hint} ON {same}",
            self._after,
        ).fetchone()
        if missing:
            raise self._damage(f"{tree.name}: {missing} entries have no matching row")
        self.checked += count
        end = self._last_of_batch(connection, tree)
        width = len(tree.prefix)
        if end is None and 0 < width < len(self._after):
            return self._after[:width]  # continue with the next prefix
        return end

    def _table_of(self, tree: _Tree) -> _Tree:
        return next(one for one in self._trees if one.table == tree.table and one.index is None)

    def _damage(self, detail: str) -> StoreCorrupt:
        return StoreCorrupt(f"{self._path} is damaged: {detail}")


def _is_damage(error: sqlite3.DatabaseError | UnicodeDecodeError) -> bool:
    if isinstance(error, UnicodeDecodeError):
        return True  # SQLite's message quotes a damaged name
    code = getattr(error, "sqlite_errorcode", None)
    if code is None:
        # Raised in Python, for invalid UTF-8 or a missing table.
        return type(error) in {sqlite3.OperationalError, sqlite3.DatabaseError}
    return code & 0xFF in _DAMAGED_CODES
