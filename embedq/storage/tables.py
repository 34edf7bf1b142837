"""Plain SQLite tables for import and export, written with sqlite-utils.

Import this module on demand: sqlite-utils takes 0.2 s to import, and longer with pandas installed.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, Final

from sqlite_utils import Database

from embedq.errors import InvalidPayload
from embedq.limits import MIB

_BATCH_ROWS: Final = 5_000
_BATCH_BYTES: Final = 4 * MIB


def write_table(
    path: Path, name: str, columns: Mapping[str, type], rows: Iterable[Sequence[object]]
) -> None:
    """Write rows to a table in a new database. The caller must sync the file. Raises OSError."""
    try:
        with closing(Database(sqlite3.connect(path), execute_plugins=False)) as database:
            # An incomplete file is discarded, so it needs no crash recovery.
            database.execute("PRAGMA journal_mode=MEMORY").fetchall()
            database.execute("PRAGMA synchronous=OFF")
            table = database.create_table(name, dict(columns))
            for batch in _batches(rows):
                with database.atomic():
                    table.insert_all([list(columns), *batch], batch_size=_BATCH_ROWS)
    except sqlite3.OperationalError as error:
        raise OSError(f"cannot write the exported table: {error}") from error


def read_tables(path: Path, names: Sequence[str]) -> Iterator[tuple[int, int, dict[str, Any]]]:
    """Yield the total number of rows, and the rowid and values of each row of the named tables.

    Raises InvalidPayload if the file is damaged or has none of the tables.
    """
    try:
        with closing(
            sqlite3.connect(f"{path.resolve().as_uri()}?mode=ro", uri=True)
        ) as connection:
            database = Database(connection, execute_plugins=False)
            tables = [database.table(name) for name in names if name in database.table_names()]
            if not tables:
                raise InvalidPayload(
                    f"{path} has none of the tables {', '.join(names)}",
                    hint="pass a file that `embedq export` wrote",
                )
            total = sum(table.count for table in tables)
            for table in tables:
                for row in table.rows_where(select="rowid AS rowid, *", order_by="rowid"):
                    yield total, row.pop("rowid"), row
    except sqlite3.Error as error:
        hint = "export or copy the file again"
        raise InvalidPayload(f"cannot read {path}: {error}", hint=hint) from None


def _batches(rows: Iterable[Sequence[object]]) -> Iterator[list[Sequence[object]]]:
    """Group rows by count and size. sqlite-utils limits only the count."""
    batch = []
    size = 0
    for row in rows:
        batch.append(row)
        size += sum(len(value) for value in row if isinstance(value, (str, bytes)))
        if len(batch) >= _BATCH_ROWS or size >= _BATCH_BYTES:
            yield batch
            batch, size = [], 0
    if batch:
        yield batch
