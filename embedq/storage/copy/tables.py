"""The transfer and verification of all tables, independent of the kind of database."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache
from hashlib import blake2b
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from embedq.errors import InvalidOption, StoreFailed
from embedq.storage import schema
from embedq.storage.postgres.schema import Column, columns_of

#: The values of a table's columns: None, integers (also for flags), texts and bytes.
Row = tuple[Any, ...]
#: Called with (current step, items completed, total items).
Progress = Callable[[str, int, int], object]

#: A batch ends with the row that reaches either limit.
BATCH_ROWS: Final = 1024
BATCH_BYTES: Final = 4 << 20

#: The tables that an application fills merely by starting, with the condition for any other row.
_USED_IF: Final = {
    "meta": "FALSE",
    "session": "FALSE",
    "consumer_group": "FALSE",
    "redaction": "FALSE",
    "job_signature": "FALSE",
    "failure_handler": "FALSE",
    "outbox_report": "FALSE",
    "queue": "paused<>0",
    "queue_history": "put>0",
    "quota": "overrides<>'{}'",
    "schedule": "dynamic OR removed OR paused<>0 OR last_seq IS NOT NULL",
}


class Table(NamedTuple):
    """A table that both kinds of database have. `is_autoincrement` if it never reuses an id."""

    name: str
    columns: list[Column]
    is_autoincrement: bool

    @property
    def has_id(self) -> bool:
        """Whether the database assigns the column `id`."""
        return any(each.name == "id" for each in self.columns)


@cache
def tables() -> tuple[Table, ...]:
    """Return all tables of the current format."""
    with schema.empty_database() as file:
        texts = schema.definitions(file)
        return tuple(
            Table(name, columns_of(file, name), " AUTOINCREMENT" in texts[name])
            for name in schema.TABLES
        )


class Source(Protocol):
    """A database that does not change while it is read. Methods raise EmbedqError."""

    name: str

    def query(self, statement: str) -> list[Row]:
        """Return the result of a portable query."""

    def rows(self, table: Table) -> Iterator[Row]:
        """Yield all rows of a table, in any order."""

    def last_id(self, table: Table) -> int:
        """Return the highest id that a table is known to have assigned."""


class Target(Source, Protocol):
    """A database whose new content no other process sees before `commit`."""

    def begin(self) -> None:
        """Create the empty tables."""

    def insert(self, table: Table, rows: Sequence[Row]) -> None:
        """Add rows to a table."""

    def set_last_id(self, table: Table, last: int) -> None:
        """Make the table assign only higher ids."""

    def commit(self) -> None:
        """Make the new content visible and durable, in one step."""


class _Digest:
    """The number of rows and the sum of their hashes, which does not depend on their order."""

    def __init__(self) -> None:
        self.rows = self.value = 0

    def batches(self, rows: Iterable[Row]) -> Iterator[list[Row]]:
        """Add the rows to the digest, and yield them in batches."""
        encode = msgspec.msgpack.encode
        batch, size = [], 0
        for row in rows:
            data = encode(row)
            self.rows += 1
            self.value += int.from_bytes(blake2b(data, digest_size=16).digest())
            batch.append(row)
            size += len(data)
            if size >= BATCH_BYTES or len(batch) >= BATCH_ROWS:
                yield batch
                batch, size = [], 0
        if batch:
            yield batch


def require_empty(target: Source) -> None:
    """Raise InvalidOption if a database has more than an application's declarations."""
    used = [
        table.name
        for table in tables()
        if target.query(
            f"SELECT 1 FROM {table.name} WHERE {_USED_IF.get(table.name, 'TRUE')} LIMIT 1"
        )
    ]
    if used:
        raise InvalidOption(
            f"the target {target.name} is not empty: it has data in {', '.join(used)}",
            hint="choose a new file or schema, or delete this one first; nothing was changed",
            argument="target",
        )


def transfer(source: Source, target: Target, progress: Progress) -> dict[str, int]:
    """Copy and verify all tables, without committing. Return the number of rows by table."""
    counts = {
        table.name: source.query(f"SELECT count(*) FROM {table.name}")[0][0] for table in tables()
    }
    total, done = sum(counts.values()), 0
    digests = {table.name: _Digest() for table in tables()}
    target.begin()
    for table in tables():
        for batch in digests[table.name].batches(source.rows(table)):
            target.insert(table, batch)
            done += len(batch)
            progress("copying rows", done, total)
        if table.has_id and (last := source.last_id(table)):
            target.set_last_id(table, last)
    _verify(source, target, counts, digests, progress)
    return counts


def _verify(
    source: Source,
    target: Target,
    counts: Mapping[str, int],
    digests: Mapping[str, _Digest],
    progress: Progress,
) -> None:
    total, done = sum(counts.values()), 0
    for table in tables():
        found = _Digest()
        for batch in found.batches(target.rows(table)):
            done += len(batch)
            progress("verifying rows", done, total)
        if found.rows != counts[table.name]:
            difference = f"{found.rows} rows, expected {counts[table.name]}"
        elif found.value != digests[table.name].value:
            difference = "other values than the source"
        elif table.is_autoincrement and target.last_id(table) != source.last_id(table):
            difference = "another id counter than the source"
        else:
            continue
        raise StoreFailed(
            f"verification of the copy in {target.name} failed: "
            f"table {table.name} has {difference}",
            hint="the copy was discarded; repeat the command, and report a bug if it fails again",
        )
